//! The transaction coordinator. It runs two-phase commits and logs their state in `__transaction_state`. A "slot" is
//! one partition of `__transaction_state`. Each node serves the slots that it leads.
//!
//! This module is pure and runs on the control core.
//! - This file loads the slots, and sends their reads and writes to the shards.
//! - `rules.rs` has the state transitions of one transactional id.
//! - `stored.rs` has the record format.
//! - `memory.rs` limits the number of transactional ids.
//! - `progress.rs` decides when to write to the log, send markers and reply.
//!
//! Once a slot is loaded, each change is applied in memory first and written to the log afterwards. A failed write is
//! retried with the newest state. A reply or marker is sent only after the state that it depends on is replicated.

mod memory;
mod progress;
mod rules;
mod stored;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::Image;
use highwater_metadata::transactions::{Transaction, TxnError, TxnFilter, TxnReply, TxnResult, TxnStep};
use highwater_shards::ids::{LeaderEpoch, Map, NodeId, PartitionId, PartitionIndex, ProducerId};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::{Instant, LogLimit, TimerTable};
use highwater_shards::transaction::EndTransactionRequest;
use litemap::LiteMap;

use self::memory::id_bytes;
use self::stored::TxnRecord;
use crate::AskId;
use crate::consumer::compile;
use crate::record::CoordinatorLogItem;
use crate::slot::{SLOT_NUMBERS, SlotLog, SlotOutcome, SlotWrite, index_of, led_by};

/// Number of unused producer ids that a coordinator keeps in reserve.
const SPARE_IDS: usize = 8;
/// The lower bits of a producer id, which hold the number that the metadata log reserved.
#[doc(hidden)]
pub const RESERVED_ID_BITS: u32 = 40;

/// A numeric handle for a transactional id, valid while the id is loaded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct TxnNumber(u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum TxnTimer {
    /// The timer for the current state of a transactional id. The action on expiry depends on the state:
    ///
    /// - An ongoing transaction is aborted.
    /// - A committing or aborting transaction resends its markers.
    /// - An idle transactional id is deleted.
    State(TxnNumber),
    /// This timer fails requests that have waited too long.
    Requests(TxnNumber),
}

/// A transactional id with its pending work.
#[derive(Debug, Default)]
struct TxnEntry {
    id: Arc<str>,
    slot: PartitionIndex,
    txn: Option<Transaction>,
    /// The version of the in-memory transaction state (`txn`). Each update that must be written to the log increments
    /// the version.
    version: u64,
    /// The newest `version` that has reached the log.
    stored: u64,
    /// The value of `version` at the transaction's last state transition. Commit or abort markers wait until this
    /// version is stored in `__transaction_state`.
    transition_version: u64,
    /// Replies that are held back until a state change is written to `__transaction_state`. The `u64` is the `version`
    /// that must be written first.
    held: VecDeque<(u64, AskId, TxnResult)>,
    /// Requests that arrived while the transaction was committing or aborting. They run once it completes, which spares
    /// the client a retry backoff.
    blocked: Vec<(AskId, TxnStep)>,
    pending_markers: Option<PendingMarkers>,
}

/// The second phase of the two-phase commit: writing the transaction markers.
#[derive(Debug)]
struct PendingMarkers {
    ending: EndTransactionRequest,
    /// The partitions that still need the marker, in ascending order.
    left: Vec<(PartitionId, MarkerState)>,
}

