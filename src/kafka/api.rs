//! The APIs that this node supports, the versions it advertises, and the headers around their messages.
//!
//! This module is pure. Only APIs that work are advertised. A new API needs a line in this file's table and a match arm
//! in the session's dispatch.

use bytes::Bytes;

use super::wire::{DecodeError, Reader, Version, Wire, Writer};

macro_rules! apis {
    ($($(#[$doc:meta])* $name:ident = $key:literal, versions $min:literal..=$max:literal, flexible from $flexible:literal;)*) => {
        /// An API of the Kafka protocol.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum ApiKey {
            $(
                #[doc = concat!("API key ", $key, ", advertised in versions ", $min, " to ", $max, ".")]
                $(#[$doc])*
                $name,
            )*
        }

        impl ApiKey {
            /// All APIs in the order of their keys.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the API with this key, or `None` if this node does not support it.
            pub fn from_wire(key: i16) -> Option<Self> {
                match key {
                    $($key => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// Returns the API key as it appears in request headers.
            pub const fn wire(self) -> i16 {
                match self { $(Self::$name => $key,)* }
            }

            /// Returns the API's name in Kafka's protocol guide, such as `ListOffsets`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// Returns the oldest version that this node advertises.
            pub const fn version_min(self) -> i16 {
                match self { $(Self::$name => $min,)* }
            }

            /// Returns the newest version that this node advertises.
            pub const fn version_max(self) -> i16 {
                match self { $(Self::$name => $max,)* }
            }

            const fn flexible_from(self) -> i16 {
                match self { $(Self::$name => $flexible,)* }
            }
        }
    };
}

apis! {
    /// Produce works from version 3. Versions 0 to 2 are advertised but refused, because librdkafka compresses records
    /// only if the broker lists them.
    Produce = 0, versions 0..=13, flexible from 9;
    Fetch = 1, versions 4..=18, flexible from 12;
    ListOffsets = 2, versions 1..=10, flexible from 6;
    Metadata = 3, versions 0..=13, flexible from 9;
    OffsetCommit = 8, versions 2..=9, flexible from 8;
    OffsetFetch = 9, versions 1..=9, flexible from 6;
    FindCoordinator = 10, versions 0..=6, flexible from 3;
    JoinGroup = 11, versions 0..=9, flexible from 6;
    Heartbeat = 12, versions 0..=4, flexible from 4;
    LeaveGroup = 13, versions 0..=5, flexible from 4;
    SyncGroup = 14, versions 0..=5, flexible from 4;
    DescribeGroups = 15, versions 0..=6, flexible from 5;
    ListGroups = 16, versions 0..=5, flexible from 3;
    SaslHandshake = 17, versions 0..=1, flexible from 2;
    ApiVersions = 18, versions 0..=4, flexible from 3;
    CreateTopics = 19, versions 0..=7, flexible from 5;
    DeleteTopics = 20, versions 0..=6, flexible from 4;
    DeleteRecords = 21, versions 0..=2, flexible from 2;
    InitProducerId = 22, versions 0..=5, flexible from 2;
    OffsetForLeaderEpoch = 23, versions 2..=4, flexible from 4;
    /// Versions above 3 are used only between Kafka brokers, to verify transactions. Highwater nodes do that over the
    /// cluster port instead.
    AddPartitionsToTxn = 24, versions 0..=3, flexible from 3;
    AddOffsetsToTxn = 25, versions 0..=4, flexible from 3;
    EndTxn = 26, versions 0..=5, flexible from 3;
    WriteTxnMarkers = 27, versions 1..=1, flexible from 1;
    TxnOffsetCommit = 28, versions 0..=5, flexible from 3;
    DescribeAcls = 29, versions 1..=3, flexible from 2;
    CreateAcls = 30, versions 1..=3, flexible from 2;
    DeleteAcls = 31, versions 1..=3, flexible from 2;
    DescribeConfigs = 32, versions 1..=4, flexible from 4;
    AlterConfigs = 33, versions 0..=2, flexible from 2;
    AlterReplicaLogDirs = 34, versions 1..=2, flexible from 2;
    DescribeLogDirs = 35, versions 1..=4, flexible from 2;
    SaslAuthenticate = 36, versions 0..=2, flexible from 2;
    CreatePartitions = 37, versions 0..=3, flexible from 2;
    DeleteGroups = 42, versions 0..=2, flexible from 2;
    ElectLeaders = 43, versions 0..=2, flexible from 2;
    IncrementalAlterConfigs = 44, versions 0..=1, flexible from 1;
    AlterPartitionReassignments = 45, versions 0..=1, flexible from 0;
    ListPartitionReassignments = 46, versions 0..=0, flexible from 0;
    /// Version 0 is the only supported version, and does not use the flexible encoding (KIP-482). The first flexible
    /// version is therefore given as 1.
    OffsetDelete = 47, versions 0..=0, flexible from 1;
    DescribeClientQuotas = 48, versions 0..=1, flexible from 1;
    AlterClientQuotas = 49, versions 0..=1, flexible from 1;
    DescribeUserScramCredentials = 50, versions 0..=0, flexible from 0;
    AlterUserScramCredentials = 51, versions 0..=0, flexible from 0;
    DescribeQuorum = 55, versions 0..=2, flexible from 0;
    UpdateFeatures = 57, versions 0..=2, flexible from 0;
    DescribeCluster = 60, versions 0..=2, flexible from 0;
    DescribeProducers = 61, versions 0..=0, flexible from 0;
    UnregisterBroker = 64, versions 0..=0, flexible from 0;
    DescribeTransactions = 65, versions 0..=0, flexible from 0;
    ListTransactions = 66, versions 0..=2, flexible from 0;
    ConsumerGroupHeartbeat = 68, versions 0..=1, flexible from 0;
    ConsumerGroupDescribe = 69, versions 0..=1, flexible from 0;
    ListConfigResources = 74, versions 0..=1, flexible from 0;
    DescribeTopicPartitions = 75, versions 0..=0, flexible from 0;
    ShareGroupHeartbeat = 76, versions 1..=1, flexible from 0;
    ShareGroupDescribe = 77, versions 1..=1, flexible from 0;
    ShareFetch = 78, versions 1..=2, flexible from 0;
    ShareAcknowledge = 79, versions 1..=2, flexible from 0;
    DescribeShareGroupOffsets = 90, versions 0..=1, flexible from 0;
    AlterShareGroupOffsets = 91, versions 0..=0, flexible from 0;
    DeleteShareGroupOffsets = 92, versions 0..=0, flexible from 0;
}

impl ApiKey {
    /// Returns the `Version` for a version number of this API. The result also tells whether that version uses the
    /// flexible encoding (KIP-482). The number is not checked against the supported versions.
    pub const fn version(self, number: i16) -> Version {
        Version { number, flexible: number >= self.flexible_from() }
    }

    /// Whether `version` is in the range that this node advertises.
    pub const fn supports(self, version: i16) -> bool {
        self.version_min() <= version && version <= self.version_max()
    }
}

/// The keys and names of APIs that clients may request but this node does not support.
const UNSUPPORTED_APIS: &[(i16, &str)] = &[(71, "GetTelemetrySubscriptions")];

/// Returns the name of a supported API or of an API listed in `UNSUPPORTED_APIS`. Returns "unknown" for any other key.
pub fn name_of(key: i16) -> &'static str {
    let absent =
        || UNSUPPORTED_APIS.iter().find(|(absent, _)| *absent == key).map_or("unknown", |(_, name)| name);
    ApiKey::from_wire(key).map_or_else(absent, ApiKey::name)
}

/// The oldest version of Produce that carries record batches of format 2.
pub const PRODUCE_VERSION_MIN: i16 = 3;

/// A request message, with its API and the type of its response.
pub trait Call: Wire + Default {
    /// The API that the request belongs to.
    const API: ApiKey;
    /// The message that answers the request.
    type Response: Wire + Default;
}

/// The beginning of a request's header, which is the same in every version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Head {
    /// The API key as the client sent it; this node may not support it.
    pub api_key: i16,
    /// The API version in which the request is encoded.
    pub version: i16,
    /// The correlation id, which the client chooses and the response repeats.
    pub correlation: i32,
}

impl Head {
    /// Reads the beginning of a request's header.
    ///
    /// # Errors
    /// Fails if the frame is shorter than the eight bytes that every request has.
    pub fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut read = || Ok(Self { api_key: r.i16()?, version: r.i16()?, correlation: r.i32()? });
        read().map_err(|e: DecodeError| e.within("RequestHeader"))
    }

    /// Reads the rest of the header and returns the client id. The tagged fields are skipped.
    ///
    /// # Errors
    /// Fails if the rest of the header is malformed.
    pub fn decode_rest<'a>(r: &mut Reader<'a>, v: Version) -> Result<Option<&'a str>, DecodeError> {
        // The length of the client id has 16 bits even in flexible versions.
        let client = r.str(Version { flexible: false, ..v });
        let client = client.map_err(|e| e.within("RequestHeader.client_id"))?;
        r.skip_tags(v).map_err(|e| e.within("RequestHeader.tags"))?;
        Ok(client)
    }
}

