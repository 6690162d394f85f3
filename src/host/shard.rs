//! The host of one shard. It decides which guest gets which event, and nothing about what a guest does with it.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_shards::handoff::Handoff;
use highwater_shards::host::{GuestCompletion, GuestId, Host, HostContext, HostInput, HostOutput};
use highwater_shards::ids::{Map, NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Answer, PartitionError, ReplyTo, Token};
use highwater_shards::time::Instant;

use crate::context::{GuestContext, GuestResources, NEXT_TURN};
use crate::driver::{HostDriver, HostMail};
use crate::guest::{AssignmentGeneration, Guest, GuestDeparture, GuestEvent};
use crate::handoff::{self, GuestStates, GuestTransfer};
use crate::remote_ops::RemoteOpTracker;

/// How long a call waits for state that is on its way from another shard.
const HELD_CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// The sender of the host's own timers.
const OWN: GuestId = GuestId(0);
const HOLD_TIMER: Token = Token(0);
const TURN_TIMER: Token = Token(1);

struct HostedGuest {
    guest: Box<dyn Guest>,
    id: GuestId,
    assigned: BTreeMap<PartitionId, (GuestId, AssignmentGeneration)>,
}

/// The shard, during one input.
struct ShardPort<'a> {
    state: &'a HostContext<'a, Arc<Image>>,
    outputs: &'a mut VecDeque<HostOutput<Request>>,
}

/// See the crate.
pub struct ShardHost {
    node: NodeId,
    shard: ShardId,
    guests: Vec<HostedGuest>,
    /// The index of the guest, and the partition if the id is an assignment's. No id is used twice.
    senders: Map<GuestId, (usize, Option<PartitionId>)>,
    last_id: GuestId,
    resources: GuestResources,
    /// The metadata by which partitions are assigned.
    seen: Option<Arc<Image>>,
    transfer: GuestTransfer,
    held_calls: Vec<(ReplyTo, PartitionId, Bytes)>,
    /// When the shard's turn began, and how many answers guests have had in it.
    turn: (Instant, usize),
    deferred: VecDeque<(GuestId, Token, Answer)>,
}

impl ShardHost {
    /// Appends in memory complete at once, so a guest that appends on every answer would otherwise hold the core.
    pub const TURN_ANSWERS_MAX: usize = 256;

    /// `bytes_max` is the memory budget of all guests together.
    pub fn new(node: NodeId, shard: ShardId, driver: Box<dyn HostDriver>, bytes_max: usize) -> Self {
        Self {
            node,
            shard,
            guests: Vec::new(),
            senders: Map::default(),
            last_id: OWN,
            resources: GuestResources { driver, remote_ops: RemoteOpTracker::default(), bytes: 0, bytes_max },
            seen: None,
            transfer: GuestTransfer::None,
            held_calls: Vec::new(),
            turn: (Instant::ZERO, 0),
            deferred: VecDeque::new(),
        }
    }

    /// All shards of a node must add the same kinds of guests, in the same order.
    pub fn add(&mut self, guest: Box<dyn Guest>) {
        let id = self.new_sender(self.guests.len(), None);
        self.guests.push(HostedGuest { guest, id, assigned: BTreeMap::new() });
    }

    pub fn guest<G: Guest>(&mut self) -> Option<&mut G> {
        self.guests.iter_mut().find_map(|hosted| (&mut *hosted.guest as &mut dyn Any).downcast_mut())
    }

    /// Returns the memory that the guests are charged for.
    pub fn bytes(&self) -> usize {
        self.resources.bytes
    }

    fn new_sender(&mut self, guest: usize, partition: Option<PartitionId>) -> GuestId {
        self.last_id.0 += 1;
        self.senders.insert(self.last_id, (guest, partition));
        self.last_id
    }

