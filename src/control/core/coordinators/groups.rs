//! Connects the coordinator of consumer groups with the metadata log and the clients.
//!
//! This module runs on the control core and does no I/O. The node puts changes to group state into its next metadata
//! log entry, together with its other proposals.

use highwater_groups::{AskId, Coordinator, MemberIdEntropy};
use highwater_metadata::command::Command;
use highwater_metadata::groups::request::{GroupError, GroupRequest};
use highwater_metadata::image::Image;
use highwater_metadata::request::Refusal;
use highwater_metadata::transactions::TxnOffsets;
use highwater_shards::ids::{LeaderEpoch, Map, NodeId};
use highwater_shards::time::Instant;
use highwater_shards::transaction::CoordinatorStamp;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::RngCore as _;

use crate::core::outbox::RequestSource;

#[derive(Debug)]
struct MemberIdRng<'a>(&'a mut Xoshiro256PlusPlus);

impl MemberIdEntropy for MemberIdRng<'_> {
    fn draw(&mut self) -> u128 {
        u128::from(self.0.next_u64()) << 64 | u128::from(self.0.next_u64())
    }
}

#[derive(Debug)]
pub(super) struct GroupRelay {
    coordinator: Coordinator,
    /// Where to send the reply for each request pending at the group coordinator.
    requesters: Map<AskId, RequestSource>,
}

impl GroupRelay {
    pub fn new(coordinator: Coordinator) -> Self {
        Self { coordinator, requesters: Map::default() }
    }

    pub fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    pub fn coordinator_mut(&mut self) -> &mut Coordinator {
        &mut self.coordinator
    }

    pub fn on_request(
        &mut self,
        (ask, requester): (AskId, RequestSource),
        request: GroupRequest,
        leads: bool,
        entropy: &mut Xoshiro256PlusPlus,
    ) {
        self.await_reply(ask, requester);
        self.coordinator.handle(&mut MemberIdRng(entropy), ask, request, leads);
    }

    pub fn commit_in_transaction(
        &mut self,
        (ask, requester): (AskId, RequestSource),
        offsets: TxnOffsets,
        stamp: CoordinatorStamp,
        epoch: LeaderEpoch,
    ) {
        self.await_reply(ask, requester);
        self.coordinator.commit_in_transaction(ask, offsets.commit, offsets.producer, stamp, epoch);
    }

    fn await_reply(&mut self, ask: AskId, requester: RequestSource) {
        let earlier = self.requesters.insert(ask, requester);
        assert!(earlier.is_none(), "each request has a number of its own");
    }

    /// Returns who gets the reply to `ask`, or `None` if that has written a transaction's marker.
    pub fn take_requester(&mut self, ask: AskId) -> Option<RequestSource> {
        self.requesters.remove(&ask)
    }

    pub fn on_image(&mut self, image: &Image, entropy: &mut Xoshiro256PlusPlus) {
        self.coordinator.on_image(&mut MemberIdRng(entropy), image);
    }

    pub fn run_due_timers(&mut self, now: Instant, entropy: &mut Xoshiro256PlusPlus) {
        if self.coordinator.poll_timeout().is_some_and(|at| at <= now) {
            self.coordinator.on_timeout(&mut MemberIdRng(entropy));
        }
    }

    /// Returns a command that stores up to `room` bytes of pending group state changes. If `is_first` is true, the
    /// first change is included even if it exceeds `room`.
    pub fn command(
        &mut self,
        node: NodeId,
        room: usize,
        is_first: bool,
        entropy: &mut Xoshiro256PlusPlus,
    ) -> Option<Command> {
        let changes = self.coordinator.changes(&mut MemberIdRng(entropy), room, is_first);
        (!changes.is_empty()).then_some(Command::ChangeGroups { node, changes })
    }

    pub fn on_stored(&mut self, results: Vec<Result<(), Refusal>>, entropy: &mut Xoshiro256PlusPlus) {
        let results = results.into_iter().map(|r| r.map_err(|_| GroupError::NotCoordinator)).collect();
        self.coordinator.on_stored(&mut MemberIdRng(entropy), results);
    }
}
