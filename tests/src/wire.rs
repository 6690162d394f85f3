//! The client protocol as the simulator sees it: calls and their answers, independent of how they are encoded.
//!
//! Another protocol needs only another [`WireProtocol`]; the workload and the checkers stay the same.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater::metadata::image::Image;
use highwater_shards::front::Front;
use highwater_shards::ids::{Offset, PartitionId, ProducerEpoch, ProducerId, Revision, ShardId};
use highwater_shards::mail::{Acks, Assignment, Locate, PartitionError};

/// A request of a client.
#[derive(Clone, Debug)]
pub enum WireCall {
    Append {
        partition: PartitionId,
        acks: Acks,
        timeout: Duration,
        records: Bytes,
    },
    Read(ReadCall),
    Locate {
        partition: PartitionId,
        at: Locate,
    },
    /// Requests an id and an epoch for an idempotent producer.
    NewProducer,
}

#[derive(Clone, Copy, Debug)]
pub struct ReadCall {
    pub partition: PartitionId,
    pub offset: Offset,
    pub bytes_max: u32,
    /// The node may delay the answer until it has this many bytes, or until `wait` has passed.
    pub bytes_min: u32,
    pub wait: Duration,
    /// Whether a follower may answer, if the protocol can express that.
    pub from_follower: bool,
}

impl WireCall {
    /// Whether the node answers this call. It does not answer appends with `Acks::None`.
    pub fn is_answered(&self) -> bool {
        !matches!(self, Self::Append { acks: Acks::None, .. })
    }

    pub fn partition(&self) -> Option<PartitionId> {
        match self {
            Self::Append { partition, .. } | Self::Locate { partition, .. } => Some(*partition),
            Self::Read(read) => Some(read.partition),
            Self::NewProducer => None,
        }
    }

    /// Returns how long the call allows the node to wait before it answers.
    pub fn patience(&self) -> Duration {
        match self {
            Self::Append { timeout, .. } => *timeout,
            Self::Read(read) => read.wait,
            Self::Locate { .. } | Self::NewProducer => Duration::ZERO,
        }
    }
}

/// A decoded response. It belongs to the oldest unanswered request on its connection.
#[derive(Clone, Debug)]
pub struct WireResponse {
    /// Correlation id that the client gave the call.
    pub correlation: u32,
    /// Revision of the metadata that the node used for the answer, if the protocol shows it.
    pub revision: Option<Revision>,
    pub said: WireAnswer,
}

#[derive(Clone, Debug)]
pub enum WireAnswer {
    Appended(Result<Offset, PartitionError>),
    Read(Result<WireReadAnswer, PartitionError>),
    Located(Result<Option<Offset>, PartitionError>),
    Producer(ProducerId, ProducerEpoch),
}

#[derive(Clone, Debug)]
pub struct WireReadAnswer {
    pub high_watermark: Offset,
    pub log_start: Offset,
    /// Whole record batches, one after the other.
    pub records: Bytes,
}

/// The metadata as a simulated shard sees it.
#[derive(Clone, Debug, Default)]
pub struct SimView {
    pub revision: Revision,
    /// The node's partitions of the run's own topics.
    pub partitions: BTreeMap<PartitionId, (ShardId, Assignment)>,
    pub image: Arc<Image>,
}

/// Both sides of a client protocol. The server side is a [`Front`], which runs in each shard.
/// The client side encodes requests and decodes responses.
pub trait WireProtocol: 'static {
    type Front: Front;

    /// Encodes a call as one frame, without the length prefix.
    fn encode(&self, call: &WireCall, correlation: u32) -> Bytes;

    /// Decodes the answer to `call` from one frame, without the length prefix.
    fn decode(&self, call: &WireCall, frame: Bytes) -> Result<WireResponse, String>;
}
