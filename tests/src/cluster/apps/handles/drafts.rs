//! The records that simulated programs publish: good ones, those at the topic's limit, and those that it refuses.

use highwater::Reason;
use highwater::api::{Delivery, Producer, Record};

use super::logs::{self, LABEL_BYTES, Label};
use crate::cluster::apps::env::{MS, TaskEnv};

/// What a batch needs beside the value of its only record, if that has 64 to 8,000 bytes.
const OVERHEAD_BYTES: usize = 70;
/// Every usual record fits this limit, also with a key, a header and a codec's frame.
pub const LOWEST_LIMIT: usize = 300;
/// The settings of a topic that refuses records. It is never compacted, which would remove the records that a producer
/// without idempotence has repeated.
pub const STRICT: [(&str, &str); 3] = [
    ("cleanup.policy", "compact"),
    ("message.timestamp.after.max.ms", "1000000000000"),
    ("min.compaction.lag.ms", "1000000000000"),
];

pub struct Draft {
    value: Vec<u8>,
    has_key: bool,
    timestamp_ms: Option<i64>,
    /// Why the topic may refuse it. A large record can still fit when it is compressed.
    pub flaw: Option<Reason>,
}

impl Draft {
    /// The limit of a strict topic moves between `bytes_max` and [`LOWEST_LIMIT`].
    pub fn draw(env: &TaskEnv, label: Label, bytes_max: usize, is_strict: bool) -> Self {
        let (len, may_be_too_large) = match env.below(40) {
            0 => (bytes_max - OVERHEAD_BYTES + 1, true),
            1 => (bytes_max - OVERHEAD_BYTES, is_strict),
            _ => (LABEL_BYTES + env.below(100) as usize, false),
        };
        let flaw = may_be_too_large.then_some(Reason::RecordTooLarge);
        let good = Self { value: logs::value(label, len), has_key: is_strict, timestamp_ms: None, flaw };
        if !is_strict || may_be_too_large || !env.chance(80) {
            return good;
        }
        let timestamp_ms = env.pick(&[None, None, Some(-2), Some(i64::MAX)]);
        Self { has_key: timestamp_ms.is_some(), timestamp_ms, flaw: Some(Reason::RecordRefused), ..good }
    }

    /// Enqueues the record as it is or through a claim, during which its batch may leave. Some claims are abandoned.
    pub async fn try_enqueue(&self, env: &TaskEnv, producer: &Producer, partition: u32) -> Option<Delivery> {
        let record = self.record().partition(partition);
        if env.chance(400) {
            return producer.try_enqueue(record).ok();
        }
        let _rival = env.chance(100).then(|| producer.try_claim(record.clone(), 9));
        let mut claim = producer.try_claim(record, self.value.len()).ok()?;
        if env.chance(100) {
            env.sleep(MS * env.below(8) as u32).await;
        }
        claim.value_mut().copy_from_slice(&self.value);
        env.chance(900).then(|| claim.commit())
    }

    pub fn record(&self) -> Record<'_> {
        let record = self.timestamp_ms.into_iter().fold(Record::new(&self.value), Record::timestamp_ms);
        if self.has_key { record.key(&self.value[..LABEL_BYTES]).header("h", "v") } else { record }
    }
}
