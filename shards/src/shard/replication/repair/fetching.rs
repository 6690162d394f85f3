//! Gets the batches that a segment lacks from the other replicas, and decides what happens if none has them.

use std::ops::Range;
use std::time::Duration;

use super::super::core::ReplicationCore;
use super::super::fill::fill;
use super::super::supplying::SUPPLY_BYTES;
use super::super::timer::ReplicationTimer;
use super::{Repairs, Suppliers, facts};
use crate::batch;
use crate::ids::{ConnId, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::partition::repair::RepairSource;
use crate::round_trip::slack_for_bytes;
use crate::shard::replicas::{RepairRead, ReplicaCore, Replicas};
use crate::sort;
use crate::stream::{Handle, RangeRequest, RangeResponse, RepairMessage, ReplicaLogInfo};
use crate::time::Instant;
use crate::trust::Privilege;

/// How long a near replica may take to answer, and how often a far one is checked for being gone.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A range that the other replicas are asked for, one after the other.
#[derive(Debug)]
pub(super) struct RepairFetch {
    pub range: Range<Offset>,
    /// The subscriptions of the replicas that have not answered. The last one was asked.
    sources: Vec<(ConnId, Handle)>,
    /// Those of them whose logs are rebuilt, and may have batches from before a truncation.
    rebuilt: Vec<(ConnId, Handle)>,
    /// How many of the first `sources` may hold records that a removed tombstone deletes.
    stale: usize,
    /// Whether all other replicas are among those that answer.
    covers_all_replicas: bool,
    /// Whether the other logs show that the range was never committed, and so never deleted.
    is_uncommitted: bool,
    /// The first offset in the range that one of those who answered may have.
    resumes: Offset,
    /// How long each may take to answer.
    timeout: Duration,
    asked_at: Instant,
}

/// A range that no replica has supplied. It goes to [`Repairs::give_up`], unless the log is truncated before it.
pub(in super::super) struct MissingRange {
    pub slot: Slot,
    pub range: Range<Offset>,
    /// Whether all other replicas have said that they lack it.
    pub covers_all_replicas: bool,
    is_uncommitted: bool,
    resumes: Offset,
}

impl Repairs {
    #[must_use]
    pub fn on_range_needed(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        slot: Slot,
        range: Range<Offset>,
        suppliers: Suppliers<'_>,
    ) -> Option<MissingRange> {
        let Suppliers { leader, leading, candidacies } = suppliers;
        let partition = replicas.partitions.get(slot)?;
        let log = facts(replicas, slot, RepairSource::None);
        if self.all.get(&slot).is_some_and(|repair| repair.fills_stale_log(&log)) {
            replicas.storage.cancel_rewrite();
            return None;
        }
        let is_best = candidacies.is_best(slot);
        let answers = candidacies.answers(slot).iter().filter(|_| is_best);
        let mut others: Vec<_> =
            leading.log_infos(slot).map(|(of, log)| ((of.conn, of.handle), log)).collect();
        others.extend(answers.filter_map(|answer| Some((answer.id(), answer.log_info?))));
        let is_stale = |log: &ReplicaLogInfo| log.is_stale || log.log_end < partition.removal.removed;
        sort::by_key(&mut others, |(_, log)| {
            (!is_stale(log), !log.has_holes, log.trust.may(Privilege::Prove))
        });
        let rebuilt = others
            .iter()
            .filter(|(_, log)| !log.trust.may(Privilege::Correct))
            .map(|&(source, _)| source)
            .collect();
        let stale = others.iter().filter(|(_, log)| is_stale(log)).count();
        let sources: Vec<_> = others.into_iter().map(|(source, _)| source).chain(leader).collect();
        let is_elected = is_best || partition.is_leader();
        let covers_all_replicas = is_elected && sources.len() == candidacies.others(slot).count();
        let is_uncommitted = candidacies.is_uncommitted(core, replicas, slot, range.start);
        let job = self.job.as_mut()?;
        job.fetch = Some(RepairFetch {
            resumes: range.end,
            range: range.clone(),
            sources,
            rebuilt,
            stale,
            covers_all_replicas,
            is_uncommitted,
            timeout: RESPONSE_TIMEOUT + slack_for_bytes(core.slack, SUPPLY_BYTES),
            asked_at: core.now,
        });
        if job.is_aside {
            read_aside(replicas, slot, range);
            return None;
        }
        self.ask_next(core, replicas)
    }

    fn ask_next(&mut self, core: &mut ReplicationCore, replicas: &mut ReplicaCore) -> Option<MissingRange> {
        let job = self.job.as_mut()?;
        let (slot, fetch) = (job.slot, job.fetch.as_mut()?);
        let partition = replicas.partitions.get(slot)?;
        // A deleted key may come back with a stale log's records, so they are taken only if no other copy is left.
        let may_ask = fetch.covers_all_replicas || fetch.sources.len() > fetch.stale;
        let Some(&(conn, handle)) = fetch.sources.last().filter(|_| may_ask) else {
            return self.on_range_unavailable(replicas);
        };
        let Range { start: from, end: to } = fetch.range;
        // A log that was copied or rebuilt from compacted batches has never known of their aborted transactions.
        let unseen =
            if partition.config().log.compact { partition.decided_end().min(to) } else { Offset::ZERO };
        let forgotten = partition.ledger().map_or(Offset::ZERO, |ledger| ledger.forgotten.max(unseen));
        let anchor = partition.epoch_of(to).filter(|_| to < partition.log_end());
        let want = RangeRequest { from, to, cleaned: replicas.storage.cleaned(slot).max(forgotten), anchor };
        match core.streams.encoder_for(conn) {
            Some(encoder) => {
                encoder.repair(handle, RepairMessage::RangeRequest(want));
                fetch.asked_at = core.now;
                core.timers.set(ReplicationTimer::RangeRequest, core.now + RESPONSE_TIMEOUT);
                None
            }
            None => self.skip_source(core, replicas),
        }
    }

    /// Returns the replica whose segment the storage is writing.
    pub fn rewriting(&self) -> Option<Slot> {
        self.job.as_ref().map(|job| job.slot)
    }

    /// A far replica may take minutes, so it is awaited only while it can still answer.
    #[must_use]
    pub fn on_range_timeout(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        suppliers: Suppliers<'_>,
    ) -> Option<MissingRange> {
        let job = self.job.as_ref()?;
        let fetch = job.fetch.as_ref()?;
        let (source, deadline) = (*fetch.sources.last()?, fetch.asked_at + fetch.timeout);
        // An answer may be under way although its subscription has ended, and this pass would give its records up.
        let is_last_pass = self.all.get(&job.slot).is_some_and(|repair| repair.accepts_loss());
        let may_answer = core.streams.open_peer(source.0).is_some()
            && (is_last_pass || suppliers.contains(job.slot, source));
        if may_answer && core.now < deadline {
            core.timers.set(ReplicationTimer::RangeRequest, deadline.min(core.now + RESPONSE_TIMEOUT));
            return None;
        }
        self.skip_source(core, replicas)
    }

    fn skip_source(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
    ) -> Option<MissingRange> {
        let job = self.job.as_mut()?;
        // The rest after a repair in vain spares the disk, which was idle during the wait.
        let waited = job.fetch.as_ref().map_or(RESPONSE_TIMEOUT, |fetch| fetch.timeout);
        job.began = (job.began + waited).min(core.now);
        let fetch = job.fetch.as_mut()?;
        fetch.sources.pop();
        fetch.covers_all_replicas = false;
        self.ask_next(core, replicas)
    }

    #[must_use]
    pub fn on_range_response(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        source: (ConnId, Handle),
        mut supply: RangeResponse,
    ) -> Option<MissingRange> {
        let job = self.job.as_mut().filter(|job| replicas.partitions.get(job.slot).is_some())?;
        let is_asked = |fetch: &&mut RepairFetch| {
            fetch.sources.last() == Some(&source) && fetch.range.start == supply.from
        };
        let fetch = job.fetch.as_mut().filter(is_asked)?;
        core.timers.cancel(ReplicationTimer::RangeRequest);
        if supply.log_start > supply.from {
            let start = supply.log_start.min(fetch.range.end);
            self.take_as_deleted(replicas, start);
            return None;
        }
        let partition = &replicas.partitions[job.slot];
        if fetch.rebuilt.contains(&source) && !partition.trust.is_rebuilt() {
            let own = |batch: &&[u8]| !batch::is_foreign(batch, |offset| partition.epoch_of(offset));
            supply.batches.truncate(batches(&supply.batches).take_while(own).map(<[u8]>::len).sum());
        }
        if supply.batches.is_empty() {
            fetch.sources.pop();
            fetch.resumes = fetch.resumes.min(supply.resumes.max(supply.from.plus(1)));
            fetch.covers_all_replicas &= supply.resumes > supply.from;
            return self.ask_next(core, replicas);
        }
        let headers = batches(&supply.batches).filter_map(|batch| batch::parse_header(batch).ok());
        for header in headers.take_while(|header| header.base().is_some_and(|base| base < fetch.range.end)) {
            replicas.partitions[job.slot].learn_epoch(&header);
        }
        job.fetch = None;
        marks::reach(RareBranch::RepairSupplied);
        self.counts.fetched_bytes += supply.batches.len() as u64;
        if replicas.storage.supply(supply.batches).is_err() {
            let name = replicas.named(replicas.partitions[job.slot].id);
            tracing::warn!(
                "{name}: refusing the batches from offset {} that a replica sent for a repair, since they are damaged or \
                 overlap this log's batches; checking those, and trying again",
                supply.from
            );
            job.is_given_up = true;
            replicas.storage.cancel_rewrite();
        }
        None
    }

    /// Ends the repair of a hole whose offsets before `start` turn out to be deleted.
    fn take_as_deleted(&mut self, replicas: &mut ReplicaCore, start: Offset) {
        let job = self.job.as_mut().expect("the caller found it");
        job.fetch = None;
        job.is_given_up = start > replicas.partitions[job.slot].log_start()
            && !replicas.adopt_peer_log_start(job.slot, start);
        replicas.storage.cancel_rewrite();
    }

    fn on_range_unavailable(&mut self, replicas: &mut ReplicaCore) -> Option<MissingRange> {
        let job = self.job.as_mut().expect("the caller found it");
        let (slot, RepairFetch { range, covers_all_replicas, is_uncommitted, resumes, .. }) =
            (job.slot, job.fetch.take().expect("it asked"));
        // Reads get these offsets from the bucket once the log starts after them.
        let uploaded = replicas.partitions[slot].tiered.as_ref().map(|tiered| tiered.end.min(range.end));
        if let Some(end) = uploaded.filter(|end| *end > range.start) {
            self.take_as_deleted(replicas, end);
            return None;
        }
        Some(MissingRange { slot, range, covers_all_replicas, is_uncommitted, resumes })
    }

    /// Ends the segment without the range, or with fillers for it if an operator has accepted its loss.
    pub fn give_up(&mut self, replicas: &mut ReplicaCore, missing: MissingRange) {
        let MissingRange { slot, range, covers_all_replicas, is_uncommitted, resumes } = missing;
        let job = self.job.as_mut().expect("a job has asked for the range");
        assert_eq!(job.slot, slot, "the range is that of the segment in progress");
        assert!(job.fetch.is_none(), "no replica is still being asked");
        let partition = &replicas.partitions[slot];
        let is_start_unknown = replicas.storage.damage(slot).is_some_and(|damage| damage.is_start_unknown);
        let repair = self.all.get(&slot);
        // Only a rebuilt log that no sound holder could correct gets here with an unknown start.
        let may_be_deleted = is_start_unknown && range.start == partition.log_start() && !is_uncommitted;
        if covers_all_replicas && may_be_deleted {
            return self.take_as_deleted(replicas, resumes);
        }
        // Only the elected replica gives records up. The others then copy that from it.
        if repair.is_some_and(|repair| repair.accepts_loss()) && partition.follower().is_none() {
            let name = replicas.named(partition.id);
            tracing::error!(
                "{name}: giving up the offsets {} to {}, as an operator asked",
                range.start,
                resumes.0 - 1
            );
            self.counts.lost_offsets += resumes.0 - range.start.0;
            return supply_empty_batches(replicas, slot, range.start..resumes);
        }
        // A segment is repaired as a whole or not at all. But an uncommitted range may yet be truncated (rule R43).
        let lost_from = if range.start < partition.high_watermark() { Offset::ZERO } else { range.start };
        job.lost_from = covers_all_replicas.then_some(lost_from);
        job.is_given_up = true;
        replicas.storage.cancel_rewrite();
    }
}

/// Splits what a replica has supplied, as far as it is whole batches.
fn batches(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || rest.split_off(..batch::parse_header(rest).ok()?.len as usize))
}

/// Supplies batches without records for `range`.
pub(super) fn supply_empty_batches(replicas: &mut ReplicaCore, slot: Slot, range: Range<Offset>) {
    let (partition, mut fillers) = (&replicas.partitions[slot], Vec::new());
    let epoch = partition.epoch_of(range.end).unwrap_or_default();
    fill(partition, range.start, range.end, epoch, &mut fillers);
    if replicas.storage.supply(fillers.concat().into()).is_err() {
        replicas.storage.cancel_rewrite();
    }
}

fn read_aside(replicas: &mut Replicas, slot: Slot, range: Range<Offset>) {
    let log_end = replicas.partitions[slot].log_end();
    replicas.read_for_repair(slot, range.start..log_end, SUPPLY_BYTES, RepairRead::Aside(range.start));
}
