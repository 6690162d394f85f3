//! The groups that this node coordinates.
//!
//! This module is pure. Its inputs are requests, the latest metadata, responses from shards, and the results of
//! metadata log proposals. Its outputs are replies, operations for shards, and group changes to store in the metadata
//! log.
//!
//! A group is created by its first member or first committed offset. Each group maps to a *slot*, which is a partition
//! of the offsets topic. When another node becomes the leader of a slot, this node unloads the slot's groups.

mod copied;
mod invariants;
mod memory;
mod removal;
mod sessions;
mod shares;
mod storing;
mod transactional;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_shards::ids::{Map, NodeId, PartitionId, PartitionIndex};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::stats::Latencies;
use highwater_shards::time::{Instant, TimerTable};
use litemap::LiteMap;

use self::memory::{MemoryShare, group_bytes};
use super::classic::{SESSION_TIMEOUT_MAX, SESSION_TIMEOUT_MIN, has_valid_session, new_id};
use super::consumer::is_pattern;
use super::group::LiveGroup;
use super::group_entry::GroupEntry;
use super::offsets::{OffsetChange, OffsetTable, StoredOffset};
use super::record::{CoordinatorLogItem, CoordinatorRecord as _};
use super::slot::{SLOT_NUMBERS, SlotLog, SlotOutcome, SlotWrite, TxnRole, index_of, led_by};
use super::uncommitted::UncommittedOffsets;
use super::{AskId, Cx, MemberIdEntropy};
use highwater_metadata::groups::StoredGroup;
use highwater_metadata::groups::request::{
    Caller, ClassicGroupDescription, CommitOffsets, ConsumerHeartbeat, FetchOffsets, GroupError,
    GroupListEntry, GroupReply, GroupRequest, Join, JoinRefused, ListFilter,
};
use highwater_metadata::image::Image;
use highwater_metadata::slots::slot_of;

/// How long the offsets of a group are kept by default after it has become empty.
const OFFSETS_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Interval between scans for expired offsets and groups, unless the retention is shorter.
const EXPIRE_EVERY: Duration = Duration::from_secs(10 * 60);
/// Maximum total size of the records in one offset commit, in bytes. This is enough for 100,000 partitions.
const COMMIT_BYTES_MAX: usize = 32 << 20;
/// Maximum number of assignment protocols that a member may offer.
const PROTOCOLS_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum GroupTimer {
    Group(u64),
    Expire,
    Shares,
}

/// The coordinator's statistics, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupStats {
    /// Number of groups that this node coordinates now.
    pub groups: u64,
    /// Number of members in all groups that this node coordinates.
    pub members: u64,
    /// Number of committed offsets of all groups.
    pub offsets: u64,
    /// Number of group generations begun since startup.
    pub rebalances: u64,
    /// Number of members removed because their session or another deadline expired.
    pub expired: u64,
    /// Number of offsets committed since startup.
    pub commits: u64,
    /// Number of offset commits that could not be stored.
    pub commits_failed: u64,
    /// Latency of offset commits, from arrival at the coordinator to the reply.
    pub commit_times: Latencies,
}

/// The committed offset of a group in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupOffset {
    /// The group id.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// The partition's index in the topic.
    pub partition: i32,
    /// The offset that the group committed: by convention, that of the next record to consume.
    pub offset: i64,
}

/// Identifies what is waiting for an append to the offsets topic to complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OffsetsWaiter {
    /// A client's OffsetCommit request, with its arrival time.
    Commit(AskId, Instant),
    /// A client's request to delete offsets. The request's results are collected in `Coordinator::partial`.
    Delete(AskId),
    /// A group deletion, which waits until tombstones are written for the group's offsets.
    Remove,
    /// A request to end a transaction by appending a commit or abort marker.
    Marker(AskId),
    Nobody,
}

/// An OffsetFetch that waits for earlier commits, so that the consumer does not resume from a stale offset.
#[derive(Debug)]
struct PendingOffsetFetch {
    ask: AskId,
    index: PartitionIndex,
    /// The response is held until [`SlotLog::finished_writes`] reaches this value. That counter counts the finished writes to the
    /// group's partition of the offsets topic.
    after: u64,
    fetch: FetchOffsets,
    requires_stable: bool,
}

