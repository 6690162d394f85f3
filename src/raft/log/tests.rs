//! Crash tests of the log on a simulated disk that loses unflushed writes, and openraft's storage test suite.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use send_wrapper::SendWrapper;
use tokio::task::LocalSet;

use super::super::host::{Backend, ThreadWorkers, Workers as _};
use super::super::older_copy::ProposalTagger;
use super::super::state::{RaftShared, StateMachineAdapter};
use super::super::types::{EntryPayload, Payload};
use super::super::{Event, applied_state::AppliedState};
use super::*;
use highwater_control::Input;
use highwater_metadata::image::Image;
use highwater_store::crash_disk::CrashDisk;
use highwater_store::folder::FsFolder;

const DISK: DiskId = DiskId(7);
/// Size of the journal. It is small, so that it fills up often. Each time it does, its changes move to the database.
const JOURNAL_BYTES: u64 = 20 * 1024;

/// One simulated disk for each of the log's three files.
#[derive(Clone, Default)]
struct Disks {
    database: CrashDisk,
    journal: CrashDisk,
    mark: CrashDisk,
}

impl Disks {
    /// Simulates a process kill: returns copies of the disks with their current contents.
    fn killed(&self) -> Self {
        let copy = |disk: &CrashDisk| CrashDisk::holding(disk.bytes());
        Self { database: copy(&self.database), journal: copy(&self.journal), mark: copy(&self.mark) }
    }

    fn syncs(&self) -> u64 {
        self.database.syncs() + self.journal.syncs()
    }

    fn fail_writes(&self, kind: Option<io::ErrorKind>) {
        self.database.fail_writes(kind);
        self.journal.fail_writes(kind);
    }

    /// Simulates a power failure while the log's thread may still be writing.
    fn crash(&self, random: &mut Xoshiro256PlusPlus) -> Self {
        // A crashed disk silently drops writes, so the order matters:
        // - The mark file crashes before the journal. Otherwise it could declare a dropped journal record durable.
        // - The journal crashes before the database. Otherwise the thread could overwrite journal records after a
        //   dropped database commit, and lose those changes.
        let (mark, journal) = (self.mark.crash(random), self.journal.crash(random));
        Self { database: self.database.crash(random), journal, mark }
    }
}

fn open(disks: &Disks) -> UnstartedLog {
    try_open(disks).unwrap()
}

fn try_open(disks: &Disks) -> Result<UnstartedLog, StoreError> {
    let Disks { database, journal, mark } = disks.clone();
    let opener = Box::new(move |builder: &redb::Builder| builder.create_with_backend(database.clone()));
    let (journal, mark) = (Backend::new(journal), Backend::new(mark));
    let place = RaftLogFiles { file: "log.redb".into(), opener, journal, mark, journal_bytes: JOURNAL_BYTES };
    UnstartedLog::open(place, DISK)
}

fn start(disk: &Disks) -> LogStore {
    open(disk).start(RaftCounters::default(), |writer| ThreadWorkers.start_log(writer)).unwrap()
}

fn entry(term: u64, index: u64) -> LogEntry {
    let bytes = Bytes::from(format!("{term} {index}").repeat(20));
    let payload = EntryPayload::Normal(Payload::Probe(bytes));
    LogEntry { log_id: LogId::new_term_index(term, index), payload }
}

fn signal() -> (IOFlushed<TypeConfig>, oneshot::Receiver<io::Result<()>>) {
    let (sender, receiver) = <openraft_rt_tokio::TokioOneshot as openraft::async_runtime::Oneshot>::channel();
    (IOFlushed::signal(sender), receiver)
}