/// Begins the response to a request; [`Writer::finish_frame`] ends it.
pub fn begin_response(api: ApiKey, v: Version, correlation: i32, capacity: usize) -> Writer {
    let mut w = Writer::frame(capacity + 5);
    w.i32(correlation);
    // Clients learn from this answer which versions are supported, so its header has to be the same in all versions.
    if api != ApiKey::ApiVersions {
        w.no_tags(v);
    }
    w
}

/// Encodes a complete response, which begins with its length.
pub fn response_frame<M: Wire>(api: ApiKey, v: Version, correlation: i32, body: &M) -> Bytes {
    let mut w = begin_response(api, v, correlation, 256);
    body.encode(&mut w, v);
    w.finish_frame(0)
}

/// Encodes a complete request as a client sends it, beginning with its length.
pub fn request_frame<C: Call>(version: i16, correlation: i32, client_id: &str, body: &C) -> Bytes {
    let v = C::API.version(version);
    let mut w = Writer::frame(256);
    w.i16(C::API.wire());
    w.i16(version);
    w.i32(correlation);
    w.str(Some(client_id), Version { flexible: false, ..v });
    w.no_tags(v);
    body.encode(&mut w, v);
    w.finish_frame(0)
}

/// Maximum number of array elements that a client accepts in one response. The limit is high enough for the metadata of
/// a whole cluster.
const ANSWER_ELEMENTS_MAX: usize = 1 << 24;

/// Decodes a response on the client side. `frame` excludes the length prefix. Returns the correlation id and the
/// message.
///
/// # Errors
/// Fails if the frame is not a response to this type of request in this version.
pub fn decode_response<C: Call>(version: i16, frame: &Bytes) -> Result<(i32, C::Response), DecodeError> {
    let v = C::API.version(version);
    let mut r = Reader::with_elements_max(frame, ANSWER_ELEMENTS_MAX);
    let correlation = r.i32().map_err(|e| e.within("ResponseHeader"))?;
    if C::API != ApiKey::ApiVersions {
        r.skip_tags(v).map_err(|e| e.within("ResponseHeader"))?;
    }
    Ok((correlation, C::Response::decode(&mut r, v)?))
}
