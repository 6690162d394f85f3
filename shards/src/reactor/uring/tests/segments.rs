//! Tests of segments, indexes, the checkpoint, and recycled journal files.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::echo::{Options, Running, TempDir, run};
use super::files::{disk, journal_at, list, prepare, read, sectors};
use crate::ids::{Offset, PartitionId, PartitionIndex, TopicId};
use crate::log::disk::{
    ADOPTED, DiskError, DiskEvent, DiskOp, DiskPurpose, FileName, FileNo, FolderName, OpNo, PUT_PARTS_MAX,
    SegmentName,
};
use crate::reactor::boot::ShardExit;
use crate::reactor::uring::KernelUse;
use crate::refusals::Feature;

const OP: OpNo = OpNo(1);
const MIB: u64 = 1024 * 1024;

fn partition(n: u32) -> PartitionId {
    PartitionId { topic: TopicId(7), index: PartitionIndex(n) }
}

fn name(n: u32, base: u64) -> SegmentName {
    SegmentName { partition: partition(n), base: Offset(base), generation: 0 }
}

fn seg(n: u32, base: u64) -> FileName {
    FileName::Segment(name(n, base))
}

fn put(file: FileName, position: u64, parts: Vec<Bytes>) -> DiskOp {
    DiskOp::Put { op: OP, file, position, parts }
}

fn of(text: &'static str) -> Vec<Bytes> {
    vec![Bytes::from_static(text.as_bytes())]
}

fn get(running: &mut Running, file: FileName, position: u64, len: u32) -> Result<Bytes, DiskError> {
    match disk(running, vec![DiskOp::Read { op: OP, file, position, len }]).remove(0) {
        DiskEvent::Read { op: OP, result } => result,
        other => panic!("{other:?}"),
    }
}

/// Starts all operations together and asserts that each succeeds.
fn all_work(running: &mut Running, ops: Vec<DiskOp>) {
    for event in disk(running, ops) {
        let (DiskEvent::Written { result, .. }
        | DiskEvent::Synced { result, .. }
        | DiskEvent::Prepared { result, .. }
        | DiskEvent::Done { result, .. }) = event
        else {
            panic!("{event:?}")
        };
        assert_eq!(result, Ok(()));
    }
}

fn files(running: &mut Running, n: u32) -> Vec<(FileName, u64)> {
    match disk(running, vec![DiskOp::ListFolder { op: OP, partition: partition(n) }]).remove(0) {
        DiskEvent::FolderListed { op: OP, result } => result.unwrap(),
        other => panic!("{other:?}"),
    }
}

fn folders(running: &mut Running) -> Vec<PartitionId> {
    match disk(running, vec![DiskOp::ListFolders { op: OP }]).remove(0) {
        DiskEvent::FoldersListed { op: OP, result } => result.unwrap(),
        other => panic!("{other:?}"),
    }
}

fn load(running: &mut Running) -> Option<Bytes> {
    match disk(running, vec![DiskOp::Load { op: OP, file: FileName::Checkpoint }]).remove(0) {
        DiskEvent::Loaded { op: OP, result } => result.unwrap(),
        other => panic!("{other:?}"),
    }
}

fn path(dir: &Path, file: FileName) -> PathBuf {
    dir.join("partitions").join(file.to_string())
}

/// Counts this process's open descriptors of files under `dir`.
fn open_under(dir: &Path) -> usize {
    let fds = std::fs::read_dir("/proc/self/fd").unwrap();
    fds.filter(|fd| std::fs::read_link(fd.as_ref().unwrap().path()).is_ok_and(|to| to.starts_with(dir)))
        .count()
}

