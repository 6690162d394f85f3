//! A resident is application state that runs on the same core as its partitions. It accesses those partitions without a
//! lock or a socket.
//!
//! This file defines the trait that a program implements. The submodules are:
//! - `core`: the actions that a resident can take, such as appends and reads.
//! - `calls`: requests from other threads.
//! - `guest`: runs the resident on its shard.
//! - `replay`: replays the log into it.
//! - `retention`: keeps the records of followed topics.
//! - `saves`: snapshots on disk.

mod calls;
mod core;
mod guest;
mod replay;
mod retention;
mod saves;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;

pub use self::calls::{Caller, Calls};
pub use self::core::{AppendId, Core, Partition, ReadId};
pub(super) use self::guest::prepare;
use super::record::Records;
use crate::handle::Result;

/// A type-erased `ResidentQueues<R>`: the queues that carry requests to the application's object on each shard.
/// `Engine::resident` downcasts it.
pub type AnyResidentQueues = Arc<dyn Any + Send + Sync>;

/// State that lives on a core of the node, such as the accounts or order book of that core's partitions. Each shard
/// creates one instance on its thread. No method may block, because that would stall all partitions of the core.
///
/// A panic in a method ends the node, and all unanswered calls fail. The program can then start another node; see
/// `Engine::ended`.
///
/// Answers can be stale. A node that is cut off answers from its last state until it hears of the new leader, and only
/// its appends fail.
///
/// When a partition moves to another shard, by `Engine::move_to_core` or with `cores.balance: true`, the old shard's
/// resident handles the calls that it has received, saves and ends. Only then does the new one begin, so calls keep
/// their order.
///
/// ```
/// use std::collections::BTreeMap;
///
/// use highwater::{Caller, Config, Core, Engine, Partition, Record, Records, Resident, Topic};
///
/// /// Counts the records of each partition of "visits".
/// #[derive(Default)]
/// struct Counts(BTreeMap<u32, usize>);
///
/// impl Resident for Counts {
///     type Call = ();
///     type Answer = usize;
///
///     fn follows(&self, topic: &str) -> bool {
///         topic == "visits"
///     }
///     fn committed(&mut self, _: &mut Core<'_>, partition: &Partition, records: &Records) {
///         *self.0.entry(partition.index()).or_default() += records.iter().count();
///     }
///     fn ends(&mut self, _: &mut Core<'_>, partition: &Partition) {
///         self.0.remove(&partition.index());
///     }
///     fn call(&mut self, _: &mut Core<'_>, partition: &Partition, (): (), caller: Caller<usize>) {
///         caller.answer(Ok(self.0.get(&partition.index()).copied().unwrap_or(0)));
///     }
/// }
///
/// # let data = std::env::temp_dir().join(format!("highwater-doc-resident-{}", std::process::id()));
/// let engine = Engine::start(Config::new(&data).resident(|_shard| Counts::default()))?;
/// engine.create_topic(Topic::new("visits").partitions(2)).wait()?;
/// engine.producer("visits").open()?.publish(Record::new("/index.html").partition(1)).wait()?;
/// let counts = engine.resident::<Counts>().expect("the node was started with it");
/// assert_eq!(counts.call("visits", 1, ()).wait()?, 1);
/// # engine.stop()?;
/// # std::fs::remove_dir_all(data)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[expect(unused_variables, reason = "named for those who implement it")]
pub trait Resident: 'static {
    /// A request from another thread of the program.
    type Call: Send + 'static;
    /// The response to a call.
    type Answer: Send + 'static;
    /// Snapshot interval: [`Self::save`] is called for a partition after this many records.
    const SAVE_EVERY: u64 = 1_000_000;

    /// Handles a request sent with [`Calls::call`]. `caller` may be kept and answered later. If the state is built from
    /// the partition's log (see `follows`), calls are deferred until log replay has caught up with the high watermark.
    fn call(
        &mut self,
        core: &mut Core<'_>,
        partition: &Partition,
        call: Self::Call,
        caller: Caller<Self::Answer>,
    );

    /// Handles the outcome of [`Core::append`]. On success, all the records are committed, and `offset` is the offset
    /// of the first record. The engine does not repeat an append: after a crash, one fails with a retriable error while
    /// this node compares its log with the others, unless the call has waited for the replay (see `follows`).
    fn appended(&mut self, core: &mut Core<'_>, append: AppendId, offset: Result<u64>) {}

    /// Handles the outcome of [`Core::read`]. There are no records if the read began at the high watermark. An offset
    /// outside of the log is an error.
    fn fetched(&mut self, core: &mut Core<'_>, read: ReadId, records: Result<Records>) {}

    /// Handles the expiry of a timer that was set with [`Core::set_timer`].
    fn timer(&mut self, core: &mut Core<'_>, id: u32) {}

    /// Whether the implementing type builds its state from the records of `topic`. If so, the engine delivers the
    /// topic's records through the `committed` callback.
    ///
    /// A new leader may have to replay the whole log, so the topic must keep its records:
    /// - If nobody has chosen a retention time for the topic, the engine sets its `retention.ms` to -1.
    /// - If records are deleted all the same, and no snapshot on this node covers them, the partition's calls fail.
    /// - A compacted topic replays only the last record of each key. It suits a table of latest values, but not a sum
    ///   or a count.
    fn follows(&self, topic: &str) -> bool {
        false
    }

    /// Whether the state stays right if old records of `topic` are deleted before they are replayed, as a window over
    /// recent records does. If so, the topic keeps its retention, and replay skips to the oldest retained record.
    fn tolerates_gaps(&self, topic: &str) -> bool {
        false
    }

    /// Initializes a partition's state when this core becomes the partition's leader. It is called only for topics for
    /// which `follows` returns true.
    ///
    /// `saved` is a snapshot that [`Self::save`] returned earlier on this node. Log replay resumes where the snapshot
    /// ends. Without a snapshot, replay begins at the first record.
    ///
    /// If compaction has removed records after the snapshot, a tombstone may be among them. The engine then calls
    /// [`Self::ends`], and begins again without the snapshot.
    fn begins(&mut self, core: &mut Core<'_>, partition: &Partition, saved: Option<Bytes>) {}

    /// Receives a partition's next committed records, in order. The engine calls `Self::begins` for the partition
    /// first.
    fn committed(&mut self, core: &mut Core<'_>, partition: &Partition, records: &Records) {}

    /// Returns a snapshot of your state for a partition, or `None` to save nothing. The engine calls this periodically,
    /// and just before [`Self::ends`]. It skips the call if there are no new records.
    ///
    /// The snapshot must cover all records passed to [`Self::committed`], because this node resumes replay after them.
    ///
    /// Snapshots are not replicated, so they do not replace the log; see [`Self::follows`].
    fn save(&mut self, partition: &Partition) -> Option<Bytes> {
        None
    }

    /// Called when a partition's leader epoch ends, it moves to another core, or the node stops. Drop your state for the partition here.
    fn ends(&mut self, core: &mut Core<'_>, partition: &Partition) {}
}
