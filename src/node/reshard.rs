//! Redistributes the partition logs when a node restarts with a different number of shards.
//!
//! This code runs on the node's startup thread, before the new shards start. It takes these steps:
//!
//! 1. Start the old number of shards, without listeners.
//! 2. Stop them cleanly, which moves all journaled records into the segment files.
//! 3. Check that each shard has written the checkpoint of a clean stop.
//! 4. Divide the partition logs listed in these checkpoints among the new shards.
//! 5. Remove the notes of handoffs, which speak of the old shards.
//! 6. Write a checkpoint for each new shard, in a separate folder:
//!
//! ```text
//! resharding/journal-<shard>/checkpoint    incomplete, removed by the next start
//! resharded/journal-<shard>/checkpoint     complete and durable, replaces the shard's old journal
//! resharded/shards                         the new number of shards
//! ```
//!
//! Renaming `resharding` to `resharded` commits the change. Until then, the old journals are valid. After the commit,
//! the new journal folders only have to be moved into place, and the placements stored. If that is interrupted, the
//! next start does the rest. Partition folders stay where they are.

#![expect(clippy::disallowed_methods, reason = "driver: waits for shards, moves folders")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use highwater_shards::handoff::HandoffNote;
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::log::Lsn;
use highwater_shards::log::checkpoint::{Checkpoint, Damage, Encoder, LogState, ReplayStart};
use highwater_shards::log::disk::FileNo;
use highwater_shards::log::journal::LogPosition;
use highwater_shards::mail::{FromControl, ToControl};
use highwater_shards::reactor::boot::{Executors, Shards};
use highwater_shards::sort;
use tokio::sync::mpsc::UnboundedReceiver;

use super::shards::{disk_space, entropy, shard_setups};
use crate::config::{Config, CorePlan};
use crate::control::{Input, KeepId, ShardLoad};
use crate::fronts::{Fronts, shards::start_shards};
use crate::handle::block_on;
use crate::metadata::image::Image;
use crate::runtime::data_dir::{DataDir, mounts};
use crate::runtime::{NodeError, check_exit};
use crate::store::{Store, StoreEvent};

type DamageByPartition = BTreeMap<PartitionId, Damage>;

const STAGING_DIR: &str = "resharding";
const STAGED_DIR: &str = "resharded";
/// Name of the file, inside the [`STAGED_DIR`] directory, that stores the new number of shards.
const COUNT: &str = "shards";
/// Polling interval while waiting for the shards to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a shard may take to stop. The limit is high, because the shard first writes all journaled
/// records to segments.
const STOP_TIMEOUT: Duration = Duration::from_secs(3600);

/// The notes of handoffs, and the store that has them and the placements.
pub(super) struct StoredHomes<'a> {
    pub arrivals: Vec<(PartitionId, HandoffNote)>,
    pub store: &'a mut Store,
    pub events: &'a mut UnboundedReceiver<StoreEvent>,
}

impl StoredHomes<'_> {
    /// Stores changes of the placements, and removes all notes.
    fn keep(&mut self, placements: Vec<(PartitionId, Option<ShardId>)>) -> Result<(), NodeError> {
        if placements.is_empty() && self.arrivals.is_empty() {
            return Ok(());
        }
        let removals = self.arrivals.drain(..).map(|(partition, _)| (partition, None)).collect();
        self.store.keep_with_arrivals(KeepId(0), placements, removals);
        match block_on(self.events.recv()) {
            Some(StoreEvent::Input(Input::Kept { .. })) => Ok(()),
            Some(StoreEvent::Failed(error)) => Err(error.into()),
            _ => Err(NodeError::Reshard("no space is left to write `metadata.redb`".into())),
        }
    }
}

