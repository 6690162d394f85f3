//! The invariants of one partition, checked against all that its replicas and clients have called committed.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater::replication::Progress;
use highwater_shards::ids::NodeId;

use super::log::LogContent;
use crate::checkers::{CheckResult, Violation};

pub const ACKED: &str = "I1 acked";
const HIGH_WATERMARK: &str = "I2 high watermark";
const AGREEMENT: &str = "I4 agreement";
const ONE_LEADER: &str = "I5 one leader";

pub fn require(holds: bool, checker: &'static str, what: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(Violation { checker, what: what() }) }
}

#[derive(Default)]
pub struct PartitionLaws {
    committed: BTreeMap<u64, Bytes>,
    offsets: BTreeMap<Bytes, u64>,
    /// The node that was seen to lead each epoch.
    pub leaders: BTreeMap<u32, NodeId>,
}

/// What was last seen of one open log.
#[derive(Default)]
pub struct ReplicaSighting {
    led_epoch: Option<u32>,
    high_watermark: u64,
}

impl PartitionLaws {
    pub fn end(&self) -> u64 {
        self.committed.last_key_value().map_or(0, |(offset, _)| offset + 1)
    }

    /// Notes that a client or a replica takes `payload` at `offset` as committed.
    pub fn on_committed(&mut self, checker: &'static str, offset: u64, payload: &Bytes) -> CheckResult {
        let known = self.committed.entry(offset).or_insert_with(|| payload.clone());
        require(known == payload, checker, || format!("offset {offset} has {payload:?}, and had {known:?}"))?;
        let first = *self.offsets.entry(payload.clone()).or_insert(offset);
        require(first == offset, ACKED, || format!("{payload:?} is at the offsets {first} and {offset}"))
    }

    pub fn on_replica(
        &mut self,
        node: NodeId,
        progress: &Progress,
        log: &LogContent,
        seen: &mut ReplicaSighting,
    ) -> CheckResult {
        let Progress { assignment, high_watermark, .. } = progress;
        let led_epoch = (assignment.leader == node).then_some(assignment.epoch);
        if let Some(epoch) = led_epoch {
            let first = *self.leaders.entry(epoch).or_insert(node);
            require(first == node, ONE_LEADER, || format!("nodes {first} and {node} lead in epoch {epoch}"))?;
        }
        let has_led = seen.led_epoch.is_some() && led_epoch.is_some();
        require(!has_led || *high_watermark >= seen.high_watermark, HIGH_WATERMARK, || {
            format!("on node {node} it has fallen from {} to {high_watermark}", seen.high_watermark)
        })?;
        for offset in seen.high_watermark.max(log.start)..*high_watermark {
            let missing =
                || Violation { checker: AGREEMENT, what: format!("node {node} lacks offset {offset}") };
            self.on_committed(AGREEMENT, offset, &log.at(offset).ok_or_else(missing)?.payload)?;
        }
        *seen = ReplicaSighting { led_epoch, high_watermark: *high_watermark };
        Ok(())
    }

    /// Returns the offset after the last committed entry that `log` has.
    pub fn end_in(&self, log: &LogContent) -> u64 {
        let mut candidates = self.committed.range(log.start..log.end()).rev();
        let last =
            candidates.find(|(offset, payload)| log.at(**offset).is_some_and(|own| own.payload == payload));
        last.map_or(0, |(offset, _)| offset + 1)
    }

    /// Gives up the entries from `end` on, which no holder had flushed. Returns how many they are.
    pub fn forgive_from(&mut self, end: u64) -> u64 {
        self.offsets.retain(|_, offset| *offset < end);
        self.committed.split_off(&end).len() as u64
    }
}