/// The group coordinator. It serves a group if this node leads the group's partition of `__consumer_offsets`.
#[derive(Debug)]
pub struct Coordinator {
    node: NodeId,
    lease: Duration,
    /// The time at which this node's leadership lease expires; `None` means no limit.
    lease_until: Option<Instant>,
    first_delay: Duration,
    /// The shortest session timeout that a classic member may ask for.
    pub session_min: Duration,
    /// The longest session timeout that a classic member may ask for.
    pub session_max: Duration,
    /// How long the offsets of a group are kept after it has become empty.
    pub offsets_retention: Duration,
    /// The session timeout of members that use the consumer protocol.
    pub consumer_session: Duration,
    now: Instant,
    wall_ms: i64,
    slots: LiteMap<PartitionIndex, SlotLog<OffsetsWaiter>>,
    /// The partitions of the offsets topic that have a read or append to send, now or after a backoff.
    active: BTreeSet<PartitionIndex>,
    /// The latest cluster metadata; empty while this node is not participating in the cluster.
    image: Image,
    /// The time at which `image` arrived.
    image_at: Instant,
    /// The partition count of the offsets topic.
    slot_count: usize,
    groups: BTreeMap<String, Box<GroupEntry>>,
    /// The share groups that have members.
    shares: BTreeMap<String, shares::LiveShareGroup>,
    /// The memory of the groups and their offsets.
    group_memory: MemoryShare,
    member_memory: MemoryShare,
    uncommitted: UncommittedOffsets,
    names: Map<u64, String>,
    last: u64,
    last_op: u64,
    timers: TimerTable<GroupTimer>,
    /// Groups whose state is to be stored in the metadata log.
    to_store: BTreeSet<String>,
    /// The changes in the in-flight metadata log proposal, in order. Each entry is `(group id, whether the group is
    /// being removed)`.
    storing: Vec<(String, bool)>,
    /// The per-item results so far of each pending OffsetDelete or DeleteGroups request.
    partial: Map<AskId, Vec<Option<Result<(), GroupError>>>>,
    fetches: Vec<PendingOffsetFetch>,
    replies: Vec<(AskId, GroupReply)>,
    stats: GroupStats,
}

impl Coordinator {
    /// Creates a coordinator without groups.
    ///
    /// - `lease`: the length of a node's leadership lease. After a failover, members get this much extra time to send a
    ///   heartbeat.
    /// - `first_delay`: how long a group's first rebalance waits for more members.
    pub fn new(node: NodeId, lease: Duration, first_delay: Duration) -> Self {
        Self {
            node,
            lease,
            lease_until: None,
            first_delay,
            session_min: SESSION_TIMEOUT_MIN,
            session_max: SESSION_TIMEOUT_MAX,
            offsets_retention: OFFSETS_RETENTION,
            consumer_session: super::consumer::DEFAULT_SESSION_TIMEOUT,
            now: Instant::ZERO,
            wall_ms: 0,
            slots: LiteMap::new(),
            active: BTreeSet::new(),
            image: Image::default(),
            image_at: Instant::ZERO,
            slot_count: 0,
            groups: BTreeMap::new(),
            shares: BTreeMap::new(),
            group_memory: MemoryShare::default(),
            member_memory: MemoryShare::default(),
            uncommitted: UncommittedOffsets::default(),
            names: Map::default(),
            last: 0,
            last_op: 0,
            timers: TimerTable::default(),
            to_store: BTreeSet::new(),
            storing: Vec::new(),
            partial: Map::default(),
            fetches: Vec::new(),
            replies: Vec::new(),
            stats: GroupStats::default(),
        }
    }

    /// Sets the current time; call this before any other method. `wall_ms` is the wall-clock time.
    pub fn set_time(&mut self, now: Instant, wall_ms: i64) {
        (self.now, self.wall_ms) = (now, wall_ms);
    }

    /// Returns the current counts, for metrics. Iterates over all groups.
    pub fn stats(&self) -> GroupStats {
        let members = self.groups.values().map(|known| known.group.members());
        let members =
            members.chain(self.shares.values().map(shares::LiveShareGroup::members)).sum::<usize>() as u64;
        let topics = self.groups.values().flat_map(|known| known.offsets.topics());
        let offsets = topics.map(|(_, partitions)| partitions.len() as u64).sum();
        GroupStats {
            groups: (self.groups.len() + self.list_shares().count()) as u64,
            members,
            offsets,
            ..self.stats
        }
    }