    /// Returns a guest with its context. Without a `sender`, that is the context of the guest as a whole.
    fn enter<'a>(
        &'a mut self,
        port: &'a mut ShardPort<'_>,
        at: usize,
        sender: Option<GuestId>,
    ) -> (&'a mut dyn Guest, GuestContext<'a>) {
        let HostedGuest { guest, id, .. } = &mut self.guests[at];
        let cx = GuestContext {
            now: port.state.now,
            view: port.state.view,
            node: self.node,
            shard: self.shard,
            may_lead: port.state.may_lead,
            sender: sender.unwrap_or(*id),
            guest: *id,
            moving: self.transfer.seen_by(at),
            resources: &mut self.resources,
            outputs: port.outputs,
        };
        (&mut **guest, cx)
    }

    /// Drops the event if the assignment has ended.
    fn tell(&mut self, port: &mut ShardPort<'_>, id: GuestId, event: GuestEvent) {
        let Some(&(at, partition)) = self.senders.get(&id) else { return };
        let (guest, mut cx) = self.enter(port, at, Some(id));
        match partition {
            Some(partition) => guest.on_partition(&mut cx, partition, event),
            None => guest.on_shard(&mut cx, event),
        }
    }

    fn assignment(&self, at: usize, partition: PartitionId) -> Option<GuestId> {
        self.guests[at].assigned.get(&partition).map(|(id, _)| *id)
    }

    fn assign(&mut self, at: usize, partition: PartitionId, generation: AssignmentGeneration) -> GuestId {
        let id = self.new_sender(at, Some(partition));
        let old = self.guests[at].assigned.insert(partition, (id, generation));
        assert!(old.is_none(), "a guest has one state of a partition");
        id
    }

    fn unassign(&mut self, at: usize, partition: PartitionId) -> Option<AssignmentGeneration> {
        let (id, generation) = self.guests[at].assigned.remove(&partition)?;
        self.senders.remove(&id);
        self.resources.remote_ops.forget(id);
        Some(generation)
    }

    /// `kept` is sorted by partition.
    fn revoke_all_but(
        &mut self,
        port: &mut ShardPort<'_>,
        at: usize,
        kept: &[(PartitionId, AssignmentGeneration)],
    ) {
        let assigned =
            Vec::from_iter(self.guests[at].assigned.iter().map(|(partition, of)| (*partition, *of)));
        for (partition, (id, generation)) in assigned {
            let found = kept.binary_search_by_key(&partition, |(partition, _)| *partition);
            if !found.is_ok_and(|found| kept[found].1 == generation) {
                self.tell(port, id, GuestEvent::Revoked);
                self.unassign(at, partition);
            }
        }
    }

    fn on_metadata(&mut self, port: &mut ShardPort<'_>) {
        let view = port.state.view;
        self.seen = Some(Arc::clone(view));
        self.resources.driver.on_metadata(view);
        let orphans = self.resources.remote_ops.take_orphans(view);
        port.outputs.extend(orphans.into_iter().map(|op| HostOutput::Answer(op.reply_to, op.refusal)));
        for at in 0..self.guests.len() {
            let (guest, cx) = self.enter(port, at, None);
            let wanted = guest.wanted(&cx).into_iter().filter(|(partition, _)| cx.is_here(*partition));
            let mut wanted = Vec::from_iter(wanted);
            self.revoke_all_but(port, at, &wanted);
            // A partition that is leaving can only be revoked. The other shard brings it up to date.
            if let GuestTransfer::Leaving(handoff, _) = &self.transfer {
                wanted.retain(|(partition, _)| *partition != handoff.partition);
            }
            for (partition, generation) in wanted {
                let id =
                    self.assignment(at, partition).unwrap_or_else(|| self.assign(at, partition, generation));
                self.tell(port, id, GuestEvent::Assigned);
            }
            self.tell(port, self.guests[at].id, GuestEvent::Assigned);
        }
        for (from, partition, request) in std::mem::take(&mut self.held_calls) {
            self.on_call(port, from, partition, request);
        }
    }

    fn on_wake(&mut self, port: &mut ShardPort<'_>) {
        if !port.state.is_serving || !self.resources.driver.is_ready() {
            return;
        }
        if !self.seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, port.state.view)) {
            self.on_metadata(port);
        }
        // Mail that arrives meanwhile wakes the shard again.
        for _ in 0..self.resources.driver.mail_len() {
            let Some(mail) = self.resources.driver.poll_mail() else { break };
            self.on_mail(port, mail);
        }
        for at in 0..self.guests.len() {
            let (guest, mut cx) = self.enter(port, at, None);
            guest.on_shard(&mut cx, GuestEvent::Wake);
        }
    }

    fn on_mail(&mut self, port: &mut ShardPort<'_>, mail: HostMail) {
        match mail {
            HostMail::Answer(token, answer) => {
                port.outputs.extend(
                    self.resources.remote_ops.finish(token).map(|op| HostOutput::Answer(op.reply_to, answer)),
                );
            }
            HostMail::JobProgress(partition) => {
                for at in 0..self.guests.len() {
                    if let Some(id) = self.assignment(at, partition) {
                        self.tell(port, id, GuestEvent::Wake);
                    }
                }
            }
        }
    }

    fn on_call(&mut self, port: &mut ShardPort<'_>, from: ReplyTo, partition: PartitionId, request: Bytes) {
        let taker = self.guests.iter().position(|hosted| hosted.guest.takes(&request));
        let Some(at) = taker.filter(|_| self.seen.is_some()) else { return refuse(port, from) };
        let assignment = self.assignment(at, partition);
        let (guest, mut cx) = self.enter(port, at, assignment);
        if assignment.is_some() || cx.is_here(partition) || cx.view.local_shard(partition).is_none() {
            return guest.on_call(&mut cx, partition, from, request);
        }
        // The replica has come to this shard ahead of its guests.
        let until = port.state.now + HELD_CALL_TIMEOUT;
        if self.held_calls.is_empty() {
            port.outputs.push_back(HostOutput::SetTimer(OWN, HOLD_TIMER, until));
        }
        self.held_calls.push((from, partition, request));
    }

    fn refuse_held_calls(&mut self, port: &mut ShardPort<'_>) {
        self.held_calls.drain(..).for_each(|(from, ..)| refuse(port, from));
    }

    fn pass_answers(&mut self, port: &mut ShardPort<'_>) {
        let now = port.state.now;
        if self.turn.0 != now {
            self.turn = (now, 0);
        }
        while self.turn.1 < Self::TURN_ANSWERS_MAX
            && let Some((id, token, answer)) = self.deferred.pop_front()
        {
            self.turn.1 += 1;
            self.tell(port, id, GuestEvent::Completed(token, GuestCompletion::Answer(answer)));
        }
        if !self.deferred.is_empty() {
            port.outputs.push_back(HostOutput::SetTimerAtLatest(OWN, TURN_TIMER, now + NEXT_TURN));
        }
    }

    fn on_moved(&mut self, port: &mut ShardPort<'_>, handoff: Handoff) {
        assert!(!self.is_handing_over(), "a node moves one replica at a time");
        if handoff.from == self.shard {
            self.transfer = GuestTransfer::Leaving(handoff, GuestStates::new());
        } else if handoff.to == self.shard
            && let GuestTransfer::Early(states) =
                std::mem::replace(&mut self.transfer, GuestTransfer::Awaited(handoff.partition))
        {
            return self.on_arrived(port, states);
        }
        // Guests take the work that other threads have queued for this shard before they are asked to depart.
        self.on_wake(port);
    }

    fn on_arrived(&mut self, port: &mut ShardPort<'_>, states: GuestStates) {
        let GuestTransfer::Awaited(partition) = self.transfer else {
            self.transfer = GuestTransfer::Early(states);
            return;
        };
        self.transfer = GuestTransfer::None;
        for (at, state) in states.into_iter().enumerate() {
            let Some((generation, state)) = state else { continue };
            let id = self.assign(at, partition, generation);
            let (guest, mut cx) = self.enter(port, at, Some(id));
            guest.arrive(&mut cx, partition, state);
        }
        self.seen = None;
        self.on_wake(port);
    }

    fn go_on_leaving(&mut self, port: &mut ShardPort<'_>) {
        while let GuestTransfer::Leaving(handoff, states) = &mut self.transfer {
            let (partition, at) = (handoff.partition, states.len());
            if at == self.guests.len() {
                port.outputs
                    .push_back(HostOutput::HandOver(handoff.to, handoff::pack(std::mem::take(states))));
                self.transfer = GuestTransfer::None;
                return;
            }
            let (guest, mut cx) = self.enter(port, at, self.assignment(at, partition));
            let state = match guest.depart(&mut cx, partition) {
                GuestDeparture::NotYet => return,
                GuestDeparture::Empty => None,
                GuestDeparture::With(state) => Some(state),
            };
            let generation = self.unassign(at, partition);
            if let GuestTransfer::Leaving(_, states) = &mut self.transfer {
                states.push(generation.zip(state));
            }
        }
    }
}

