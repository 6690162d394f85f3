//! State machines for the two ends of the handshake: the dialer, which opens the connection, and the acceptor. Each
//! takes the other end's messages and returns its own replies. This file also has the rules for refusing an
//! authenticated peer.
//!
//! This module is pure. Nothing is allocated before the other end is authenticated.

use highwater_shards::ids::NodeId;
use hmac::Mac;

use super::hello::{self, HandshakeRole, PeerHello, PeerIdentity, Purpose, TransportOffer};
use super::session::{self, Keys, TAG_LEN};
use super::transport_params::TransportParams;
use super::{ClusterId, DiskId, HELLO_LEN, NONCE_LEN, PROOF_OF_ACCEPTOR, PROOF_OF_DIALER, Secret};
use highwater_metadata::image::Incarnation;

/// Length of a proof, in bytes. A proof is an HMAC-SHA256 keyed with the cluster's secret.
pub const PROOF_LEN: usize = 32;
/// Length of the acceptor's last message (the verdict), in bytes. The message holds a status byte (0 or a refusal
/// reason), three zero bytes and the acceptor's proof.
pub const VERDICT_LEN: usize = CODE_LEN + PROOF_LEN;
/// Length in bytes of the last handshake message from the node that opened the connection.
///
/// Layout: a status byte (0 to accept, or a refusal reason), three zero bytes, an authentication tag.
pub const OPEN_LEN: usize = CODE_LEN + TAG_LEN;
const CODE_LEN: usize = 4;
const WELCOME: u8 = 0;

/// What the cluster's metadata records about a peer. The handshake compares it with the identity that the peer claims.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KnownPeer {
    /// The node's disk id according to the cluster's metadata.
    pub disk: Option<DiskId>,
    /// The node's incarnation according to the cluster's metadata.
    pub registered: Option<Incarnation>,
}

/// Looks up what this node's metadata records about another node.
pub type PeerLookup<'a> = &'a dyn Fn(NodeId) -> KnownPeer;

/// Why a handshake failed before the other end was authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The other end did not send a valid Highwater hello.
    #[error("it is not a Highwater node, or speaks a protocol version that this node does not support")]
    NotAPeer,
    /// The other end's proof or authentication tag was not made with this node's cluster secret.
    #[error(
        "authentication failed, because it has another cluster secret: compare the secrets of both nodes"
    )]
    WrongSecret,
    /// The acceptor closed the connection instead of answering the proof, usually because the secrets differ.
    #[error(
        "it closed the connection during authentication: if this repeats, compare the secrets of both nodes"
    )]
    NoVerdict,
    /// The other end did not complete the handshake.
    #[error("it did not finish the handshake")]
    Unfinished,
}

impl HandshakeError {
    /// Returns the name of this error in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotAPeer => "not a peer",
            Self::WrongSecret => "wrong secret",
            Self::NoVerdict => "no verdict",
            Self::Unfinished => "unfinished",
        }
    }
}

/// Why a node is refused although it is authenticated. The numbers are part of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// The two nodes belong to different clusters.
    OtherCluster = 1,
    /// The acceptor is not the node that the dialer meant to reach.
    WrongNode = 2,
    /// A node's data directory is not the one that the cluster metadata records for that node. Either end can detect
    /// this.
    OtherDisk = 3,
    /// The two nodes have the same node id but different disks.
    SameNodeId = 4,
    /// The acceptor has reached a limit on inbound connections, or its queue of accepted streams or Kafka connections
    /// is full.
    TooManyConnections = 5,
    /// The connection needs two different nodes of the same cluster, and the peer does not qualify. This applies to
    /// shard-to-shard streams and to internal Kafka connections. A stream is also refused if the metadata does not show
    /// the peer's latest restart yet.
    NotRegistered = 6,
    /// The connection is for a stream to a shard that the acceptor does not have.
    NoSuchShard = 7,
    /// One node requires encryption, and the other cannot encrypt.
    NoEncryption = 8,
    /// One node requires a certificate issued by its CA, and the other node has no certificate.
    NoCertificate = 9,
    /// The peer sent a reason code that only newer versions define.
    Unknown = 255,
}