    /// Returns the committed offsets of all groups, ordered by group, topic and partition.
    pub fn offsets(&self) -> impl Iterator<Item = GroupOffset> {
        let topics = self
            .groups
            .iter()
            .flat_map(|(group, known)| known.offsets.topics().map(move |topic| (group, topic)));
        topics.flat_map(|(group, (topic, partitions))| {
            let current =
                partitions.iter().filter(|(_, stored_offset)| stored_offset.is_current(&self.image, topic));
            current.map(|(&partition, stored_offset)| GroupOffset {
                group: group.clone(),
                topic: topic.clone(),
                partition,
                offset: stored_offset.committed.offset,
            })
        })
    }

    /// Applies new metadata: starts loading the offsets-topic partitions that this node now leads, and unloads those
    /// that it no longer leads.
    pub fn on_image(&mut self, draw: &mut dyn MemberIdEntropy, image: &Image) {
        let led = led_by(self.node, image.offsets_topic());
        let is_current = |index: &PartitionIndex, slot: &SlotLog<OffsetsWaiter>| {
            led.get(index) == Some(&(slot.partition, slot.epoch))
        };
        let lost: Vec<PartitionIndex> =
            self.slots.iter().filter(|(index, slot)| !is_current(index, slot)).map(|(i, _)| *i).collect();
        for index in lost {
            let mut slot = self.slots.remove(&index).expect("its index was just taken");
            self.active.remove(&index);
            self.uncommitted.unload(index);
            for commit in slot.take_all() {
                self.end(commit.group(), commit.waiter, Err(GroupError::NotCoordinator));
            }
            self.drop_groups(draw, index);
            self.drop_share_members(index);
            self.answer_fetches(index);
        }
        self.slot_count = image.offsets_topic().map_or(0, |topic| topic.partitions.len());
        for (index, (partition, epoch)) in led {
            self.slots.entry(index).or_insert_with(|| {
                tracing::debug!(
                    "coordinating the groups of __consumer_offsets-{index} in leader epoch {epoch}"
                );
                self.active.insert(index);
                SlotLog::new(partition, epoch)
            });
        }
        (self.image, self.image_at) = (image.clone(), self.now);
        if !self.slots.is_empty() {
            self.timers
                .set_at_latest(GroupTimer::Expire, self.now + EXPIRE_EVERY.min(self.offsets_retention));
        }
    }

    fn drop_groups(&mut self, draw: &mut dyn MemberIdEntropy, index: PartitionIndex) {
        let is_of_slot = |name: &&String| slot_of(name, self.slot_count) == index;
        let names: Vec<String> = self.groups.keys().filter(is_of_slot).cloned().collect();
        for name in names {
            self.refuse_waiting(draw, &name, GroupError::NotCoordinator);
            self.forget(&name);
        }
    }

    /// Fails all pending requests of a group with `error`.
    fn refuse_waiting(&mut self, draw: &mut dyn MemberIdEntropy, name: &str, error: GroupError) {
        let known = self.groups.get_mut(name).expect("the caller found it");
        known.refuse_waiting(error, &mut self.replies);
        self.with_group(draw, name, |group, cx| group.give_up(cx, error));
        self.end_removal(name, Err(error));
    }

    fn forget(&mut self, name: &str) {
        if let Some(known) = self.groups.remove(name) {
            self.group_memory.bytes -= group_bytes(name) + known.offsets.bytes();
            self.member_memory.bytes -= known.member_bytes;
            self.names.remove(&known.no);
            self.timers.cancel(GroupTimer::Group(known.no));
            self.to_store.remove(name);
        }
    }

    fn commit(
        &mut self,
        group: &str,
        changes: Vec<OffsetChange>,
        waiter: OffsetsWaiter,
        txn: Option<TxnRole>,
    ) {
        if changes.is_empty() {
            return self.end(group, waiter, Ok(()));
        }
        let index = slot_of(group, self.slot_count);
        match self.slots.get_mut(&index) {
            Some(slot) => {
                slot.commit(SlotWrite { changes, waiter, txn });
                self.active.insert(index);
            }
            None => self.end(group, waiter, Err(GroupError::NotCoordinator)),
        }
    }

