//! What the tasks of a node see in the simulation: a bucket and a metadata log that fail, delay and repeat.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use highwater_metadata::apply::Outcome;
use highwater_metadata::command::Command;
use highwater_metadata::image::Image;
use highwater_metadata::tiers::Change;
use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::mail::tier::Backlog;
use highwater_shards::mail::{Answer, Op, PartitionError, ReadOut};
use highwater_shards::time::Instant;

use super::cluster::{Cluster, Sim};
use crate::format::TOPICS;
use crate::{Fault, Listed, Offsets, REQUEST_TIME_MAX, World};

pub struct FaultyWorld(pub Rc<Sim>, pub NodeId);

impl FaultyWorld {
    /// Runs `effect` never, once or twice, and perhaps long after the answer. It `is_down` for all attempts.
    async fn attempt<T>(
        &self,
        is_down: impl Fn(&Cluster) -> bool,
        effect: impl Fn(&mut Cluster) -> T + 'static,
    ) -> Result<T, Fault> {
        let (sim, failed) = (Rc::clone(&self.0), || Fault::Other("it does not answer".into()));
        let chance = |percent| self.0.cluster().goes_wrong(percent);
        let delay = || Duration::from_millis(1 + if chance(10) { self.0.cluster().below(3000) } else { 5 });
        self.sleep(delay()).await;
        if is_down(&self.0.cluster()) || chance(3) {
            return Err(failed());
        }
        let result = (!chance(3)).then(|| effect(&mut self.0.cluster()));
        if result.is_none() || chance(5) {
            let late =
                Duration::from_millis(self.0.cluster().below(REQUEST_TIME_MAX.as_millis() as u64 - 9000));
            let late = if chance(70) { late / 200 } else { late };
            self.0.executor.spawn(None, async move {
                sim.executor.sleep(late).await;
                effect(&mut sim.cluster());
            });
        }
        self.sleep(delay()).await;
        result.filter(|_| !chance(3)).ok_or_else(failed)
    }

    async fn request<T>(&self, effect: impl Fn(&mut Cluster) -> T + 'static) -> Result<T, Fault> {
        self.0.cluster().requests += 1;
        self.attempt(|cluster| cluster.is_bucket_away, effect).await
    }
}

impl World for FaultyWorld {
    fn now(&self) -> Instant {
        self.0.executor.now.get()
    }

    fn wall_ms(&self) -> i64 {
        self.0.wall_ms()
    }

    fn random(&self) -> u64 {
        self.0.cluster().below(u64::MAX)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.0.executor.spawn(Some(self.1), task);
    }