impl Refusal {
    fn from_code(code: u8) -> Option<Self> {
        match code {
            WELCOME => None,
            1 => Some(Self::OtherCluster),
            2 => Some(Self::WrongNode),
            3 => Some(Self::OtherDisk),
            4 => Some(Self::SameNodeId),
            5 => Some(Self::TooManyConnections),
            6 => Some(Self::NotRegistered),
            7 => Some(Self::NoSuchShard),
            8 => Some(Self::NoEncryption),
            9 => Some(Self::NoCertificate),
            _ => Some(Self::Unknown),
        }
    }

    /// Returns the name of this reason in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::OtherCluster => "other cluster",
            Self::WrongNode => "wrong node",
            Self::OtherDisk => "other disk",
            Self::SameNodeId => "same node id",
            Self::TooManyConnections => "too many connections",
            Self::NotRegistered => "not registered",
            Self::NoSuchShard => "no such shard",
            Self::NoEncryption => "no encryption",
            Self::NoCertificate => "no certificate",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the refusal is transient and needs no operator action. For example, one node's metadata may be briefly
    /// out of date.
    pub fn is_passing(self) -> bool {
        matches!(self, Self::TooManyConnections | Self::NotRegistered | Self::NoSuchShard)
    }
}

/// The outcome of a handshake between two nodes that know the secret.
pub struct HandshakeOutcome {
    /// The authenticated identity of the other end.
    pub peer: PeerIdentity,
    /// The keys that authenticate the frames after the handshake.
    pub keys: Keys,
    /// The purpose of the connection, as stated by the dialer.
    pub purpose: Purpose,
    /// Why the connection is refused, or `None` if both ends accept it.
    pub refusal: Option<Refusal>,
    pub(crate) params: TransportParams,
    me: PeerIdentity,
    /// The node that the dialer meant to reach.
    intended: Option<NodeId>,
    pub(crate) dialed: bool,
}

impl HandshakeOutcome {
    pub(crate) fn peer_run(&self) -> Option<u64> {
        self.params.runs[usize::from(self.dialed)]
    }

    /// Verifies the dialer's last handshake message, which says whether the dialer accepts the connection. If the
    /// dialer refuses, stores the reason in [`Self::refusal`], unless this node has already refused.
    pub fn opened(&mut self, open: &[u8; OPEN_LEN]) -> Result<(), HandshakeError> {
        let (code, tag) = open.split_at(CODE_LEN);
        self.keys.receive.verify(code, tag).map_err(|_| HandshakeError::WrongSecret)?;
        self.refusal = self.refusal.or(Refusal::from_code(code[0]));
        Ok(())
    }

