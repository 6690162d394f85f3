//! The interface between a shard and the client protocol that it serves.
//!
//! This module does no I/O. A shard keeps one session per client connection and passes frames, operation results and
//! timeouts to it. The session responds with actions, through [`Cx`]. A session of your own protocol stays on the core
//! where its connection arrived. It never touches a partition itself, but submits operations to the shard that owns the
//! partition.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use crate::handoff::PackedSession;
use crate::ids::{ConnId, NodeId, PartitionId, ShardId, TopicId};
use crate::mail::{Answer, Op, ReplyTo, Token};
use crate::stats::{FrontStats, LoginStats, ProtocolStats};
use crate::tier::TieredRange;
use crate::time::Instant;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::VerifiedCertificate as Certified;

/// Replication throttles, keyed by partition and follower node. They apply to followers outside the ISR.
pub type Throttles = BTreeMap<(PartitionId, NodeId), Throttle>;

/// The replication rate limits that apply to a throttled follower, in bytes per second.
///
/// One limit is shared by all throttled followers, and the other is per follower node. If both are set, both apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Throttle {
    /// Maximum rate at which this shard sends to all throttled followers combined, in bytes per second. `None` means no
    /// limit.
    pub leader: Option<u64>,
    /// Maximum rate at which this shard sends throttled data to this one follower node, in bytes per second. Traffic to
    /// other followers does not count.
    pub follower: Option<u64>,
}

impl Throttle {
    /// Returns each configured limit as `(scope, bytes per second)`. The scope is `None` for the limit that all
    /// throttled followers share, and `Some(follower)` for the follower's own limit.
    pub(crate) fn limits(self, follower: NodeId) -> impl Iterator<Item = (Option<NodeId>, u64)> {
        self.leader
            .map(|rate| (None, rate))
            .into_iter()
            .chain(self.follower.map(|rate| (Some(follower), rate)))
    }
}