#[test]
fn what_was_put_is_read_back_and_there_after_a_restart() {
    for kernel_use in [KernelUse::Newest, KernelUse::Oldest] {
        let dir = TempDir::new();
        let options = Options { journal: Some(dir.0.clone()), kernel_use, ..Options::default() };
        let mut running = run(&options);
        let (file, index) = (seg(1, 0), FileName::Index(name(1, 0)));
        let ops = vec![
            put(file, 0, of("hello, ")),
            put(file, 7, of("world")),
            put(index, 3, of("x")),
            put(seg(2, 5), 0, Vec::new()),
        ];
        all_work(&mut running, ops);
        assert_eq!(get(&mut running, file, 0, 100).unwrap(), "hello, world");
        assert_eq!(get(&mut running, file, 7, 3).unwrap(), "wor");
        assert_eq!(get(&mut running, file, 12, 3).unwrap(), "");
        assert_eq!(get(&mut running, index, 0, 100).unwrap(), "\0\0\0x");
        let many: Vec<Bytes> = (0..PUT_PARTS_MAX).map(|i| Bytes::from(vec![i as u8; i % 9 * 1000])).collect();
        let whole = many.concat();
        all_work(&mut running, vec![put(file, 12, many)]);
        assert_eq!(get(&mut running, file, 12, u32::try_from(whole.len()).unwrap()).unwrap(), whole);
        all_work(
            &mut running,
            vec![
                DiskOp::Sync { op: OP, file },
                DiskOp::Sync { op: OP, file: index },
                DiskOp::SyncFolder { op: OP, partition: partition(1) },
                DiskOp::SyncFolder { op: OP, partition: partition(2) },
                DiskOp::SyncFolder { op: OP, partition: partition(3) },
            ],
        );
        assert!(
            running.counter("disk_write_backs") > 0,
            "so much was written that it begins to be written out"
        );
        assert_eq!(running.counter("disk_file_syncs"), 2);
        assert_eq!(running.stop(), [ShardExit::Stopped]);
        let mut running = run(&options);
        assert_eq!(folders(&mut running), [partition(1), partition(2)]);
        assert_eq!(files(&mut running, 1), [(file, 12 + whole.len() as u64), (index, 4)]);
        assert_eq!(files(&mut running, 2), [(seg(2, 5), 0)]);
        assert_eq!(files(&mut running, 3), []);
        assert_eq!(get(&mut running, file, 0, 5).unwrap(), "hello");
    }
}

#[test]
fn what_is_missing_is_said_to_be_missing() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    assert_eq!(get(&mut running, seg(1, 0), 0, 10), Err(DiskError::Missing));
    let events = disk(&mut running, vec![DiskOp::Sync { op: OP, file: seg(1, 0) }]);
    assert!(matches!(events[..], [DiskEvent::Synced { result: Err(DiskError::Missing), .. }]), "{events:?}");
    all_work(
        &mut running,
        vec![
            DiskOp::Cut { op: OP, file: seg(1, 0), len: 5 },
            DiskOp::Remove { op: OP, file: seg(1, 0) },
            DiskOp::RemoveFolder { op: OP, partition: partition(1) },
            DiskOp::SyncFolder { op: OP, partition: partition(1) },
        ],
    );
    assert_eq!(folders(&mut running), []);
}

#[test]
fn files_of_other_names_in_a_folder_are_deleted_and_other_folders_left_alone() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    all_work(&mut running, vec![put(seg(1, 0), 0, of("x"))]);
    let folder = dir.0.join("partitions").join(FolderName(partition(1)).to_string());
    std::fs::write(folder.join("half.made"), b"x").unwrap();
    std::fs::write(folder.join("00000000000000000001-000000.tmp"), b"x").unwrap();
    std::fs::create_dir(dir.0.join("partitions/unrelated")).unwrap();
    assert_eq!(files(&mut running, 1), [(seg(1, 0), 1)]);
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);
    assert_eq!(folders(&mut running), [partition(1)]);
    assert!(dir.0.join("partitions/unrelated").exists());
}

#[test]
fn a_bounded_number_of_hundreds_of_files_is_open() {
    let dir = TempDir::new();
    let options = Options { journal: Some(dir.0.clone()), open_files_max: 20, ..Options::default() };
    let mut running = run(&options);
    let file = |i: u32| seg(i % 30, u64::from(i));
    let bytes = |i: u32| Bytes::from(i.to_le_bytes().to_vec());
    // All operations are started together. Files in use are never
    // closed, so for a moment more files than the limit are open.
    all_work(&mut running, (0..300).map(|i| put(file(i), 0, vec![bytes(i)])).collect());
    all_work(&mut running, (0..300).map(|i| put(file(i), 4, vec![bytes(i)])).collect());
    // Written files are flushed before they are closed. After that, the limit holds again.
    running.until("the files above the bound to be closed", |_| open_under(&dir.0.join("partitions")) <= 21);
    let (evicted, syncs) = (running.counter("disk_files_evicted"), running.counter("disk_file_syncs"));
    assert!(evicted >= 280 && syncs >= 280, "{evicted} were closed after {syncs} flushes");
    for i in 0..60 {
        assert_eq!(get(&mut running, file(i), 0, 10).unwrap(), [bytes(i), bytes(i)].concat());
    }
    // Another thread flushes and closes an evicted file, possibly after the read that displaced it is answered.
    running.until("the displaced files to be closed", |_| open_under(&dir.0.join("partitions")) <= 21);
    let evicted = running.counter("disk_files_evicted");
    // The files that were used last are still open.
    assert_eq!(get(&mut running, file(59), 0, 4).unwrap(), bytes(59));
    assert_eq!(running.counter("disk_files_evicted"), evicted);
}