    /// Runs `call` on a group, then updates the group's timer and queues its state for storing if needed.
    fn with_group<T>(
        &mut self,
        draw: &mut dyn MemberIdEntropy,
        name: &str,
        call: impl FnOnce(&mut LiveGroup, &mut Cx<'_>) -> T,
    ) -> Option<T> {
        let known = self.groups.get_mut(name)?;
        let mut cx = Cx {
            now: self.now,
            wall_ms: self.wall_ms,
            first_delay: self.first_delay,
            consumer_session: self.image.times_of_group(name, "consumer", self.consumer_session).1,
            image: &self.image,
            draw,
            replies: &mut self.replies,
            after_store: &mut known.after_store,
        };
        let (generation, kind) = (known.group.generation(), known.group.kind());
        let result = call(&mut known.group, &mut cx);
        self.stats.rebalances += u64::from(known.group.generation() != generation);
        self.member_memory.bytes -= std::mem::replace(&mut known.member_bytes, known.group.member_bytes());
        self.member_memory.bytes += known.member_bytes;
        if known.group.kind() != kind {
            known.on_converted();
        }
        match known.group.due() {
            Some(at) => self.timers.set(GroupTimer::Group(known.no), at),
            None => self.timers.cancel(GroupTimer::Group(known.no)),
        }
        if known.is_storing {
            return Some(result);
        }
        if known.group.has_pending_update() {
            self.to_store.insert(name.to_owned());
        } else {
            self.replies.append(&mut known.after_store);
        }
        Some(result)
    }

    fn add_group(&mut self, name: &str, group: LiveGroup, offsets: OffsetTable) {
        self.last += 1;
        self.names.insert(self.last, name.to_owned());
        let known = GroupEntry::new(self.last, group, offsets);
        if let Some(at) = known.group.due() {
            self.timers.set(GroupTimer::Group(known.no), at);
        }
        self.group_memory.bytes += group_bytes(name) + known.offsets.bytes();
        self.member_memory.bytes += known.member_bytes;
        self.groups.insert(name.to_owned(), Box::new(known));
    }

    /// Checks that this node coordinates the group and has loaded the group's committed offsets.
    fn check(&self, group: &str) -> Result<(), GroupError> {
        let slot = self.image.slot_of_group(group).ok_or(GroupError::NotCoordinator)?;
        match self.slots.get(&slot.partition.index) {
            Some(slot) if slot.is_ready() => Ok(()),
            Some(_) => Err(GroupError::Loading),
            None => Err(GroupError::NotCoordinator),
        }
    }

    /// Handles a request; the reply may come later. `leads` tells whether this node may act as a leader. It is false if
    /// the node's leadership lease has expired or the node is stopping.
    pub fn handle(&mut self, draw: &mut dyn MemberIdEntropy, ask: AskId, request: GroupRequest, leads: bool) {
        // Only commits and their administration may be about a group without a name, as in Kafka.
        let check = |this: &Self, group: &str| {
            if leads { this.check(group) } else { Err(GroupError::NotCoordinator) }
        };
        let named = |this: &Self, group: &str| {
            if group.is_empty() { Err(GroupError::InvalidGroup) } else { check(this, group) }
        };
        let requires_stable = matches!(request, GroupRequest::FetchStableOffsets(_));
        let reply = match request {
            // As in Kafka, any node can tell that a session timeout is out of range.
            GroupRequest::Join(join)
                if !join.group.is_empty()
                    && !has_valid_session(&join, self.session_min..=self.session_max) =>
            {
                let refused = JoinRefused { error: GroupError::InvalidSessionTimeout, member: join.member };
                GroupReply::Join(Err(refused))
            }
            GroupRequest::Join(join) => {
                match named(self, &join.group).and_then(|()| self.validate_join(&join)) {
                    Ok(()) => {
                        let name = join.group.clone();
                        self.with_group(draw, &name, |group, cx| group.join(cx, ask, *join));
                        return;
                    }
                    Err(error) => GroupReply::Join(Err(JoinRefused { error, member: join.member })),
                }
            }
            GroupRequest::Sync(sync) => match named(self, &sync.caller.group) {
                Ok(()) => {
                    let name = sync.caller.group.clone();
                    if self.with_group(draw, &name, |group, cx| group.sync(cx, ask, *sync)).is_some() {
                        return;
                    }
                    GroupReply::Sync(Err(GroupError::UnknownMember))
                }
                Err(error) => GroupReply::Sync(Err(error)),
            },
            GroupRequest::Heartbeat(caller) => GroupReply::Heartbeat(match named(self, &caller.group) {
                Ok(()) | Err(GroupError::Loading) => self.heartbeat(&caller),
                Err(error) => Err(error),
            }),
            GroupRequest::ConsumerHeartbeat(mut beat) => {
                match named(self, &beat.group).and_then(|()| self.admit_heartbeat(&beat)) {
                    Ok(()) => {
                        let name = beat.group.clone();
                        if beat.member.is_empty() {
                            beat.member = new_id(draw, &beat.client_id);
                        }
                        self.with_group(draw, &name, |group, cx| group.consumer_heartbeat(cx, ask, &beat));
                        return;
                    }
                    Err(error) => GroupReply::ConsumerHeartbeat(Err(error)),
                }
            }
            GroupRequest::Leave { group, members } => GroupReply::Leave(named(self, &group).map(|()| {
                let leave = |group: &mut LiveGroup, cx: &mut Cx<'_>| {
                    members.iter().map(|member| group.leave(cx, member)).collect()
                };
                let unknown = || members.iter().map(|_| Err(GroupError::UnknownMember)).collect();
                self.with_group(draw, &group, leave).unwrap_or_else(unknown)
            })),
            GroupRequest::CommitOffsets(mut commit) if copied::is_copied(&commit) => {
                match check(self, &commit.caller.group).and_then(|()| self.sift_copied(&mut commit)) {
                    Ok(()) if !commit.topics.is_empty() => return self.commit_offsets(ask, commit, None),
                    outcome => GroupReply::CommitOffsets(outcome),
                }
            }
            GroupRequest::CommitOffsets(commit) => {
                let checked = check(self, &commit.caller.group).and_then(|()| self.may_commit(&commit));
                match checked {
                    Ok(()) => return self.commit_offsets(ask, commit, None),
                    Err(error) => GroupReply::CommitOffsets(Err(error)),
                }
            }
            GroupRequest::FetchOffsets(fetch) | GroupRequest::FetchStableOffsets(fetch) => {
                match self.check_fetch(&fetch.group, leads).and_then(|()| self.may_fetch(&fetch)) {
                    Ok(()) => {
                        let index = slot_of(&fetch.group, self.slot_count);
                        let after = self.slots[&index].ends_of(&fetch.group);
                        self.fetches.push(PendingOffsetFetch { ask, index, after, fetch, requires_stable });
                        return self.answer_fetches(index);
                    }
                    Err(error) => GroupReply::FetchOffsets(Err(error)),
                }
            }
            GroupRequest::DeleteOffsets { group, topics } => {
                match named(self, &group).and_then(|()| self.delete_offsets(ask, &group, topics)) {
                    Ok(()) => return,
                    Err(error) => GroupReply::DeleteOffsets(Err(error)),
                }
            }
            GroupRequest::List(filter) => GroupReply::List(self.list(&filter)),
            GroupRequest::Describe { groups } => {
                let describe = |group: &String| {
                    let described = |()| self.groups.get(group).and_then(|known| known.group.describe());
                    let dead =
                        || ClassicGroupDescription { state: "Dead", ..ClassicGroupDescription::default() };
                    check(self, group).map(|()| described(()).unwrap_or_else(dead))
                };
                GroupReply::Describe(groups.iter().map(describe).collect())
            }
            GroupRequest::DescribeConsumers { groups } => {
                let describe = |group: &String| {
                    named(self, group)?;
                    let known = self.groups.get(group).and_then(|known| known.group.describe_consumers());
                    known.ok_or(GroupError::UnknownGroup)
                };
                GroupReply::DescribeConsumers(groups.iter().map(describe).collect())
            }
            GroupRequest::ShareHeartbeat(beat) => GroupReply::ConsumerHeartbeat(
                named(self, &beat.group).and_then(|()| self.share_heartbeat(*beat)),
            ),
            GroupRequest::DescribeShares { groups } => {
                let describe = |group: &String| named(self, group).and_then(|()| self.describe_share(group));
                GroupReply::DescribeConsumers(groups.iter().map(describe).collect())
            }
            GroupRequest::Delete { groups } => return self.delete(ask, &groups, leads),
        };
        self.replies.push((ask, reply));
    }

