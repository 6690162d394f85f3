//! Tells the leaders while this node's disk is below its floor (rule R76). They decide what it is still sent.

use std::time::Duration;

use super::core::ReplicationCore;
use super::timer::ReplicationTimer;
use crate::ids::ConnId;
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::{Handle, RepairMessage};

/// How often a follower repeats its report, and a leader looks whether a follower that waits may catch up.
pub(super) const REPORT_EVERY: Duration = Duration::from_secs(1);
/// How long a report holds. A node that restarts does not take it back.
const REPORT_TTL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct FloorReports {
    /// What the leaders were last told.
    is_below_floor: bool,
}

impl FloorReports {
    #[inline]
    pub fn report_change(&mut self, core: &mut ReplicationCore, replicas: &ReplicaCore) {
        if self.is_below_floor != replicas.storage.is_below_floor() {
            self.is_below_floor = !self.is_below_floor;
            core.streams.conns().into_iter().for_each(|conn| self.send(core, conn));
        }
    }

    /// Says on one stream that the disk is below its floor, if it is.
    pub fn repeat(&self, core: &mut ReplicationCore, conn: ConnId) {
        if self.is_below_floor {
            self.send(core, conn);
        }
    }

    fn send(&self, core: &mut ReplicationCore, conn: ConnId) {
        core.timers.set_at_latest(ReplicationTimer::Floor, core.now + REPORT_EVERY);
        if core.streams.peer(conn).is_some_and(|peer| peer.leads)
            && core.peer_supports(conn, |peer| peer.supports_space)
            && let Some(encoder) = core.streams.encoder_for(conn)
        {
            encoder.repair(Handle(0), RepairMessage::BelowFloor(self.is_below_floor));
        }
    }

    pub fn on_timer(&self, core: &mut ReplicationCore, replicas: &mut Replicas) {
        core.streams.conns().into_iter().for_each(|conn| self.repeat(core, conn));
        replicas.full_followers.expire(core.now);
        if !replicas.full_followers.is_empty() {
            core.timers.set_at_latest(ReplicationTimer::Floor, core.now + REPORT_EVERY);
        }
    }
}

/// Takes the report of the follower on `conn`.
pub(super) fn on_report(
    core: &mut ReplicationCore,
    replicas: &mut Replicas,
    conn: ConnId,
    is_below_floor: bool,
) {
    let Some(peer) = core.streams.peer(conn) else { return };
    let until = if is_below_floor { core.now + REPORT_TTL } else { core.now };
    replicas.full_followers.set(core.now, peer.node, until);
    core.timers.set_at_latest(ReplicationTimer::Floor, core.now + REPORT_EVERY);
}
