//! Tests of [`SegmentWalk`] and [`SegmentRewrite`] on segments in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::*;
use crate::batch::{BatchBuilder, BatchError, filler, put_patched};
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::compaction::segment_writer::QueuedDiskOp;
use crate::log::disk::{DiskError, DiskEvent, FileName, OpNo, SegmentName};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{
    FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES, Seed, SegmentHeader, put_frame_header,
};
use crate::log::stored_epochs::StoredEpochs;

const EPOCH: LeaderEpoch = LeaderEpoch(3);
const FIVE: [u64; 5] = [10, 12, 14, 16, 18];

fn name(generation: u32) -> SegmentName {
    SegmentName { partition: PartitionId::default(), base: Offset(10), generation }
}

/// Returns a stored batch of two records. Its value consists of the byte by which the walk looks for frames.
fn batch(base: u64, len: usize) -> Bytes {
    let (batch, mut out) = (BatchBuilder::new().record(1, None, Some(&vec![2; len])), BytesMut::new());
    put_patched(&mut out, &batch.record(2, None, None).build(), Offset(base), EPOCH);
    out.freeze()
}

fn batches(bases: &[u64]) -> Vec<Bytes> {
    bases.iter().map(|&base| batch(base, 20)).collect()
}

/// Returns the file of a segment for the offsets 10 to 19, and a walk that expects it.
fn segment(generation: u32, batches: &[Bytes]) -> (Vec<u8>, SegmentWalk) {
    let name = name(generation);
    let mut file = BytesMut::from(&SegmentHeader { name, begun_ms: 7 }.to_bytes()[..]);
    for batch in batches {
        put_frame_header(&mut file, Seed::of_segment(&name), batch);
        file.extend_from_slice(batch);
    }
    let (base, end, bytes) = (name.base, Offset(20), file.len() as u64);
    let meta = SegmentMeta { base, end, generation, bytes, max_timestamp_ms: 2, begun_ms: 7 };
    (file.to_vec(), SegmentWalk::new(name, meta, false))
}

/// Returns the position of a frame among those of [`batches`].
fn frame_at(index: usize) -> usize {
    SEGMENT_HEADER_BYTES + index * (FRAME_HEADER_BYTES + batch(0, 20).len())
}

fn part(file: &[u8], position: u64, len: u32) -> Bytes {
    let rest = file.get(position as usize..).unwrap_or_default();
    Bytes::copy_from_slice(&rest[..rest.len().min(len as usize)])
}

/// Returns the base offsets of the whole batches, and the gaps.
fn walk_with(
    mut walk: SegmentWalk,
    read: impl Fn(u64, u32) -> Result<Bytes, DiskError>,
) -> (Vec<u64>, Vec<(u64, u64)>) {
    let (mut bases, mut gaps) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        match walk.step(&StoredEpochs::default()) {
            SegmentWalkStep::Read { position, len } => walk.on_read(read(position, len)).unwrap(),
            SegmentWalkStep::Batch(frame, _) => bases.push(frame.base.0),
            SegmentWalkStep::Gap(gap) => gaps.push((gap.start.0, gap.end.0)),
            SegmentWalkStep::End => return (bases, gaps),
        }
    }
    panic!("the walk does not end");
}

fn walked((file, walk): (Vec<u8>, SegmentWalk)) -> (Vec<u64>, Vec<(u64, u64)>) {
    walk_with(walk, |position, len| Ok(part(&file, position, len)))
}

#[test]
fn an_earlier_file_of_the_same_name_is_a_hole_only_in_a_compacted_log_with_other_replicas() {
    let (file, SegmentWalk { name, segment, .. }) = segment(0, &batches(&FIVE));
    let is_hole = |begun_ms, is_compacted, epochs: &[_]| {
        let (mut walk, history) = (
            SegmentWalk::new(name, SegmentMeta { begun_ms, ..segment }, is_compacted),
            StoredEpochs(epochs.to_vec()),
        );
        assert!(matches!(walk.step(&history), SegmentWalkStep::Read { .. }));
        walk.on_read(Ok(file.clone().into())).unwrap();
        matches!(walk.step(&history), SegmentWalkStep::Gap(gap) if gap == (Offset(10)..Offset(20)))
    };
    let epochs = [(EPOCH, Offset::ZERO)];
    assert!(is_hole(8, true, &epochs));
    assert!(!is_hole(7, true, &epochs) && !is_hole(8, false, &epochs) && !is_hole(8, true, &[]));
}