    /// Validates a JoinGroup request, and creates the group if this is its first member.
    fn validate_join(&mut self, join: &Join) -> Result<(), GroupError> {
        if join.protocols.len() > PROTOCOLS_MAX || self.is_share_group(&join.group) {
            return Err(GroupError::InconsistentProtocol);
        }
        if join.member.is_empty() {
            self.admit_member(&join.group)?;
        }
        if let Some(known) = self.groups.get(&join.group) {
            // Some clients give up a Join that finds no coordinator, and repeat this one.
            return if known.is_being_removed { Err(GroupError::Rebalancing) } else { Ok(()) };
        }
        if !join.member.is_empty() {
            return Err(GroupError::UnknownMember);
        }
        self.add_group(&join.group, LiveGroup::default(), OffsetTable::default());
        Ok(())
    }

    /// Validates a ConsumerGroupHeartbeat request, and creates the group if this is its first member.
    fn admit_heartbeat(&mut self, beat: &ConsumerHeartbeat) -> Result<(), GroupError> {
        if beat.pattern.as_ref().is_some_and(|pattern| !is_pattern(pattern)) {
            return Err(GroupError::InvalidPattern);
        }
        if self.is_share_group(&beat.group) {
            return Err(GroupError::UnknownGroup);
        }
        if beat.epoch == 0 {
            self.admit_member(&beat.group)?;
        }
        match self.groups.get(&beat.group) {
            Some(known) if known.is_being_removed => Err(GroupError::NotAvailable),
            Some(_) => Ok(()),
            None if beat.epoch != 0 => Err(GroupError::UnknownGroup),
            None => {
                self.add_group(&beat.group, LiveGroup::default(), OffsetTable::default());
                Ok(())
            }
        }
    }

