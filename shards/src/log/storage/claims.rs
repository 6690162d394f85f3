//! Checks the database's [`ShardPlacements`] against the files of all shards, before any shard recovers. This module is pure.
//!
//! The shards share the partitions' folders, and recovery removes from a folder what its own checkpoint and journal do
//! not name. So exactly one shard may take each log, and it must not trust a checkpoint from before a handoff. Any of the
//! checkpoints, the journals and the database may be an older copy.
//!
//! A checkpoint or journal that has a log *claims* it. Journals are read in full only if a checkpoint is missing, or
//! if the checkpoints, the folders and the database disagree. The shard whose claim reaches furthest then gets the log, and
//! rebuilds it from the folder.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::recovery::is_tombstone;
use crate::handoff::{DisputedLog, HandoffNote, ShardPlacements};
use crate::ids::{LeaderEpoch, Offset, PartitionId, ShardId};
use crate::log::checkpoint::{Checkpoint, LogState};
use crate::log::disk::{ASIDE, DiskError, DiskEvent, DiskOp, FileName, FileNo};
use crate::log::journal::{Journal, JournalConfig, JournalEvent, JournalStart, OnDamage};
use crate::log::{Lsn, Note};
use crate::marks::{self, RareBranch};
use crate::time::Instant;

/// How much of its journals a node with single replicas reads in any case. Only a journal tells of a handoff if the
/// database and both checkpoints are older than it, and no other node can supply what is overlooked.
const PROBE_BYTES: u64 = 64 * 1024 * 1024;

/// A node's data directory while no shard runs. What cannot be read counts as missing; recovery reports it.
pub trait NodeFiles {
    fn checkpoint(&mut self, shard: ShardId) -> Option<Bytes>;
    /// Returns the shard's journal files in order, with their sizes.
    fn journal_files(&mut self, shard: ShardId) -> Vec<(FileNo, u64)>;
    /// Returns the configured size of a journal file. A full file that is smaller counts as cut short.
    fn journal_file_bytes(&self) -> u64 {
        JournalConfig::new(ShardId(0), 0).file_bytes
    }
    fn read_journal(
        &mut self,
        shard: ShardId,
        file: FileNo,
        position: u64,
        len: u32,
    ) -> Result<Bytes, DiskError>;
    fn folders(&mut self) -> BTreeSet<PartitionId>;
    fn has_segments(&mut self, partition: PartitionId) -> bool;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LogClaimKind {
    Held,
    Dropped,
    #[default]
    Departed,
}

/// What one shard's files say of one partition.
#[derive(Clone, Copy, Debug, Default)]
struct LogClaim {
    kind: LogClaimKind,
    /// The last journal entry that this reflects.
    lsn: Lsn,
    epoch: Option<LeaderEpoch>,
    start: Offset,
    end: Offset,
    /// Whether the journal skips offsets, as it does where a log arrives from another shard.
    has_gap: bool,
}

impl LogClaim {
    fn of(state: &LogState) -> Self {
        let kind = match is_tombstone(state) {
            _ if state.is_departure() => LogClaimKind::Departed,
            true => LogClaimKind::Dropped,
            false => LogClaimKind::Held,
        };
        let epoch = state.epochs.iter().rfind(|(_, start)| *start < state.end).map(|&(epoch, _)| epoch);
        Self { kind, lsn: state.moved, epoch, start: state.start, end: state.end, has_gap: false }
    }

    fn on_entry(&mut self, lsn: Lsn, entry: &JournalEvent) {
        match *entry {
            _ if lsn <= self.lsn => return,
            JournalEvent::Replayed { header, base, .. } => {
                self.has_gap |= base > self.end;
                (self.epoch, self.end) =
                    (LeaderEpoch::from_wire(header.leader_epoch), base.plus(header.offsets()));
            }
            JournalEvent::ReplayedNote { note: Note::Truncated { end }, .. } => {
                (self.start, self.end) = (self.start.min(end), end);
            }
            JournalEvent::ReplayedNote { note: Note::Started { start }, .. } => {
                (self.start, self.end) = (start, self.end.max(start));
            }
            _ => return *self = Self { kind: LogClaimKind::Dropped, lsn: self.lsn, ..Self::default() },
        }
        self.kind = LogClaimKind::Held;
    }
}

struct LogClaims<'a, F> {
    files: &'a mut F,
    homes: ShardPlacements,
    /// Where each shard's replay begins.
    starts: Vec<JournalStart>,
    all: BTreeMap<(PartitionId, ShardId), LogClaim>,
    /// The logs that have left their home since the database last heard of them.
    left: BTreeSet<PartitionId>,
}

