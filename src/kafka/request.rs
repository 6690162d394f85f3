//! The per-request context of the API handlers, and the protocol state that all sessions of a shard share.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use bytes::Bytes;
use highwater_shards::ids::{ConnId, NodeId, ShardId};
use highwater_shards::mail::Token;
use highwater_shards::time::{Instant, LogLimit};
use litemap::LiteMap;

use super::api::{ApiKey, Call, response_frame};
use super::controller_contact::ControllerContact;
use super::errors::{ErrorCode, refused};
use super::fetch_state::FetchSessionCache;
use super::heartbeats::HeartbeatRate;
use super::identity::SecurityConfig;
use super::identity::clients::ClientIdentities;
use super::limits::SessionLimits;
use super::listed_brokers::ListedBrokers;
use super::listener::{self, Listener};
use super::quota_usage::QuotaUsage;
use super::stats::KafkaStats;
use super::wire::{DecodeError, Reader, Version, Wire};
use highwater_metadata::request::Refusal;
use highwater_metadata::topic_config::{ConfigEntry, TopicDefaults};

/// Settings of the Kafka protocol of one node.
#[derive(Clone, Debug)]
pub struct KafkaConfig {
    /// This node's id.
    pub node: NodeId,
    /// The settings for each of the shard's listen addresses, in the same order as the addresses. An address without an
    /// entry is plaintext.
    pub listeners: Vec<Listener>,
    /// Logins and ACLs.
    pub security: SecurityConfig,
    /// Whether a Metadata request creates the topics that it names if they do not exist.
    pub auto_create_topics: bool,
    /// The partition count for topics that are auto-created by a Metadata request.
    pub auto_create_partitions: u32,
    /// The node-wide table that tracks each client's quota usage. Every shard of a node must get a clone of the same
    /// value.
    pub quota_usage: QuotaUsage,
    /// Values for the settings that a topic does not set itself.
    pub topic_defaults: TopicDefaults,
    /// Maximum length of a request, in bytes. The driver that reads requests has the same limit.
    pub request_bytes_max: usize,
    /// Maximum number of record bytes in one Fetch response. A response with only one batch may exceed this limit.
    pub fetch_bytes_max: u32,
    /// The largest `transaction.timeout.ms` that a producer may have.
    pub transaction_timeout_ms_max: u32,
    /// Maximum length of the metadata of a committed offset, in characters.
    pub offset_metadata_max: usize,
    /// The settings of the node's other parts, under Kafka's names. DescribeConfigs lists them for the broker.
    pub described: Vec<ConfigEntry>,
    /// Maximum number of queued requests per connection. A connection that exceeds the limit is closed.
    ///
    /// The limit is rarely reached, because the shard stops reading from a connection with a backlog. It guards against
    /// very many requests arriving in one socket read.
    pub waiting_frames_max: usize,
    /// Reading from a connection pauses while its queued requests exceed this many bytes. See
    /// [`highwater_shards::front::Front::in_flight`].
    pub waiting_bytes_max: usize,
}

impl KafkaConfig {
    /// Returns the listener on which a connection arrived.
    pub fn listener(&self, conn: ConnId) -> &Listener {
        match conn.listener() {
            ConnId::NODES => &listener::NODES,
            index => self.listeners.get(usize::from(index)).unwrap_or(&listener::DEFAULT),
        }
    }

    /// Whether a connection arrived at its shard's own address (`routing: core`). Each listener has such an address
    /// after the one that all shards share.
    pub(super) fn is_shard_address(&self, conn: ConnId) -> bool {
        let earlier = self.listeners.get(..usize::from(conn.listener())).unwrap_or_default();
        earlier.contains(self.listener(conn))
    }
}

