//! A shard's part in moving a replica to another shard; [`crate::handoff`] has the steps.
//!
//! No request is refused or overtaken. The old owner holds requests while the log is frozen and forwards them behind
//! the replica. Every other shard sends its next ones directly only when a barrier has come back along the old way.

use std::sync::Arc;
use std::time::Duration;

use super::replication::ReplicationRole;
use super::{Output, Shard, ShardStopStage, ShardTimer};
use crate::front::Front;
use crate::handoff::{Handoff, HandoffCommand, HandoffReport, Mail, Position};
use crate::host::HostInput;
use crate::ids::{ConnId, Map, PartitionId, ShardId};
use crate::log::Slot;
use crate::log::storage::DetachedLog;
use crate::mail::{Answer, Op, PartitionError, ReplyTo, ShardMail, ToControl, Token};
use crate::marks::{self, RareBranch};
use crate::partition::Partition;
use crate::partition::waiters::Waiter;
use crate::time::Instant;

/// How long the log may take to be written out while it serves.
const WARM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long requests are held before the shard gives the handoff up.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The listener in the id of another thread's connection, when this shard has forwarded its request.
const RELAYED: u8 = ConnId::NODES - 1;

#[derive(Debug, Default)]
pub(super) struct ShardHandoffs {
    leaving: Option<OutgoingHandoff>,
    /// The owners of the partitions that have changed shards. Sessions and other threads may still name an earlier one.
    routes: Map<PartitionId, ShardId>,
    /// The requests of this shard's sessions that wait for the barrier.
    rerouting: Option<(PartitionId, Vec<SubmittedOp>)>,
    /// The handoff that is complete here once the host has passed on what it keeps of the partition.
    rerouted: Option<u64>,
}

type SubmittedOp = (ConnId, Token, Op);

#[derive(Debug)]
struct OutgoingHandoff {
    handoff: Handoff,
    slot: Slot,
    since: Position,
    stage: OutgoingHandoffStage,
    /// When the shard began to hold requests, and those requests.
    held: (Instant, Vec<(ReplyTo, Op)>),
    role: ReplicationRole,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum OutgoingHandoffStage {
    /// The replica serves, and its log is being written out.
    Warming,
    /// New requests are held, and those that have begun are ending.
    Draining,
    /// The rest of the log is being written out.
    Frozen,
    /// Only the control core can say how it goes on.
    Sealed,
}

/// A replica between two shards.
#[derive(Debug)]
struct ReplicaInTransit {
    partition: Box<Partition>,
    log: (DetachedLog, Position),
    waiters: Vec<Waiter>,
    role: ReplicationRole,
}

/// Returns the connection of another thread that `conn` stands for, if it is a relayed one.
pub(super) fn relayed(conn: ConnId) -> Option<ConnId> {
    (conn.listener() == RELAYED).then_some(ConnId(conn.0 & ((1 << ConnId::LISTENER_SHIFT) - 1)))
}

impl<F: Front> Shard<F> {
    fn report(&mut self, report: HandoffReport) {
        self.outputs.push_back(Output::Control(ToControl::Handoff(report)));
    }

    pub(super) fn mail(&mut self, to: ShardId, mail: ShardMail) {
        self.replicas.stats.mail_sent += 1;
        self.outputs.push_back(Output::Mail { to, mail });
    }

    pub(super) fn on_handoff_command(&mut self, handoff: Handoff, order: HandoffCommand) {
        let is_current = self.handoffs.leaving.as_ref().is_some_and(|leaving| leaving.handoff == handoff);
        let refusal = match order {
            HandoffCommand::Expect => match self.replicas.storage.expect(handoff.partition) {
                Ok(since) => return self.report(HandoffReport::Expecting(handoff.number, since)),
                Err(why) => why,
            },
            HandoffCommand::Prepare(since) => match self.begin_leaving(handoff, since) {
                Ok(()) => return,
                Err(why) => why,
            },
            HandoffCommand::Cancel if is_current => return self.stay(),
            HandoffCommand::Leave if is_current && self.stop == ShardStopStage::No => return self.leave(),
            HandoffCommand::Cancel | HandoffCommand::Leave => return,
        };
        self.report(HandoffReport::Refused(handoff.number, refusal));
    }

    fn obstacle(&self, slot: Slot) -> Option<&'static str> {
        self.replication.obstacle(&self.replicas, slot).or_else(|| self.replicas.storage.obstacle(slot))
    }

