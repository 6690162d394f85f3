//! Replicated services: your deterministic state machine on every replica of every partition of a topic.
//!
//! The engine logs the commands, applies each once on all replicas, fails over to a replica that has the state already,
//! keeps timers, takes snapshots and trims the log.
//!
//! ```
//! use std::io::{self, Read, Write};
//!
//! use highwater::service::{Archived, Service, Step};
//! use highwater::{Config, Engine, Topic};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl Service for Counter {
//!     type Command = u64;
//!     type Query = ();
//!     type Answer = u64;
//!
//!     fn apply(&mut self, _: &mut Step<'_, Self>, add: &Archived<u64>) -> u64 {
//!         self.0 += add.to_native();
//!         self.0
//!     }
//!     fn query(&self, (): &()) -> u64 {
//!         self.0
//!     }
//!     fn save(&self, _version: u32, out: &mut dyn Write) -> io::Result<()> {
//!         out.write_all(&self.0.to_le_bytes())
//!     }
//!     fn load(_version: u32, saved: &mut dyn Read) -> io::Result<Self> {
//!         let mut bytes = [0; 8];
//!         saved.read_exact(&mut bytes).map(|()| Self(u64::from_le_bytes(bytes)))
//!     }
//! }
//!
//! # let data = std::env::temp_dir().join(format!("highwater-doc-service-{}", std::process::id()));
//! let engine = Engine::start(Config::new(&data).service(Topic::new("visits").partitions(8), Counter::default))?;
//! let visits = engine.service::<Counter>("visits")?;
//! assert_eq!(visits.call("/index.html", &2).wait()?, 2);
//! assert_eq!(visits.query("/index.html", &()).wait()?, 2);
//! # engine.stop()?;
//! # std::fs::remove_dir_all(data)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Remote`](super::Remote) calls it from a process without a node, a [`Protocol`](super::Protocol) from the node's own
//! cores, and `testing` runs it under faults.

mod handle;
mod receiver;
mod senders;

use std::sync::Arc;
use std::time::Duration;

use highwater_host::{NO_REPLICA, NO_SERVICE};
use highwater_shards::mail::PartitionError;

pub use self::handle::{Answering, ServiceHandle};
pub use self::receiver::PushReceiver;
pub use ::rkyv::Archived;
pub use highwater_services::emit::Emit;
pub use highwater_services::keys::{Key, partition};
pub use highwater_services::message::{Message, Reply};
pub use highwater_services::pushes::Address;
pub use highwater_services::service::{Lookup, LookupFn, Pushing, Service, Step};

use super::handle_env::{CHANGE_TIMEOUT, HandleEnv};
use super::topic::Topic;
use crate::handle::{Error, ErrorKind, Result};
use crate::metadata::declarations::REPLICATION_FACTOR;
use crate::metadata::image::{FeatureLevel, Image};
use crate::metadata::request::{NewTopic, Request};
use crate::metadata::services::{Purpose, snapshots_of};
use crate::metadata::topic_config::SERVICE;

const RETRY: Duration = Duration::from_millis(100);
/// A failure to create the topics is logged after so many attempts, since a cluster's nodes start one by one.
const QUIET_ATTEMPTS: u32 = 100;

/// The crate rkyv. It is hidden, or its whole documentation would be copied here.
#[doc(hidden)]
pub mod rkyv {
    pub use ::rkyv::*;
}

/// Says why a call has not reached its replica.
fn error_message(error: PartitionError) -> String {
    match error {
        PartitionError::NotOwned => NO_REPLICA.into(),
        PartitionError::NotLeader | PartitionError::TimedOut => "the node cannot be reached".into(),
        error => error.to_string(),
    }
}

/// Refuses a topic that only a service may change.
pub(super) fn check_ordinary(topic: &crate::metadata::image::Topic) -> Result<()> {
    let words = || format!("`{}` belongs to a service, which alone writes and trims it", topic.name);
    Purpose::of(topic).map_or(Ok(()), |_| Err(Error::new(ErrorKind::Invalid, words())))
}

/// Returns the topic with replicas, if it names none: the cluster's default, but at least `replicas_min`.
pub(super) fn replicated(Topic(mut log): Topic, replicas_min: u16, env: &HandleEnv) -> Topic {
    let usual = env.image().agreed_as(REPLICATION_FACTOR).unwrap_or(env.defaults.replication_factor);
    log.replication_factor.get_or_insert(usual.max(replicas_min));
    Topic(log)
}