    fn may_fetch(&self, fetch: &FetchOffsets) -> Result<(), GroupError> {
        match (&fetch.member, self.groups.get(&fetch.group)) {
            (Some((member, epoch)), Some(known)) => known.group.check_fetch(member, *epoch),
            _ => Ok(()),
        }
    }

    fn may_commit(&self, commit: &CommitOffsets) -> Result<(), GroupError> {
        match self.groups.get(&commit.caller.group) {
            Some(known) if known.is_being_removed => Err(GroupError::NotAvailable),
            Some(known) => known.group.check_commit(&self.image, commit),
            None if self.is_share_group(&commit.caller.group) => Err(GroupError::UnknownGroup),
            None if commit.caller.generation < 0 => Ok(()),
            None if commit.knows_missing_groups => Err(GroupError::UnknownGroup),
            None => Err(GroupError::IllegalGeneration),
        }
    }

    fn commit_offsets(&mut self, ask: AskId, commit: CommitOffsets, txn: Option<TxnRole>) {
        if let Err(error) = self.admit_commit(&commit) {
            return self.replies.push((ask, GroupReply::CommitOffsets(Err(error))));
        }
        let Caller { group, member, .. } = commit.caller;
        if let Some(LiveGroup::Classic(classic)) = self.groups.get_mut(&group).map(|known| &mut known.group) {
            classic.on_commit(self.now, &member);
        }
        let at_ms = self.wall_ms;
        let (mut changes, mut bytes) = (Vec::new(), 0);
        for (topic, partitions) in commit.topics {
            let topic_id = self.image.topic(&topic).map(|topic| topic.id);
            for (partition, committed) in partitions {
                let new = Some(StoredOffset { committed, at_ms, topic_id });
                let change = OffsetChange { group: group.clone(), topic: topic.clone(), partition, new };
                bytes += change.bytes_max();
                if bytes > COMMIT_BYTES_MAX {
                    return self
                        .replies
                        .push((ask, GroupReply::CommitOffsets(Err(GroupError::CommitTooLarge))));
                }
                changes.push(change);
            }
        }
        self.commit(&group, changes, OffsetsWaiter::Commit(ask, self.now), txn);
    }

    /// Answers the waiting OffsetFetch requests for partition `index` of the offsets topic. A request is answered only
    /// if the commits that preceded it have completed. If this node no longer leads the partition, all of the
    /// partition's waiting requests fail.
    fn answer_fetches(&mut self, index: PartitionIndex) {
        let state = self.slots.get(&index).map(|slot| (slot.finished_writes, slot.is_ready()));
        let is_due =
            |f: &PendingOffsetFetch| f.index == index && state.is_none_or(|(ended, _)| f.after <= ended);
        let (due, left) = std::mem::take(&mut self.fetches).into_iter().partition(is_due);
        self.fetches = left;
        for PendingOffsetFetch { ask, fetch, requires_stable, .. } in due {
            let reply = match state {
                Some((_, true)) => self.fetched(&fetch, requires_stable),
                Some((_, false)) => GroupReply::FetchOffsets(Err(GroupError::Loading)),
                None => GroupReply::FetchOffsets(Err(GroupError::NotCoordinator)),
            };
            self.replies.push((ask, reply));
        }
    }