/// Returns the homes with which the node's `shards` must recover. `replicas` gives the number of a partition's replicas,
/// or 0 if the node has none of them.
pub fn check_homes(
    mut homes: ShardPlacements,
    shards: u16,
    files: &mut impl NodeFiles,
    replicas: impl Fn(PartitionId) -> usize,
) -> ShardPlacements {
    homes.replicated = homes.placed.keys().copied().filter(|&partition| replicas(partition) > 1).collect();
    if shards == 1 && homes.arrivals.is_empty() && homes.placed.values().all(|shard| shard.0 == 0) {
        return homes;
    }
    // A dropped replica's note can outlive its folder, and the checkpoints that know of the drop.
    let folders = files.folders();
    for (partition, arrival) in &mut homes.arrivals {
        arrival.state.take_if(|_| !homes.placed.contains_key(partition) && !folders.contains(partition));
    }
    let mut claims =
        LogClaims { files, homes, starts: Vec::new(), all: BTreeMap::new(), left: BTreeSet::new() };
    (0..shards).for_each(|shard| claims.read_checkpoint(ShardId(shard)));
    let has_single = claims.homes.placed.keys().any(|&partition| replicas(partition) == 1);
    let mut doubted = claims.doubted(folders, if has_single { PROBE_BYTES / u64::from(shards) } else { 0 });
    // The note of an unfinished handoff may be an older copy, and no other node has what it would cut off.
    let unfinished = claims.homes.arrivals.iter().filter(|(_, arrival)| arrival.from.is_some());
    doubted.extend(unfinished.map(|(&partition, _)| partition).filter(|&of| replicas(of) == 1));
    if !doubted.is_empty() || claims.starts.contains(&JournalStart::Begin) {
        for shard in (0..shards).map(ShardId) {
            claims.read_journal(shard, &mut doubted);
        }
    }
    doubted.into_iter().for_each(|partition| claims.decide(partition, replicas(partition)));
    let ShardPlacements { placed, arrivals, disputed, replicated, in_journal } = claims.homes;
    ShardPlacements { disputed, replicated, in_journal, ..ShardPlacements::new(placed, arrivals) }
}

