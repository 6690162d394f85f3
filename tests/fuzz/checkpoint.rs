//! Fuzzes the decoder of checkpoint files.

use std::collections::BTreeMap;

use highwater_shards::ids::{
    LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, Sequence, ShardId, TopicId,
};
use highwater_shards::log::Lsn;
use highwater_shards::log::checkpoint::{
    Checkpoint, Damage, Encoder, LogState, ProducedBatch, ProducerState, ReplayStart, Superseded,
};
use highwater_shards::log::disk::FileNo;
use highwater_shards::log::journal::LogPosition;
use highwater_shards::log::segment::SegmentMeta;
use highwater_sim::rng::Rng;

use crate::target::{FuzzTarget, hold, put_crc, u32_at};

const HEADER_BYTES: usize = 32;
const TRAILER_BYTES: usize = 36;

/// Fuzzes [`Checkpoint::parse_with_damage`], which decodes epochs and producers too.
pub struct CheckpointTarget;

fn log(index: u32, segments: u64, producers: u64) -> LogState {
    let segment = |i: u64| SegmentMeta {
        base: Offset(i * 1_000),
        end: Offset(i * 1_000 + 990),
        generation: i as u32 % 3,
        bytes: 1 << (20 + i),
        max_timestamp_ms: 1_700_000_000_000,
        begun_ms: -1,
    };
    let batch = |i: u64| ProducedBatch {
        first: Sequence(i as u32),
        last: Sequence(i as u32 + 9),
        base: Offset(i * 7),
    };
    let producer = |i: u64| ProducerState {
        id: ProducerId(i << 33),
        epoch: ProducerEpoch(i as u16),
        batches: (0..5).map(batch).collect(),
    };
    let superseded = |i: u64| Superseded {
        id: ProducerId(i << 33),
        by: Offset(i * 9),
        before: (i % 2 == 1).then(|| producer(i)),
    };
    LogState {
        partition: PartitionId { topic: TopicId(5 << 90), index: PartitionIndex(index) },
        moved: Lsn { chunk: 400, entry: index },
        noted: Lsn { chunk: 401, entry: 0 },
        start: Offset(10),
        end: Offset(10 + segments * 1_000),
        high_watermark: Offset(12),
        cleaned: Offset(11),
        segments: (0..segments).map(segment).collect(),
        epochs: (0..3).map(|i| (LeaderEpoch(i * 2), Offset(u64::from(i) * 500))).collect(),
        producers: (0..producers).map(producer).collect(),
        superseded: (0..2 * producers).map(superseded).collect(),
        ledger: None,
    }
}

fn encode((checkpoint, damaged): &(Checkpoint, BTreeMap<PartitionId, Damage>)) -> Vec<u8> {
    let mut encoder = Encoder::new(checkpoint.shard, checkpoint.journal, checkpoint.incarnation);
    checkpoint.logs.iter().for_each(|log| encoder.log(log));
    damaged.iter().for_each(|(&partition, damage)| encoder.damage(partition, damage));
    encoder.finish(checkpoint.resume).concat()
}

fn damage(index: u32) -> (PartitionId, Damage) {
    let mut damage = Damage::default();
    damage.holes = (0..u64::from(index)).map(|i| Offset(10 + i * 500)..Offset(10 + i * 700)).collect();
    damage.derived_end = (index > 1).then_some(Offset(510));
    damage.removed = Offset(if index == 3 { 900 } else { 0 });
    (damage.is_tail_suspect, damage.is_start_unknown) = (index == 0, index == 3);
    (log(index, 0, 0).partition, damage)
}

impl FuzzTarget for CheckpointTarget {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn generate(&self) -> Vec<(&'static str, Vec<u8>)> {
        let end = LogPosition { file: FileNo(9), position: 81_920 };
        let of =
            |resume, logs| Checkpoint { shard: ShardId(3), journal: 0xfeed, incarnation: 4, resume, logs };
        let make = |resume, logs| of(resume, logs).encode().concat();
        let damaged = of(ReplayStart::Clean { end, sequence: 402 }, vec![log(0, 1, 0), log(3, 2, 0)]);
        vec![
            ("empty", make(ReplayStart::From { file: FileNo(7), sequence: 5 }, Vec::new())),
            ("clean", make(ReplayStart::Clean { end, sequence: 402 }, vec![log(1, 2, 0), log(2, 1, 0)])),
            (
                "producers",
                make(ReplayStart::From { file: FileNo(7), sequence: 5 }, vec![log(1, 1, 3), log(9, 0, 1)]),
            ),
            (
                "logs",
                make(
                    ReplayStart::From { file: FileNo(7), sequence: 5 },
                    (0..20).map(|i| log(i, 1, 0)).collect(),
                ),
            ),
            ("damaged", encode(&(damaged, [0, 3].map(damage).into()))),
        ]
    }

    fn seal(&self, bytes: &mut [u8]) {
        let Some(trailer) = bytes.len().checked_sub(TRAILER_BYTES).filter(|at| *at >= HEADER_BYTES) else {
            return;
        };
        let (mut crc, mut at, mut records) =
            (put_crc(&mut bytes[..HEADER_BYTES], 4, [0; 4]), HEADER_BYTES, 0_u32);
        while at + 8 <= trailer {
            // A record that would reach into the trailer is shortened to end before it.
            let len = (8 + u32_at(bytes, at + 4)).min(trailer - at);
            bytes[at + 4..at + 8].copy_from_slice(&(len as u32 - 8).to_be_bytes());
            crc = put_crc(&mut bytes[at..at + len], 0, crc);
            at += len;
            records += 1;
        }
        bytes[trailer + 4..trailer + 8].copy_from_slice(&records.to_be_bytes());
        put_crc(&mut bytes[trailer..], 0, crc);
    }

    fn damaged(&self, _rng: &mut Rng, good: &[u8], bytes: &[u8]) -> Result<(), String> {
        match Checkpoint::parse_with_damage(bytes) {
            Ok(read) => hold(Checkpoint::parse_with_damage(good).as_ref() == Ok(&read), || {
                format!("passed: {read:?}")
            }),
            Err(_) => hold(good != bytes, || "a good checkpoint was refused".to_owned()),
        }
    }

    fn hostile(&self, _rng: &mut Rng, bytes: &[u8]) -> Result<(), String> {
        let Ok(read) = Checkpoint::parse_with_damage(bytes) else { return Ok(()) };
        // The bytes may have the logs in another order than the encoder
        // writes, so the content is compared and not the bytes.
        let written = encode(&read);
        hold(written.len() == bytes.len() && Checkpoint::parse_with_damage(&written) == Ok(read), || {
            "what was read is not what would be written".to_owned()
        })
    }
}