impl PendingMarkers {
    fn find(&self, partition: PartitionId) -> Option<usize> {
        self.left.binary_search_by_key(&partition, |(partition, _)| *partition).ok()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MarkerState {
    Unsent,
    /// The marker is in flight to the leader of this epoch.
    Sent(LeaderEpoch),
    Written,
}

/// Transaction markers to send to one node. Pass the node's response to [`TxnCoordinator::on_marked`].
#[derive(Clone, Debug)]
pub struct Markers {
    no: TxnNumber,
    /// The leader of the partitions, which may be this node.
    pub node: NodeId,
    /// The transaction marker to append to each partition.
    pub ending: EndTransactionRequest,
    /// The partitions to write the commit or abort marker to, each with its leader epoch.
    pub partitions: Vec<(PartitionId, LeaderEpoch)>,
}

/// Counts for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnStats {
    /// Number of transactional ids that this node coordinates now.
    pub ids: u64,
    /// Number of transactions committed since startup.
    pub committed: u64,
    /// Number of transactions aborted since startup, including those that timed out.
    pub aborted: u64,
    /// Number of transactions that timed out.
    pub timed_out: u64,
}

/// The transaction coordinator. It serves a transactional id if this node leads the id's partition of
/// `__transaction_state`.
#[derive(Debug, Default)]
pub struct TxnCoordinator {
    /// How long an idle transactional id is kept; `None` means 7 days.
    pub expiry: Option<std::time::Duration>,
    now: Instant,
    wall_ms: i64,
    image: Image,
    /// The partitions of `__transaction_state` that this node leads.
    ///
    /// Each pending write is tagged with `(handle of the transactional id, version of its state)`.
    slots: LiteMap<PartitionIndex, SlotLog<(TxnNumber, u64), TxnRecord>>,
    /// The partitions of `__transaction_state` for which this coordinator may have a read or append to send, now or
    /// after a backoff.
    active: BTreeSet<PartitionIndex>,
    /// The transactional ids with unwritten changes, by partition of `__transaction_state`. The next append to that
    /// partition writes their state.
    dirty: LiteMap<PartitionIndex, BTreeSet<TxnNumber>>,
    entries: Map<TxnNumber, Box<TxnEntry>>,
    numbers: BTreeMap<Arc<str>, TxnNumber>,
    /// The memory that the entries take, and its limit.
    bytes: usize,
    bytes_max: Option<usize>,
    /// The earliest time of the next search for ids that can expire early.
    search_at: Instant,
    warning: LogLimit,
    /// The last value of a counter that issues unique, increasing numbers. They serve as handles for transactional ids,
    /// and as logical timestamps.
    last: u64,
    last_op: u64,
    ids: Vec<ProducerId>,
    restored_at: ProducerId,
    timers: TimerTable<TxnTimer>,
    replies: VecDeque<(AskId, TxnResult)>,
    markers: VecDeque<Markers>,
    stats: TxnStats,
}

impl TxnCoordinator {
    /// Sets the current time; call this before any other method. `wall_ms` is the wall-clock time.
    pub fn set_time(&mut self, now: Instant, wall_ms: i64) {
        (self.now, self.wall_ms) = (now, wall_ms);
    }

    /// Gives a transactional id a new producer id at its next initialization, if its id was reserved before `first`.
    #[doc(hidden)]
    pub fn renew_ids_before(&mut self, first: ProducerId) {
        self.restored_at = first;
    }

    /// Refills the coordinator's reserve of producer ids from `unused`. Call this after every input.
    pub fn refill_ids(&mut self, unused: impl Iterator<Item = ProducerId>) {
        if !self.slots.is_empty() {
            self.ids.extend(unused.take(SPARE_IDS - self.ids.len()));
        }
    }

    /// Applies new metadata. Starts loading the partitions of `__transaction_state` that this node (`node`) now leads,
    /// and unloads the other partitions.
    pub fn on_image(&mut self, node: NodeId, image: &Image) {
        let (led, before) = (led_by(node, image.transactions_topic()), self.slots.len());
        self.slots.retain(|index, slot| led.get(index) == Some(&(slot.partition, slot.epoch)));
        if self.slots.len() < before {
            self.active.retain(|index| self.slots.contains_key(index));
            self.dirty.retain(|index, _| self.slots.contains_key(index));
            for no in self.select(&|slot| !self.slots.contains_key(&slot)) {
                self.refuse_waiting(no, TxnError::NotCoordinator, TxnError::NotCoordinator);
                self.forget(no);
            }
        }
        for (index, (partition, epoch)) in led {
            self.slots.entry(index).or_insert_with(|| {
                self.active.insert(index);
                SlotLog::new(partition, epoch)
            });
        }
        self.image = image.clone();
    }