    async fn sleep(&self, time: Duration) {
        self.0.executor.sleep(time).await;
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault> {
        if self.0.cluster().refuses.is_some_and(|part| name.contains(part)) {
            return Err(Fault::Other("it is full".into()));
        }
        let slow_upload = self.0.cluster().slow_upload;
        if let Some(time) = slow_upload.filter(|_| name.starts_with(TOPICS)) {
            self.sleep(time).await;
        }
        let name = name.to_owned();
        self.request(move |cluster| cluster.put(&name, &bytes)).await?
    }

    fn parallel_uploads(&self, _: u64) -> usize {
        self.0.cluster().slow_upload.map_or(usize::MAX, |_| 1)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault> {
        let own = name.to_owned();
        let whole = self.request(move |cluster| cluster.bucket.objects.get(&own).cloned()).await?;
        let whole = whole.ok_or_else(|| Fault::Missing(name.into()))?.0;
        let Some(range) = range else { return Ok(whole) };
        let part = whole
            .get(range.start as usize..whole.len().min(range.end as usize))
            .filter(|part| !part.is_empty());
        let (mut bytes, mut cluster) =
            (part.ok_or_else(|| Fault::Damaged(name.into()))?.to_vec(), self.0.cluster());
        if cluster.goes_wrong(3) {
            let at = cluster.below(bytes.len() as u64);
            bytes[at as usize] ^= 1;
        }
        Ok(bytes.into())
    }

    async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Fault> {
        Ok(self.list_dated(folder, None).await?.into_iter().map(|of| (of.name, of.bytes)).collect())
    }

    async fn list_dated(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>, Fault> {
        let folder = format!("{folder}/");
        let first = after.map_or(folder.clone(), |after| format!("{after}\0"));
        self.request(move |cluster| {
            let within = cluster
                .bucket
                .objects
                .range(first.clone()..)
                .take_while(|(name, _)| name.starts_with(&folder));
            within
                .map(|(name, (bytes, at_ms))| Listed::new(name.clone(), bytes.len() as u64, *at_ms))
                .collect()
        })
        .await
    }

    async fn delete(&self, names: Vec<String>) -> Result<(), Fault> {
        if names.is_empty() {
            return Ok(());
        }
        let asker = self.image().cluster_id.clone();
        self.request(move |cluster| cluster.delete(&asker, &names)).await
    }

    fn image(&self) -> Arc<Image> {
        Arc::clone(&self.0.cluster().nodes[&self.1].view)
    }

    async fn propose(&self, change: Change) -> Result<(), Fault> {
        let (node, id) = (self.1, Arc::clone(&self.0.cluster().image.cluster_id));
        let apply = move |cluster: &mut Cluster| {
            (cluster.image.cluster_id == id).then(|| cluster.apply(Command::Tier(change.clone())))
        };
        let outcome = self.attempt(|cluster| cluster.nodes[&node].is_cut_off, apply).await?;
        self.0.cluster().show_image(node);
        match outcome {
            Some(Outcome::Stored(Ok(()))) => Ok(()),
            other => Err(Fault::Other(format!("{other:?}"))),
        }
    }

    async fn survey(&self) -> Vec<Backlog> {
        let mut all = self.0.cluster().survey(self.1);
        self.sleep(Duration::from_millis(1)).await;
        // A replica that is on its way to another shard is in no survey.
        all.retain(|_| !self.0.cluster().goes_wrong(5));
        all
    }

    async fn run(&self, partition: PartitionId, op: Op) -> Answer {
        self.sleep(Duration::from_millis(1)).await;
        let mut cluster = self.0.cluster();
        let read = (!cluster.goes_wrong(2)).then(|| cluster.read(self.1, partition, &op)).flatten();
        Answer::Read(read.ok_or(PartitionError::NotOwned.into()))
    }

    async fn offsets(&self) -> Offsets {
        let cluster = self.0.cluster();
        if cluster.nodes[&self.1].view.controller == Some(self.1) && !cluster.nodes[&self.1].is_cut_off {
            cluster.offsets.clone()
        } else {
            Offsets::new()
        }
    }

    async fn is_group_deleted(&self, group: &str) -> bool {
        let cluster = self.0.cluster();
        !cluster.nodes[&self.1].is_cut_off && !cluster.offsets.contains_key(group)
    }

    async fn fetch(
        &self,
        node: NodeId,
        partition: PartitionId,
        from: Offset,
        _: u32,
    ) -> Result<Option<ReadOut>, Fault> {
        let read = move |cluster: &mut Cluster| {
            let is_in_sync = cluster.image.partition(partition)?.isr.contains(&node);
            let log = cluster.nodes[&node].logs.get(&partition).filter(|_| is_in_sync)?;
            let mut out = (log.start..log.committed).contains(&from).then(|| log.read(from, true))?;
            if let Some(spoil) = cluster.spoils_fetches {
                spoil(&mut out.records);
            }
            Some(out)
        };
        self.attempt(|cluster| cluster.nodes[&node].is_down || cluster.nodes[&node].is_cut_off, read).await
    }

    fn disk_free_bytes(&self) -> Option<u64> {
        Some(1 << 20)
    }
}