/// Creates the two topics of a service unless they exist, and keeps trying while the cluster lacks nodes.
pub(super) async fn create(
    env: Arc<HandleEnv>,
    Topic(log): Topic,
    is_standalone: bool,
    outcome: tokio::sync::watch::Sender<Result<()>>,
) {
    for attempt in 1.. {
        let created = try_to_create(&env, &log, is_standalone).await;
        if let Err(error) = &created
            && (attempt == QUIET_ATTEMPTS
                || (error.kind() == ErrorKind::Exists && *outcome.borrow() != created))
        {
            highwater_base::warn!("the service {} cannot be set up as this program asks: {error}", log.name);
        }
        outcome.send_modify(|old| *old = created);
        if outcome.borrow().is_ok() || env.has_stopped() {
            return;
        }
        env.sleep(RETRY * attempt.min(10)).await;
    }
}

async fn try_to_create(env: &Arc<HandleEnv>, log: &NewTopic, is_standalone: bool) -> Result<()> {
    let with = |mut topic: NewTopic, purpose: Purpose| {
        let half = topic.replication_factor.unwrap_or(1).div_ceil(2).to_string();
        let usual =
            [("highwater.commit", "quorum"), ("min.insync.replicas", &half), ("segment.bytes", "67108864")];
        for (name, value) in usual.into_iter().chain([(SERVICE, purpose.word())]) {
            if topic.config.iter().all(|(own, _)| own != name) {
                topic.config.push((name.into(), Some(value.into())));
            }
        }
        topic
    };
    let wanted = log.partitions;
    prepare(env, &log.name, is_standalone).await?;
    let log = ensure(env, with(log.clone(), Purpose::Log), Purpose::Log).await?;
    // Snapshots replace records that are on disk, so they are flushed whatever the log's durability is.
    let config = vec![("highwater.durability".into(), Some("fsync".into()))];
    let (partitions, replicas) =
        (log.partitions.len(), log.partitions.head().map_or(1, |of| of.replicas.len() - of.adding.len()));
    let (partitions, replication_factor) = (Some(partitions as u32), Some(replicas as u16));
    let snapshots = NewTopic {
        name: snapshots_of(&log.name),
        partitions,
        replication_factor,
        config,
        ..NewTopic::default()
    };
    let snapshots = ensure(env, with(snapshots, Purpose::Snapshots), Purpose::Snapshots).await?;
    if snapshots.partitions.len() < log.partitions.len() {
        let words =
            format!("`{}` is left from a service with fewer partitions; delete both topics", snapshots.name);
        return Err(Error::new(ErrorKind::Exists, words));
    }
    check_partitions(&log.name, log.partitions.len() as u32, wanted)
}

/// Fails if a program asks for another number of partitions than its service has.
pub(super) fn check_partitions(name: &str, partitions: u32, wanted: Option<u32>) -> Result<()> {
    let Some(wanted) = wanted.filter(|wanted| *wanted != partitions) else { return Ok(()) };
    let words = format!(
        "the service `{name}` has {partitions} partitions, and this program asks for {wanted}. Keys would leave their \
         state behind, so keep the number, or give the service a new name"
    );
    Err(Error::new(ErrorKind::Exists, words))
}

/// Makes sure that a new service cannot load the state of a deleted one, and has the newest format that all nodes know.
async fn prepare(env: &HandleEnv, name: &str, is_standalone: bool) -> Result<()> {
    let (image, snapshots) = (env.image(), snapshots_of(name));
    if image.topic(name).is_some() {
        return Ok(());
    }
    if image.topic(&snapshots).is_some_and(|topic| Purpose::of(topic) == Some(Purpose::Snapshots)) {
        let words =
            format!("the service `{name}` was deleted; to begin it anew, delete the topic `{snapshots}` too");
        return Err(Error::new(ErrorKind::Exists, words));
    }
    // A cluster reaches the second level by itself.
    let owners = is_standalone.then_some(FeatureLevel::ADDRESS_OWNERS);
    for level in [FeatureLevel::PUSHES].into_iter().chain(owners).filter(|level| image.feature_level < *level)
    {
        // The service also runs if a node is too old for this, or holds the level back.
        (env.control)(Request::SetFeatureLevel { level: level.0, timeout: CHANGE_TIMEOUT }).await;
    }
    Ok(())
}

async fn ensure(
    env: &Arc<HandleEnv>,
    topic: NewTopic,
    purpose: Purpose,
) -> Result<Arc<crate::metadata::image::Topic>> {
    let name = topic.name.clone();
    let find = |image: Arc<Image>| image.topic(&name).cloned();
    if find(env.image()).is_none() {
        env.create_topic(topic)
            .await
            .or_else(|error| if error.kind() == ErrorKind::Exists { Ok(()) } else { Err(error) })?;
    }
    let topic = find(env.image())
        .ok_or_else(|| Error::new(ErrorKind::NotAvailable, "this node does not know them yet"))?;
    let taken = || Error::new(ErrorKind::Exists, format!("`{name}`: {NO_SERVICE}"));
    Some(topic).filter(|topic| Purpose::of(topic) == Some(purpose)).ok_or_else(taken)
}
