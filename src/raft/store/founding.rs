//! Decides what a founder (an initial member of the group) does when it starts with an empty folder: bootstrap the
//! group, join it, or fail.
//!
//! A founder that lost its disk has forgotten its votes, so it must not vote again under its id. An empty folder may
//! mean either a lost disk or a new group. To tell which, the founder asks the other founders for their member lists
//! before it takes part in Raft. It bootstraps the group only if all of them return an empty list.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;

use crate::Member;
use highwater_base::HostPort;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_metadata::envelope::{self, Schema};
use highwater_net::auth::Refusal;
use highwater_net::peers::Peers;
use highwater_net::{CallError, Class, Incoming};

/// Schema of the member list request and its response.
pub(super) const MEMBERS: Schema = Schema { name: "members of a Raft store", kind: 0x02f0, schema: 1 };
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const RETRY: Duration = Duration::from_millis(50);

pub(super) type MembersById = BTreeMap<NodeId, Member>;

pub(super) fn answer(call: Incoming, members: &MembersById) {
    call.answer(envelope::seal(MEMBERS, members).into());
}

/// Decides whether a new Raft group must be bootstrapped, by asking all `founders` (the configured initial members).
///
/// - Returns the initial membership if no founder belongs to a group yet.
/// - Returns `None` if no bootstrap is needed, because the group exists and includes this member.
/// - Fails if the group exists without this member.
pub(super) async fn agree(
    peers: &Peers,
    founders: &BTreeMap<NodeId, HostPort>,
) -> Result<Option<MembersById>> {
    let (me, mut logged) = (peers.me(), Vec::new());
    let lost = || {
        let why = format!(
            "the Raft store exists, but the folder of its member {} is empty: remove that member, and add one with a new id",
            me.node
        );
        Error::new(ErrorKind::Invalid, why)
    };
    loop {
        let (mut empty, mut missing) = (MembersById::new(), Vec::new());
        for (&node, at) in founders {
            let answer = match node == me.node {
                true => Ok((me, Ok(MembersById::new()))),
                false => {
                    let answer = peers
                        .call_endpoint(&at.into(), Class::Urgent, MEMBERS.kind, Bytes::new(), CALL_TIMEOUT)
                        .await;
                    answer.map(|(peer, body)| (peer, envelope::open::<MembersById>(MEMBERS, &body)))
                }
            };
            match answer {
                Ok((peer, _)) if peer.node != node => {
                    missing.push(format!("{at} is member {}, not {node}", peer.node))
                }
                Ok((peer, Ok(known))) if known.is_empty() => {
                    empty.insert(node, Member { disk: peer.disk, cluster_addr: at.to_string() });
                }
                Ok((_, Ok(known))) if known.get(&me.node).is_some_and(|own| own.disk == me.disk) => {
                    return Ok(None);
                }
                Ok((_, Ok(_))) | Err(CallError::Rejected { refusal: Refusal::OtherDisk, .. }) => {
                    return Err(lost());
                }
                Ok((_, Err(error))) => missing.push(format!("member {node}: {error}")),
                Err(error) => missing.push(format!("member {node}: {error}")),
            }
        }
        if missing.is_empty() {
            return Ok(Some(empty));
        }
        if missing != logged {
            highwater_base::warn!("the Raft store waits for its founders: {}", missing.join("; "));
            logged = missing;
        }
        tokio::time::sleep(RETRY).await;
    }
}