#[test]
fn a_cut_file_goes_on_where_it_was_cut() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let file = seg(1, 0);
    all_work(&mut running, vec![put(file, 0, of("0123456789"))]);
    all_work(&mut running, vec![DiskOp::Cut { op: OP, file, len: 4 }]);
    assert_eq!(get(&mut running, file, 0, 100).unwrap(), "0123");
    all_work(&mut running, vec![DiskOp::Cut { op: OP, file, len: 9 }]);
    assert_eq!(files(&mut running, 1), [(file, 4)], "a shorter file stays as it is");
    all_work(&mut running, vec![put(file, 6, of("x"))]);
    assert_eq!(get(&mut running, file, 0, 100).unwrap(), "0123\0\0x");
    assert_eq!(running.stop(), [ShardExit::Stopped]);
    let mut running = journal_at(&dir.0);
    all_work(&mut running, vec![DiskOp::Cut { op: OP, file, len: 1 }]);
    assert_eq!(get(&mut running, file, 0, 100).unwrap(), "0", "a file that was not open");
}

#[test]
fn a_file_removed_while_it_is_read_serves_the_reads_and_its_name_begins_anew() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let file = seg(1, 0);
    for round in 0..20_u8 {
        let content = vec![Bytes::from(vec![round + 1; 4 * MIB as usize])];
        all_work(&mut running, vec![put(file, 0, content)]);
        let op = |i| OpNo(i).with_purpose(DiskPurpose::Consumer);
        let reading = (0..8).map(|i| DiskOp::Read { op: op(i), file, position: i * 4096, len: MIB as u32 });
        let mut ops: Vec<DiskOp> = reading.collect();
        ops.push(DiskOp::Remove { op: OpNo(100), file });
        for event in disk(&mut running, ops) {
            match event {
                DiskEvent::Read { result, .. } => {
                    let bytes = result.unwrap();
                    assert_eq!(bytes.len() as u64, MIB);
                    assert!(bytes.iter().all(|b| *b == round + 1));
                }
                DiskEvent::Done { op: OpNo(100), result } => result.unwrap(),
                other => panic!("{other:?}"),
            }
        }
        assert!(!path(&dir.0, file).exists());
        assert_eq!(get(&mut running, file, 0, 1), Err(DiskError::Missing));
        all_work(&mut running, vec![put(file, 0, of("new"))]);
        assert_eq!(std::fs::read(path(&dir.0, file)).unwrap(), b"new", "it is under its name");
        all_work(&mut running, vec![DiskOp::RemoveFolder { op: OP, partition: partition(1) }]);
        assert_eq!(folders(&mut running), []);
    }
    // Another thread closes a removed file, possibly after the removal is answered.
    running.until("only the directory itself to be open", |_| open_under(&dir.0.join("partitions")) == 1);
}