    /// Returns a message that tells the operator the cause of the refusal and its remedy; `None` if the connection was
    /// accepted.
    pub fn why(&self) -> Option<String> {
        let (me, node, disk) = (self.me.node, self.peer.node, self.peer.disk);
        let cluster = |of: &PeerIdentity| of.cluster.map_or("none".to_owned(), |id| id.to_string());
        Some(match self.refusal? {
            Refusal::OtherCluster => format!(
                "node {node} belongs to cluster {} and this node {me} to cluster {}: check `cluster.seeds` and the \
                 addresses of both; a node moves to another cluster with an empty data directory only",
                cluster(&self.peer),
                cluster(&self.me)
            ),
            Refusal::WrongNode => {
                let intended =
                    self.intended.map_or("another node".to_owned(), |intended| format!("node {intended}"));
                let (caller, reached) = if self.dialed { (me, node) } else { (node, me) };
                format!(
                    "node {caller} called {intended} and reached node {reached}: check `cluster.node_id` and \
                     `cluster.cluster_addr` of both"
                )
            }
            Refusal::OtherDisk => format!(
                "the disk of node {node} (or that of this node {me}) was replaced: if the old disk is lost, \
                 run `highwater cluster replace` for that node, then start it again \
                 (node {node} has disk {disk}, this node {})",
                self.me.disk
            ),
            Refusal::SameNodeId => format!(
                "two nodes have the id {node}, one with disk {disk} and this one with {}: give one of them another \
                 `cluster.node_id`",
                self.me.disk
            ),
            Refusal::TooManyConnections => {
                let acceptor = if self.dialed { node } else { me };
                format!("node {acceptor} has no room for another connection; the connecting node retries")
            }
            Refusal::NotRegistered => format!(
                "the metadata of node {node} or of this node {me} lacks the current incarnation of the \
                 other; the connecting node retries"
            ),
            Refusal::NoSuchShard => {
                let acceptor = if self.dialed { node } else { me };
                format!("node {acceptor} has no such shard; the connecting node retries")
            }
            Refusal::NoEncryption => format!(
                "one of node {node} and this node {me} has `security.peer_encryption: required`, and the other \
                 cannot encrypt: upgrade it to a build with the feature `tls`"
            ),
            Refusal::NoCertificate => format!(
                "one of node {node} and this node {me} requires a certificate, and the other has none: set \
                 `security.peer_cert_file` there, or `security.peer_encryption: on` until all nodes have one"
            ),
            Refusal::Unknown => {
                format!(
                    "node {node} refuses the connection for a reason that only a newer version of Highwater \
                     can name"
                )
            }
        })
    }
}

/// Returns the reason to refuse the other end, or `None` to accept it. Both ends apply the same rules.
fn reason_to_refuse(
    me: &PeerIdentity,
    peer: &PeerIdentity,
    intended: Option<NodeId>,
    acceptor: NodeId,
    purpose: Purpose,
    knows: PeerLookup<'_>,
) -> Option<Refusal> {
    let known = knows(peer.node);
    if let (Some(own_hello), Some(peer_hello)) = (me.cluster, peer.cluster)
        && own_hello != peer_hello
    {
        return Some(Refusal::OtherCluster);
    }
    if intended.is_some_and(|intended| intended != acceptor) {
        return Some(Refusal::WrongNode);
    }
    // A node may call its own address, because this is how it finds itself among the seeds.
    if me.node == peer.node && me.disk != peer.disk {
        return Some(Refusal::SameNodeId);
    }
    if known.disk.is_some_and(|disk| disk != peer.disk) {
        return Some(Refusal::OtherDisk);
    }
    let is_stream = matches!(purpose, Purpose::Stream { .. });
    let are_of_one = me.cluster.is_some() && me.cluster == peer.cluster && me.node != peer.node;
    if is_stream && !(are_of_one && known.registered == Some(peer.incarnation)) {
        return Some(Refusal::NotRegistered);
    }
    if purpose == Purpose::Kafka && !are_of_one {
        return Some(Refusal::NotRegistered);
    }
    None
}

/// The handshake state of the node that opened the connection.
pub struct Dialer {
    me: PeerIdentity,
    to: Option<NodeId>,
    purpose: Purpose,
    own_hello: [u8; HELLO_LEN],
    peer_hello: [u8; HELLO_LEN],
    proof: [u8; PROOF_LEN],
    peer: Option<PeerIdentity>,
}

impl Dialer {
    /// Begins the handshake. `to` is the node that the dialer wants to reach, if known. `nonce` is fresh entropy, used
    /// once.
    pub fn new(me: PeerIdentity, to: Option<NodeId>, purpose: Purpose, nonce: &[u8; NONCE_LEN]) -> Self {
        let own_hello = hello::encode(&me, HandshakeRole::Dialer, to, purpose, nonce);
        Self { me, to, purpose, own_hello, peer_hello: [0; HELLO_LEN], proof: [0; PROOF_LEN], peer: None }
    }

    pub(crate) fn offering(mut self, offer: TransportOffer) -> Self {
        offer.write(&mut self.own_hello);
        self
    }