/// A protocol that clients speak with a shard.
///
/// Each shard has one instance, on its own thread. No method may block. A panic ends the shard, and with it the node.
///
/// This protocol stores each frame as a record, and answers with the record's offset:
///
/// ```
/// # mod highwater { pub use highwater_shards as shards; }
/// use std::net::SocketAddr;
/// use std::time::Duration;
///
/// use bytes::Bytes;
/// use highwater::shards::batch::{Attributes, BatchWriter};
/// use highwater::shards::front::{CloseReason, Cx, Front};
/// use highwater::shards::ids::{PartitionId, ShardId};
/// use highwater::shards::mail::{Acks, Answer, Op, Token};
///
/// struct Inbox {
///     partition: PartitionId,
///     owner: ShardId,
/// }
///
/// impl Front for Inbox {
///     /// The number of frames that are not answered yet.
///     type Session = usize;
///     type View = ();
///     type Request = ();
///     type Reply = ();
///
///     fn open(&mut self, _: &mut Cx<'_, Self>, _: SocketAddr) -> usize {
///         0
///     }
///
///     fn on_frame(&mut self, cx: &mut Cx<'_, Self>, unanswered: &mut usize, frame: Bytes) {
///         let mut batch = BatchWriter::default();
///         batch.push(-1, None, Some(&frame), &[]);
///         let records = batch.finish(Attributes::default(), None);
///         let deadline = cx.now + Duration::from_secs(30);
///         cx.submit(self.owner, self.partition, Token(0), Op::Append { acks: Acks::All, deadline, records });
///         *unanswered += 1;
///     }
///
///     fn on_answer(&mut self, cx: &mut Cx<'_, Self>, unanswered: &mut usize, _: Token, answer: Answer) {
///         *unanswered -= 1;
///         match answer {
///             Answer::Appended(Ok(at)) => cx.send(vec![format!("{}\n", at.base_offset).into()]),
///             _ => cx.close(CloseReason::UnansweredError),
///         }
///     }
///
///     fn in_flight(&self, unanswered: &usize) -> usize {
///         *unanswered
///     }
///
///     fn on_reply(&mut self, _: &mut Cx<'_, Self>, _: &mut usize, _: Token, (): ()) {}
///     fn on_timeout(&mut self, _: &mut Cx<'_, Self>, _: &mut usize, _: Token) {}
///     fn on_closed(&mut self, _: &mut Cx<'_, Self>, _: &mut usize) {}
/// }
/// ```
///
/// In a whole node, the view is the cluster's metadata, which names the partitions and their shards. The example of
/// `highwater::Config::serve` runs such a protocol.
pub trait Front: Sized + 'static {
    /// The protocol's state for one client connection.
    type Session;
    /// The immutable snapshot of the cluster's metadata. It is cheap to clone and always replaced as a whole.
    type View: Clone + Debug + Send + 'static;
    /// A session's request to the control core, which runs the node's control plane.
    type Request: Debug + Send + 'static;
    /// The control core's reply to a [`Self::Request`].
    type Reply: Debug + Send + 'static;
    /// The protocol's name, logged when a client uses the wrong protocol.
    const PROTOCOL: &'static str = "frames of the node's own protocol";

    /// Creates the session of a new connection from the client at `peer`.
    fn open(&mut self, cx: &mut Cx<'_, Self>, peer: SocketAddr) -> Self::Session;

    /// Handles the client's TLS certificate, which the driver has verified. The shard calls this right after
    /// [`Self::open`] if the client presented a certificate.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn on_certificate(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Self::Session,
        certificate: &ClientCertificate,
    ) {
    }

    /// Like [`Self::on_certificate`], for a front that needs Java's spelling of the subject as well.
    #[doc(hidden)]
    fn on_certified(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Self::Session,
        certified: &VerifiedCertificate,
    ) {
        self.on_certificate(cx, session, &certified.certificate);
    }

    /// Handles one whole frame, without its length prefix. The session must answer every frame once and in order, or
    /// close the connection.
    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, session: &mut Self::Session, frame: Bytes);

    /// Handles the result of the operation that the session submitted with `token`. The session must ignore results
    /// that it no longer waits for.
    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, session: &mut Self::Session, token: Token, answer: Answer);

    /// Handles the control core's reply to the request that the session sent with `token`.
    fn on_reply(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Self::Session,
        token: Token,
        reply: Self::Reply,
    );

    /// Handles the expiry of a timer that the session set with [`Act::SetTimer`].
    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, session: &mut Self::Session, token: Token);

    /// Handles a disconnect by the client, before [`Self::on_closed`] is called. `frames` holds the frames that arrived
    /// but have not been handled. The session can no longer respond to them. The default drops the frames.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn on_hang_up(&mut self, cx: &mut Cx<'_, Self>, session: &mut Self::Session, frames: Vec<Bytes>) {}

    /// Handles the end of the connection. The session must cancel its long-polling reads with [`Op::Unwatch`], and can
    /// no longer send anything to the client.
    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, session: &mut Self::Session);

    /// Returns the number of in-flight requests on this connection. The shard stops reading from the connection
    /// while this number is at the shard's limit.
    fn in_flight(&self, session: &Self::Session) -> usize;

    /// Tells every shard that a partition has moved between two of them, after [`Self::on_view`] has shown it.
    /// Operations that name the old shard still reach the partition, in order.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId) {}

    /// Returns the settings of a listener whose sessions follow each direction of their connections by themselves.
    #[doc(hidden)]
    fn duplex(&self, _listener: u8) -> Option<Duplex> {
        None
    }

    /// Tells a session of such a listener what has happened to its connection.
    #[doc(hidden)]
    fn on_duplex(&mut self, _: &mut Cx<'_, Self>, _: &mut Self::Session, _: DuplexEvent) {}

    /// Handles a knock of any thread. Each session that it passes to `wake` gets [`Answer::Readable`].
    #[doc(hidden)]
    fn on_knock(&mut self, _wake: &mut dyn FnMut(ConnId)) {}

    /// Returns the counters of the program's protocols.
    #[doc(hidden)]
    fn protocols(&self) -> Vec<ProtocolStats> {
        Vec::new()
    }

    /// Whether the session could go on at another shard, once it has no request in flight.
    #[doc(hidden)]
    fn may_move(&self, _: ConnId, _: &Self::Session) -> bool {
        false
    }

    /// Ends a session here for which [`Self::may_move`] holds, and returns what [`Self::unpack`] needs.
    #[doc(hidden)]
    fn pack(&mut self, _: &mut Cx<'_, Self>, _: Self::Session) -> PackedSession {
        unreachable!("no session of this protocol may move")
    }

    /// Continues a session from another shard.
    #[doc(hidden)]
    fn unpack(&mut self, _: &mut Cx<'_, Self>, _: PackedSession) -> Self::Session {
        unreachable!("no session of this protocol may move")
    }

    /// Returns the shard that owns this node's replica of `partition`. A follower that asks the wrong shard for the
    /// partition is redirected to this owner. The default returns `None`, which is enough for a node with one shard.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn local_shard(view: &Self::View, partition: PartitionId) -> Option<ShardId> {
        None
    }

    /// Returns how far the timestamps of produced records may be ahead of this node's clock, in ms. Records beyond that
    /// are refused with [`crate::mail::PartitionError::InvalidTimestamp`]. By default, there is no limit.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn timestamp_ahead_ms_max(&self, view: &Self::View, partition: PartitionId) -> i64 {
        i64::MAX
    }

    /// Whether the append that a session has submitted with this token follows a batch of its producer that may not be
    /// stored. A partition that does not know the producer then answers [`crate::mail::PartitionError::BehindRefusal`].
    ///
    /// The partition's shard asks, which need not be the session's. So the answer must lie in the token.
    #[doc(hidden)]
    fn follows_batch(&self, _: ConnId, _: Token) -> bool {
        false
    }

    /// Returns the replication throttles of the partitions that this node leads. By default, nothing is throttled.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn throttles(&self, view: &Self::View) -> Throttles {
        Throttles::new()
    }

    /// Whether this listener carries a raw byte stream instead of length-prefixed frames. If so, [`Self::on_frame`]
    /// gets the bytes as they arrive, in pieces of any size. `listener` is an index into the shard's list of listen
    /// addresses.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn is_raw(&self, listener: u8) -> bool {
        false
    }

    /// Whether clients of this listener must use TLS. If so, the shard refuses them until it has the listener's
    /// certificate.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn has_tls(&self, listener: u8) -> bool {
        false
    }

    /// Whether the shard opens an in-process client session for the program that embeds the engine.
    ///
    /// The session's connection, [`ConnId::INSIDE`], carries no data: writes to it are discarded. The connection only
    /// delivers an empty frame to wake the session, in two cases:
    /// - The metadata has changed.
    /// - The program has called `Gate::knock` to signal that it has work for the shard.
    fn has_inside(&self) -> bool {
        false
    }

    /// Handles each new metadata snapshot before any session sees it.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn on_view(&mut self, now: Instant, view: &Self::View) {}

    /// Handles each renewal of the node's leadership lease. The lease expires at `until`. Once it has expired, the
    /// node's partitions refuse client requests, and the node's metadata may be stale. A standalone node has no lease
    /// and never gets this call.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn on_lease(&mut self, until: Instant) {}

    /// Whether this metadata snapshot suffices to serve clients. Requests wait until a snapshot passes this check.
    /// Later snapshots are not checked. The default returns `true`.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn is_ready(&self, view: &Self::View) -> bool {
        true
    }

    /// Returns the name of a topic for log lines. Without a name, topics are logged by their ids.
    #[expect(unused_variables, reason = "named for those who implement it")]
    fn topic_name(view: &Self::View, topic: TopicId) -> Option<&str> {
        None
    }

    /// Whether a topic takes records below the disk's floor, because other logs are trimmed or ended through it.
    #[doc(hidden)]
    fn ignores_floor(view: &Self::View, topic: TopicId) -> bool {
        Self::topic_name(view, topic).is_some_and(|name| name.starts_with("__"))
    }

    /// Returns the protocol's cumulative counters for this shard.
    fn stats(&self) -> FrontStats {
        FrontStats::default()
    }

    /// Returns this shard's cumulative login counters.
    fn logins(&self) -> Vec<LoginStats> {
        Vec::new()
    }

    // The shard calls none of the following. They remain so that programs of earlier releases compile.

    #[doc(hidden)]
    fn pushes(&self, _listener: u8) -> bool {
        false
    }

    #[doc(hidden)]
    fn is_handing_over(&self) -> bool {
        false
    }

    #[doc(hidden)]
    fn on_call(&mut self, _: &mut Cx<'_, Self>, _: &mut Self::Session, _: ReplyTo, _: PartitionId, _: Bytes) {
    }

    #[doc(hidden)]
    fn tiered(_: &Self::View, _: PartitionId) -> Option<TieredRange> {
        None
    }

    #[doc(hidden)]
    fn histories_changed(_old: &Self::View, _new: &Self::View) -> Vec<PartitionId> {
        Vec::new()
    }
}