#[test]
fn a_folder_is_removed_with_all_in_it_and_made_again() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let ops = (0..50).map(|i| put(seg(1, i), 0, of("old"))).chain([put(seg(2, 0), 0, of("other"))]);
    all_work(&mut running, ops.collect());
    all_work(&mut running, vec![DiskOp::RemoveFolder { op: OP, partition: partition(1) }]);
    assert_eq!(folders(&mut running), [partition(2)]);
    all_work(&mut running, vec![DiskOp::SyncFolder { op: OP, partition: partition(1) }]);
    all_work(&mut running, vec![put(seg(1, 0), 1, of("new"))]);
    assert_eq!(get(&mut running, seg(1, 0), 0, 10).unwrap(), "\0new");
    assert_eq!(files(&mut running, 1), [(seg(1, 0), 4)]);
    assert_eq!(get(&mut running, seg(2, 0), 0, 10).unwrap(), "other");
    all_work(&mut running, vec![DiskOp::SyncFolder { op: OP, partition: partition(1) }]);
    let syncs = running.counter("disk_folder_syncs");
    all_work(&mut running, vec![DiskOp::SyncFolder { op: OP, partition: partition(1) }]);
    assert_eq!(
        running.counter("disk_folder_syncs"),
        syncs + 1,
        "the one above is synced once for a new folder"
    );
}

#[test]
fn many_new_folders_share_the_syncs_of_the_one_above() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    all_work(&mut running, (0..200).map(|n| put(seg(n, 0), 0, of("x"))).collect());
    let syncs = |n| DiskOp::SyncFolder { op: OpNo(u64::from(n)), partition: partition(n) };
    all_work(&mut running, (0..200).map(syncs).collect());
    let syncs = running.counter("disk_folder_syncs");
    assert!((201..400).contains(&syncs), "{syncs}");
}

#[test]
fn a_checkpoint_is_replaced_as_a_whole_and_loaded() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    assert_eq!(load(&mut running), None);
    let replace = |parts| DiskOp::Replace { op: OP, file: FileName::Checkpoint, parts };
    all_work(&mut running, vec![replace(vec![Bytes::from_static(b"on"), Bytes::from_static(b"e")])]);
    assert_eq!(load(&mut running).unwrap(), "one");
    let many: Vec<Bytes> = (0..5000).map(|i| Bytes::from(vec![i as u8; 700])).collect();
    all_work(&mut running, vec![replace(many.clone())]);
    assert_eq!(load(&mut running).unwrap(), many.concat());
    assert_eq!(running.stop(), [ShardExit::Stopped]);
    std::fs::write(dir.0.join("0/checkpoint.preparing"), b"half").unwrap();
    let mut running = journal_at(&dir.0);
    assert_eq!(list(&mut running), []);
    assert!(!dir.0.join("0/checkpoint.preparing").exists());
    assert_eq!(load(&mut running).unwrap().len(), 700 * 5000);
    all_work(&mut running, vec![replace(Vec::new())]);
    assert_eq!(load(&mut running).unwrap(), "");
}

#[test]
fn a_recycled_journal_file_is_written_and_read_under_its_new_number() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let write = |file, position, byte| DiskOp::Write {
        op: OP,
        file: FileNo(file),
        position,
        parts: sectors(1, byte),
        sync: true,
    };
    all_work(&mut running, vec![prepare(1, 1, MIB), prepare(2, 2, MIB)]);
    all_work(&mut running, vec![write(1, 0, 1), write(1, 4096, 1), write(2, 0, 2)]);
    let recycle = |from, to| DiskOp::Recycle { op: OP, from: FileNo(from), to: FileNo(to) };
    all_work(&mut running, vec![recycle(1, 3)]);
    assert_eq!(list(&mut running), [(FileNo(2), MIB), (FileNo(3), MIB)]);
    all_work(&mut running, vec![write(3, 0, 3)]);
    assert_eq!(read(&mut running, 3, 0, 1)[..], [3]);
    assert_eq!(read(&mut running, 3, 4096, 1)[..], [1], "what it holds comes along");
    let events = disk(&mut running, vec![write(1, 0, 9)]);
    assert!(matches!(events[..], [DiskEvent::Written { result: Err(DiskError::Missing), .. }]), "{events:?}");
    let events = disk(&mut running, vec![recycle(7, 8)]);
    assert!(
        matches!(events[..], [DiskEvent::Prepared { result: Err(DiskError::Missing), .. }]),
        "{events:?}"
    );
    assert_eq!(running.stop(), [ShardExit::Stopped]);
    let mut running = journal_at(&dir.0);
    // Recycles a file that was not open yet to a number that was used before. Then both files are removed.
    all_work(&mut running, vec![recycle(3, 1)]);
    assert_eq!(read(&mut running, 1, 0, 1)[..], [3]);
    let remove = |file| DiskOp::Remove { op: OP, file: FileName::Journal(FileNo(file)) };
    let mut ops: Vec<DiskOp> = (0..8).map(|i| write(1, i * 4096, 5)).collect();
    ops.extend([remove(1), remove(2)]);
    all_work(&mut running, ops);
    assert_eq!(list(&mut running), []);
    all_work(&mut running, vec![prepare(1, 1, MIB)]);
    assert_eq!(read(&mut running, 1, 0, 1)[..], [0]);
}

