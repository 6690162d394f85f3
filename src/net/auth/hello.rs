//! The identity of a node, and the hello message that carries it.
//!
//! This module does no I/O. The hello has the same length in all protocol versions, and its first twelve bytes always
//! have the same layout. Numbers are little endian:
//!
//! | at | size | what |
//! |---|---|---|
//! | 0 | 8 | magic, `HWPEERS` and a zero |
//! | 8 | 2 | the highest version that the node speaks; both nodes use the lower of the two |
//! | 10 | 1 | role: 1 dialer, 2 acceptor |
//! | 11 | 1 | flags, listed below |
//! | 12 | 4 | the sender's node id |
//! | 16 | 4 | the node id that the dialer means to reach |
//! | 20 | 2 | the dialer's shard (streams only) |
//! | 22 | 2 | the acceptor's shard (streams only) |
//! | 24 | 8 | incarnation |
//! | 32 | 16 | disk id |
//! | 48 | 22 | cluster id |
//! | 70 | 2 | the UDP port on which the node accepts QUIC, or 0 |
//! | 72 | 32 | nonce; with bit 5, its first 8 bytes are a number that the process has drawn at its start |
//!
//! The flags byte:
//!
//! - Bit 0: the node belongs to a cluster.
//! - Bit 1: the dialer names the node that it means to reach.
//! - Bit 2: the connection is for a stream between two shards.
//! - Bit 3: the connection is for Kafka requests.
//! - Bit 4: the node has a certificate.
//! - Bit 5: the nonce begins with the number of the process. Releases up to 0.1.6 ignore this bit.
//! - Bits 6 and 7: the encryption setting (0 unsupported, 1 off, 2 on, 3 required).
//!
//! Protocol version 1 ignores the UDP port and flag bits 3 to 7, and sends them as zeros.

use highwater_gossip::Encryption;
use highwater_shards::ids::{NodeId, ShardId};

pub use highwater_metadata::cluster_id::ClusterId;
use highwater_metadata::cluster_id::DIGITS;
pub use highwater_metadata::image::DiskId;
use highwater_metadata::image::Incarnation;

/// The highest version of the protocol that this node speaks.
pub const VERSION: u16 = 2;
/// The first protocol version that supports [`Purpose::Kafka`].
pub(crate) const VERSION_KAFKA: u16 = 2;
/// Length of a hello message in every protocol version, in bytes.
pub const HELLO_LEN: usize = 104;
/// Length of the random nonce in a hello, in bytes.
pub const NONCE_LEN: usize = 32;

const MAGIC: &[u8; 8] = b"HWPEERS\0";
const HAS_CLUSTER: u8 = 1;
const HAS_TARGET_NODE: u8 = 2;
const FOR_STREAM: u8 = 4;
const FOR_KAFKA: u8 = 8;
const HAS_CERTIFICATE: u8 = 16;
const HAS_RUN: u8 = 32;
const ENCRYPTION_SHIFT: u8 = 6;
/// The encryption settings, indexed by the top two bits of the hello's flags byte.
const ENCRYPTIONS: [Option<Encryption>; 4] =
    [None, Some(Encryption::Off), Some(Encryption::On), Some(Encryption::Required)];

/// The identity claimed by a node. A peer's identity is authenticated once the handshake has succeeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerIdentity {
    /// The node's configured id (`cluster.node_id`).
    pub node: NodeId,
    /// The random id of the node's data directory; an emptied directory gets a new id.
    pub disk: DiskId,
    /// The cluster that the node is in, or `None` if it is in none yet.
    pub cluster: Option<ClusterId>,
    /// The node's incarnation, which grows with each start.
    pub incarnation: Incarnation,
    /// The highest version of the protocol that the node speaks.
    pub version: u16,
}

/// What a connection is for, as stated by its dialer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// The connection carries the dialer's RPCs, in authenticated frames.
    Calls,
    /// After the handshake, the connection is a raw byte stream between two shards.
    Stream {
        /// The dialer's shard.
        from: ShardId,
        /// The acceptor's shard.
        to: ShardId,
    },
    /// After the handshake, the connection carries the dialer's Kafka requests to any shard of the acceptor.
    Kafka,
}

/// The encryption and QUIC support that a node advertises in its hello. The default value advertises neither, which
/// matches a node that speaks protocol version 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TransportOffer {
    /// The node's encryption setting; `None` if the node cannot use TLS.
    pub encryption: Option<Encryption>,
    /// Whether the node has a certificate issued by a private CA.
    pub has_certificate: bool,
    pub quic_port: Option<u16>,
    /// Tells this process from one that runs from a copy of its data directory.
    pub run: Option<u64>,
}