    fn list(&self, filter: &ListFilter) -> Result<Vec<GroupListEntry>, GroupError> {
        if self.slots.values().any(|slot| !slot.is_ready()) {
            return Err(GroupError::Loading);
        }
        let is_wanted = |wanted: &[String], name: &str| {
            wanted.is_empty() || wanted.iter().any(|wanted| wanted.eq_ignore_ascii_case(name))
        };
        let listed = self.groups.iter().map(|(name, known)| GroupListEntry {
            group: name.clone(),
            kind: known.group.kind(),
            protocol_type: known.group.protocol_type().to_owned(),
            state: known.group.state(),
        });
        let all = listed
            .chain(self.list_shares())
            .filter(|l| is_wanted(&filter.states, l.state) && is_wanted(&filter.types, l.kind));
        Ok(all.collect())
    }

    /// Tells `waiter` the result of the append that it was waiting for.
    fn end(&mut self, group: &str, waiter: OffsetsWaiter, result: Result<(), GroupError>) {
        match waiter {
            OffsetsWaiter::Commit(ask, since) => {
                self.stats.commit_times.record(self.now.since(since));
                self.replies.push((ask, GroupReply::CommitOffsets(result)));
            }
            OffsetsWaiter::Delete(ask) => {
                let results = self.partial.remove(&ask).unwrap_or_default().into_iter().flatten().collect();
                self.replies.push((ask, GroupReply::DeleteOffsets(result.map(|()| results))));
            }
            OffsetsWaiter::Remove if result.is_ok() => {
                if let Some(known) = self.groups.get_mut(group) {
                    known.are_offsets_deleted = true;
                }
                self.to_store.insert(group.to_owned());
            }
            OffsetsWaiter::Remove => self.end_removal(group, result),
            OffsetsWaiter::Marker(ask) => self.replies.push((ask, GroupReply::CommitOffsets(result))),
            OffsetsWaiter::Nobody => {}
        }
    }

    fn apply(&mut self, change: OffsetChange) {
        let OffsetChange { group, topic, partition, new } = change;
        if let Some(known) = self.groups.get_mut(&group) {
            self.group_memory.bytes -= known.offsets.bytes();
            known.offsets.put(&topic, partition, new);
            self.group_memory.bytes += known.offsets.bytes();
            // Until it is compacted, the log that is being loaded also has the commits and tombstones of deleted groups.
            let is_loading =
                || self.slots.get(&slot_of(&group, self.slot_count)).is_some_and(|slot| !slot.was_loaded());
            if known.offsets.is_empty() && is_loading() {
                self.forget(&group);
            }
        } else if new.is_some() {
            let mut offsets = OffsetTable::default();
            offsets.put(&topic, partition, new);
            self.add_group(&group, LiveGroup::default(), offsets);
        }
    }

    /// Handles a shard's response to operation `number`.
    pub fn on_answer(&mut self, number: u64, answer: Answer) {
        let (index, has_lease) = (index_of(number), self.has_lease());
        let Some(slot) = self.slots.get_mut(&index) else { return };
        let heard = slot.on_answer(self.now, number, answer);
        if slot.due().is_some() {
            self.active.insert(index);
        }
        match heard {
            SlotOutcome::Nothing if has_lease => {}
            // The node may be cut off, and then the slot makes no progress until the outage ends.
            SlotOutcome::Nothing => {
                for commit in slot.abandon() {
                    self.stats.commits_failed += 1;
                    self.end(commit.group(), commit.waiter, Err(GroupError::NotCoordinator));
                }
            }
            SlotOutcome::Read { changes, is_first, read_back } => {
                changes.into_iter().for_each(|logged| self.replay(index, logged));
                for commit in read_back {
                    self.stats.commits += commit.changes.len() as u64;
                    self.end(commit.group(), commit.waiter, Ok(()));
                }
                if is_first {
                    self.take_over(index);
                }
            }
            SlotOutcome::Appended(commits) => {
                for SlotWrite { changes, waiter, .. } in commits {
                    self.stats.commits += changes.len() as u64;
                    let group = changes[0].group.clone();
                    changes
                        .into_iter()
                        .for_each(|change| self.replay(index, CoordinatorLogItem::Plain(change)));
                    self.end(&group, waiter, Ok(()));
                }
            }
            SlotOutcome::Failed(commits) => {
                for commit in commits {
                    self.stats.commits_failed += 1;
                    self.end(commit.group(), commit.waiter, Err(GroupError::NotAvailable));
                }
            }
        }
        self.answer_fetches(index);
    }