#[test]
fn stopping_with_much_under_way_ends_soon() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let chunk = Bytes::from(vec![1; 64 * 1024]);
    for n in 0..500 {
        for op in
            [put(seg(n, 0), 0, vec![chunk.clone()]), DiskOp::SyncFolder { op: OP, partition: partition(n) }]
        {
            let reply = crate::mail::FromControl::Reply {
                conn: crate::ids::ConnId(0),
                token: crate::mail::Token(0),
                reply: op,
            };
            while running.link(0).send(reply.clone()).is_err() {}
        }
    }
    assert_eq!(running.stop(), [ShardExit::Stopped]);
    let left = open_under(&dir.0);
    assert_eq!(left, 0, "nothing stays open");
}

#[test]
fn a_file_with_two_names_is_neither_written_nor_reused_and_its_last_name_returns() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let (file, adopted) = (FileNo(1), |n| SegmentName { generation: ADOPTED | 7, ..name(n, 5) });
    let give_back = |n| DiskOp::Return { op: OP, segment: adopted(n), to: file, size: MIB };
    let recycle = || DiskOp::Recycle { op: OP, from: file, to: FileNo(2) };
    all_work(
        &mut running,
        vec![
            DiskOp::Allocate { op: OP, file, size: MIB },
            put(seg(0, 0), 0, of("a")),
            put(seg(1, 0), 0, of("b")),
        ],
    );
    all_work(
        &mut running,
        vec![DiskOp::Write { op: OP, file, position: 0, parts: sectors(1, 9), sync: true }],
    );
    if Feature::HardLinks.is_refused() {
        let events = disk(&mut running, vec![DiskOp::Link { op: OP, file, segment: adopted(0) }]);
        assert!(matches!(events[..], [DiskEvent::Done { result: Err(DiskError::Io(_)), .. }]), "{events:?}");
        assert_eq!(files(&mut running, 0), [(seg(0, 0), 1)]);
        return all_work(&mut running, vec![recycle()]);
    }
    all_work(&mut running, [0, 1].map(|n| DiskOp::Link { op: OP, file, segment: adopted(n) }).into());
    assert_eq!(files(&mut running, 1), [(seg(1, 0), 1), (FileName::Segment(adopted(1)), MIB)]);
    let events = disk(&mut running, vec![DiskOp::CountLinks { op: OP, segment: adopted(0) }]);
    assert!(matches!(events[..], [DiskEvent::LinksCounted { result: Ok((3, MIB)), .. }]), "{events:?}");
    let events = disk(&mut running, vec![DiskOp::MeasureSpace { op: OP, trial_bytes: Default::default() }]);
    assert!(
        matches!(events[..], [DiskEvent::SpaceMeasured { result: Ok(rooms), .. }] if rooms.partitions.free_bytes > 0),
        "{events:?}"
    );

    let events = disk(&mut running, vec![put(FileName::Segment(adopted(0)), 0, sectors(1, 8))]);
    assert!(matches!(events[..], [DiskEvent::Written { result: Err(_), .. }]), "{events:?}");
    assert_eq!(get(&mut running, FileName::Segment(adopted(1)), 4095, 2).unwrap()[..], [9, 0]);
    let events = disk(&mut running, vec![DiskOp::List { op: OP }]);
    assert!(
        matches!(&events[..], [DiskEvent::ListedWithLinks { linked, .. }] if *linked == [file]),
        "{events:?}"
    );
    let events = disk(&mut running, vec![recycle()]);
    assert!(
        matches!(events[..], [DiskEvent::Prepared { result: Err(DiskError::NotReusable), .. }]),
        "{events:?}"
    );
    all_work(&mut running, vec![DiskOp::Remove { op: OP, file: FileName::Journal(file) }]);
    let events = disk(&mut running, vec![give_back(0)]);
    assert!(
        matches!(events[..], [DiskEvent::Done { result: Err(DiskError::NotReusable), .. }]),
        "{events:?}"
    );

    for op in [DiskOp::Remove { op: OP, file: FileName::Segment(adopted(0)) }, give_back(1), recycle()] {
        all_work(&mut running, vec![op]);
    }
    assert_eq!(read(&mut running, 2, 0, 1)[..], [9]);
    assert_eq!(files(&mut running, 1), [(seg(1, 0), 1)]);
    all_work(&mut running, vec![prepare(1, 2, MIB)]);
    assert_eq!(read(&mut running, 2, 0, 1)[..], [0], "a file that is open can be replaced");
    assert_eq!(running.stop(), [ShardExit::Stopped]);
}

