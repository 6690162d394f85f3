//! Tests of producers that write faster than the disk.

use super::*;

/// Appends until `queued` appends are waiting for room in the log. Returns the tokens of the unanswered appends.
fn overload(rig: &mut Rig, queued: usize) -> Vec<u64> {
    let records = batch(&"a".repeat(400_000));
    let (mut sent, mut waiting) = (0, Vec::new());
    while sent - rig.shard.replicas.stats.batches_appended < queued as u64 {
        let token = rig.append(0, Acks::All, records.clone());
        sent += 1;
        match rig.answer(token) {
            Some(answer) => assert!(matches!(answer, Answer::Appended(Ok(_))), "{answer:?}"),
            None => waiting.push(token),
        }
    }
    waiting
}

#[test]
fn appends_wait_for_room_and_keep_their_order() {
    let mut rig = led(replicated());
    let mut waiting = overload(&mut rig, 3);
    waiting.push(rig.append(0, Acks::All, batch("small enough to overtake")));
    rig.run_disk();
    let bases: Vec<u64> = waiting.into_iter().map(|token| rig.base(token).expect("appended")).collect();
    assert!(bases.is_sorted(), "{bases:?}");
}

#[test]
fn an_append_that_finds_no_room_in_time_is_told_so() {
    let mut rig = led(PartitionConfig::default());
    let waiting = overload(&mut rig, 1);
    rig.after(Duration::from_secs(3600));
    assert_eq!(rig.error(waiting[0]), Some(PartitionError::TimedOut));
    assert_eq!(rig.error(*waiting.last().unwrap()), Some(PartitionError::Overloaded));
    assert_eq!(rig.shard.replicas.stats.appends_overloaded, 1);
}

#[test]
fn a_queued_append_does_not_outlive_its_leader_epoch() {
    let mut rig = led(replicated());
    let queued = overload(&mut rig, 1).pop().unwrap();
    rig.assign(0, Some(NODE), 2, replicated());
    rig.run_disk();
    assert_eq!(rig.error(queued), Some(PartitionError::NotLeader));
}

#[test]
#[cfg(feature = "compression")]
fn one_turn_of_the_loop_unpacks_a_bounded_amount_of_extremely_compressed_records() {
    use crate::batch::{Compression, Intake};

    let zeros = BatchBuilder::new().record(1, Some(b"key"), Some(&[0; 1 << 20])).packed(Compression::Zstd);
    let (mut compacted, mut aging) = (replicated(), replicated());
    compacted.log.compact = true;
    aging.intake = Intake { behind_ms_max: Some(i64::MAX), ..Intake::default() };
    for (config, records) in [
        (compacted, zeros.build()),
        (aging, zeros.build()),
        (replicated(), zeros.build_without_max_timestamp()),
    ] {
        let mut rig = led(config);
        let append = |rig: &mut Rig| {
            let token = rig.append(0, Acks::Leader, records.clone());
            rig.error(token)
        };
        let errors: Vec<_> = (0..40).map(|_| append(&mut rig)).collect();
        assert_eq!((errors[30], errors[39]), (None, Some(PartitionError::Overloaded)));
        let plain = BatchBuilder::new().record(1, Some(b"key"), None).build();
        let token = rig.append(0, Acks::Leader, plain);
        assert!(rig.base(token).is_some(), "records that need no unpacking are still appended");
        rig.after(Duration::from_micros(1));
        assert_eq!(append(&mut rig), None);
    }
}