impl Default for KafkaConfig {
    fn default() -> Self {
        Self {
            node: NodeId(1),
            listeners: Vec::new(),
            security: SecurityConfig::default(),
            auto_create_topics: true,
            auto_create_partitions: 1,
            quota_usage: QuotaUsage::default(),
            topic_defaults: TopicDefaults::default(),
            request_bytes_max: 100 * 1024 * 1024,
            fetch_bytes_max: 55 * 1024 * 1024,
            transaction_timeout_ms_max: 15 * 60 * 1000,
            offset_metadata_max: 4096,
            described: Vec::new(),
            waiting_frames_max: 4096,
            waiting_bytes_max: 1024 * 1024,
        }
    }
}

/// The state of the Kafka protocol on one shard, which all of its sessions share.
#[derive(Debug)]
pub struct Kafka {
    pub(super) config: KafkaConfig,
    pub(super) limits: SessionLimits,
    pub(super) stats: KafkaStats,
    pub(super) clients: ClientIdentities,
    /// Rate limiters for warnings about unsupported requests, keyed by `(API key, version)`. Only the first
    /// `UNSUPPORTED_WARNINGS_MAX` pairs get their own limiter. Further pairs and malformed requests share the limiter with the key
    /// `None`.
    pub(super) unsupported_warnings: LiteMap<Option<(i16, i16)>, LogLimit>,
    pub(super) listed: ListedBrokers,
    pub(super) controller_contact: ControllerContact,
    pub(super) fetch_sessions: FetchSessionCache,
    pub(super) heartbeats: HeartbeatRate,
    /// The share sessions of this shard, and their partitions.
    pub(super) share_session_items: usize,
    /// How many refusals of batches this shard's connections remember.
    pub(super) refused_batches: usize,
    pub(super) refused_batches_warning: LogLimit,
}

impl Kafka {
    /// Adds an error to the statistics, and returns its code for the response.
    pub(super) fn error_code(&mut self, header: &RequestContext, code: ErrorCode) -> i16 {
        self.stats.error(header.api, code);
        code.wire()
    }

    /// Adds a refusal to the error statistics, and returns its error code and message for the response.
    pub(super) fn refuse(&mut self, header: &RequestContext, refusal: Refusal) -> (i16, Option<String>) {
        let (code, message) = refused(refusal);
        (self.error_code(header, code), message)
    }

    /// Creates the protocol state of one shard, with all counters at zero.
    pub fn new(config: KafkaConfig) -> Self {
        Self {
            config,
            limits: SessionLimits::within(usize::MAX),
            stats: KafkaStats::default(),
            clients: ClientIdentities::default(),
            unsupported_warnings: LiteMap::new(),
            listed: ListedBrokers::default(),
            controller_contact: ControllerContact::default(),
            fetch_sessions: FetchSessionCache::default(),
            heartbeats: HeartbeatRate::default(),
            share_session_items: 0,
            refused_batches: 0,
            refused_batches_warning: LogLimit::default(),
        }
    }

    /// Fits the sizes of requests and fetch sessions to a shard that has `bytes` of memory for requests.
    #[doc(hidden)]
    #[must_use]
    pub fn within(self, bytes: usize) -> Self {
        Self { limits: SessionLimits::within(bytes), ..self }
    }
}

/// The bytes of a response, in pieces that are sent one after the other.
pub(super) type ResponseParts = Vec<Bytes>;

/// The result of starting a request. Either the response is ready, or the request waits for shards or the control core.
/// `W` is the state of a waiting request.
#[derive(Debug)]
pub(super) enum RequestStep<W> {
    Answer(ResponseParts),
    Wait(W),
    /// The request has come a moment before this node leads one of its partitions. The session drops its actions, and
    /// starts it again. Only possible with [`RequestContext::may_postpone`].
    Postpone,
}

impl<W> RequestStep<W> {
    pub fn map<T>(self, waiting: impl FnOnce(W) -> T) -> RequestStep<T> {
        match self {
            Self::Answer(parts) => RequestStep::Answer(parts),
            Self::Wait(state) => RequestStep::Wait(waiting(state)),
            Self::Postpone => RequestStep::Postpone,
        }
    }