/// The settings of connections that stay open when their client hangs up, until their session closes them. A close for
/// [`CloseReason::Idle`] discards what is unsent.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Duplex {
    /// Replaces the shard's idle timeout.
    pub idle: Option<Duration>,
}

/// See [`Front::on_duplex`].
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DuplexEvent {
    /// The kernel has accepted so many more bytes.
    Sent(usize),
    /// The session has got the last frame. The client may still read.
    InputEnded,
    /// Nothing reaches the client any more. Frames that it has sent may still follow.
    OutputBroken,
}

/// The verified certificate of a TLS client. The I/O driver closes the connection when the certificate stops being
/// valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientCertificate {
    /// The subject's distinguished name in the form of RFC 4514, such as `CN=orders,O=Example`.
    pub subject: String,
}

/// A client's certificate, with what only the Kafka front needs of it.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedCertificate {
    pub certificate: ClientCertificate,
    /// The subject as Java's `X500Principal.getName()` spells it, which is the name in ACLs that come from Kafka.
    pub java_subject: String,
}

impl From<ClientCertificate> for VerifiedCertificate {
    fn from(certificate: ClientCertificate) -> Self {
        Self { java_subject: certificate.subject.clone(), certificate }
    }
}

/// The context passed to each session callback. It holds read-only state and collects the session's actions.
#[derive(Debug)]
pub struct Cx<'a, F: Front> {
    /// The monotonic time of this call.
    pub now: Instant,
    /// The shard on which the session runs.
    pub shard: ShardId,
    /// The session's connection.
    pub conn: ConnId,
    /// The latest metadata snapshot that the shard has applied.
    pub view: &'a F::View,
    /// The session's requested actions, which the shard executes in order after the call.
    pub acts: &'a mut Vec<Act<F>>,
}

