//! A program that was written against this crate of release 0.1.3.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use highwater_metadata::image::Image;
use highwater_metadata::tiers::Change;
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::tier::Backlog;
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::Instant;

use super::driver::SECOND;
use super::loaded;
use super::world::FaultyWorld;
use crate::{Fault, Offsets, Settings, Tier, World};

struct ReleasedWorld(FaultyWorld);

macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $type),*) $(-> $result)? { self.0.$name($($argument),*) })*
    };
    ($(async fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(async fn $name(&self, $($argument: $type),*) $(-> $result)? { self.0.$name($($argument),*).await })*
    };
}

impl World for ReleasedWorld {
    forward! {
        fn now() -> Instant;
        fn wall_ms() -> i64;
        fn random() -> u64;
        fn spawn(task: LocalBoxFuture<'static, ()>);
        fn image() -> Arc<Image>;
        fn disk_free_bytes() -> Option<u64>;
    }

    forward! {
        async fn sleep(time: Duration);
        async fn put(name: &str, bytes: Bytes) -> Result<(), Fault>;
        async fn get(name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault>;
        async fn list(folder: &str) -> Result<Vec<(String, u64)>, Fault>;
        async fn delete(names: Vec<String>) -> Result<(), Fault>;
        async fn propose(change: Change) -> Result<(), Fault>;
        async fn survey() -> Vec<Backlog>;
        async fn run(partition: PartitionId, op: Op) -> Answer;
        async fn offsets() -> Offsets;
    }
}

#[test]
fn a_world_with_only_the_released_methods_restores_a_bucket() {
    let (mut old, _) = loaded(&[], 5);
    old.run(3 * SECOND, 0);
    let mut successor = old.successor("second");
    let (tier, plan) = successor.block_on(async |own| {
        let Settings { node, interval, object_bytes, uploads_max, cache_bytes, defaults } =
            own.settings.clone();
        let settings = Settings { node, interval, object_bytes, uploads_max, cache_bytes, defaults };
        let tier = Tier::new(ReleasedWorld(FaultyWorld(Rc::clone(&own.world.0), node)), settings);
        let plan = tier.plan_restore().await.unwrap();
        tier.await_topics(&plan).await.unwrap();
        (tier, plan)
    });
    let partition = successor.create("t", 1, &[]);
    successor.run(SECOND, 0);
    successor.block_on(async move |_| tier.take_over(&plan).await).unwrap();
    assert_eq!(successor.replay(partition), (vec![], vec![]));
}