#[test]
fn what_the_scheduler_cuts_into_slices_arrives_whole() {
    for urgent in [&[][..], &[0], &[1], &[0, 1]] {
        let mut running = run(&Options { shards: 2, urgent, ..Options::default() });
        // A shard that has answered has had its first turn.
        running.link(1).send(crate::mail::FromControl::Stats { id: 1 }).unwrap();
        running.recv(1);
        let content = Bytes::from(super::echo::pattern(17 * MIB as usize + 77, 1));
        let parts = vec![content.slice(..1000), content.slice(1000..300_000), content.slice(300_000..)];
        all_work(&mut running, vec![prepare(1, 1, 3 * MIB), put(seg(1, 0), 5, parts)]);
        let write = |position, byte, sync| DiskOp::Write {
            op: OP,
            file: FileNo(1),
            position,
            parts: sectors(255, byte),
            sync,
        };
        let sync = DiskOp::Sync { op: OP, file: seg(1, 0) };
        all_work(&mut running, vec![write(0, 7, true), write(MIB, 8, false), sync]);
        assert!(get(&mut running, seg(1, 0), 5, 18 << 20).unwrap() == content);
        let expected =
            [vec![7; 255 * 4096], vec![0; 4096], vec![8; 255 * 4096], vec![0; 257 * 4096]].concat();
        assert!(read(&mut running, 1, 0, 3 << 20) == expected);
        let steps = running.counter("disk_steps_scheduled");
        assert!(if urgent.is_empty() { steps == 0 } else { steps > 12 }, "{urgent:?}: {steps}");
    }
}

#[test]
fn a_checkpoint_that_cannot_be_opened_written_or_flushed_leaves_the_old_one() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let replace = |text| vec![DiskOp::Replace { op: OP, file: FileName::Checkpoint, parts: of(text) }];
    all_work(&mut running, replace("old"));
    for (target, error) in [
        ("/dev/full", DiskError::NoSpace),
        ("/dev/null", DiskError::Io(libc::EINVAL)),
        (".", DiskError::Io(libc::EISDIR)),
    ] {
        std::os::unix::fs::symlink(target, dir.0.join("0/checkpoint.preparing")).unwrap();
        let events = disk(&mut running, replace("new"));
        assert!(matches!(events[0], DiskEvent::Done { result: Err(e), .. } if e == error), "{events:?}");
        assert_eq!(load(&mut running).unwrap(), "old");
    }
}

#[test]
fn what_cannot_be_read_is_neither_empty_nor_missing() {
    let dir = TempDir::new();
    let mut running = journal_at(&dir.0);
    let error = DiskError::Io(libc::EISDIR);
    // An adopted segment is opened only for reading, so it is the read that fails.
    for file in [seg(0, 0), FileName::Segment(SegmentName { generation: ADOPTED, ..name(0, 0) })] {
        std::fs::create_dir_all(path(&dir.0, file)).unwrap();
        assert_eq!(get(&mut running, file, 0, 10), Err(error));
    }
    std::fs::create_dir(dir.0.join("0/checkpoint")).unwrap();
    let events = disk(&mut running, vec![DiskOp::Load { op: OP, file: FileName::Checkpoint }]);
    assert!(matches!(events[0], DiskEvent::Loaded { result: Err(e), .. } if e == error), "{events:?}");
    std::fs::remove_dir_all(dir.0.join("0")).unwrap();
    let events = disk(&mut running, vec![DiskOp::List { op: OP }]);
    assert!(matches!(events[0], DiskEvent::Listed { result: Err(_), .. }), "{events:?}");
}