    /// Returns the first message of the handshake.
    pub fn hello(&self) -> &[u8; HELLO_LEN] {
        &self.own_hello
    }

    /// Handles the acceptor's hello, and returns the dialer's proof that it knows the secret.
    pub fn prove(
        &mut self,
        secret: &Secret,
        peer_hello: &[u8; HELLO_LEN],
    ) -> Result<[u8; PROOF_LEN], HandshakeError> {
        self.read_peer_hello(peer_hello)?;
        let mac = secret.over(PROOF_OF_DIALER, &self.own_hello, &self.peer_hello);
        self.proof = mac.finalize().into_bytes().into();
        Ok(self.proof)
    }

    /// Returns an HMAC of this node's first handshake message, to prove that this node knows the cluster secret. On a
    /// QUIC stream, the two are sent together.
    #[cfg(feature = "quic")]
    pub(crate) fn prove_over_quic(&mut self, secret: &Secret) -> [u8; PROOF_LEN] {
        self.proof =
            secret.mac(super::PROOF_OVER_QUIC).chain_update(self.own_hello).finalize().into_bytes().into();
        self.proof
    }

    /// Decodes and stores the acceptor's hello.
    pub(crate) fn read_peer_hello(&mut self, peer_hello: &[u8; HELLO_LEN]) -> Result<(), HandshakeError> {
        let hello = hello::decode(peer_hello, HandshakeRole::Acceptor).ok_or(HandshakeError::NotAPeer)?;
        self.peer_hello = *peer_hello;
        self.peer = Some(hello.identity);
        Ok(())
    }

    /// Handles the acceptor's decision, and returns the outcome and the final handshake message. Always send that
    /// message: it reports whether the dialer accepts the connection.
    ///
    /// # Panics
    /// When [`Self::prove`] was not called before.
    pub fn finish(
        self,
        secret: &Secret,
        verdict: &[u8; VERDICT_LEN],
        knows: PeerLookup<'_>,
    ) -> Result<(HandshakeOutcome, [u8; OPEN_LEN]), HandshakeError> {
        let peer = self.peer.expect("the proof comes before the verdict");
        let (code, its_proof) = verdict.split_at(CODE_LEN);
        let mut mac = secret.over(PROOF_OF_ACCEPTOR, &self.own_hello, &self.peer_hello);
        mac.update(&self.proof);
        mac.update(code);
        mac.verify_slice(its_proof).map_err(|_| HandshakeError::WrongSecret)?;
        let mut keys = session::keys(secret, &self.own_hello, &self.peer_hello, &self.proof, its_proof, true);
        let params = TransportParams::new(secret, &self.own_hello, &self.peer_hello);
        let own =
            reason_to_refuse(&self.me, &peer, self.to, peer.node, self.purpose, knows).or(params.refusal);
        let mut open = [0; OPEN_LEN];
        open[0] = own.map_or(WELCOME, |refusal| refusal as u8);
        let tag = keys.send.sign(&open[..CODE_LEN]);
        open[CODE_LEN..].copy_from_slice(&tag);
        let refusal = own.or(Refusal::from_code(code[0]));
        let Self { me, to: intended, purpose, .. } = self;
        Ok((HandshakeOutcome { peer, keys, purpose, refusal, params, me, intended, dialed: true }, open))
    }
}

/// The handshake state of the node that accepted the connection.
pub struct Acceptor {
    own_hello: [u8; HELLO_LEN],
    peer_hello: [u8; HELLO_LEN],
}

impl Acceptor {
    /// Checks the dialer's first handshake message and prepares the reply. `nonce` must be random and never reused.
    pub fn new(
        me: &PeerIdentity,
        peer_hello: &[u8; HELLO_LEN],
        nonce: &[u8; NONCE_LEN],
    ) -> Result<Self, HandshakeError> {
        hello::decode(peer_hello, HandshakeRole::Dialer).ok_or(HandshakeError::NotAPeer)?;
        Ok(Self {
            own_hello: hello::encode(me, HandshakeRole::Acceptor, None, Purpose::Calls, nonce),
            peer_hello: *peer_hello,
        })
    }