impl<F: NodeFiles> LogClaims<'_, F> {
    fn read_checkpoint(&mut self, shard: ShardId) {
        let parsed = self.files.checkpoint(shard).and_then(|bytes| Checkpoint::parse(&bytes).ok());
        let Some(Checkpoint { journal, incarnation, resume, logs, .. }) =
            parsed.filter(|of| of.shard == shard)
        else {
            return self.starts.push(JournalStart::Begin);
        };
        self.starts.push(JournalStart::At { resume, journal, incarnation });
        for state in &logs {
            let partition = state.partition;
            let arrival =
                self.homes.arrivals.get(&partition).filter(|arrival| arrival.since.journal == journal);
            let is_later = arrival.is_none_or(|arrival| state.moved > arrival.since.lsn);
            if state.is_departure() && is_later && self.homes.of(partition) == Some(shard) {
                self.left.insert(partition);
            }
            self.all.insert((partition, shard), LogClaim::of(state));
        }
    }

    fn on(&self, partition: PartitionId) -> impl Iterator<Item = (ShardId, LogClaim)> {
        let range = (partition, ShardId(0))..=(partition, ShardId(u16::MAX));
        self.all.range(range).map(|(&(_, shard), &claim)| (shard, claim))
    }

    /// Returns the note of the partition's last handoff, unless that is known to be outdated.
    fn arrival(&self, partition: PartitionId) -> Option<&HandoffNote> {
        self.homes.arrivals.get(&partition).filter(|_| !self.left.contains(&partition))
    }

    /// Whether the shard's files may hold the log. Those of the former owner do until a handoff is complete.
    fn expects(&self, partition: PartitionId, shard: ShardId) -> bool {
        [self.homes.of(partition), self.arrival(partition).and_then(|arrival| arrival.from)]
            .contains(&Some(shard))
    }

    fn has_rival(&self, partition: PartitionId) -> bool {
        self.on(partition)
            .any(|(shard, claim)| claim.kind == LogClaimKind::Held && !self.expects(partition, shard))
    }

    /// Returns the partitions about which the files do not agree, judging by `probe_bytes` of each journal.
    fn doubted(&mut self, folders: BTreeSet<PartitionId>, probe_bytes: u64) -> BTreeSet<PartitionId> {
        let claimed = self.all.keys().map(|&(partition, _)| partition);
        let mut doubted: BTreeSet<_> = claimed.filter(|&of| self.has_rival(of)).collect();
        let mut unclaimed = vec![BTreeSet::new(); self.starts.len()];
        for partition in folders.into_iter().filter(|folder| folder.index.0 & ASIDE == 0) {
            match self.homes.of(partition).filter(|home| usize::from(home.0) < self.starts.len()) {
                Some(home) if !self.left.contains(&partition) => {
                    let has_state =
                        self.homes.arrivals.get(&partition).is_some_and(|note| note.state.is_some());
                    if !has_state && !self.all.contains_key(&(partition, home)) {
                        unclaimed[usize::from(home.0)].insert(partition);
                    }
                }
                _ => drop(doubted.insert(partition)),
            }
        }
        for (shard, mut unclaimed) in (0..).map(ShardId).zip(unclaimed) {
            let mut unstated = self.unstated_arrivals(shard);
            // A log that is younger than the checkpoint shows up in the journal, and most do so early.
            let mut replay = self.replay(shard);
            while let Some((partition, lsn, entry)) = replay.next(
                self.files,
                if unclaimed.is_empty() && unstated.is_empty() { probe_bytes } else { u64::MAX },
            ) {
                unclaimed.remove(&partition);
                if unstated.contains(&partition) && self.begins_in_journal(partition, lsn, &entry) {
                    unstated.remove(&partition);
                }
                let is_news = self.all.get(&(partition, shard)).is_none_or(|claim| lsn > claim.lsn);
                if is_news && self.homes.of(partition).is_some() && !self.expects(partition, shard) {
                    doubted.insert(partition);
                }
            }
            doubted.extend(unclaimed.into_iter().filter(|&partition| self.files.has_segments(partition)));
        }
        doubted
    }

    /// Returns the logs that have arrived at `shard`, and whose state neither their note nor its checkpoint has.
    fn unstated_arrivals(&self, shard: ShardId) -> BTreeSet<PartitionId> {
        let is_unstated = |&partition: &PartitionId| {
            self.arrival(partition).is_some_and(|arrival| arrival.shard == shard && arrival.state.is_none())
                && self.all.get(&(partition, shard)).is_none_or(|claim| claim.kind == LogClaimKind::Departed)
        };
        self.homes.arrivals.keys().copied().filter(is_unstated).collect()
    }

    /// Returns whether an arrived log begins anew at this entry. Recovery then needs nothing from before it.
    fn begins_in_journal(&mut self, partition: PartitionId, lsn: Lsn, entry: &JournalEvent) -> bool {
        let since = &mut self.homes.arrivals.get_mut(&partition).expect("it has arrived").since.lsn;
        let is_beginning = matches!(
            entry,
            JournalEvent::Replayed { base: Offset::ZERO, .. }
                | JournalEvent::ReplayedNote { note: Note::Dropped, .. }
        );
        if !is_beginning || lsn <= *since {
            return false;
        }
        *since = lsn.previous();
        self.homes.in_journal.insert(partition)
    }

    fn replay(&self, shard: ShardId) -> ReadOnlyReplay {
        ReadOnlyReplay::new(shard, self.starts[usize::from(shard.0)], self.files.journal_file_bytes())
    }

    /// Adds the shard's journal to the claims on the `doubted` logs. Each log without a home becomes one of those.
    fn read_journal(&mut self, shard: ShardId, doubted: &mut BTreeSet<PartitionId>) {
        let mut replay = self.replay(shard);
        while let Some((partition, lsn, entry)) = replay.next(self.files, u64::MAX) {
            doubted.extend(self.homes.of(partition).is_none().then_some(partition));
            if doubted.contains(&partition) {
                self.all.entry((partition, shard)).or_default().on_entry(lsn, &entry);
            }
        }
    }

    /// Whether the former owner in the note of a handoff has records that neither the note nor the new owner has.
    fn has_gone_back(&self, partition: PartitionId) -> bool {
        let Some(arrival) = self.arrival(partition) else { return false };
        let Some(former) = arrival.from.and_then(|from| self.all.get(&(partition, from))) else {
            return false;
        };
        let sealed = arrival.state.as_ref().and_then(|bytes| Checkpoint::parse(bytes).ok()?.logs.pop());
        let of_owner = self.all.get(&(partition, arrival.shard)).copied();
        let is_behind = |known: LogClaim| known.end < former.end && known.epoch <= former.epoch;
        former.kind == LogClaimKind::Held
            && of_owner.is_none_or(|claim| claim.kind != LogClaimKind::Dropped)
            && sealed.iter().map(LogClaim::of).chain(of_owner).all(is_behind)
    }

    fn decide(&mut self, partition: PartitionId, replicas: usize) {
        if replicas == 1 && self.has_gone_back(partition) {
            self.left.insert(partition);
        }
        let home = self.homes.of(partition).filter(|home| usize::from(home.0) < self.starts.len());
        let (has_note, has_left) =
            (self.homes.arrivals.contains_key(&partition), self.left.contains(&partition));
        let held = || self.on(partition).filter(|(_, claim)| claim.kind == LogClaimKind::Held);
        let has_any = |kind| self.on(partition).any(|(_, claim)| claim.kind == kind);
        let start = held().map(|(_, claim)| claim.start).max().unwrap_or_default();
        let best = held().max_by_key(|&(shard, claim)| (claim.epoch, claim.end, Some(shard) == home));
        let (shard, end) = match best {
            Some((shard, claim)) if self.has_rival(partition) => {
                // The placement alone is outdated, as it is after the number of shards has changed. That of a dropped
                // replica goes before its log does, and before the stored metadata says so. Only a single replica, which
                // nobody could correct, takes a missing placement for an older database.
                let is_dropped = replicas == 0 || (home.is_none() && replicas > 1);
                let may_have_moved = !is_dropped && has_any(LogClaimKind::Departed);
                if held().count() == 1 && !has_note && !claim.has_gap && !may_have_moved {
                    self.homes.placed.insert(partition, shard);
                    return;
                }
                (shard, claim.end)
            }
            Some((shard, claim)) if has_left && claim.has_gap => (shard, claim.end),
            None if !has_any(LogClaimKind::Dropped) && (home.is_some() || replicas > 0) => {
                let has_own_rebuild =
                    home.is_some_and(|home| self.starts[usize::from(home.0)] == JournalStart::Begin);
                let has_state = self.arrival(partition).is_some_and(|note| note.state.is_some());
                if has_own_rebuild || has_state || !self.files.has_segments(partition) {
                    return;
                }
                (home.unwrap_or(ShardId(0)), Offset::ZERO)
            }
            _ => return,
        };
        marks::reach(RareBranch::LogDisputed);
        tracing::error!(
            %partition, %shard,
            "the node's files disagree on which shard has this log, so some are older copies; rebuilding it from its segments"
        );
        self.homes.placed.insert(partition, shard);
        self.homes.disputed.insert(partition, DisputedLog { start, end, is_replicated: replicas > 1 });
    }
}

