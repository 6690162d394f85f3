//! Admits appends to the log, and queues those that must wait.
//!
//! A producer that outruns the disk waits here instead of being refused. Each flow has a queue of its own, and the flows
//! get equal bytes (self-clocked fair queueing, Golestani 1994). Bulk also waits for its turn of the loop, and for the
//! flush of the bulk before it ([`super::bulk_pacer`]). The queues together are bounded in bytes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::appends::AppendOptions;
use super::fairness::WriterFlow;
use super::{Replicas, ReplicasTimer};
use crate::ids::{LeaderEpoch, PartitionId};
use crate::log::Slot;
use crate::mail::copy::{CopyOp, CopyStep};
use crate::mail::{Acks, Answer, Durability, Op, PartitionError, ReplyTo};
use crate::time::Instant;

/// Small durable appends make the shard urgent up to this multiple of a modest rate. A faster flow is bulk in small pieces.
const URGENT_RATE_FACTOR: u64 = 16;

#[derive(Debug)]
pub(super) struct AppendQueue {
    flows: BTreeMap<WriterFlow, VecDeque<QueuedAppend>>,
    /// The flows in serving order, by the byte count at which their first appends finish.
    order: BTreeSet<(u64, WriterFlow)>,
    /// That count for the append that was served last.
    served: u64,
    bytes: usize,
    bytes_max: usize,
    /// The start of this turn of the loop, and the bulk that was appended in it.
    turn: (Instant, usize),
}

#[derive(Debug)]
struct QueuedAppend {
    id: PartitionId,
    /// The leader epoch in which the append arrived. The append is refused if the epoch changes while it is queued,
    /// because the log may then no longer hold what the sender expects.
    epoch: LeaderEpoch,
    options: AppendOptions,
    records: Bytes,
    arrived: Instant,
    is_modest: bool,
    is_copy: bool,
}

impl QueuedAppend {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.records.len()
    }
}

impl AppendQueue {
    pub fn new(bytes_max: usize) -> Self {
        let (flows, order) = Default::default();
        Self { flows, order, served: 0, bytes: 0, bytes_max, turn: (Instant::ZERO, 0) }
    }

    pub fn has(&self, id: PartitionId) -> bool {
        self.flows.values().flatten().any(|queued| queued.id == id)
    }

    fn push(&mut self, flow: WriterFlow, queued: QueuedAppend) {
        self.bytes += queued.bytes();
        let appends = self.flows.entry(flow).or_default();
        if appends.is_empty() {
            self.order.insert((self.served + queued.bytes() as u64, flow));
        }
        appends.push_back(queued);
    }

    fn front(&self) -> Option<&QueuedAppend> {
        self.flows[&self.order.first()?.1].front()
    }

    fn pop(&mut self) -> Option<QueuedAppend> {
        let (finish, flow) = self.order.pop_first()?;
        let appends = self.flows.get_mut(&flow)?;
        let queued = appends.pop_front()?;
        if let Some(next) = appends.front() {
            self.order.insert((finish + next.bytes() as u64, flow));
        } else {
            self.flows.remove(&flow);
        }
        self.served = finish;
        self.bytes -= queued.bytes();
        Some(queued)
    }
}

impl Replicas {
    /// Returns `op` if it can run now. If an append must wait, this method queues it and returns `None`. If the queue
    /// is full, it refuses the append and also returns `None`.
    pub fn admit(&mut self, to: ReplyTo, id: PartitionId, op: Op) -> Option<Op> {
        let (flow, acks, deadline, records, copy_epoch) = match &op {
            Op::Append { acks, deadline, records } => (WriterFlow::of(to, id), acks, deadline, records, None),
            Op::Copy(copy) => {
                let CopyStep::Append(records) = &copy.step else { return Some(op) };
                // No producer waits for these, so they never make the shard urgent.
                (WriterFlow::of_mirror(to), &Acks::None, &copy.deadline, records, Some(copy.epoch))
            }
            _ => return Some(op),
        };
        let Some(slot) = self.slot(id) else { return Some(op) };
        let Some(epoch) = self.partitions[slot].leading_epoch() else { return Some(op) };
        let (epoch, is_copy, len) = (copy_epoch.unwrap_or(epoch), copy_epoch.is_some(), records.len());
        let is_modest = self.charge(flow, slot, len, *acks);
        let is_next =
            if is_modest { !self.queue.flows.contains_key(&flow) } else { self.queue.order.is_empty() };
        if is_next && self.try_admit_bytes(len, is_modest) {
            return Some(op);
        }
        // A queue that bulk has filled still takes modest flows.
        if self.queue.bytes >= self.queue.bytes_max + if is_modest { self.queue.bytes_max / 8 } else { 0 } {
            self.refuse_as_overloaded(to);
            return None;
        }
        let options = AppendOptions { to, acks: *acks, deadline: *deadline };
        self.queue.push(
            flow,
            QueuedAppend {
                id,
                epoch,
                options,
                records: records.clone(),
                arrived: self.now,
                is_modest,
                is_copy,
            },
        );
        self.timers.set_at_latest(ReplicasTimer::Queue, *deadline);
        None
    }

