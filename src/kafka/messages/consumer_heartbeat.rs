//! The messages of ConsumerGroupHeartbeat (key 68).

use highwater_shards::ids::TopicId;

use super::*;
use crate::wire::{DecodeError, DecodeKind, Nullable, Reader, Version, Wire, Writer};

messages! {
    struct ConsumerGroupHeartbeatRequest {
        group_id: String;
        member_id: String;
        member_epoch: i32;
        instance_id: Option<String>;
        rack_id: Option<String>;
        rebalance_timeout_ms: i32 = -1;
        subscribed_topic_names: Option<Vec<String>>;
        subscribed_topic_regex: Option<String> [1..];
        server_assignor: Option<String>;
        topic_partitions: Option<Vec<TopicPartitions>>;
    }

    struct ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32;
        error_code: i16;
        error_message: Option<String>;
        member_id: Option<String>;
        member_epoch: i32;
        heartbeat_interval_ms: i32;
        assignment: Option<Assignment>;
    }

    struct TopicPartitions {
        topic_id: TopicId;
        partitions: Vec<i32>;
    }
}

/// A member's assignment. Unlike the other message structures, it can be null. On the wire, a leading byte says whether
/// it is present.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Assignment {
    /// The partitions assigned to the member, by topic id.
    pub topic_partitions: Vec<TopicPartitions>,
}

const PRESENT: i8 = 1;
const NULL: i8 = -1;

impl Wire for Assignment {
    fn size_min(_: Version) -> usize {
        1
    }

    fn decode(r: &mut Reader<'_>, v: Version) -> Result<Self, DecodeError> {
        Self::decode_nullable(r, v)?.ok_or_else(|| r.error(DecodeKind::Null))
    }

    fn encode(&self, w: &mut Writer, v: Version) {
        PRESENT.encode(w, v);
        self.topic_partitions.encode(w, v);
        w.varint(0);
    }
}

impl Nullable for Assignment {
    fn decode_nullable(r: &mut Reader<'_>, v: Version) -> Result<Option<Self>, DecodeError> {
        if i8::decode(r, v)? < 0 {
            return Ok(None);
        }
        let topic_partitions = Wire::decode(r, v)?;
        r.tags(v, |_, _| Ok(false))?;
        Ok(Some(Self { topic_partitions }))
    }

    fn encode_null(w: &mut Writer, v: Version) {
        NULL.encode(w, v);
    }
}

#[cfg(test)]
impl super::tests::Arbitrary for Assignment {
    fn arbitrary(random: &mut super::tests::Random, v: Version) -> Self {
        Self { topic_partitions: super::tests::Arbitrary::arbitrary(random, v) }
    }
}

calls! {
    ConsumerGroupHeartbeat: ConsumerGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse;
}
