//! Describes the metadata Raft group. Only the leader knows every member's progress, so other nodes query the leader.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::reactor::clock;

use super::{ClusterDriver, ClusterPhase};
use crate::metadata::envelope::{Schema, open, seal};
use crate::metadata::operation::{Quorum, QuorumMember};
use crate::net::{Class, Incoming, Network as _};
use crate::raft::Status;

/// The call that asks a node for its [`Quorum`]. It has no body.
pub(super) const CALL_QUORUM: u16 = 0x0330;
const QUORUM: Schema = Schema { name: "description of the quorum", kind: CALL_QUORUM, schema: 1 };
const CALL_TIME_MAX: Duration = Duration::from_secs(5);

impl ClusterDriver {
    /// Returns the leader's view of the Raft group, or this node's own view if the leader is unknown or does not
    /// respond. Returns `None` if this node is in no cluster.
    pub fn quorum(&self) -> impl Future<Output = Option<Quorum>> + use<> {
        let status = match &self.state {
            ClusterPhase::Running(running) => Some(running.raft.status()),
            _ => None,
        };
        let peers = self.peers.clone();
        async move {
            let status = status?;
            let own = describe(&status);
            let Some((leader, peers)) = status.leader.filter(|&leader| leader != status.node).zip(peers)
            else {
                return Some(own);
            };
            let answer = peers.call(leader, Class::Urgent, CALL_QUORUM, Bytes::new(), CALL_TIME_MAX).await;
            answer.ok().and_then(|bytes| open(QUORUM, &bytes).ok()).or(Some(own))
        }
    }
}

pub(super) fn on_call(status: &Status, call: Incoming) {
    call.answer(seal(QUORUM, &describe(status)).into());
}

fn describe(status: &Status) -> Quorum {
    let member = |&node| {
        let (last, silent) = if node == status.node {
            (status.last_log, Some(&Duration::ZERO))
        } else {
            (status.progress.get(&node).and_then(|progress| progress.matched), status.silent.get(&node))
        };
        QuorumMember {
            node,
            is_voter: status.voters.contains(&node),
            log_end: last.map(|index| index + 1),
            heard_ms: silent
                .and_then(|time| i64::try_from(time.as_millis()).ok())
                .map(|ms| clock::wall_ms() - ms),
        }
    };
    Quorum {
        leader: status.leader,
        term: status.term,
        committed: status.committed.map_or(0, |index| index + 1),
        members: status.members.keys().map(member).collect(),
    }
}