impl TransportOffer {
    /// Adds the offer to an encoded hello.
    pub(super) fn write(self, hello: &mut [u8; HELLO_LEN]) {
        let encryption = ENCRYPTIONS.iter().position(|one| *one == self.encryption).expect("all are listed");
        hello[11] |= (encryption as u8) << ENCRYPTION_SHIFT;
        if self.has_certificate {
            hello[11] |= HAS_CERTIFICATE;
        }
        if let Some(run) = self.run {
            hello[11] |= HAS_RUN;
            hello[72..80].copy_from_slice(&run.to_le_bytes());
        }
        hello[70..72].copy_from_slice(&self.quic_port.unwrap_or(0).to_le_bytes());
    }

    pub(super) fn read(hello: &[u8; HELLO_LEN]) -> Self {
        Self {
            encryption: ENCRYPTIONS[usize::from(hello[11] >> ENCRYPTION_SHIFT)],
            has_certificate: hello[11] & HAS_CERTIFICATE != 0,
            quic_port: Some(u16::from_le_bytes(array(hello, 70))).filter(|port| *port != 0),
            run: (hello[11] & HAS_RUN != 0).then(|| u64::from_le_bytes(array(hello, 72))),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HandshakeRole {
    Dialer = 1,
    Acceptor = 2,
}

/// The content of a received hello.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PeerHello {
    pub identity: PeerIdentity,
    /// The node that the dialer means to reach, if it names one.
    pub to: Option<NodeId>,
    /// What the connection is for. Only the dialer's hello states this.
    pub purpose: Purpose,
}

pub(super) fn encode(
    me: &PeerIdentity,
    role: HandshakeRole,
    to: Option<NodeId>,
    purpose: Purpose,
    nonce: &[u8; NONCE_LEN],
) -> [u8; HELLO_LEN] {
    let mut hello = [0; HELLO_LEN];
    hello[..8].copy_from_slice(MAGIC);
    hello[8..10].copy_from_slice(&me.version.to_le_bytes());
    hello[10] = role as u8;
    hello[12..16].copy_from_slice(&me.node.0.to_le_bytes());
    if let Some(to) = to {
        hello[11] |= HAS_TARGET_NODE;
        hello[16..20].copy_from_slice(&to.0.to_le_bytes());
    }
    if let Purpose::Stream { from, to } = purpose {
        hello[11] |= FOR_STREAM;
        hello[20..22].copy_from_slice(&from.0.to_le_bytes());
        hello[22..24].copy_from_slice(&to.0.to_le_bytes());
    }
    if purpose == Purpose::Kafka {
        hello[11] |= FOR_KAFKA;
    }
    hello[24..32].copy_from_slice(&me.incarnation.0.to_le_bytes());
    hello[32..48].copy_from_slice(&me.disk.0.to_le_bytes());
    if let Some(cluster) = me.cluster {
        hello[11] |= HAS_CLUSTER;
        hello[48..48 + DIGITS].copy_from_slice(&cluster.text());
    }
    hello[72..].copy_from_slice(nonce);
    hello
}

/// Decodes a hello. Returns `None` if it is malformed or if the sender's role is not `role`. The content is not
/// authenticated yet.
pub(super) fn decode(hello: &[u8; HELLO_LEN], role: HandshakeRole) -> Option<PeerHello> {
    let flags = hello[11];
    let version = u16::from_le_bytes(array(hello, 8));
    if hello[..8] != *MAGIC || hello[10] != role as u8 || version == 0 {
        return None;
    }
    let cluster = match flags & HAS_CLUSTER {
        0 => None,
        _ => Some(ClusterId::from_text(&hello[48..48 + DIGITS])?),
    };
    let purpose = match flags & FOR_STREAM {
        0 if flags & FOR_KAFKA != 0 => Purpose::Kafka,
        0 => Purpose::Calls,
        _ => Purpose::Stream {
            from: ShardId(u16::from_le_bytes(array(hello, 20))),
            to: ShardId(u16::from_le_bytes(array(hello, 22))),
        },
    };
    Some(PeerHello {
        purpose,
        identity: PeerIdentity {
            node: NodeId(u32::from_le_bytes(array(hello, 12))),
            disk: DiskId(u128::from_le_bytes(array(hello, 32))),
            cluster,
            incarnation: Incarnation(u64::from_le_bytes(array(hello, 24))),
            version,
        },
        to: (flags & HAS_TARGET_NODE != 0).then(|| NodeId(u32::from_le_bytes(array(hello, 16)))),
    })
}

fn array<const N: usize>(bytes: &[u8; HELLO_LEN], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("N bytes")
}