    /// Restores the groups that map to a newly loaded partition of the offsets topic. Members keep their assignments;
    /// session timeouts restart.
    fn take_over(&mut self, index: PartitionIndex) {
        // Replaying the commits and tombstones of a deleted group leaves it without offsets.
        let is_deleted = |name: &str, known: &GroupEntry| {
            slot_of(name, self.slot_count) == index && known.group.is_empty() && known.offsets.is_empty()
        };
        let deleted: Vec<String> = self
            .groups
            .iter()
            .filter(|(name, known)| is_deleted(name, known))
            .map(|(name, _)| name.clone())
            .collect();
        deleted.iter().for_each(|name| self.forget(name));
        let stored: Vec<(String, StoredGroup)> = self
            .image
            .groups()
            .filter(|(name, _)| slot_of(name, self.slot_count) == index)
            .map(|(name, stored)| (name.to_string(), StoredGroup::clone(stored)))
            .collect();
        for (name, stored) in stored {
            if self.groups.get(&name).is_some_and(|known| !known.group.is_empty()) {
                continue;
            }
            // The last coordinator may go on to confirm sessions until its lease is over.
            let (_, session) = self.image.times_of_group(&name, "consumer", self.consumer_session);
            self.replace_group(&name, LiveGroup::restored(self.now + self.lease, session, &stored));
        }
        let names = self.groups.keys().filter(|name| slot_of(name, self.slot_count) == index);
        names.cloned().collect::<Vec<_>>().iter().for_each(|name| self.remove_orphans(name));
    }

    /// Replaces the members of a group, and keeps its offsets.
    fn replace_group(&mut self, name: &str, group: LiveGroup) {
        let offsets =
            self.groups.get_mut(name).map(|known| std::mem::take(&mut known.offsets)).unwrap_or_default();
        self.group_memory.bytes -= offsets.bytes();
        self.forget(name);
        self.add_group(name, group, offsets);
    }

    /// Returns the next shard operation as `(operation number, partition, operation)`.
    pub fn poll_op(&mut self) -> Option<(u64, PartitionId, Op)> {
        let number = (self.last_op + 1) * SLOT_NUMBERS;
        let (index, partition, op) = self.active.iter().find_map(|index| {
            let slot = self.slots.get_mut(index).expect("only slots of this node are active");
            let op = slot.poll_op(self.now, self.wall_ms, number + u64::from(index.0))?;
            Some((*index, slot.partition, op))
        })?;
        self.active.remove(&index);
        self.last_op += 1;
        Some((number + u64::from(index.0), partition, op))
    }

    /// Removes and returns the queued replies, oldest first.
    pub fn take_replies(&mut self) -> Vec<(AskId, GroupReply)> {
        std::mem::take(&mut self.replies)
    }

    /// Returns the next time to call [`Self::on_timeout`] and [`Self::poll_op`]; `None` if nothing is scheduled.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let slots = self.active.iter().filter_map(|index| self.slots[index].due());
        let replies = (!self.replies.is_empty()).then_some(self.now);
        slots.chain(self.timers.next().filter(|_| self.has_lease())).chain(replies).min()
    }

    /// Fires the timers that are due: session and rebalance timeouts, and the expiry of offsets and groups.
    pub fn on_timeout(&mut self, draw: &mut dyn MemberIdEntropy) {
        while self.has_lease()
            && let Some(timer) = self.timers.pop_due(self.now)
        {
            match timer {
                GroupTimer::Group(no) => {
                    let Some(name) = self.names.get(&no).cloned() else { continue };
                    let expired = self.with_group(draw, &name, LiveGroup::on_timeout).unwrap_or_default();
                    self.stats.expired += expired.len() as u64;
                    for member in expired {
                        tracing::info!(
                            "group {name}: member {member} is taken for dead; it did not answer in time"
                        );
                    }
                }
                GroupTimer::Shares => self.expire_share_members(),
                GroupTimer::Expire => {
                    self.expire();
                    self.timers.set(GroupTimer::Expire, self.now + EXPIRE_EVERY.min(self.offsets_retention));
                }
            }
        }
    }
}