    fn select(&self, is_wanted: &dyn Fn(PartitionIndex) -> bool) -> Vec<TxnNumber> {
        self.entries.iter().filter(|(_, entry)| is_wanted(entry.slot)).map(|(no, _)| *no).collect_sorted()
    }

    fn entry(&mut self, no: TxnNumber) -> &mut TxnEntry {
        self.entries.get_mut(&no).expect("an entry outlives its timers and writes")
    }

    fn find_or_add(&mut self, slot: PartitionIndex, id: Arc<str>) -> TxnNumber {
        *self.numbers.entry(Arc::clone(&id)).or_insert_with(|| {
            self.last += 1;
            self.bytes += id_bytes(&id);
            self.entries.insert(TxnNumber(self.last), Box::new(TxnEntry { id, slot, ..TxnEntry::default() }));
            TxnNumber(self.last)
        })
    }

    fn forget(&mut self, no: TxnNumber) {
        let entry = self.entries.remove(&no).expect("the caller found it");
        self.bytes -= id_bytes(&entry.id);
        self.numbers.remove(&entry.id);
        self.timers.cancel(TxnTimer::State(no));
        self.timers.cancel(TxnTimer::Requests(no));
    }

    /// Returns the partition of `__transaction_state` that stores the transactional id `id`. Fails unless this node
    /// leads that partition and has loaded it.
    fn check(&self, id: &str) -> Result<PartitionIndex, TxnError> {
        if id.is_empty() || i16::try_from(id.len()).is_err() {
            return Err(TxnError::InvalidRequest);
        }
        let index = self.image.slot_of_transaction(id).ok_or(TxnError::NotCoordinator)?.partition.index;
        let slot = self.slots.get(&index).ok_or(TxnError::NotCoordinator)?;
        if slot.was_loaded() { Ok(index) } else { Err(TxnError::Loading) }
    }

    /// Handles a producer's request for the transactional id `id`. The reply comes from [`Self::poll_reply`].
    pub fn handle(&mut self, ask: AskId, id: Arc<str>, step: TxnStep) {
        match self.check(&id).and_then(|slot| self.admit(&id).map(|()| slot)) {
            Ok(slot) => {
                let no = self.find_or_add(slot, id);
                self.take_step(no, ask, step);
            }
            Err(error) => self.replies.push_back((ask, Err(error))),
        }
    }

    /// Returns the state of a transactional id. While its transaction is committing or aborting, only the partitions
    /// that still lack a marker are listed.
    ///
    /// # Errors
    /// Fails if this node does not coordinate the id, or does not know it.
    pub fn describe(&self, id: &str) -> Result<Transaction, TxnError> {
        self.check(id)?;
        let entry = &self.entries[self.numbers.get(id).ok_or(TxnError::NotFound)?];
        let mut txn = entry.txn.clone().ok_or(TxnError::NotFound)?;
        if let Some(pending_markers) = &entry.pending_markers {
            for (name, mut indexes) in std::mem::take(&mut txn.partitions) {
                let Some(topic) = self.image.topic(&name) else { continue };
                indexes.retain(|index| pending_markers.find(topic.partition_id(*index)).is_some());
                if !indexes.is_empty() {
                    txn.partitions.insert(name, indexes);
                }
            }
        }
        Ok(txn)
    }

