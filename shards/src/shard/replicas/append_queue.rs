//! Admits appends to the log, and queues those that must wait.
//!
//! A producer that outruns the disk waits here instead of being refused. Each flow has a queue of its own, and the flows
//! get equal bytes (self-clocked fair queueing, Golestani 1994). Bulk also waits for its turn of the loop, and for the
//! flush of the bulk before it ([`super::bulk_pacer`]). The queues together are bounded in bytes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::acknowledgements::AppendOptions;
use super::core::{ReplicaCore, ReplicasTimer};
use super::fairness::WriterFlow;
use super::pacing::Pacing;
use crate::ids::{LeaderEpoch, PartitionId};
use crate::mail::copy::{CopyOp, CopyStep};
use crate::mail::{Acks, Answer, Op, PartitionError, ReplyTo};
use crate::time::Instant;

#[derive(Debug)]
pub struct AppendQueue {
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
        let appends = self.flows.get_mut(&flow).expect("a flow in the order has a queue");
        let queued = appends.pop_front().expect("no queue is empty");
        if let Some(next) = appends.front() {
            self.order.insert((finish + next.bytes() as u64, flow));
        } else {
            self.flows.remove(&flow);
        }
        self.served = finish;
        self.bytes -= queued.bytes();
        assert_eq!(self.order.len(), self.flows.len(), "each flow is in the order once");
        Some(queued)
    }

    /// Returns `op` if it can run now. If an append must wait, this method queues it and returns `None`. If the queue
    /// is full, it refuses the append and also returns `None`.
    pub fn admit(
        &mut self,
        core: &mut ReplicaCore,
        pacing: &mut Pacing,
        to: ReplyTo,
        id: PartitionId,
        op: Op,
    ) -> Option<Op> {
        let (flow, acks, deadline, records, copy_epoch) = match &op {
            Op::Append { acks, deadline, records } => (WriterFlow::of(to, id), acks, deadline, records, None),
            Op::Copy(copy) => {
                let CopyStep::Append(records) = &copy.step else { return Some(op) };
                // No producer waits for these, so they never make the shard urgent.
                (WriterFlow::of_mirror(to), &Acks::None, &copy.deadline, records, Some(copy.epoch))
            }
            _ => return Some(op),
        };
        let Some(slot) = core.slot(id) else { return Some(op) };
        let Some(epoch) = core.partitions[slot].leading_epoch() else { return Some(op) };
        let (epoch, is_copy, len) = (copy_epoch.unwrap_or(epoch), copy_epoch.is_some(), records.len());
        let is_modest = pacing.charge(core, flow, slot, len, *acks);
        let is_next = if is_modest { !self.flows.contains_key(&flow) } else { self.order.is_empty() };
        if is_next && self.try_admit_bytes(core, pacing, len, is_modest) {
            return Some(op);
        }
        // A queue that bulk has filled still takes modest flows.
        if self.bytes >= self.bytes_max + if is_modest { self.bytes_max / 8 } else { 0 } {
            core.refuse_as_overloaded(to);
            return None;
        }
        let options = AppendOptions { to, acks: *acks, deadline: *deadline };
        self.push(
            flow,
            QueuedAppend {
                id,
                epoch,
                options,
                records: records.clone(),
                arrived: core.now,
                is_modest,
                is_copy,
            },
        );
        core.timers.set_at_latest(ReplicasTimer::Queue, *deadline);
        None
    }

    /// Returns whether an append of `len` bytes may run now. If not, a flush or a timer follows when it may.
    fn try_admit_bytes(
        &mut self,
        core: &mut ReplicaCore,
        pacing: &Pacing,
        len: usize,
        is_modest: bool,
    ) -> bool {
        // An append that is going to be refused does not wait for that.
        if core.storage.is_below_floor() {
            return true;
        }
        if core.storage.appending(|it| it.is_overloaded(len, is_modest)) {
            return false;
        }
        if is_modest {
            return true;
        }
        // A repeated batch counts as bulk and writes nothing, so there may be no flush to wait for.
        let is_flushing = !core.storage.is_flushed(core.storage.last_marker());
        if is_flushing && pacing.holds_bulk(core.now, len) {
            core.storage.flush_soon();
            core.timers.set_at_latest(ReplicasTimer::Room, pacing.urgent_until());
            return false;
        }
        let (began, bytes) = self.turn;
        let bytes = if began == core.now { bytes } else { 0 };
        if bytes > 0 && bytes + len > pacing.fairness().turn_bytes {
            core.timers.set_at_latest(ReplicasTimer::Room, core.now + Duration::from_nanos(1));
            return false;
        }
        self.turn = (core.now, bytes + len);
        true
    }

    /// Pops the next queued append if it may run. During shutdown, appends are popped even without room, so that they
    /// can be refused.
    pub fn next_admitted(
        &mut self,
        core: &mut ReplicaCore,
        pacing: &Pacing,
    ) -> Option<(ReplyTo, PartitionId, Op)> {
        loop {
            let (len, is_modest) = self.front().map(|next| (next.records.len(), next.is_modest))?;
            if !core.is_stopping && !self.try_admit_bytes(core, pacing, len, is_modest) {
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
            } = self.pop()?;
            if is_copy {
                return Some((
                    to,
                    id,
                    Op::Copy(Box::new(CopyOp { epoch, deadline, step: CopyStep::Append(records) })),
                ));
            }
            if core.leading_epoch(id) == Some(epoch) {
                core.tracer.on_dequeued(to, arrived);
                return Some((to, id, Op::Append { acks, deadline, records }));
            }
            core.answer(to, Answer::Appended(Err(PartitionError::NotLeader)));
        }
    }

    pub fn expire(&mut self, core: &mut ReplicaCore) {
        let mut expired = Vec::new();
        for appends in self.flows.values_mut() {
            appends.retain(|queued| {
                if queued.options.deadline <= core.now {
                    self.bytes -= queued.bytes();
                    expired.push(queued.options.to);
                } else {
                    core.timers.set_at_latest(ReplicasTimer::Queue, queued.options.deadline);
                }
                queued.options.deadline > core.now
            });
        }
        self.flows.retain(|_, appends| !appends.is_empty());
        self.order.retain(|(_, flow)| self.flows.contains_key(flow));
        expired.into_iter().for_each(|to| core.refuse_as_overloaded(to));
    }
}
