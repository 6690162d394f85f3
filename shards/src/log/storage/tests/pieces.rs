//! Tests of copies that give way to sparse appends.

use super::rig::*;
use crate::log::disk::{DiskOp, FileName};
use crate::log::journal::Urgency;
use crate::log::storage::StorageConfig;

/// Half of the rig's `move_bytes`, and a segment's header.
const PIECE_BYTES: usize = 3 * 1024 + 64;

/// Appends `count` batches in each of `turns` milliseconds. Returns the sizes of the writes to segments meanwhile.
pub fn trickle(rig: &mut Rig, turns: usize, count: usize, urgency: Urgency) -> Vec<usize> {
    let mut puts = std::collections::BTreeMap::new();
    for _ in 0..turns {
        (0..count).for_each(|_| rig.append(0, 100, urgency).unwrap());
        rig.drain();
        loop {
            for (op, ..) in &rig.disk.in_flight {
                if let DiskOp::Put { op, file: FileName::Segment(_), parts, .. } = op {
                    puts.insert(*op, parts.iter().map(|part| part.len()).sum());
                }
            }
            if !rig.complete_one() {
                break;
            }
        }
        rig.wait(1);
    }
    puts.into_values().collect()
}

fn rig(unmoved_bytes_soft: u64) -> Rig {
    let config = StorageConfig {
        unmoved_bytes_soft,
        tail_bytes_max: 8 << 20,
        checkpoint_bytes: 1 << 30,
        ..small_config()
    };
    let mut rig = Rig::with(config, 1);
    rig.recover();
    rig
}

#[test]
fn sparse_appends_are_copied_in_pieces_that_keep_up() {
    for urgency in [Urgency::Sync, Urgency::Lazy] {
        let mut rig = rig(512 << 10);
        let puts = trickle(&mut rig, 600, 1, urgency);
        assert!(puts.len() > 40 && puts.iter().all(|bytes| *bytes <= PIECE_BYTES), "{puts:?}");
        // What two flush intervals bring.
        assert!(rig.storage.stats().unmoved_bytes < 30_000, "{urgency:?}");
        rig.crash(true);
        rig.recover();
        rig.check_recovered();
    }
}

#[test]
fn copies_are_large_beside_dense_appends_and_when_they_are_behind() {
    for (unmoved_bytes_soft, count) in [(512 << 10, 8), (1024, 1)] {
        let puts = trickle(&mut rig(unmoved_bytes_soft), 120, count, Urgency::Lazy);
        assert!(puts.iter().any(|bytes| *bytes > 3 * PIECE_BYTES), "{puts:?}");
    }
}

#[test]
fn the_driver_hears_of_an_append_that_waits_for_a_file() {
    let mut rig = rig(512 << 10);
    assert!(!rig.storage.awaits_journal_file());
    while rig.storage.stats().unmoved_bytes < 2 * rig.config.journal.file_bytes {
        rig.append(0, 7000, Urgency::Sync).unwrap();
    }
    assert!(rig.storage.awaits_journal_file());
    rig.settle();
    assert!(!rig.storage.awaits_journal_file());
}
