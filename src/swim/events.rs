//! The inputs, outputs, events and statistics of a [`Membership`](super::Membership).
//!
//! This module holds plain data for the control core.

use std::net::SocketAddr;
use std::sync::Arc;

use super::auth::REJECTS;
use super::identity::{Incarnation, Status};

/// An event or a command that the driver passes to the membership state machine.
#[derive(Debug)]
pub enum Input<'a> {
    /// A datagram arrived. Deliver all pending datagrams before [`Input::Timeout`].
    Datagram {
        /// The datagram's source address, which is not authenticated.
        from: SocketAddr,
        /// The whole datagram, as received.
        bytes: &'a [u8],
    },
    /// The deadline returned by [`poll_timeout`](super::Membership::poll_timeout) has been reached.
    Timeout,
    /// Joins a cluster through the given seeds, with retries. Replaces the seeds of any earlier join.
    Join {
        /// Addresses of members to contact.
        seeds: Vec<SocketAddr>,
    },
    /// Leaves the cluster. [`Output::Gone`] follows when the other members have been notified.
    Leave,
    /// Replaces this member's metadata. Metadata of more than 512 bytes is ignored.
    Metadata(Vec<u8>),
}

/// An action or a notification that the membership state machine hands to its driver.
#[derive(Debug, PartialEq, Eq)]
pub enum Output<'a> {
    /// Send a datagram. The protocol tolerates its loss.
    Send {
        /// The destination address.
        to: SocketAddr,
        /// The whole datagram, including its authentication tag.
        bytes: &'a [u8],
    },
    /// Another member's state changed.
    Event(Event),
    /// This member is retrying its join through the seeds. If the seeds are host names, the caller should resolve them
    /// again and pass in the addresses with [`Input::Join`].
    ResolveSeeds,
    /// This member has left the cluster, and its socket can be closed.
    Gone,
}

/// A change in a member's state, as seen by the local member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The member is new, has restarted, or has come back after being declared dead.
    Joined {
        /// The member's name, unique in the cluster.
        name: Arc<str>,
        /// The address at which the member receives gossip.
        addr: SocketAddr,
        /// The incarnation in which the member is alive.
        incarnation: Incarnation,
        /// The application data that the member currently publishes, at most 512 bytes.
        metadata: Arc<[u8]>,
    },
    /// The member failed a probe, and will be declared dead unless it refutes the suspicion in time.
    Suspected {
        /// The member's name, unique in the cluster.
        name: Arc<str>,
        /// The suspected incarnation; a refutation needs a higher incarnation.
        incarnation: Incarnation,
    },
    /// The suspect has refuted the suspicion.
    Alive {
        /// The member's name, unique in the cluster.
        name: Arc<str>,
        /// The incarnation that refuted the suspicion.
        incarnation: Incarnation,
    },
    /// The member has announced that it is leaving the cluster.
    Left {
        /// The member's name, unique in the cluster.
        name: Arc<str>,
        /// The incarnation in which the member left.
        incarnation: Incarnation,
    },
    /// The member was declared dead. Other members may not agree yet.
    Died {
        /// The member's name, unique in the cluster.
        name: Arc<str>,
        /// The incarnation that was declared dead.
        incarnation: Incarnation,
        /// Whether the local suspicion timer expired; `false` if another member reported the death.
        by_us: bool,
    },
    /// A live member changed its metadata or its address.
    MetadataChanged {
        /// The member's name, unique in the cluster.
        name: Arc<str>,
        /// The address at which the member receives gossip.
        addr: SocketAddr,
        /// The member's incarnation in the update that reported the change.
        incarnation: Incarnation,
        /// The application data that the member currently publishes, at most 512 bytes.
        metadata: Arc<[u8]>,
    },
}

/// A cluster member's entry in the local member table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberView<'a> {
    /// The member's name, unique in the cluster.
    pub name: &'a Arc<str>,
    /// The address at which the member receives gossip.
    pub addr: SocketAddr,
    /// Whether the member is alive, suspected, dead or has left.
    pub status: Status,
    /// The member's latest known incarnation.
    pub incarnation: Incarnation,
    /// The application data that the member currently publishes, at most 512 bytes.
    pub metadata: &'a Arc<[u8]>,
}

/// Counters since this member was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SwimStats {
    /// Probes that this member started, excluding those on behalf of others.
    pub probes: u64,
    /// Probes that got neither a direct nor an indirect ack. A probe is not counted if:
    /// - the target had already left or been declared dead, or
    /// - this process was stalled, or was receiving no datagrams at all.
    pub probes_failed: u64,
    /// Unanswered probes that were not held against the target, because this process was stalled or was receiving no
    /// datagrams at all.
    pub probes_void: u64,
    /// Probes that were acknowledged, directly or through a relay.
    pub acks: u64,
    /// Nacks received. A relay sends a nack when the target of an indirect probe does not answer it.
    pub nacks: u64,
    /// Times that this member asked a relay to probe another member. Each relay counts separately.
    pub indirect_probes: u64,
    /// Pings that this member sent on behalf of other members.
    pub relays: u64,
    /// Number of times that this member marked a peer as suspect, after a failed probe or through gossip.
    pub suspicions: u64,
    /// Times that an additional member confirmed an existing suspicion.
    pub confirmations: u64,
    /// Times that this member raised its incarnation to refute a claim about itself.
    pub refutations: u64,
    /// Times that this member restarted a suspicion timer, because it received a datagram from the suspect.
    pub vetoes: u64,
    /// Number of outdated rumors that this member corrected by gossiping a peer's current state.
    pub reassertions: u64,
    /// Times that this member marked another as dead, after a local suspicion timeout or through gossip.
    pub deaths: u64,
    /// Times that this member started to compare its member table with a peer's table (anti-entropy).
    pub syncs: u64,
    /// Handshake challenges sent. A peer echoes a challenge to prove that its datagrams are not replays.
    pub challenges: u64,
    /// New members that were refused because a limit was reached.
    pub members_refused: u64,
    /// Datagrams received, including rejected ones.
    pub datagrams_received: u64,
    /// Total size of the received datagrams, including rejected ones.
    pub bytes_received: u64,
    /// Datagrams queued for the driver to send.
    pub datagrams_sent: u64,
    /// Datagrams that were queued without encryption, excluding joins.
    pub datagrams_unencrypted: u64,
    /// Total size of the datagrams queued for the driver to send.
    pub bytes_sent: u64,
    /// Outgoing datagrams that were dropped, because the output queue was full.
    pub datagrams_dropped: u64,
    /// Number of rejected datagrams for each reason, in the order of [`Reject::ALL`](super::Reject::ALL).
    pub rejected: [u64; REJECTS],
}