#[test]
fn a_flipped_bit_of_the_header_neither_hides_an_earlier_file_nor_makes_one() {
    let (file, SegmentWalk { name, segment, .. }) = segment(0, &batches(&FIVE));
    let is_hole = |begun_ms, at: usize| {
        let mut file = file.clone();
        file[at] ^= 1;
        let mut walk = SegmentWalk::new(name, SegmentMeta { begun_ms, ..segment }, true);
        let history = StoredEpochs(vec![(EPOCH, Offset::ZERO)]);
        assert!(matches!(walk.step(&history), SegmentWalkStep::Read { .. }));
        walk.on_read(Ok(file.into())).unwrap();
        matches!(walk.step(&history), SegmentWalkStep::Gap(gap) if !gap.is_empty())
    };
    assert!((0..64).all(|at| is_hole(8, at)));
    assert!((0..64).all(|at| !is_hole(7, at)));
}

#[test]
fn any_flipped_byte_is_found_and_costs_its_batch_only() {
    assert_eq!(walked(segment(0, &batches(&FIVE))), (FIVE.to_vec(), vec![]));
    for at in 0..frame_at(5) {
        let (mut file, walk) = segment(0, &batches(&FIVE));
        file[at] ^= 1 << (at % 8);
        let mut bases = FIVE.to_vec();
        let lost = (0..5).rfind(|&index| frame_at(index) <= at).map(|index| bases.remove(index));
        assert_eq!(
            walked((file, walk)),
            (bases, vec![lost.map_or((10, 10), |base| (base, base + 2))]),
            "{at}"
        );
    }
}

#[test]
fn a_file_that_is_cut_anywhere_lacks_the_rest() {
    for len in 0..frame_at(5) {
        let (mut file, walk) = segment(0, &batches(&FIVE));
        file.truncate(len);
        let whole = (1..5).filter(|&index| frame_at(index) <= len).count();
        assert_eq!(walked((file, walk)), (FIVE[..whole].to_vec(), vec![(FIVE[whole], 20)]), "{len}");
    }
}

#[test]
fn offsets_that_compaction_has_removed_are_a_gap_only_beside_damage() {
    let kept = batches(&[12, 16, 18]);
    assert_eq!(walked(segment(0, &kept)).1, [(10, 12), (14, 16)]);
    assert_eq!(walked(segment(1, &kept)).1, []);
    let (mut file, walk) = segment(1, &kept);
    file[frame_at(1)] ^= 1;
    assert_eq!(walked((file, walk)), (vec![12, 18], vec![(14, 18)]));
}

#[test]
fn frames_of_another_generation_and_frames_behind_the_end_do_not_count() {
    assert_eq!(
        walked((segment(1, &batches(&FIVE)).0, segment(2, &batches(&FIVE)).1)),
        (vec![], vec![(10, 20)])
    );
    assert_eq!(walked(segment(0, &batches(&[10, 12, 14, 16, 18, 20]))), (FIVE.to_vec(), vec![(20, 20)]));
}

#[test]
fn the_walk_goes_on_behind_a_part_that_the_disk_cannot_read() {
    let large = || segment(0, &FIVE.map(|base| batch(base, if base == 16 { 300_000 } else { 100_000 })));
    let (file, walk) = large();
    let read =
        |position, len| if position == 0 { Err(DiskError::Io(5)) } else { Ok(part(&file, position, len)) };
    assert_eq!(walk_with(walk, read), (vec![16, 18], vec![(10, 16)]));
    assert_eq!(walk_with(large().1, |_, _| Err(DiskError::Missing)), (vec![], vec![(10, 20)]));
    assert_eq!(
        large().1.on_read(Err(DiskError::Io(24))),
        Err(DiskError::Io(24)),
        "no descriptor is no damage"
    );
}

/// A rewrite and its files.
struct Job {
    rewrite: SegmentRewrite,
    files: BTreeMap<FileName, Vec<u8>>,
}

impl Job {
    /// Begins to repair a segment of [`FIVE`] in which these frames are damaged.
    fn new(damaged: &[usize], log_start: u64) -> Self {
        let (mut file, walk) = segment(0, &batches(&FIVE));
        damaged.iter().for_each(|&index| file[frame_at(index)] ^= 1);
        Self {
            rewrite: SegmentRewrite::of_segment(walk, Offset(log_start)),
            files: [(FileName::Segment(name(0)), file)].into(),
        }
    }