async fn append(log: &LogStore, entries: Vec<LogEntry>) -> oneshot::Receiver<io::Result<()>> {
    let (flushed, done) = signal();
    log.append(entries, flushed).await.unwrap();
    done
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

async fn all(log: &LogStore) -> Vec<LogEntry> {
    log.reader().read_all(..).await.unwrap()
}

#[test]
fn entries_are_readable_before_they_are_durable() {
    run(async {
        let disk = Disks::default();
        let log = start(&disk);
        let (durable, entries) = (disk.syncs(), vec![entry(1, 0), entry(1, 1)]);
        let done = append(&log, entries.clone()).await;
        // Nothing has waited for the flush yet, so the entries come from memory.
        assert_eq!(all(&log).await, entries);
        done.await.unwrap().unwrap();
        assert!(disk.syncs() > durable);
    });
}

#[test]
fn a_new_incarnation_goes_on_where_the_last_one_ended() {
    run(async {
        let disk = Disks::default();
        let vote = Vote::new_committed(3, 2);
        {
            let log = start(&disk);
            append(&log, (0..10).map(|index| entry(1, index)).collect()).await.await.unwrap().unwrap();
            log.save_vote(&vote).await.unwrap();
            log.truncate_after(Some(LogId::new_term_index(1, 7))).await.unwrap();
            append(&log, vec![entry(3, 8)]).await.await.unwrap().unwrap();
            log.purge(LogId::new_term_index(1, 2)).await.unwrap();
            log.save_committed(Some(LogId::new_term_index(1, 6))).await.unwrap();
        }
        let opened = open(&disk);
        assert_eq!(opened.disk(), DISK);
        assert_eq!(opened.committed(), Some(LogId::new_term_index(1, 6)));
        assert_eq!(opened.purged(), Some(LogId::new_term_index(1, 2)));
        assert!(!opened.is_new());
        let log = opened.start(RaftCounters::default(), |writer| ThreadWorkers.start_log(writer)).unwrap();
        let expected: Vec<LogEntry> = (3..8).map(|index| entry(1, index)).chain([entry(3, 8)]).collect();
        assert_eq!(all(&log).await, expected);
        assert_eq!(log.reader().vote(), Some(vote));
        append(&log, vec![entry(3, 9)]).await.await.unwrap().unwrap();
        assert_eq!(log.reader().read_all(8..=9).await.unwrap(), [entry(3, 8), entry(3, 9)]);
    });
}

/// Simulates a process kill, then corrupts each block of the journal in turn. The log must either open with all its
/// entries or fail to open; it must never silently lose entries.
#[test]
fn what_was_promised_and_is_damaged_is_refused() {
    run(async {
        let disks = Disks::default();
        let log = start(&disks);
        let entries: Vec<LogEntry> = (0..40).map(|index| entry(1, index)).collect();
        let mut refused = 0;
        for entry in &entries {
            append(&log, vec![entry.clone()]).await.await.unwrap().unwrap();
            let upto = usize::try_from(entry.log_id.index).unwrap() + 1;
            if !upto.is_multiple_of(5) {
                continue;
            }
            for block in 0..JOURNAL_BYTES / 4096 {
                let mut journal = disks.journal.bytes();
                journal[usize::try_from(block * 4096 + 50).unwrap()] ^= 1;
                let damaged = Disks { journal: CrashDisk::holding(journal), ..disks.killed() };
                match try_open(&damaged) {
                    Ok(log) => assert_eq!(log.range().end, upto as u64, "block {block}"),
                    Err(error) => {
                        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
                        refused += 1;
                    }
                }
            }
        }
        assert!(refused > 5, "some of the blocks matter: {refused}");
    });
}

/// What the test wrote to the log. The first `durable` entries were acknowledged as durable.
#[derive(Clone, Debug, Default)]
struct ExpectedLog {
    entries: Vec<LogEntry>,
    durable: usize,
    vote: Option<Vote>,
}

/// Runs random operations on the log, and crashes at a randomly chosen write of the log thread. After the restart,
/// nothing that was acknowledged is missing or different. The stored vote is no older than the last one saved.
#[test]
fn a_crash_at_any_write_loses_nothing_that_was_flushed() {
    let mut lost_unflushed = 0;
    for seed in 0..60 {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut disk = Disks::default();
        let mut promised = ExpectedLog::default();
        let mut term = 1;
        for _ in 0..4 {
            run(async {
                let log = start(&disk);
                let found = all(&log).await;
                assert!(
                    found.len() >= promised.durable,
                    "seed {seed}: {} of {}",
                    found.len(),
                    promised.durable
                );
                assert_eq!(found[..promised.durable], promised.entries[..promised.durable], "seed {seed}");
                if found.len() < promised.entries.len() {
                    lost_unflushed += 1;
                }
                let vote = log.reader().vote();
                assert!(vote >= promised.vote, "seed {seed}: {vote:?} after {:?}", promised.vote);
                promised = ExpectedLog { durable: found.len(), entries: found, vote };
                term = term.max(vote.map_or(0, |vote| vote.leader_id.term)) + 1;
                let mut waiting = Vec::new();
                for _ in 0..random.next_u32() % 12 {
                    match random.next_u32() % 8 {
                        0 => {
                            let vote = Vote::new(term, 1);
                            log.save_vote(&vote).await.unwrap();
                            promised.vote = Some(vote);
                            term += 1;
                        }
                        1 if !promised.entries.is_empty() => {
                            let keep = (random.next_u64() % promised.entries.len() as u64) as usize;
                            let last = keep.checked_sub(1).map(|last| promised.entries[last].log_id);
                            log.truncate_after(last).await.unwrap();
                            promised.entries.truncate(keep);
                            promised.durable = promised.durable.min(keep);
                            waiting.clear();
                        }
                        _ => {
                            let first = promised.entries.len() as u64;
                            let count = 1 + u64::from(random.next_u32() % 20);
                            let new: Vec<LogEntry> = (first..first + count).map(|i| entry(term, i)).collect();
                            promised.entries.extend(new.iter().cloned());
                            waiting.push((promised.entries.len(), append(&log, new).await));
                        }
                    }
                    if random.next_u32() % 3 == 0 {
                        for (len, done) in waiting.drain(..) {
                            done.await.unwrap().unwrap();
                            promised.durable = len;
                        }
                    }
                }
                if random.next_u32() % 2 == 0 {
                    // Lets the log's thread reach any point of its work before the crash.
                    std::thread::yield_now();
                }
                let crashed = disk.crash(&mut random);
                // Writes may still seem to succeed here, but the disk stores nothing after the crash.
                disk = crashed;
            });
        }
    }
    assert!(lost_unflushed > 0, "some of the crashes come before a flush");
}

#[test]
fn a_full_disk_holds_writes_up_and_another_failure_ends_them() {
    run(async {
        let disk = Disks::default();
        let log = start(&disk);
        append(&log, vec![entry(1, 0)]).await.await.unwrap().unwrap();
        disk.fail_writes(Some(io::ErrorKind::StorageFull));
        let held = append(&log, vec![entry(1, 1)]).await;
        while !log.reader().is_full() {
            tokio::task::yield_now().await;
        }
        assert_eq!(all(&log).await, [entry(1, 0), entry(1, 1)], "reads go on");
        disk.fail_writes(None);
        held.await.unwrap().unwrap();
        assert!(!log.reader().is_full());
        disk.fail_writes(Some(io::ErrorKind::PermissionDenied));
        let failed = append(&log, vec![entry(1, 2)]).await.await.unwrap();
        assert!(failed.unwrap_err().to_string().contains("log.redb"));
        disk.fail_writes(None);
        assert!(append(&log, vec![entry(1, 3)]).await.await.unwrap().is_err(), "no promise after that");
        assert!(log.save_vote(&Vote::new(9, 1)).await.is_err());
        assert_eq!(log.reader().vote(), None);
    });
}

#[test]
fn reads_are_bounded_and_long_logs_leave_memory() {
    run(async {
        let disk = Disks::default();
        let log = start(&disk);
        let large = |index: u64| LogEntry {
            log_id: LogId::new_term_index(1, index),
            payload: EntryPayload::Normal(Payload::Probe(Bytes::from(vec![index as u8; 300_000]))),
        };
        for index in 0..100 {
            append(&log, vec![large(index)]).await.await.unwrap().unwrap();
        }
        let in_memory = log.reader.0.state.borrow().tail_bytes;
        assert!(in_memory <= TAIL_BYTES_MAX + 300_000, "{in_memory}");
        let start = log.reader.0.state.borrow().tail_start();
        assert!(start > 0, "some are read from the disk");
        for range in [0..100, start - 1..100, start..100, 99..100] {
            let some = log.reader().read_some(range.clone()).await.unwrap();
            assert_eq!(some.len() as u64, 3.min(range.end - range.start).min(some.len() as u64).max(1));
            assert!(some.len() <= 3 && some[0] == large(range.start));
        }
        let streamed: Vec<u64> =
            log.reader().stream(start - 5..).map(|entry| entry.unwrap().log_id.index).collect().await;
        assert_eq!(streamed, (start - 5..100).collect::<Vec<_>>());
        assert_eq!(log.reader().read_all(..).await.unwrap().len(), 100);
    });
}

#[test]
fn work_that_waits_together_is_flushed_together() {
    run(async {
        let disk = Disks::default();
        let counters = RaftCounters::default();
        let log = open(&disk).start(counters.clone(), |writer| ThreadWorkers.start_log(writer)).unwrap();
        // A full disk holds the first write up until the others wait behind it.
        disk.fail_writes(Some(io::ErrorKind::StorageFull));
        let mut waiting = vec![append(&log, vec![entry(1, 0)]).await];
        while !log.reader().is_full() {
            tokio::task::yield_now().await;
        }
        for index in 1..500 {
            waiting.push(append(&log, vec![entry(1, index)]).await);
        }
        disk.fail_writes(None);
        for done in waiting {
            done.await.unwrap().unwrap();
        }
        let stats = counters.stats();
        assert_eq!((stats.entries_written, stats.append_nanos.len()), (500, 500));
        assert_eq!(stats.flushes, 2);
    });
}

/// Stands in for the control loop. This function only maintains the metadata image.
async fn keep_image(mut events: mpsc::Receiver<Event>) {
    let mut image = Image::default();
    while let Some(event) = events.recv().await {
        match event {
            Event::Input(Input::Committed { revision, entry, .. }) => drop(image.apply(revision, &entry)),
            Event::Input(Input::Image(installed)) => image = *installed,
            Event::WantImage { reply, .. } => drop(reply.send(Box::new(image.clone()))),
            _ => {}
        }
    }
}

struct Folder(std::path::PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

#[derive(Default)]
struct Build(AtomicU64);

impl StoreBuilder<TypeConfig, SendWrapper<LogStore>, SendWrapper<StateMachineAdapter>, Folder> for Build {
    async fn build(
        &self,
    ) -> Result<(Folder, SendWrapper<LogStore>, SendWrapper<StateMachineAdapter>), StorageError<TypeConfig>>
    {
        let number = self.0.fetch_add(1, Ordering::Relaxed);
        let folder = std::env::temp_dir().join(format!("highwater-suite-{}-{number}", std::process::id()));
        // A killed test process with the same id may have left it.
        let _ = std::fs::remove_dir_all(&folder);
        let directory = Arc::new(FsFolder::make(&folder).unwrap());
        let (events, inbox) = mpsc::channel(16);
        tokio::task::spawn_local(keep_image(inbox));
        let shared = RaftShared::new(
            (directory, Rc::new(ThreadWorkers)),
            crate::owner::StateOwner::Control(events),
            RaftCounters::default(),
            AppliedState::default(),
            ProposalTagger::new(NodeId(1), 1, 0),
            None,
        );
        let machine = StateMachineAdapter::new(Rc::new(shared));
        Ok((Folder(folder), SendWrapper::new(start(&Disks::default())), SendWrapper::new(machine)))
    }
}

#[test]
fn the_storage_passes_the_tests_of_openraft() {
    run(async {
        Suite::test_all(Build::default()).await.unwrap();
    });
}