    /// Lists the transactional ids of this node that match `filter`.
    ///
    /// # Errors
    /// Fails if this node is still loading a partition of `__transaction_state`, or if the filter's pattern is invalid.
    pub fn list(&self, filter: &TxnFilter) -> TxnResult {
        if !self.slots.values().all(SlotLog::was_loaded) {
            return Err(TxnError::Loading);
        }
        let pattern =
            filter.pattern.as_ref().map(|text| compile(text).ok_or(TxnError::InvalidPattern)).transpose()?;
        let listed = self.numbers.iter().filter_map(|(id, no)| {
            let txn = self.entries[no].txn.as_ref()?;
            let matches = (filter.states.is_empty() || filter.states.contains(txn.state.name()))
                && (filter.producers.is_empty() || filter.producers.contains(&txn.producer.id))
                && filter.older_than_ms.is_none_or(|ms| self.wall_ms.saturating_sub(txn.started_ms) > ms)
                && pattern.as_ref().is_none_or(|pattern| pattern.is_match(id.as_bytes()));
            matches.then(|| (Arc::clone(id), txn.producer.id, txn.state))
        });
        Ok(TxnReply::Listed(listed.collect()))
    }

    /// Returns the next shard operation as `(operation number, partition, operation)`.
    pub fn poll_op(&mut self) -> Option<(u64, PartitionId, Op)> {
        let mut found = None;
        self.active.retain(|index| {
            if found.is_some() {
                return true;
            }
            let slot = self.slots.get_mut(index).expect("only slots of this node are active");
            if slot.is_idle() {
                for no in self.dirty.remove(index).unwrap_or_default() {
                    let TxnEntry { id, txn, version, .. } = &*self.entries[&no];
                    let changes = vec![TxnRecord(Arc::clone(id), txn.clone())];
                    slot.commit(SlotWrite { changes, waiter: (no, *version), txn: None });
                }
            }
            let number = (self.last_op + 1) * SLOT_NUMBERS + u64::from(index.0);
            found = slot.poll_op(self.now, self.wall_ms, number).map(|op| (number, slot.partition, op));
            slot.due().is_some()
        });
        self.last_op += u64::from(found.is_some());
        found
    }

    /// Handles a shard's response to operation `number`.
    pub fn on_answer(&mut self, number: u64, answer: Answer) {
        let index = index_of(number);
        let Some(slot) = self.slots.get_mut(&index) else { return };
        let is_loading = !slot.was_loaded();
        self.active.insert(index);
        match slot.on_answer(self.now, number, answer) {
            SlotOutcome::Read { changes, is_first, .. } if is_loading => {
                for logged in changes {
                    if let CoordinatorLogItem::Plain(TxnRecord(id, txn)) = logged {
                        let no = self.find_or_add(index, id);
                        match txn {
                            Some(txn) => self.entry(no).txn = Some(txn),
                            None => self.forget(no),
                        }
                    }
                }
                if is_first {
                    self.select(&|slot| slot == index).into_iter().for_each(|no| self.take_over(no));
                }
            }
            // Later reads find only this coordinator's own records.
            SlotOutcome::Read { .. } | SlotOutcome::Nothing => {}
            SlotOutcome::Appended(commits) => {
                for SlotWrite { waiter: (no, version), .. } in commits {
                    self.entry(no).stored = version;
                    self.advance(no);
                }
            }
            SlotOutcome::Failed(commits) => {
                self.dirty.entry(index).or_default().extend(commits.iter().map(|commit| commit.waiter.0));
            }
        }
    }

    /// Returns the next reply.
    pub fn poll_reply(&mut self) -> Option<(AskId, TxnResult)> {
        self.replies.pop_front()
    }

    /// Returns the next markers to send.
    pub fn poll_markers(&mut self) -> Option<Markers> {
        self.markers.pop_front()
    }

    /// Returns the next time to call [`Self::on_timeout`] and [`Self::poll_op`]; `None` if nothing is scheduled.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.active.iter().filter_map(|index| self.slots[index].due()).chain(self.timers.next()).min()
    }

    /// Returns the current counts, for metrics.
    pub fn stats(&self) -> TxnStats {
        TxnStats { ids: self.entries.len() as u64, ..self.stats }
    }
}