/// An action that a session requests from its shard.
#[derive(Debug)]
pub enum Act<F: Front> {
    /// Submits an operation on a partition. The answer arrives in [`Front::on_answer`].
    Submit {
        /// The shard of this node that owns the partition.
        shard: ShardId,
        /// The partition that the operation targets.
        partition: PartitionId,
        /// Identifies the operation in its answer.
        token: Token,
        /// The operation to execute.
        op: Op,
    },
    /// Sends a request to the control core. The reply arrives in [`Front::on_reply`].
    Ask {
        /// Identifies the request in its reply.
        token: Token,
        /// The request for the control core.
        request: F::Request,
    },
    /// Sends bytes to the client. The parts are written one after the other without being copied.
    Send {
        /// The bytes to write, including any length prefixes.
        parts: Vec<Bytes>,
    },
    /// Sets or reschedules a timer of the session. Its expiry calls [`Front::on_timeout`].
    SetTimer {
        /// Identifies the timer within the session.
        token: Token,
        /// The time at which the timer expires.
        at: Instant,
    },
    /// Cancels a timer of the session, if it is set.
    CancelTimer {
        /// The token with which the timer was set.
        token: Token,
    },
    /// Closes the connection once all queued bytes have been written, or once the idle timeout has passed.
    Close {
        /// The reason recorded in the metrics of closed connections.
        reason: CloseReason,
    },
    /// Lowers the limit on the length of this client's frames, for example until it has logged in.
    LimitFrames {
        /// The limit in bytes; `None` restores the node's limit.
        bytes_max: Option<u32>,
    },
    /// Passes an answer to another session or thread.
    #[doc(hidden)]
    Answer { to: ReplyTo, answer: Answer },
}