    /// Carries out disk operations until there is something else to do.
    fn run(&mut self) -> RewriteStep {
        loop {
            let todo = match self.rewrite.next(&StoredEpochs::default()) {
                RewriteStep::Disk(todo) => todo,
                other => return other,
            };
            let mut event = DiskEvent::Done { op: OpNo(0), result: Ok(()) };
            match todo {
                QueuedDiskOp::Read { file, position, len } => {
                    event =
                        DiskEvent::Read { op: OpNo(0), result: Ok(part(&self.files[&file], position, len)) };
                }
                QueuedDiskOp::Put { file, position, bytes } => {
                    let (file, at) = (self.files.entry(file).or_default(), position as usize);
                    file.resize(file.len().max(at + bytes.len()), 0);
                    file[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                QueuedDiskOp::Remove(file) => drop(self.files.remove(&file)),
                QueuedDiskOp::Empty(_) | QueuedDiskOp::Sync(_) | QueuedDiskOp::SyncFolder(_) => {}
            }
            self.rewrite.on_disk(event).unwrap();
        }
    }

    #[track_caller]
    fn supply(&mut self, wanted: Range<u64>, batches: &[Bytes]) -> Result<(), BatchError> {
        let RewriteStep::Wants(range) = self.run() else { panic!("nothing is wanted") };
        assert_eq!(range.start.0..range.end.0, wanted);
        self.rewrite.supply(batches.concat().into(), Offset::ZERO..self.rewrite.range.end)
    }

    /// Asserts that the new segment consists of `batches`. Returns its end.
    #[track_caller]
    fn assert_wrote(&mut self, batches: &[Bytes]) -> u64 {
        let RewriteStep::Done(Some(meta)) = self.run() else { panic!("no segment is written") };
        let (file, walk) = segment(1, batches);
        assert_eq!(self.files[&FileName::Segment(name(1))], file);
        assert_eq!(SegmentMeta { end: Offset(20), ..meta }, walk.segment);
        meta.end.0
    }
}

#[test]
fn a_rewrite_wants_only_the_gaps_and_takes_them_in_parts() {
    let mut job = Job::new(&[0, 2, 3], 0);
    job.supply(10..12, &batches(&[10, 12, 14])).unwrap();
    job.supply(14..18, &batches(&[14])).unwrap();
    job.supply(16..18, &batches(&[16])).unwrap();
    assert_eq!(job.assert_wrote(&batches(&FIVE)), 20);
}

#[test]
fn a_rewrite_wants_no_deleted_offset_and_takes_the_whole_batch_of_the_log_start() {
    let mut job = Job::new(&[0, 1], 13);
    job.supply(13..14, &batches(&[12])).unwrap();
    job.assert_wrote(&batches(&FIVE[1..]));
}

#[test]
fn a_filler_is_trimmed_to_the_gap() {
    let mut job = Job::new(&[2], 0);
    job.supply(14..16, &[filler(Offset(11), 8, EPOCH)]).unwrap();
    job.assert_wrote(&[batches(&[10, 12]), vec![filler(Offset(14), 2, EPOCH)], batches(&[16, 18])].concat());
}

#[test]
fn a_batch_that_is_damaged_or_out_of_place_is_refused_and_wanted_again() {
    let good = batch(14, 20);
    let mut flipped = good.to_vec();
    flipped[70] ^= 1;
    let mut job = Job::new(&[2], 0);
    for bad in [flipped.into(), good.slice(..70), batch(12, 20), batch(13, 20), batch(15, 20), batch(16, 20)]
    {
        assert!(job.supply(14..16, &[bad]).is_err());
    }
    job.supply(14..16, &[good]).unwrap();
    job.assert_wrote(&batches(&FIVE));
}

#[test]
fn a_segment_for_a_gap_between_files_ends_when_it_is_full() {
    let rewrite = SegmentRewrite::of_gap(name(1), Offset(20), frame_at(2) as u64, 7);
    let mut job = Job { rewrite, files: BTreeMap::new() };
    job.supply(10..20, &batches(&[10])).unwrap();
    job.supply(12..20, &batches(&[12])).unwrap();
    assert_eq!(job.assert_wrote(&batches(&[10, 12])), 14);
}

#[test]
fn a_cancelled_rewrite_leaves_only_the_old_segment() {
    let mut job = Job::new(&[2], 0);
    let before = job.files.clone();
    job.supply(14..16, &batches(&[14])).unwrap();
    job.assert_wrote(&batches(&FIVE));
    job.rewrite.cancel();
    assert!(matches!(job.run(), RewriteStep::Done(None)));
    assert_eq!(job.files, before);
}
