//! Connects the coordinator of consumer groups with the metadata log, the shards and the clients.
//!
//! This module runs on the control core and does no I/O. The node puts changes to group state into its next metadata
//! log entry, together with its other proposals.

use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::RngCore as _;

use super::{Control, ControlPhase, RequestSource};
use highwater_groups::{AskId, GroupOffset, MemberIdEntropy};
use highwater_metadata::command::Command;
use highwater_metadata::groups::request::{GroupError, GroupRequest};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Reply};

#[derive(Debug)]
struct MemberIdRng<'a>(&'a mut Xoshiro256PlusPlus);

impl MemberIdEntropy for MemberIdRng<'_> {
    fn draw(&mut self) -> u128 {
        u128::from(self.0.next_u64()) << 64 | u128::from(self.0.next_u64())
    }
}

impl Control {
    /// Records that the wall clock reads `wall_ms` (since the Unix epoch) at `now`. The driver calls this before the
    /// first input, and then at least once a second, because the wall clock may jump at any time.
    pub fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.wall = (now, wall_ms);
    }

    /// Returns the committed offsets of the groups that this node coordinates.
    pub fn group_offsets(&self) -> impl Iterator<Item = GroupOffset> {
        self.groups.offsets()
    }

    /// Passes the current time to the group coordinator and the transaction coordinator.
    ///
    /// Also tells the group coordinator when this node's lease expires. The lease allows the node to act as a partition
    /// leader, and thus as a coordinator.
    pub(super) fn set_coordinator_time(&mut self) {
        let (at, wall_ms) = self.wall;
        let since_ms = i64::try_from(self.now.since(at).as_millis()).unwrap_or(0);
        self.groups.set_time(self.now, wall_ms.saturating_add(since_ms));
        self.transactions.set_time(self.now, wall_ms.saturating_add(since_ms));
        self.groups.set_lease(self.lease);
    }

    pub(super) fn next_ask_id(&mut self) -> AskId {
        self.ask_last += 1;
        AskId(self.ask_last)
    }

    /// Whether this node may act as a coordinator: it is not stopping, and its lease has not expired. After expiry,
    /// another node may take over.
    pub(super) fn may_coordinate(&self) -> bool {
        self.stop.is_none() && self.lease.is_none_or(|until| until > self.now)
    }

    pub(super) fn on_group_request(&mut self, requester: RequestSource, request: GroupRequest) {
        let ask = self.next_ask_id();
        self.group_requesters.insert(ask, requester);
        self.set_coordinator_time();
        let leads = self.may_coordinate();
        self.groups.handle(&mut MemberIdRng(&mut self.entropy), ask, request, leads);
    }

    /// Passes the committed metadata to the group and transaction coordinators. `has_deleted` is true if topics may
    /// have been deleted.
    pub(super) fn update_coordinator_metadata(&mut self, has_deleted: bool) {
        let takes_part = match self.phase {
            ControlPhase::Assigning { .. }
            | ControlPhase::Joining { .. }
            | ControlPhase::Serving
            | ControlPhase::TransferringLeadership { .. } => true,
            ControlPhase::Starting
            | ControlPhase::Lingering
            | ControlPhase::StoppingShards { .. }
            | ControlPhase::FencingSelf
            | ControlPhase::Terminated => false,
        };
        self.set_coordinator_time();
        let none = Image::default();
        let image = if takes_part { &self.image } else { &none };
        self.groups.on_image(&mut MemberIdRng(&mut self.entropy), image);
        self.transactions.on_image(self.config.register.node, image);
        if has_deleted && takes_part {
            self.groups.on_topics_deleted();
        }
    }

    /// Runs the group coordinator's expired timers, and forwards its replies and shard operations.
    pub(super) fn drive_group_coordinator(&mut self) {
        self.set_coordinator_time();
        if self.groups.poll_timeout().is_some_and(|at| at <= self.now) {
            self.groups.on_timeout(&mut MemberIdRng(&mut self.entropy));
        }
        while let Some((number, partition, op)) = self.groups.poll_op() {
            self.submit(number, partition, op);
        }
        for (ask, reply) in self.groups.take_replies() {
            if let Some(requester) = self.group_requesters.remove(&ask) {
                self.send_reply(requester, Reply::Group(reply));
            } else {
                self.on_offsets_marked(ask, &reply);
            }
        }
    }

    /// Returns a command that stores up to `room` bytes of pending group state changes. If `is_first` is true, the
    /// first change is included even if it exceeds `room`.
    pub(super) fn group_command(&mut self, room: usize, is_first: bool) -> Option<Command> {
        let changes = self.groups.changes(&mut MemberIdRng(&mut self.entropy), room, is_first);
        (!changes.is_empty()).then(|| Command::ChangeGroups { node: self.node(), changes })
    }

    pub(super) fn on_groups_changed(&mut self, results: Vec<Result<(), Refusal>>) {
        self.set_coordinator_time();
        let results = results.into_iter().map(|r| r.map_err(|_| GroupError::NotCoordinator)).collect();
        self.groups.on_stored(&mut MemberIdRng(&mut self.entropy), results);
    }
}