/// Reads a journal as its shard's recovery will, and changes nothing.
struct ReadOnlyReplay {
    config: JournalConfig,
    journal: Journal,
    bytes: u64,
}

impl ReadOnlyReplay {
    fn new(shard: ShardId, start: JournalStart, file_bytes: u64) -> Self {
        let config =
            JournalConfig { file_bytes, on_damage: OnDamage::Repair, ..JournalConfig::new(shard, 0) };
        Self { config, journal: Journal::new(config, start), bytes: 0 }
    }

    /// Returns the next batch or note, or `None` at the end or once `bytes_max` are read in all.
    fn next(
        &mut self,
        files: &mut impl NodeFiles,
        bytes_max: u64,
    ) -> Option<(PartitionId, Lsn, JournalEvent)> {
        loop {
            let event = self.journal.poll_event();
            match event {
                Some(
                    JournalEvent::Replayed { partition, lsn, .. }
                    | JournalEvent::ReplayedNote { partition, lsn, .. },
                ) => return event.map(|entry| (partition, lsn, entry)),
                Some(JournalEvent::CheckpointOutdated) => {
                    self.journal = Journal::new(self.config, JournalStart::Begin)
                }
                Some(JournalEvent::Recovered(_) | JournalEvent::Fatal(_)) => return None,
                Some(_) => {}
                None if self.bytes >= bytes_max => return None,
                None => self.carry_out(files),
            }
        }
    }

    fn carry_out(&mut self, files: &mut impl NodeFiles) {
        let shard = self.config.shard;
        let event = match self.journal.poll_op(Instant::ZERO).expect("recovery asks until it ends") {
            DiskOp::List { op } => DiskEvent::Listed { op, result: Ok(files.journal_files(shard)) },
            DiskOp::Read { op, file: FileName::Journal(file), position, len } => {
                self.bytes += u64::from(len);
                DiskEvent::Read { op, result: files.read_journal(shard, file, position, len) }
            }
            DiskOp::Sync { op, .. } => DiskEvent::Synced { op, result: Ok(()) },
            other => unreachable!("the journal's recovery writes nothing: {other:?}"),
        };
        self.journal.handle(Instant::ZERO, event);
    }
}