    pub(crate) fn offering(mut self, offer: TransportOffer) -> Self {
        offer.write(&mut self.own_hello);
        self
    }

    /// Returns the purpose stated in the dialer's hello. The dialer is not authenticated yet.
    pub fn purpose(&self) -> Purpose {
        hello::decode(&self.peer_hello, HandshakeRole::Dialer).expect("it was decoded once already").purpose
    }

    /// Returns the cluster named in the dialer's hello, which its proof covers.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        hello::decode(&self.peer_hello, HandshakeRole::Dialer)
            .expect("it was decoded once already")
            .identity
            .cluster
    }

    /// Returns the second message of the handshake.
    pub fn hello(&self) -> &[u8; HELLO_LEN] {
        &self.own_hello
    }

    /// Verifies the dialer's proof, and decides whether to accept the connection. Returns the outcome and the message
    /// that reports the decision to the dialer. The caller must send this message even after a refusal.
    ///
    /// Pass an `obstacle` to refuse the dialer regardless of its identity, for example at a connection limit.
    pub fn verdict(
        &self,
        secret: &Secret,
        proof: &[u8; PROOF_LEN],
        knows: PeerLookup<'_>,
        obstacle: Option<Refusal>,
    ) -> Result<(HandshakeOutcome, [u8; VERDICT_LEN]), HandshakeError> {
        let mac = secret.over(PROOF_OF_DIALER, &self.peer_hello, &self.own_hello);
        mac.verify_slice(proof).map_err(|_| HandshakeError::WrongSecret)?;
        Ok(self.decide(secret, proof, knows, obstacle))
    }

    /// Verifies the dialer's proof on a QUIC stream, and decides whether to accept the connection. The proof is a MAC
    /// of the dialer's hello message alone. In [`Self::verdict`], the MAC covers the hello messages of both ends.
    #[cfg(feature = "quic")]
    pub(crate) fn verdict_over_quic(
        &self,
        secret: &Secret,
        proof: &[u8; PROOF_LEN],
        knows: PeerLookup<'_>,
        obstacle: Option<Refusal>,
    ) -> Result<(HandshakeOutcome, [u8; VERDICT_LEN]), HandshakeError> {
        let mac = secret.mac(super::PROOF_OVER_QUIC).chain_update(self.peer_hello);
        mac.verify_slice(proof).map_err(|_| HandshakeError::WrongSecret)?;
        Ok(self.decide(secret, proof, knows, obstacle))
    }

    fn decide(
        &self,
        secret: &Secret,
        proof: &[u8; PROOF_LEN],
        knows: PeerLookup<'_>,
        obstacle: Option<Refusal>,
    ) -> (HandshakeOutcome, [u8; VERDICT_LEN]) {
        let params = TransportParams::new(secret, &self.peer_hello, &self.own_hello);
        let me = hello::decode(&self.own_hello, HandshakeRole::Acceptor).expect("made by this node").identity;
        let PeerHello { identity: peer, to, purpose } =
            hello::decode(&self.peer_hello, HandshakeRole::Dialer).expect("it was decoded once already");
        let refusal =
            reason_to_refuse(&me, &peer, to, me.node, purpose, knows).or(params.refusal).or(obstacle);
        let mut verdict = [0; VERDICT_LEN];
        verdict[0] = refusal.map_or(WELCOME, |refusal| refusal as u8);
        let mut mac = secret.over(PROOF_OF_ACCEPTOR, &self.peer_hello, &self.own_hello);
        mac.update(proof);
        mac.update(&verdict[..CODE_LEN]);
        verdict[CODE_LEN..].copy_from_slice(&mac.finalize().into_bytes());
        let keys =
            session::keys(secret, &self.peer_hello, &self.own_hello, proof, &verdict[CODE_LEN..], false);
        (HandshakeOutcome { peer, keys, purpose, refusal, params, me, intended: to, dialed: false }, verdict)
    }
}