    /// Counts an append for its flow, and returns whether that is modest.
    fn charge(&mut self, flow: WriterFlow, slot: Slot, len: usize, acks: Acks) -> bool {
        let (recent, fairness) = (self.flow_rates.charge(self.now, flow, len), self.flow_rates.fairness);
        let is_durable = acks == Acks::All && self.partitions[slot].durability() == Durability::Fsync;
        if is_durable && len <= fairness.small_bytes && recent <= URGENT_RATE_FACTOR * fairness.modest_bytes {
            self.bulk_pacer.mark_urgent(self.now);
        }
        self.flow_rates.is_modest(self.now, recent)
    }

    /// Counts a batch that a follower has appended. Small durable ones make the shard urgent as a client's do.
    pub fn on_replicated(&mut self, slot: Slot, len: usize) {
        let flow = WriterFlow::Replicated(self.partitions[slot].id);
        self.charge(flow, slot, len, Acks::All);
        self.usage.charge(self.now, Some(self.partitions[slot].id), len);
        self.on_appended(flow, slot, len);
    }

    /// Notes which journal write holds an append, for the pace of bulk.
    pub(super) fn on_appended(&mut self, flow: WriterFlow, slot: Slot, len: usize) {
        if self.flow_rates.fairness.paces_backlog
            && let Some(until) = self.backlog_pacer.on_appended(self.now, len)
        {
            self.timers.set(ReplicasTimer::Pause, until);
        }
        if self.now >= self.bulk_pacer.urgent_until {
            return;
        }
        let marker = self.storage.last_marker();
        if self.is_modest(flow) {
            if self.partitions[slot].durability() == Durability::Fsync {
                self.bulk_pacer.on_small(marker);
            }
        // Another leader's bulk is paced there. Counted here, it could shut out this shard's own for good.
        } else if !matches!(flow, WriterFlow::Replicated(_)) {
            self.bulk_pacer.on_bulk(self.now, marker, len);
        }
    }

    pub(super) fn is_modest(&self, flow: WriterFlow) -> bool {
        self.flow_rates.is_modest(self.now, self.flow_rates.recent(self.now, flow))
    }

    /// Returns whether an append of `len` bytes may run now. If not, a flush or a timer follows when it may.
    fn try_admit_bytes(&mut self, len: usize, is_modest: bool) -> bool {
        // An append that is going to be refused does not wait for that.
        if self.storage.is_below_floor() {
            return true;
        }
        if self.storage.is_overloaded(len, is_modest) {
            return false;
        }
        if is_modest {
            return true;
        }
        let fairness = self.flow_rates.fairness;
        // A repeated batch counts as bulk and writes nothing, so there may be no flush to wait for.
        let is_flushing = !self.storage.is_flushed(self.storage.last_marker());
        if is_flushing && self.bulk_pacer.holds(self.now, len, len <= fairness.small_bytes) {
            self.storage.flush_soon();
            self.timers.set_at_latest(ReplicasTimer::Room, self.bulk_pacer.urgent_until);
            return false;
        }
        let (began, bytes) = self.queue.turn;
        let bytes = if began == self.now { bytes } else { 0 };
        if bytes > 0 && bytes + len > fairness.turn_bytes {
            self.timers.set_at_latest(ReplicasTimer::Room, self.now + Duration::from_nanos(1));
            return false;
        }
        self.queue.turn = (self.now, bytes + len);
        true
    }

    /// Pops the next queued append if it may run. During shutdown, appends are popped even without room, so that they
    /// can be refused.
    pub fn next_admitted(&mut self) -> Option<(ReplyTo, PartitionId, Op)> {
        loop {
            let (len, is_modest) = self.queue.front().map(|next| (next.records.len(), next.is_modest))?;
            if !self.is_stopping && !self.try_admit_bytes(len, is_modest) {
                return None;
            }
            let QueuedAppend {
                id,
                epoch,
                options: AppendOptions { to, acks, deadline },
                records,
                arrived,
                is_copy,
                ..
            } = self.queue.pop()?;
            if is_copy {
                return Some((
                    to,
                    id,
                    Op::Copy(Box::new(CopyOp { epoch, deadline, step: CopyStep::Append(records) })),
                ));
            }
            if self.leading_epoch(id) == Some(epoch) {
                self.tracer.on_dequeued(to, arrived);
                return Some((to, id, Op::Append { acks, deadline, records }));
            }
            self.answer(to, Answer::Appended(Err(PartitionError::NotLeader)));
        }
    }

    pub(super) fn leading_epoch(&self, id: PartitionId) -> Option<LeaderEpoch> {
        self.partitions[self.slot(id)?].leading_epoch()
    }

    pub(super) fn expire_queued(&mut self) {
        let mut expired = Vec::new();
        for appends in self.queue.flows.values_mut() {
            appends.retain(|queued| {
                if queued.options.deadline <= self.now {
                    self.queue.bytes -= queued.bytes();
                    expired.push(queued.options.to);
                } else {
                    self.timers.set_at_latest(ReplicasTimer::Queue, queued.options.deadline);
                }
                queued.options.deadline > self.now
            });
        }
        self.queue.flows.retain(|_, appends| !appends.is_empty());
        self.queue.order.retain(|(_, flow)| self.queue.flows.contains_key(flow));
        expired.into_iter().for_each(|to| self.refuse_as_overloaded(to));
    }

    pub(super) fn refuse_as_overloaded(&mut self, to: ReplyTo) {
        self.stats.appends_refused += 1;
        self.stats.appends_overloaded += 1;
        self.answer(to, Answer::Appended(Err(PartitionError::Overloaded)));
    }
}