fn refuse(port: &mut ShardPort<'_>, caller: ReplyTo) {
    port.outputs.push_back(HostOutput::Answer(caller, Answer::Called(Err(PartitionError::NotOwned))));
}

impl Host<Arc<Image>, Request, Reply> for ShardHost {
    fn handle(
        &mut self,
        state: &HostContext<'_, Arc<Image>>,
        input: HostInput<Reply>,
        outputs: &mut VecDeque<HostOutput<Request>>,
    ) {
        let port = &mut ShardPort { state, outputs };
        match input {
            HostInput::Wake => self.on_wake(port),
            HostInput::Moved(handoff) => self.on_moved(port, handoff),
            HostInput::Arrived(states) => self.on_arrived(port, handoff::unpack(states)),
            HostInput::Call(from, partition, request) => self.on_call(port, from, partition, request),
            HostInput::Completed(OWN, HOLD_TIMER, _) => self.refuse_held_calls(port),
            HostInput::Completed(OWN, ..) => self.pass_answers(port),
            HostInput::Completed(id, token, GuestCompletion::Answer(answer)) => {
                self.deferred.push_back((id, token, answer));
                self.pass_answers(port);
            }
            HostInput::Completed(id, token, completion) => {
                self.tell(port, id, GuestEvent::Completed(token, completion))
            }
            HostInput::Stop => {
                self.refuse_held_calls(port);
                (0..self.guests.len()).for_each(|at| self.revoke_all_but(port, at, &[]));
            }
        }
        self.go_on_leaving(port);
    }

    fn is_handing_over(&self) -> bool {
        matches!(self.transfer, GuestTransfer::Leaving(..) | GuestTransfer::Awaited(_))
    }
}
