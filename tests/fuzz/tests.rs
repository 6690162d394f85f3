//! Tests the fuzzer itself. The tests check that:
//!
//! - the stored corpus matches what the encoders currently write
//! - each fuzz target notices when its decoder returns wrong data
//! - damaged input with recomputed CRCs gets past the decoder's CRC checks

use highwater::metadata::apply::PARTITIONS_PER_TOPIC_MAX;
use highwater::metadata::tiers::{Extent, Span};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex};

use super::*;
use crate::target::u32_at;

#[test]
fn the_corpus_is_what_the_formats_write_now() {
    for target in targets() {
        let mut generated: Vec<_> =
            target.generate().into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
        generated.sort();
        let stored = corpus(target.as_ref()).unwrap_or_else(|e| panic!("{e}"));
        assert!(generated == stored, "{}: run highwater-fuzz --write-corpus", target.name());
    }
}

#[test]
fn every_target_stands_some_runs() {
    for target in targets() {
        let corpus = corpus(target.as_ref()).unwrap_or_else(|e| panic!("{e}"));
        for seed in 0..300 {
            run(target.as_ref(), &corpus, seed).unwrap_or_else(|e| panic!("{} {seed}: {e}", target.name()));
        }
    }
}

#[test]
fn a_restore_makes_no_more_partitions_than_a_topic_can_have() {
    let most = PARTITIONS_PER_TOPIC_MAX as u32;
    for (index, partitions, is_served) in
        [(0, most, true), (0, most + 1, true), (0, u32::MAX, true), (most, 1, false), (1 << 19, 1, false)]
    {
        let ((object, _, log), mut served) =
            (bucket::object_of(PartitionIndex(index), partitions), Vec::new());
        let cost = allocation_counter::measure(|| served = bucket::restore(&object));
        let bytes_max = if partitions == most { ALLOCATION_BYTES } else { ALLOCATION_BYTES / 8 };
        assert!(cost.bytes_max <= bytes_max, "{index} of {partitions}: {} bytes", cost.bytes_max);
        assert_eq!(served == log.batches, is_served, "{index} of {partitions}");
    }
}

#[test]
fn a_restore_takes_over_nothing_that_a_log_cannot_have() {
    let lost = Extent { object: 9, len: 1, ..Extent::default() };
    let (last, records) = (i64::MAX as u64, bucket::object_of(PartitionIndex(0), 1).2.batches);
    let restore = |base, end, epoch| {
        let (base, end, epochs) = (Offset(base), Offset(end), (LeaderEpoch(epoch), LeaderEpoch(epoch)));
        let manifest = bucket::manifest(Span { base, end, epochs, extent: lost, ..Span::default() });
        let mut served = Vec::new();
        let cost = allocation_counter::measure(|| served = bucket::restore(&manifest));
        assert!(cost.bytes_max <= ALLOCATION_BYTES, "{base}..{end}: {} bytes", cost.bytes_max);
        served
    };
    for (end, fillers) in [(5, 1), (1 << 44, 4), (1 << 50, 0)] {
        assert_eq!(restore(0, end, 0).len(), fillers, "a hole up to {end}");
    }
    assert!(restore(5, 5, 0).is_empty());
    // These leave a restored log no room to go on.
    assert!(restore(last - 3, last, 0).is_empty() && restore(0, 5, i32::MAX as u32).is_empty());
    assert_eq!(restore(0, 5, i32::MAX as u32 - (1 << 20)).len(), 1, "a mirror's copy may have this epoch");
    // Such a manifest is damaged, so the records come from their object.
    for (base, end, epoch) in [(9, 2, 0), (last, last + 3, 0), (last + 1, u64::MAX, 0), (0, 5, 1 << 31)] {
        assert_eq!(restore(base, end, epoch), records, "{base}..{end} in epoch {epoch}");
    }
}

#[test]
fn files_that_were_not_damaged_pass_every_oracle() {
    for target in targets() {
        for (name, good) in target.generate() {
            for seed in 0..20 {
                let mut rng = Rng::new(seed, "whole", 0);
                let outcome = target.damaged(&mut rng, &good, &good);
                outcome
                    .and_then(|()| target.hostile(&mut rng, &good))
                    .unwrap_or_else(|e| panic!("{name}: {e}"));
            }
        }
    }
}

#[test]
fn wrong_data_under_right_crcs_is_seen_by_every_oracle() {
    for target in targets().into_iter().filter(|target| target.has_checksums()) {
        let (_, good) = &target.generate()[1];
        let mut caught = 0;
        for seed in 0..200 {
            let mut rng = Rng::new(seed, "wrong", 0);
            let mut bytes = good.clone();
            let at = rng.index(bytes.len());
            bytes[at] ^= 1 << rng.below(8);
            target.seal(&mut bytes);
            caught += usize::from(target.damaged(&mut rng, good, &bytes).is_err());
        }
        assert!(caught > 5, "{}: {caught}, the oracle hardly fails", target.name());
    }
}

#[test]
fn sealing_leaves_good_files_as_they_are() {
    for target in targets() {
        for (name, good) in target.generate() {
            let mut sealed = good.clone();
            target.seal(&mut sealed);
            let differs = sealed.iter().zip(&good).position(|(a, b)| a != b);
            assert_eq!(differs, None, "{} {name}", target.name());
        }
    }
}

#[test]
fn sealed_damage_gets_behind_the_crcs() {
    let target = segment::SegmentTarget;
    let (_, good) = &target.generate()[1];
    let mut bytes = good.clone();
    // The damaged byte belongs to a record in the first batch. With valid CRCs, only the oracle
    // can tell that it is wrong.
    let at = 64 + 8 + u32_at(good, 68) - 1;
    bytes[at] ^= 1;
    let mut rng = Rng::new(1, "sealed", 0);
    target.damaged(&mut rng, good, &bytes).expect("the CRC tells it, so that nothing wrong is read");
    target.seal(&mut bytes);
    assert!(target.damaged(&mut rng, good, &bytes).is_err(), "the oracle sees data that differs");
}

#[test]
fn no_bit_flip_and_no_cut_of_a_small_file_makes_wrong_data_pass() {
    for target in targets().into_iter().filter(|target| target.has_checksums()) {
        for (name, good) in target.generate() {
            if good.len() > 20_000 {
                continue;
            }
            let mut rng = Rng::new(1, "flips", 0);
            let mut check = |bytes: &[u8], at: usize| {
                let outcome = target.damaged(&mut rng, &good, bytes);
                outcome.unwrap_or_else(|e| panic!("{} {name}, byte {at}: {e}", target.name()));
            };
            for at in 0..good.len() {
                // Zeros are mostly padding, which is never read, so one bit of such a byte is enough.
                for bit in 0..if good[at] == 0 { 1 } else { 8 } {
                    let mut bytes = good.clone();
                    bytes[at] ^= 1 << bit;
                    check(&bytes, at);
                }
                check(&good[..at], at);
            }
        }
    }
}