impl<F: Front> Act<F> {
    /// Converts an `Act<F>` to the equivalent `Act<G>`, for a protocol `G` that wraps protocol `F`.
    pub fn into_act_of<G: Front<Request = F::Request>>(self) -> Act<G> {
        match self {
            Self::Submit { shard, partition, token, op } => Act::Submit { shard, partition, token, op },
            Self::Ask { token, request } => Act::Ask { token, request },
            Self::Send { parts } => Act::Send { parts },
            Self::SetTimer { token, at } => Act::SetTimer { token, at },
            Self::CancelTimer { token } => Act::CancelTimer { token },
            Self::Answer { to, answer } => Act::Answer { to, answer },
            Self::Close { reason } => Act::Close { reason },
            Self::LimitFrames { bytes_max } => Act::LimitFrames { bytes_max },
        }
    }
}

impl<F: Front> Cx<'_, F> {
    /// Submits `op` to `shard`, the owner of `partition`. [`Front::on_answer`] gets the answer with `token`.
    pub fn submit(&mut self, shard: ShardId, partition: PartitionId, token: Token, op: Op) {
        self.acts.push(Act::Submit { shard, partition, token, op });
    }

    /// Sends `request` to the control core. [`Front::on_reply`] gets the reply with `token`.
    pub fn ask(&mut self, token: Token, request: F::Request) {
        self.acts.push(Act::Ask { token, request });
    }

    /// Sends `parts` to the client in order. No length prefix is added.
    pub fn send(&mut self, parts: Vec<Bytes>) {
        self.acts.push(Act::Send { parts });
    }

    /// Sets or reschedules the timer `token`, so that [`Front::on_timeout`] is called at the time `at`.
    pub fn set_timer(&mut self, token: Token, at: Instant) {
        self.acts.push(Act::SetTimer { token, at });
    }

    /// Cancels the timer `token`, if it is set.
    pub fn cancel_timer(&mut self, token: Token) {
        self.acts.push(Act::CancelTimer { token });
    }

    /// Lowers the limit on the length of this client's frames. `None` restores the node's limit.
    pub fn limit_frames(&mut self, bytes_max: Option<u32>) {
        self.acts.push(Act::LimitFrames { bytes_max });
    }

    /// Closes the connection once the queued bytes are written, or once the idle timeout has passed.
    pub fn close(&mut self, reason: CloseReason) {
        self.acts.push(Act::Close { reason });
    }
}

/// Why a connection was closed. Closed connections are counted by reason.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CloseReason {
    /// The peer closed the connection, or the network broke it.
    Peer,
    /// The connection timed out, for example because it had no traffic or the node did not become ready in time.
    Idle,
    /// A frame announced a length that is negative or above the limit.
    FrameTooLarge,
    /// The frame could not be read as a request.
    Malformed,
    /// A produce request with `acks=0` failed. Closing the connection is the only way to signal the error.
    UnansweredError,
    /// The node has reached its limit on connections.
    TooMany,
    /// The shard is shutting down.
    Stopping,
    /// The connection is obsolete for one of these reasons:
    /// - a newer connection to the same peer has replaced it
    /// - replication no longer needs it
    /// - this node has lost contact with the controller, so the client should use another node
    Superseded,
    /// The connection belongs to an earlier incarnation of the peer's node.
    StalePeer,
    /// The client did not log in, its login failed, or its login expired.
    Unauthenticated,
}
