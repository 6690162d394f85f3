//! An entry of the member table: a member's identity, status and latest known incarnation. Does no I/O.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use highwater_shards::round_trip::RoundTrip;
use highwater_shards::time::Instant;

use super::auth::ReplayWindow;
use super::identity::{GossipId, Incarnation, Status, mix};
use super::suspicion::Suspicion;

#[derive(Debug)]
pub(super) struct GossipMember {
    pub id: GossipId,
    pub name: Arc<str>,
    pub addr: SocketAddr,
    pub metadata: Arc<[u8]>,
    /// The member's boot id, chosen at random each time its process starts. It distinguishes the current run's
    /// datagrams from those of earlier runs.
    pub boot: u64,
    pub incarnation: Incarnation,
    pub status: Status,
    /// When the member got its current status.
    pub since: Instant,
    /// The suspicion's timer and accusers; `None` unless the member is a suspect.
    pub suspicion: Option<Box<Suspicion>>,
    pub session: GossipSession,
    /// When this node last sent the member a notice that it was declared dead. A member that is in fact alive can then
    /// refute its death.
    pub death_notified_at: Option<Instant>,
    pub relays: RelayAllowance,
    pub round_trip: RoundTrip,
}

/// The sequence numbers and handshake state for one peer. A new session begins when the peer restarts.
#[derive(Debug, Default)]
pub(super) struct GossipSession {
    /// The sequence number of the last datagram that was sent to the peer.
    pub sent: u64,
    pub window: ReplayWindow,
    /// Whether a datagram has arrived from the peer. Until then, outgoing datagrams are padded to the size of a
    /// handshake challenge. To prevent amplification, the peer does not challenge shorter datagrams.
    pub heard: bool,
    /// Whether the peer must repeat the handshake, because its replay protection state was discarded.
    pub needs_handshake: bool,
}

/// Rate-limits one peer's requests for indirect probes. Counts the requests that this node has accepted from the peer
/// in the current second.
#[derive(Debug, Default)]
pub(super) struct RelayAllowance {
    pub since: Instant,
    pub used: u8,
}

impl GossipMember {
    /// Returns a hash of the member's id and incarnation. These digests are summed to hash the member table.
    pub(super) fn digest(&self) -> u64 {
        mix(self.id.0 ^ mix(self.incarnation.packed()))
    }
}

/// Encodes the member's full record with the given `status`, which must not be [`Status::Dead`]. Deaths use a shorter
/// encoding that has no record.
pub(super) fn put_record(out: &mut Vec<u8>, member: &GossipMember, status: Status) {
    out.push(match status {
        Status::Alive => 1,
        Status::Suspect => 2,
        Status::Left => 3,
        Status::Dead => unreachable!("a death is told, not recorded"),
    });
    out.push(u8::try_from(member.name.len()).expect("names are bounded"));
    out.extend_from_slice(member.name.as_bytes());
    out.extend_from_slice(&member.incarnation.packed().to_le_bytes());
    out.extend_from_slice(&member.boot.to_le_bytes());
    match member.addr.ip() {
        IpAddr::V4(ip) => {
            out.push(4);
            out.extend_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.push(6);
            out.extend_from_slice(&ip.octets());
        }
    }
    out.extend_from_slice(&member.addr.port().to_le_bytes());
    out.extend_from_slice(&u16::try_from(member.metadata.len()).expect("metadata is bounded").to_le_bytes());
    out.extend_from_slice(&member.metadata);
}

pub(super) fn put_suspect(out: &mut Vec<u8>, member: &GossipMember, accuser: GossipId) {
    put_claim(out, 4, member);
    out.extend_from_slice(&accuser.0.to_le_bytes());
}

pub(super) fn put_dead(out: &mut Vec<u8>, member: &GossipMember, accuser: GossipId) {
    put_claim(out, 5, member);
    out.extend_from_slice(&accuser.0.to_le_bytes());
}

pub(super) fn put_left(out: &mut Vec<u8>, member: &GossipMember) {
    put_claim(out, 6, member);
}

fn put_claim(out: &mut Vec<u8>, kind: u8, member: &GossipMember) {
    out.push(kind);
    out.extend_from_slice(&member.id.0.to_le_bytes());
    out.extend_from_slice(&member.incarnation.packed().to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::MemberIndex;

    #[test]
    fn a_member_takes_at_most_400_bytes() {
        // `shared` is the member's name and metadata, with their reference counts.
        // `places` is its entries in the index (which is at most 7/8 full, and half
        // full at worst), in the order of probing, in the queue and in the free list.
        let shared = 2 * (2 * 8) + 24;
        let places = 2 * (size_of::<(GossipId, MemberIndex)>() + 1) + 4 + 24 + 4;
        let bytes = size_of::<Option<GossipMember>>() + shared + places;
        assert!(bytes <= 400, "{bytes}");
    }
}