    fn begin_leaving(&mut self, handoff: Handoff, since: Position) -> Result<(), &'static str> {
        assert!(self.handoffs.leaving.is_none(), "the control core leads one handoff at a time");
        let slot = self.replicas.slot(handoff.partition).ok_or("its core does not have it yet")?;
        let is_busy = self.replicas.storage.has_stale_syncs();
        self.obstacle(slot).or(is_busy.then_some("its core is busy")).map_or(Ok(()), Err)?;
        self.replicas.storage.begin_leaving(slot);
        self.timers.set(ShardTimer::Handoff, self.replicas.now + WARM_TIMEOUT);
        let (stage, held, role) =
            (OutgoingHandoffStage::Warming, Default::default(), ReplicationRole::default());
        self.handoffs.leaving = Some(OutgoingHandoff { handoff, slot, since, stage, held, role });
        Ok(())
    }

    /// Takes the steps that are possible once the storage has nothing more to do. Returns whether there was one.
    pub(super) fn step_handoffs(&mut self) -> bool {
        while let Some((partition, since)) = self.replicas.storage.poll_stored() {
            self.report(HandoffReport::Stored(partition, since));
        }
        if let Some(number) = self.handoffs.rerouted.take_if(|_| !self.hosting.is_handing_over()) {
            self.report(HandoffReport::Rerouted(number));
        }
        let Some(&OutgoingHandoff { handoff, slot, since, stage, .. }) = self.handoffs.leaving.as_ref()
        else {
            return false;
        };
        if stage == OutgoingHandoffStage::Sealed {
            return false;
        }
        if let Some(why) = self.obstacle(slot) {
            self.give_up_leaving(why);
            return true;
        }
        let (now, is_ready) = (self.replicas.now, self.replicas.storage.is_ready_to_leave());
        let leaving = self.handoffs.leaving.as_mut().expect("it was just seen");
        match stage {
            OutgoingHandoffStage::Warming if is_ready => {
                (leaving.stage, leaving.held.0) = (OutgoingHandoffStage::Draining, now);
                leaving.role = self.replication.freeze(slot);
                self.timers.set(ShardTimer::Handoff, now + DRAIN_TIMEOUT);
            }
            OutgoingHandoffStage::Draining if self.replicas.is_drained(slot) => {
                marks::reach(RareBranch::HandoffFrozen);
                leaving.stage = OutgoingHandoffStage::Frozen;
                self.replicas.storage.freeze();
            }
            OutgoingHandoffStage::Frozen if is_ready && !self.replicas.partitions[slot].awaits_journal() => {
                leaving.stage = OutgoingHandoffStage::Sealed;
                self.timers.cancel(ShardTimer::Handoff);
                let state = self.replicas.storage.seal(slot, handoff.to, since, &self.replicas.partitions);
                self.report(HandoffReport::Sealed(handoff.number, state));
            }
            _ => return false,
        }
        true
    }

    pub(super) fn give_up_leaving(&mut self, why: &'static str) {
        if let Some(leaving) = &self.handoffs.leaving {
            self.report(HandoffReport::Refused(leaving.handoff.number, why));
            self.stay();
        }
    }

    fn stay(&mut self) {
        let Some(OutgoingHandoff { handoff, slot, held, role, .. }) = self.handoffs.leaving.take() else {
            return;
        };
        marks::reach(RareBranch::HandoffGivenUp);
        self.timers.cancel(ShardTimer::Handoff);
        self.replicas.storage.cancel_leaving();
        self.replication.thaw(slot, &role);
        held.1.into_iter().for_each(|(to, op)| self.run(to, handoff.partition, op));
    }

    /// Prepares for the shard's stop. A sealed replica serves no more, because it may be another shard's by now.
    pub(super) fn stop_handoffs(&mut self) {
        match self.handoffs.leaving.as_mut().filter(|leaving| leaving.stage == OutgoingHandoffStage::Sealed) {
            Some(leaving) => {
                let partition = leaving.handoff.partition;
                std::mem::take(&mut leaving.held.1)
                    .into_iter()
                    .for_each(|(to, op)| self.run(to, partition, op));
            }
            None => self.stay(),
        }
    }

    fn leave(&mut self) {
        let Some(OutgoingHandoff { handoff, slot, since, held, role, .. }) = self.handoffs.leaving.take()
        else {
            return;
        };
        self.replication.detach(slot, handoff.to);
        let (partition, log, mut waiters) = self.replicas.detach(slot);
        waiters.iter_mut().for_each(|waiter| waiter.reply_to = self.relay_reply_to(waiter.reply_to, true));
        self.handoffs.routes.insert(handoff.partition, handoff.to);
        let in_transit = Arc::new(ReplicaInTransit { partition, log: (log, since), waiters, role });
        self.mail(handoff.to, ShardMail::Handoff(Mail::Replica(handoff, in_transit)));
        held.1.into_iter().for_each(|(to, op)| self.run(to, handoff.partition, op));
        let nanos = u64::try_from((self.replicas.now - held.0).as_nanos()).unwrap_or(u64::MAX);
        self.replicas.stats.handoff_pauses.iter_mut().for_each(|pauses| pauses.saturating_record(nanos));
    }

    /// Returns the address to which another shard answers a request that has reached this one.
    fn relay_reply_to(&mut self, mut to: ReplyTo, is_answered: bool) -> ReplyTo {
        // Only this shard knows the thread by that id.
        if to.shard == ShardId::OUTSIDE {
            let conn = ConnId(to.conn.0 | u64::from(RELAYED) << ConnId::LISTENER_SHIFT);
            to = ReplyTo { shard: self.config.shard, conn, ..to };
        }
        self.remote_ops += usize::from(is_answered && to.shard == self.config.shard);
        to
    }

    /// Notes that a request has come by mail. If it is this shard's own, no answer will.
    pub(super) fn take_back(&mut self, to: ReplyTo, is_answered: bool) {
        self.remote_ops -= usize::from(is_answered && to.shard == self.config.shard);
    }

    /// Returns `op` if it is for this shard to run now. Otherwise holds it or forwards it.
    #[inline]
    pub(super) fn hold_or_forward(&mut self, to: ReplyTo, partition: PartitionId, op: Op) -> Option<Op> {
        if self.handoffs.leaving.is_none() && self.handoffs.routes.is_empty() {
            return Some(op);
        }
        let is_answered = !matches!(op, Op::Unwatch);
        let is_held = |of: &&mut OutgoingHandoff| {
            of.handoff.partition == partition && of.stage > OutgoingHandoffStage::Warming
        };
        if let Some(leaving) = self.handoffs.leaving.as_mut().filter(is_held) {
            if self.stop == ShardStopStage::No {
                leaving.held.1.push((to, op));
            } else if is_answered {
                self.replicas.answer(to, Answer::refusal(&op, PartitionError::NotLeader));
            }
            return None;
        }
        match self.handoffs.routes.get(&partition) {
            Some(&owner) if owner != self.config.shard && self.replicas.slot(partition).is_none() => {
                let reply_to = self.relay_reply_to(to, is_answered);
                self.mail(owner, ShardMail::Op { reply_to, partition, op });
                None
            }
            _ => Some(op),
        }
    }

    /// Returns the owner to which a session's request goes, unless it has to wait for the barrier.
    #[inline]
    pub(super) fn route(
        &mut self,
        named: ShardId,
        partition: PartitionId,
        (conn, token, op): SubmittedOp,
    ) -> Option<(ShardId, Op)> {
        if self.handoffs.routes.is_empty() {
            return Some((named, op));
        }
        if let Some((_, held)) = self.handoffs.rerouting.as_mut().filter(|(of, _)| *of == partition) {
            held.push((conn, token, op));
            return None;
        }
        Some((self.handoffs.routes.get(&partition).copied().unwrap_or(named), op))
    }

    pub(super) fn on_placed(&mut self, handoff: Handoff, view: F::View) {
        self.handoffs.routes.retain(|&partition, _| F::local_shard(&view, partition).is_some());
        self.handoffs.routes.insert(handoff.partition, handoff.to);
        // The old owner's requests take one way before and after.
        if self.remote_ops > 0 && handoff.from != self.config.shard {
            self.handoffs.rerouting = Some((handoff.partition, Vec::new()));
            marks::reach(RareBranch::HandoffBarrier);
            self.mail(handoff.from, ShardMail::Handoff(Mail::Barrier(handoff, self.config.shard)));
        } else {
            self.handoffs.rerouted = Some(handoff.number);
        }
        self.set_view(view);
        self.front.on_moved(handoff.partition, handoff.from, handoff.to);
        self.notify_host(HostInput::Moved(handoff));
        self.wake_in_process();
    }

    pub(super) fn on_handoff_mail(&mut self, mail: Mail) {
        let shard = self.config.shard;
        match mail {
            Mail::Replica(handoff, in_transit) => {
                let in_transit = in_transit.downcast().ok().and_then(Arc::into_inner);
                self.arrive(handoff, in_transit.expect("a shard has packed it, and mail is not copied"));
            }
            Mail::Barrier(handoff, origin) if shard == handoff.from => {
                self.mail(handoff.to, ShardMail::Handoff(Mail::Barrier(handoff, origin)));
            }
            Mail::Barrier(handoff, origin) if origin != shard => {
                self.mail(origin, ShardMail::Handoff(Mail::Passed(handoff)));
            }
            Mail::Barrier(handoff, _) | Mail::Passed(handoff) => {
                for (conn, token, op) in self.handoffs.rerouting.take().into_iter().flat_map(|(_, held)| held)
                {
                    self.submit(conn, handoff.to, handoff.partition, token, op);
                }
                self.handoffs.rerouted = Some(handoff.number);
            }
            Mail::Guests(state) => self.notify_host(HostInput::Arrived(state)),
            Mail::Connection(_) => unreachable!("the driver takes connections"),
        }
    }

    fn arrive(&mut self, handoff: Handoff, in_transit: ReplicaInTransit) {
        let ReplicaInTransit { partition, log, waiters, role } = in_transit;
        waiters.iter().for_each(|waiter| self.take_back(waiter.reply_to, true));
        if self.stop != ShardStopStage::No {
            marks::reach(RareBranch::HandoffMeetsStop);
            // The next start finds the log in the note of the handoff.
            self.handoffs.routes.remove(&handoff.partition);
            let refusal = Answer::Appended(Err(PartitionError::NotLeader));
            return waiters.iter().for_each(|waiter| self.replicas.answer(waiter.reply_to, refusal.clone()));
        }
        marks::reach(RareBranch::HandoffArrived);
        let slot = self.replicas.attach(partition, log, waiters);
        self.replication.attach(&mut self.replicas, slot, role);
        self.report(HandoffReport::Arrived(handoff.number));
    }
}