    /// Converts the state inside `RequestStep::Wait` to `variant(Box::new(state)).into()`. `RequestStep::Answer` is unchanged.
    pub fn boxed<V, T: From<V>>(self, variant: fn(Box<W>) -> V) -> RequestStep<T> {
        self.map(|state| variant(Box::new(state)).into())
    }
}

/// What is known about a request before its body is decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestContext {
    pub conn: ConnId,
    /// The shard that has the connection.
    pub shard: ShardId,
    pub api: ApiKey,
    pub v: Version,
    pub correlation: i32,
    pub number: u64,
    /// Length of the request, in bytes.
    pub bytes: usize,
    pub arrived: Instant,
    /// The throttle time to put in the response. It tells a client that is over its quota how long to wait.
    pub throttle_ms: i32,
    /// Whether the client was already over its partition mutation quota (KIP-599). If so, the request's changes are
    /// refused.
    pub is_over_quota: bool,
    /// Whether the request may wait for newer metadata before it starts.
    pub may_postpone: bool,
    /// Whether Metadata names the nodes that have just stopped (see `listed_brokers.rs`).
    pub lists_stopped: bool,
}

/// Number of low bits of a [`Token`] that hold a partition's position within its request. The high bits hold the
/// request number. The session uses both to match a shard's reply to the request.
const PART_BITS: u32 = 20;
const PART_MASK: u64 = (1 << PART_BITS) - 1;
/// Mask for the request number in a [`Token`]. Request numbers wrap to 0 after this value.
pub(super) const NUMBER_MASK: u64 = u64::MAX >> PART_BITS;
/// The reserved partition position that marks a [`Token`] as belonging to a whole request.
///
/// A token's low bits normally hold a partition's position in the request. Real positions never reach this value,
/// because a request has at most [`super::wire::ELEMENTS_MAX`] partitions.
const WHOLE_REQUEST: u64 = PART_MASK;
/// The reserved timer id for the end of a connection's throttle time. It never collides with the ids that requests use.
pub(super) const THROTTLE_END: Token = Token(PART_MASK - 1);
/// The reserved token for a connection's SASL login. The login timer and the credential checks both use this token.
pub(super) const LOGIN: Token = Token(PART_MASK - 8);

/// The reserved position of the tokens whose answers a share session gets, whatever request is under way.
pub(super) const SHARE_WATCH: usize = PART_MASK as usize - 16;

/// The bit of an append's position that says that the batch follows one which may not be stored.
pub(super) const FOLLOWS_BATCH: usize = super::wire::ELEMENTS_MAX;
const _: () = assert!(FOLLOWS_BATCH.is_power_of_two() && 2 * FOLLOWS_BATCH <= SHARE_WATCH);

/// Returns the token of a share session's watch.
pub(super) fn share_watch(serial: u64) -> Token {
    Token(serial << PART_BITS | SHARE_WATCH as u64)
}

impl RequestContext {
    /// Returns the token that matches an internal reply to one part of this request, usually a partition.
    ///
    /// `part` is the position within the request, not the partition index.
    pub fn token(&self, part: usize) -> Token {
        Token(self.number << PART_BITS | (part as u64 & PART_MASK))
    }

    /// Returns the id that tags timers and replies for this entire request, as opposed to one of its partitions.
    pub fn request_token(&self) -> Token {
        Token(self.number << PART_BITS | WHOLE_REQUEST)
    }

    /// Encodes a response to this request, as one piece.
    pub fn answer(&self, body: &impl Wire) -> ResponseParts {
        vec![response_frame(self.api, self.v, self.correlation, body)]
    }

    /// Decodes the body of the request, which is the rest of its frame.
    pub fn body<C: Call>(&self, r: &mut Reader<'_>) -> Result<C, DecodeError> {
        C::decode(r, self.v)
    }
}

/// Splits a token into `(request number, index of the partition within the request)`.
pub(super) fn split_token(token: Token) -> (u64, usize) {
    (token.0 >> PART_BITS, usize::try_from(token.0 & PART_MASK).expect("20 bits"))
}