/// Converts the data directory to the shard count `shards`, if it was written with a different count. `image` is the
/// cluster metadata, which maps each log to its shard. After a conversion it has only the partitions with logs,
/// so that the others are spread anew too.
///
/// # Errors
/// When the old shards cannot be recovered, or the new checkpoints cannot be written. The
/// next start resumes the conversion.
pub(super) fn reshard(
    config: &Config,
    data_dir: &DataDir,
    (image, homes): (&mut Image, &mut StoredHomes<'_>),
    shards: u16,
) -> Result<(), NodeError> {
    let root = data_dir.path();
    let failed = |error: io::Error| NodeError::Reshard(error.to_string());
    remove(&root.join(STAGING_DIR)).map_err(failed)?;
    if root.join(STAGED_DIR).exists() {
        finish(data_dir, image, homes)?;
    }
    let before = data_dir.journals().map_err(failed)?;
    // The folders of the last shards may be lost. Their logs are then recovered from their segments.
    let had = image.local_shards().map(|(_, shard)| shard.0 + 1).max();
    let before = before.max(had.unwrap_or(0));
    if before == 0 || before == shards {
        return Ok(());
    }
    highwater_base::info!(
        before,
        now = shards,
        "the number of shards has changed: redistributing the partition logs"
    );
    let unchanged = |why: String| NodeError::Reshard(format!("{why}; the number of shards was {before}"));
    let (logs, damaged) = flush_journals(config, data_dir, (image, &homes.arrivals), before, unchanged)?;
    let count = logs.len();
    homes.keep(Vec::new())?;
    write(&root.join(STAGING_DIR), distribute(logs, image, shards), &damaged)
        .map_err(|error| unchanged(error.to_string()))?;
    fs::rename(root.join(STAGING_DIR), root.join(STAGED_DIR)).and_then(|()| sync(root)).map_err(failed)?;
    finish(data_dir, image, homes)?;
    highwater_base::info!(logs = count, shards, "redistributed the partition logs over the shards");
    Ok(())
}

/// Completes a committed conversion. Only the placements show that a journal is lost, so they must never name one that
/// was removed on purpose, and never be missing.
fn finish(data_dir: &DataDir, image: &mut Image, homes: &mut StoredHomes<'_>) -> Result<(), NodeError> {
    let (root, failed) = (data_dir.path(), |error: io::Error| NodeError::Reshard(error.to_string()));
    put_in_place(root, data_dir).map_err(failed)?;
    let mut placements = BTreeMap::from_iter(image.local_shards().map(|(partition, _)| (partition, None)));
    image.clear_local_shards();
    for shard in (0..data_dir.journals().map_err(failed)?).map(ShardId) {
        let bytes = read_checkpoint(data_dir, shard).map_err(NodeError::Reshard)?;
        // The shard reports a checkpoint that was damaged meanwhile.
        for log in Checkpoint::parse(&bytes).map(|checkpoint| checkpoint.logs).unwrap_or_default() {
            placements.insert(log.partition, Some(shard));
            image.put_local_shard(log.partition, shard);
        }
    }
    homes.keep(Vec::from_iter(placements))?;
    remove(&root.join(STAGED_DIR)).and_then(|()| sync(root)).map_err(failed)
}

/// Starts `shards` shards without listeners and stops them, which moves all journaled records into the segment files.
/// Returns what [`collect`] finds afterwards. The journals may be removed only if this succeeds.
pub(super) fn flush_journals(
    config: &Config,
    data_dir: &DataDir,
    homes: (&Image, &[(PartitionId, HandoffNote)]),
    shards: u16,
    failed: impl Fn(String) -> NodeError,
) -> Result<(Vec<LogState>, DamageByPartition), NodeError> {
    let earlier = (0..shards).map(|shard| read_checkpoint(data_dir, ShardId(shard)));
    let earlier = earlier.collect::<Result<Vec<_>, _>>().map_err(&failed)?;
    let plan =
        CorePlan { control: None, shards: vec![None; usize::from(shards)], pinned: false, because: "" };
    let space = disk_space(config, shards, data_dir);
    let mut setups = shard_setups(config, &plan, data_dir, &space, homes, &Default::default())?;
    setups.iter_mut().for_each(|setup| setup.listen.clear());
    stop_in_order(start_shards(&Executors::None, Executors::None.backend(None)?.0, setups)?)?;
    collect(data_dir, &earlier).map_err(failed)
}

/// Stops each shard as soon as it has finished recovery, and waits until all shards have ended.
fn stop_in_order(mut shards: Shards<Fronts>) -> Result<(), NodeError> {
    let mut running = shards.links.len();
    while running > 0 {
        for link in &mut shards.links {
            while let Some(message) = link.recv() {
                if let ToControl::Recovered { .. } = message {
                    let stop = FromControl::Stop { deadline: STOP_TIMEOUT };
                    link.send(stop)
                        .map_err(|_| NodeError::Reshard("the message queue of a shard is full".into()))?;
                }
            }
        }
        match shards.try_exit() {
            Some((shard, exit)) => {
                check_exit(shard, exit)?;
                running -= 1;
            }
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
    shards.join();
    Ok(())
}

fn checkpoint_path(data_dir: &DataDir, shard: ShardId) -> PathBuf {
    data_dir.journal_of(shard).join("checkpoint")
}

/// A missing checkpoint is empty.
fn read_checkpoint(data_dir: &DataDir, shard: ShardId) -> Result<Vec<u8>, String> {
    let path = checkpoint_path(data_dir, shard);
    match fs::read(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(format!("{}: {error}", path.display())),
        read => Ok(read.unwrap_or_default()),
    }
}

/// Returns the state of every partition log listed in the shards' checkpoints, sorted by partition, and what the logs
/// lack. `earlier` has the checkpoints from which the shards have started.
fn collect(data_dir: &DataDir, earlier: &[Vec<u8>]) -> Result<(Vec<LogState>, DamageByPartition), String> {
    let (mut logs, mut damaged) = (Vec::new(), DamageByPartition::new());
    for (shard, earlier) in (0..).map(ShardId).zip(earlier) {
        let bytes = read_checkpoint(data_dir, shard)?;
        let unfinished = || format!("the disk is too full to empty {}", data_dir.journal_of(shard).display());
        // On a full disk a shard stops without a checkpoint. The earlier one may be of a clean stop too, and yet lack all
        // that the journal has taken since. A new one differs at least in the journal's incarnation.
        if bytes == *earlier {
            return Err(unfinished());
        }
        let (checkpoint, damage) = Checkpoint::parse_with_damage(&bytes)
            .map_err(|error| format!("{}: {error}", checkpoint_path(data_dir, shard).display()))?;
        if !matches!(checkpoint.resume, ReplayStart::Clean { .. }) {
            return Err(unfinished());
        }
        // A departure speaks of the old shards, and would contradict the log itself on a new one.
        logs.extend(checkpoint.logs.into_iter().filter(|log| !log.is_departure()));
        damaged.extend(damage);
    }
    sort::by_key(&mut logs, |log| log.partition);
    Ok((logs, damaged))
}

/// Distributes the sorted logs over the shards by the rule that places new partitions.
fn distribute(logs: Vec<LogState>, image: &Image, shards: u16) -> Vec<Vec<LogState>> {
    let mut logs_by_shard = vec![Vec::new(); usize::from(shards)];
    let partitions: Vec<_> = logs.iter().map(|log| log.partition).collect();
    for (log, shard) in logs.into_iter().zip(ShardLoad::deal(&partitions, image, shards)) {
        // The new journals have no entries yet, so these positions start at zero.
        logs_by_shard[usize::from(shard.0)].push(LogState { moved: Lsn::ZERO, noted: Lsn::ZERO, ..log });
    }
    logs_by_shard
}

/// Durably creates a journal folder for each new shard. Each folder contains only a checkpoint.
fn write(root: &Path, logs_by_shard: Vec<Vec<LogState>>, damaged: &DamageByPartition) -> io::Result<()> {
    fs::create_dir(root)?;
    fs::write(root.join(COUNT), logs_by_shard.len().to_string())?;
    File::open(root.join(COUNT))?.sync_all()?;
    for (shard, logs) in (0..).map(ShardId).zip(logs_by_shard) {
        let begin = ReplayStart::Clean { end: LogPosition { file: FileNo(0), position: 0 }, sequence: 1 };
        let journal = u64::from_ne_bytes(entropy().map_err(io::Error::other)?);
        let mut encoder = Encoder::new(shard, journal, 0);
        for log in &logs {
            encoder.log(log);
            damaged.get(&log.partition).into_iter().for_each(|damage| encoder.damage(log.partition, damage));
        }
        let folder = root.join(DataDir::journal_name(shard));
        fs::create_dir(&folder)?;
        let mut file = File::create(folder.join("checkpoint"))?;
        for part in encoder.finish(begin) {
            file.write_all(&part)?;
        }
        file.sync_all()?;
        sync(&folder)?;
    }
    sync(root)
}

/// Replaces the old journal folders with the new ones. It is safe to call this again after an interruption at any
/// point.
fn put_in_place(root: &Path, data_dir: &DataDir) -> io::Result<()> {
    let made = root.join(STAGED_DIR);
    let count = made.join(COUNT);
    // The file with the count is deleted last. If it is missing, all folders are in place already.
    if count.exists() {
        let shards: u16 = fs::read_to_string(&count)?.trim().parse().map_err(io::Error::other)?;
        for shard in (0..shards).map(ShardId) {
            let folder = made.join(DataDir::journal_name(shard));
            if folder.join("checkpoint").exists() {
                remove(&data_dir.journal_of(shard))?;
                mounts::rename(&folder, &data_dir.journal_of(shard))?;
            }
        }
        for shard in (shards..data_dir.journals()?).map(ShardId) {
            remove(&data_dir.journal_of(shard))?;
        }
        sync(root)?;
        fs::remove_file(&count)?;
    }
    Ok(())
}

fn remove(folder: &Path) -> io::Result<()> {
    match mounts::remove(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::{Offset, PartitionId, PartitionIndex, TopicId};

    use super::*;

    fn log(topic: u128, index: u32) -> LogState {
        LogState {
            partition: PartitionId { topic: TopicId(topic), index: PartitionIndex(index) },
            moved: Lsn { chunk: 7, entry: 1 },
            noted: Lsn { chunk: 9, entry: 0 },
            start: Offset(3),
            end: Offset(12),
            high_watermark: Offset(12),
            cleaned: Offset(0),
            segments: Vec::new(),
            epochs: Vec::new(),
            producers: Vec::new(),
            superseded: Vec::new(),
            ledger: None,
        }
    }

    fn data_dir(name: &str) -> DataDir {
        let path = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
        // A killed test process with the same id may have left this folder.
        let _ = fs::remove_dir_all(&path);
        DataDir::hold(&path).unwrap()
    }

    fn partitions_of(data_dir: &DataDir, shard: u16) -> Vec<PartitionId> {
        let bytes = fs::read(data_dir.journal_of(ShardId(shard)).join("checkpoint")).unwrap();
        let checkpoint = Checkpoint::parse(&bytes).unwrap();
        assert!(checkpoint.logs.iter().all(|l| l.moved == Lsn::ZERO && l.end == Offset(12)));
        checkpoint.logs.into_iter().map(|l| l.partition).collect()
    }

    #[test]
    fn partitions_of_a_topic_spread_over_all_shards() {
        let logs = (0..2).flat_map(|topic| (0..6).map(move |index| log(topic, index))).collect();
        let logs_by_shard = distribute(logs, &Image::default(), 3);
        for topic in 0..2 {
            let of_topic =
                |hand: &Vec<LogState>| hand.iter().filter(|l| l.partition.topic == TopicId(topic)).count();
            assert_eq!(logs_by_shard.iter().map(of_topic).collect::<Vec<_>>(), [2, 2, 2]);
        }
    }

    /// Interrupts the replacement of the journal folders after each step in turn, and then runs the replacement again.
    #[test]
    fn a_start_goes_on_where_the_last_one_ended() {
        for steps in 0..6 {
            let data_dir = data_dir(&format!("reshard-{steps}"));
            let root = data_dir.path().to_owned();
            for shard in (0..3).map(ShardId) {
                fs::create_dir(data_dir.journal_of(shard)).unwrap();
                fs::write(data_dir.journal_of(shard).join("0000000000000000.journal"), "old").unwrap();
            }
            let made = root.join(STAGED_DIR);
            write(
                &made,
                distribute((0..5).map(|index| log(1, index)).collect(), &Image::default(), 2),
                &DamageByPartition::new(),
            )
            .unwrap();
            let step = |n: i32| {
                let first = data_dir.journal_of(ShardId(0));
                match n {
                    0 => fs::remove_dir_all(&first),
                    1 => fs::rename(made.join("journal-0"), &first),
                    2 => fs::remove_dir_all(data_dir.journal_of(ShardId(1))),
                    3 => fs::rename(made.join("journal-1"), data_dir.journal_of(ShardId(1))),
                    4 => fs::remove_dir_all(data_dir.journal_of(ShardId(2))),
                    _ => fs::remove_file(made.join(COUNT)),
                }
            };
            (0..steps).for_each(|n| step(n).unwrap());
            put_in_place(&root, &data_dir).unwrap();
            assert_eq!(fs::read_dir(&made).unwrap().count(), 0);
            assert_eq!(data_dir.journals().unwrap(), 2);
            assert_eq!((partitions_of(&data_dir, 0).len(), partitions_of(&data_dir, 1).len()), (3, 2));
            fs::remove_dir_all(root).unwrap();
        }
    }
}
