//! One group of the consumer protocol (KIP-848): the coordinator assigns partitions, and members
//! reconcile independently.
//!
//! This module is pure. Members only send heartbeats. The group epoch is bumped when members, subscriptions or topic
//! partitions change. The next heartbeat from any member then triggers the computation of a new target assignment. Each
//! member reconciles through its heartbeats: it revokes the partitions outside its target, then receives new partitions
//! once they are free. So a partition never has two owners, and members with unchanged assignments keep consuming.
//! State is stored in the metadata log before it is sent to a member.
//!
//! `assign.rs` computes targets, and `topics.rs` looks up subscriptions. `names.rs` shares equal subscriptions.
//! `reports.rs` tracks the partitions that members report as owned.
//! `classic.rs` supports members that use the classic protocol, and `convert.rs` converts a
//! whole group between the protocols.

mod assign;
mod classic;
pub(crate) mod convert;
mod names;
mod reports;
mod topics;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::TopicId;
use highwater_shards::time::Instant;

use self::assign::{AssignorMember, assign};
use self::names::SubscribedNames;
use self::reports::{UnreportedPartitions, each};
use self::topics::{MemberSubscription, SubscribedTopics, TopicPermissions};
pub use self::topics::{compile, is_pattern};
use super::members::MemberTable;
use super::{AskId, Cx};
use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::GROUP_BYTES_MAX;
use highwater_metadata::groups::consumer::{
    AWAY, Assigned, Assignor, ConsumerGroup, ConsumerMember, ConsumerUpdate, Partitions,
};
use highwater_metadata::groups::request::{
    Caller, ConsumerHeartbeat, DescribedConsumers, GroupError, GroupReply, LEAVE, MemberState,
};
use highwater_metadata::image::Image;

/// The default session timeout.
pub const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// Estimated bytes that each subscribed partition adds to the group's stored state. Used to check the group size limit.
const PARTITION_BYTES: usize = 20;
/// The memory that the coordinator takes for a member, beyond the member's stored state.
const MEMBER_BYTES: usize = 512;
/// The memory that the coordinator takes for a partition that a member holds.
const HELD_BYTES: usize = 160;

#[derive(Debug, Default)]
pub struct LiveConsumerGroup {
    /// The session timeout of the members that use the consumer protocol.
    session: Duration,
    epoch: i32,
    /// The group epoch for which the target assignment was computed; at most `epoch`.
    target_epoch: i32,
    /// When the group became empty, in ms since the Unix epoch.
    empty_since_ms: i64,
    members: MemberTable<LiveConsumerMember>,
    /// The current member id of each static member, by instance id.
    static_members: BTreeMap<String, String>,
    holders: OwnerCounts,
    topics: SubscribedTopics,
    unsaved: UnsavedChanges,
}

#[derive(Debug, Default)]
struct LiveConsumerMember {
    /// The member's persistent state, which is or will be stored in the metadata log.
    persistent: Arc<ConsumerMember>,
    /// The subscribed topic names. `persistent` may hold only a reference to them.
    names: Arc<SubscribedNames>,
    expires: Instant,
    /// The deadline for the member's next step in a rebalance. A member that misses the deadline is removed. The group
    /// can mix members of both protocols, and the step depends on the protocol:
    ///
    /// - A consumer-protocol member must release its revoked partitions.
    /// - A classic-protocol member must send JoinGroup or SyncGroup.
    rebalance_deadline: Option<Instant>,
    permissions: TopicPermissions,
    reports: UnreportedPartitions,
}

impl LiveConsumerMember {
    /// Whether the stored member has a reference in place of its topic names.
    fn stores_names_by_reference(&self) -> bool {
        names::referenced_digest(&self.persistent.topics).is_some()
    }

    fn subscriber<'a>(&'a self, id: &'a str) -> MemberSubscription<'a> {
        MemberSubscription {
            id,
            persistent: &self.persistent,
            names: &self.names,
            permissions: &self.permissions,
        }
    }

    fn describe(&self) -> Arc<ConsumerMember> {
        let mut persistent = self.persistent.clone();
        if self.stores_names_by_reference() {
            Arc::make_mut(&mut persistent).topics.clone_from(&self.names.all);
        }
        persistent
    }
}

/// For each partition, the number of members that own it or are revoking it. The count can exceed 1 only in a group
/// converted from the classic protocol.
#[derive(Debug, Default)]
struct OwnerCounts(BTreeMap<(TopicId, u32), u32>);

impl OwnerCounts {
    fn add(&mut self, member: &ConsumerMember) {
        for held in held(member) {
            *self.0.entry(held).or_default() += 1;
        }
    }

    fn remove(&mut self, member: &ConsumerMember) {
        for held in held(member) {
            let count = self.0.get_mut(&held).expect("it was added");
            *count -= 1;
            if *count == 0 {
                self.0.remove(&held);
            }
        }
    }

    fn is_free(&self, topic: TopicId, partition: u32) -> bool {
        !self.0.contains_key(&(topic, partition))
    }
}

fn held(member: &ConsumerMember) -> impl Iterator<Item = (TopicId, u32)> + '_ {
    let revoking = member.revoking.iter().flat_map(|(&topic, all)| all.iter().map(move |&p| (topic, p)));
    each(&member.assigned).chain(revoking)
}

/// Changes not yet stored in the metadata log.
#[derive(Debug, Default)]
struct UnsavedChanges {
    is_whole: bool,
    has_changed: bool,
    members: BTreeSet<String>,
    /// The earlier changes that are now being written to the metadata log. The other fields hold the changes made since
    /// that write began.
    storing: Option<Box<UnsavedChanges>>,
}

impl UnsavedChanges {
    fn add(&mut self, member: &str) {
        self.has_changed = true;
        if !self.members.contains(member) {
            self.members.insert(member.to_owned());
        }
    }
}

/// Returns the assigned partitions without the epochs in which they were assigned.
fn plain(assigned: &Assigned) -> Partitions {
    assigned.iter().map(|(topic, all)| (*topic, all.keys().copied().collect_tree())).collect_tree()
}

/// Whether the member has been assigned exactly its target.
fn has_target(member: &ConsumerMember) -> bool {
    member.assigned.keys().eq(member.target.keys())
        && member.assigned.values().zip(member.target.values()).all(|(all, target)| all.keys().eq(target))
}

fn overlap(some: &Partitions, others: &Partitions) -> bool {
    some.iter().any(|(topic, all)| others.get(topic).is_some_and(|others| !all.is_disjoint(others)))
}

fn is_within(some: &Partitions, assigned: &Assigned) -> bool {
    let has = |topic, partition| assigned.get(topic).is_some_and(|all| all.contains_key(partition));
    some.iter().all(|(topic, all)| all.iter().all(|partition| has(topic, partition)))
}

impl LiveConsumerGroup {
    /// Restores a group from its stored state. All session timeouts restart at `from`.
    pub fn restored(from: Instant, session: Duration, stored: &ConsumerGroup) -> Self {
        let mut group = Self {
            session,
            epoch: stored.epoch,
            target_epoch: stored.target_epoch,
            empty_since_ms: stored.since_ms,
            ..Self::default()
        };
        for ((id, persistent), names) in stored.members.iter().zip(names::resolve(stored)) {
            if let Some(instance) = &persistent.instance {
                group.static_members.insert(instance.clone(), id.clone());
            }
            group.holders.add(persistent);
            let rebalance_deadline =
                (!persistent.revoking.is_empty()).then(|| from + rebalance_timeout(persistent));
            let member = LiveConsumerMember {
                persistent: persistent.clone(),
                names,
                expires: from + session_of(persistent, session),
                rebalance_deadline,
                permissions: TopicPermissions::Unknown,
                reports: UnreportedPartitions::default(),
            };
            group.members.insert(id.clone(), member);
        }
        // The target has all partitions of all topics as they were when it was computed.
        for (&topic, all) in stored.members.values().flat_map(|persistent| &persistent.target) {
            let count = all.last().map_or(0, |last| last + 1);
            let known = group.topics.all.entry(topic).or_default();
            *known = count.max(*known);
        }
        group
    }

    /// Creates a group converted from the classic protocol, keeping its members.
    pub fn converted(cx: &Cx<'_>, from: &ConsumerGroup) -> Self {
        let mut group = Self::restored(cx.now, cx.consumer_session, from);
        group.unsaved.members = group.members.keys().cloned().collect_tree();
        (group.unsaved.is_whole, group.unsaved.has_changed) = (true, true);
        group
    }

    /// Creates an empty group. When first saved, the group replaces any stored group with the same id.
    ///
    /// `empty_since_ms` is the wall-clock time at which the group became empty.
    pub fn new(session: Duration, empty_since_ms: i64) -> Self {
        let mut group = Self { session, empty_since_ms, ..Self::default() };
        group.unsaved.is_whole = true;
        group
    }

    /// Returns the group's persistent state, in the form stored in the metadata log.
    pub fn to_persistent(&self) -> ConsumerGroup {
        let members =
            self.members.iter().map(|(id, member)| (id.clone(), member.persistent.clone())).collect_tree();
        let Self { epoch, target_epoch, empty_since_ms, .. } = *self;
        ConsumerGroup { epoch, target_epoch, since_ms: empty_since_ms, members }
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether the group is non-empty and only classic-protocol members remain.
    pub fn is_classic(&self) -> bool {
        !self.is_empty() && self.members.values().all(|member| member.persistent.classic.is_some())
    }

    pub fn state(&self) -> &'static str {
        if self.is_empty() {
            "Empty"
        } else if self.epoch > self.target_epoch {
            "Assigning"
        } else if self.members.values().all(|member| self.is_settled(&member.persistent)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    pub fn empty_since_ms(&self) -> i64 {
        self.empty_since_ms
    }

    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    pub fn describe(&self) -> DescribedConsumers {
        DescribedConsumers {
            state: self.state(),
            epoch: self.epoch,
            target_epoch: self.target_epoch,
            assignor: self.assignor(),
            members: self.members.iter().map(|(id, member)| (id.clone(), member.describe())).collect(),
        }
    }

    /// Returns the names of all topics to which members are subscribed.
    pub fn subscribed(&self, image: &Image) -> BTreeSet<String> {
        let named = self.distinct_names().flat_map(|names| names.all.iter().cloned());
        let found = self.topics.all.keys().filter_map(|&id| image.topic_by_id(id));
        named.chain(found.map(|topic| topic.name.to_string())).collect_tree()
    }

    /// Whether the member has reached the target epoch and owns exactly its target assignment.
    fn is_settled(&self, persistent: &ConsumerMember) -> bool {
        persistent.epoch == self.target_epoch && persistent.revoking.is_empty() && has_target(persistent)
    }

    /// Returns the assignor that most members request.
    fn assignor(&self) -> Assignor {
        let votes =
            |assignor| self.members.values().filter(|m| m.persistent.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    pub fn heartbeat(&mut self, cx: &mut Cx<'_>, ask: AskId, beat: &ConsumerHeartbeat) {
        match self.try_heartbeat(cx, beat) {
            Ok(state) => cx.after_store.push((ask, GroupReply::ConsumerHeartbeat(Ok(state)))),
            Err(error) => cx.replies.push((ask, GroupReply::ConsumerHeartbeat(Err(error)))),
        }
    }

    fn try_heartbeat(&mut self, cx: &Cx<'_>, beat: &ConsumerHeartbeat) -> Result<MemberState, GroupError> {
        if matches!(beat.epoch, LEAVE | AWAY) {
            return self.leave(cx, beat);
        }
        self.admit(beat)?;
        let id = &beat.member;
        let member = self.members.get_mut(id).expect("it was admitted");
        let before = member.persistent.clone();
        let permissions = beat.subject.clone().map_or(TopicPermissions::All, TopicPermissions::Of);
        if permissions != member.permissions && !before.pattern.is_empty() {
            self.topics.invalidate();
        }
        member.permissions = permissions;
        if beat.epoch == 0 {
            member.reports = UnreportedPartitions::default();
        } else if let Some(owned) = &beat.owned {
            member.reports.on_report(&before.assigned, owned);
        }
        let mut new = ConsumerMember::clone(&before);
        new.client_id.clone_from(&beat.client_id);
        new.client_host.clone_from(&beat.client_host);
        new.classic = None;
        if let Some(rack) = &beat.rack {
            new.rack = Some(rack.clone());
        }
        if let Some(timeout_ms) = beat.rebalance_timeout_ms {
            new.rebalance_timeout_ms = timeout_ms;
        }
        if let Some(pattern) = &beat.pattern {
            new.pattern.clone_from(pattern);
        }
        if let Some(assignor) = beat.assignor {
            new.assignor = Some(assignor);
        }
        self.update(cx, id, new, beat.topics.clone(), beat.owned.as_ref());
        let member = self.members.get_mut(id).expect("it was just updated");
        // The group's settings may have changed.
        self.session = cx.consumer_session;
        member.expires = cx.now + self.session;
        let persistent = &member.persistent;
        let has_subscription = beat.topics.is_some() || beat.pattern.is_some();
        let is_whole = beat.rebalance_timeout_ms.is_some() && has_subscription && beat.owned.is_some();
        let has_changed = !each(&before.assigned).eq(each(&persistent.assigned));
        let is_told =
            beat.epoch == 0 || is_whole || has_changed || member.reports.is_behind(&persistent.revoking);
        Ok(MemberState {
            member: id.clone(),
            epoch: persistent.epoch,
            assigned: is_told.then(|| plain(&persistent.assigned)),
            heartbeat_interval: cx.image.times_of_group(&beat.group, "consumer", self.session).0,
        })
    }

    /// Validates the heartbeat's member id and member epoch. If the heartbeat is a join, adds the sender to the group.
    fn admit(&mut self, beat: &ConsumerHeartbeat) -> Result<(), GroupError> {
        let joins = beat.epoch == 0;
        if let Some(instance) = &beat.instance {
            match self.static_members.get(instance) {
                Some(known) if *known == beat.member => {}
                Some(_) if !joins || self.members.contains_key(&beat.member) => {
                    return Err(GroupError::FencedInstance);
                }
                Some(known) => {
                    let persistent = &self.members[known].persistent;
                    if persistent.epoch != AWAY && persistent.classic.is_none() {
                        return Err(GroupError::UnreleasedInstance);
                    }
                    let known = known.clone();
                    self.replace(&known, &beat.member);
                    return Ok(());
                }
                None if !joins => return Err(GroupError::UnknownMember),
                None => {}
            }
        }
        let Some(member) = self.members.get(&beat.member) else {
            if !joins {
                return Err(GroupError::UnknownMember);
            }
            return self.add(&beat.member, beat.instance.as_ref());
        };
        let persistent = &member.persistent;
        // The answer that told the member of its epoch may have been lost.
        let has_missed_one = beat.epoch == persistent.previous_epoch
            && beat.owned.as_ref().is_some_and(|owned| is_within(owned, &persistent.assigned));
        if joins || beat.epoch == persistent.epoch || beat.epoch < persistent.epoch && has_missed_one {
            Ok(())
        } else {
            Err(GroupError::FencedEpoch)
        }
    }

    /// Estimates the encoded length of the stored group, in bytes.
    fn weight(&self) -> usize {
        let members = self.members.values().map(|member| member.persistent.weight()).sum::<usize>();
        let partitions = self.topics.all.values().map(|&count| count as usize).sum::<usize>();
        members + partitions * PARTITION_BYTES
    }

    /// Estimates the memory that the members take beyond their stored state, in bytes.
    pub fn member_bytes(&self) -> usize {
        let names = self.distinct_names().map(|names| 2 * names.weight).sum::<usize>();
        names + self.members.len() * MEMBER_BYTES + self.holders.0.len() * HELD_BYTES
    }

    fn add(&mut self, id: &str, instance: Option<&String>) -> Result<(), GroupError> {
        if self.weight() > GROUP_BYTES_MAX {
            return Err(GroupError::GroupFull);
        }
        if let Some(instance) = instance {
            self.static_members.insert(instance.clone(), id.to_owned());
        }
        let persistent = ConsumerMember { instance: instance.cloned(), ..ConsumerMember::default() };
        self.members.insert(
            id.to_owned(),
            LiveConsumerMember { persistent: Arc::new(persistent), ..LiveConsumerMember::default() },
        );
        self.unsaved.add(id);
        Ok(())
    }

    /// Moves a restarted static member to its new member id. The member keeps its partitions.
    fn replace(&mut self, old: &str, new: &str) {
        let mut member = self.members.remove(old).expect("a static id names a member");
        let persistent = Arc::make_mut(&mut member.persistent);
        (persistent.epoch, persistent.previous_epoch) = (0, 0);
        member.rebalance_deadline = None;
        self.static_members.insert(persistent.instance.clone().expect("it is static"), new.to_owned());
        self.members.insert(new.to_owned(), member);
        self.unsaved.add(old);
        self.unsaved.add(new);
    }

    /// Updates a member, bumps the group epoch if subscriptions or topics changed, and reconciles the member towards
    /// its target. `topics` are the names that the member subscribes to, and `owned` lists the partitions that it
    /// reported owning. Each is `None` if the member did not send it.
    fn update(
        &mut self,
        cx: &Cx<'_>,
        id: &str,
        new: ConsumerMember,
        topics: Option<BTreeSet<String>>,
        owned: Option<&Partitions>,
    ) {
        let member = self.members.get_mut(id).expect("the caller found or added it");
        let is_new_pattern = new.pattern != member.persistent.pattern;
        if new != *member.persistent {
            member.persistent = Arc::new(new);
            self.unsaved.add(id);
        }
        let are_new_topics = topics.is_some_and(|topics| self.subscribe(id, topics));
        let mut has_changed = are_new_topics || is_new_pattern || self.epoch == 0;
        if has_changed || self.topics.is_stale(cx.image) {
            let members = self.members.iter().map(|(id, member)| member.subscriber(id));
            has_changed |= self.topics.look_up(cx.now, cx.image, members);
        }
        if has_changed {
            self.begin_epoch();
        }
        if self.epoch > self.target_epoch {
            self.set_targets(cx.image);
        }
        self.reconcile(cx, id, owned);
        if self.unsaved.has_changed {
            self.deduplicate_names();
        }
    }

    fn begin_epoch(&mut self) {
        self.epoch = self.epoch.saturating_add(1);
        self.unsaved.has_changed = true;
    }

    fn set_targets(&mut self, image: &Image) {
        let subscribers = self.members.iter().map(|(id, member)| member.subscriber(id));
        let topics = self.topics.of_each(image, subscribers.clone());
        let candidates =
            subscribers.zip(topics).map(|(MemberSubscription { id, persistent, .. }, topics)| {
                AssignorMember {
                    id,
                    instance: persistent.instance.as_deref(),
                    topics,
                    target: persistent.target.clone(),
                }
            });
        let targets = assign(self.assignor(), candidates.collect(), &self.topics.all);
        for ((id, member), target) in self.members.iter_mut().zip(targets) {
            if member.persistent.target != target {
                Arc::make_mut(&mut member.persistent).target = target;
                self.unsaved.add(id);
            }
        }
        self.target_epoch = self.epoch;
        self.unsaved.has_changed = true;
    }

    /// Moves a member towards its target assignment. The member must first give up the partitions outside its target.
    /// After that, it gets the target partitions that no other member holds.
    fn reconcile(&mut self, cx: &Cx<'_>, id: &str, owned: Option<&Partitions>) {
        let member = self.members.get_mut(id).expect("the caller found it");
        let persistent = &member.persistent;
        let has_given_up = |partitions: &Partitions| owned.is_some_and(|owned| !overlap(owned, partitions));
        let mut epoch = persistent.epoch;
        if !persistent.revoking.is_empty() {
            if !has_given_up(&persistent.revoking) {
                return;
            }
            epoch = (epoch + 1).min(self.target_epoch);
        } else if epoch == self.target_epoch && has_target(persistent) {
            return;
        }
        self.holders.remove(persistent);
        let (mut assigned, mut revoking) = (Assigned::new(), Partitions::new());
        for (&topic, all) in &persistent.assigned {
            let target = persistent.target.get(&topic);
            for (&partition, &since) in all {
                if target.is_some_and(|target| target.contains(&partition)) {
                    assigned.entry(topic).or_default().insert(partition, since);
                } else {
                    revoking.entry(topic).or_default().insert(partition);
                }
            }
        }
        let deadline = cx.now + rebalance_timeout(persistent);
        let subscriber =
            MemberSubscription { id, persistent, names: &member.names, permissions: &member.permissions };
        let topics = LazyCell::new(|| self.topics.of(cx.image, subscriber));
        if member.reports.must_delay_revocation(cx.now, deadline, &revoking, |topic| topics.contains(topic)) {
            (assigned, revoking) = (persistent.assigned.clone(), Partitions::new());
        } else if revoking.is_empty() || has_given_up(&revoking) {
            revoking.clear();
            epoch = self.target_epoch;
            for (&topic, all) in &persistent.target {
                let has =
                    |partition: &u32| assigned.get(&topic).is_some_and(|all| all.contains_key(partition));
                let is_free = |partition: &u32| !has(partition) && self.holders.is_free(topic, *partition);
                let free: Vec<u32> = all.iter().copied().filter(is_free).collect();
                if !free.is_empty() {
                    assigned.entry(topic).or_default().extend(free.into_iter().map(|p| (p, epoch)));
                }
            }
        }
        let is_classic = persistent.classic.is_some();
        if (epoch, &assigned, &revoking) != (persistent.epoch, &persistent.assigned, &persistent.revoking) {
            member.reports.on_assignment(&persistent.assigned, &assigned);
            let persistent = Arc::make_mut(&mut member.persistent);
            persistent.previous_epoch = persistent.epoch;
            (persistent.epoch, persistent.assigned, persistent.revoking) = (epoch, assigned, revoking);
            self.unsaved.add(id);
            if !is_classic {
                member.rebalance_deadline = (!persistent.revoking.is_empty()).then_some(deadline);
            }
        }
        self.holders.add(&member.persistent);
    }

    fn leave(&mut self, cx: &Cx<'_>, beat: &ConsumerHeartbeat) -> Result<MemberState, GroupError> {
        if let Some(instance) = &beat.instance {
            let known = self.static_members.get(instance).ok_or(GroupError::UnknownMember)?;
            if *known != beat.member {
                return Err(GroupError::FencedInstance);
            }
        }
        let member = self.members.get_mut(&beat.member).ok_or(GroupError::UnknownMember)?;
        if beat.epoch == AWAY {
            self.holders.remove(&member.persistent);
            let persistent = Arc::make_mut(&mut member.persistent);
            persistent.epoch = AWAY;
            persistent.revoking.clear();
            member.rebalance_deadline = None;
            self.holders.add(&member.persistent);
            self.unsaved.add(&beat.member);
        } else {
            self.remove(cx, std::slice::from_ref(&beat.member));
        }
        Ok(MemberState { member: beat.member.clone(), epoch: beat.epoch, ..MemberState::default() })
    }

    /// Removes members. `ids` are in ascending order.
    fn remove(&mut self, cx: &Cx<'_>, ids: &[String]) {
        for id in ids {
            let member = self.members.get(id).expect("the caller found it");
            self.holders.remove(&member.persistent);
            if let Some(instance) = &member.persistent.instance {
                self.static_members.remove(instance);
            }
            self.unsaved.add(id);
            self.begin_epoch();
        }
        self.members.retain(&mut |id, _| ids.binary_search(id).is_err());
        self.deduplicate_names();
        if self.members.is_empty() {
            self.empty_since_ms = cx.wall_ms;
        }
    }

    /// Checks that a caller may commit offsets of these partitions for the group.
    pub fn check_commit<'a>(
        &self,
        image: &Image,
        caller: &Caller,
        mut partitions: impl Iterator<Item = (&'a str, i32)> + Clone,
        knows_epochs: bool,
    ) -> Result<(), GroupError> {
        if caller.generation < 0 && self.is_empty() {
            return Ok(());
        }
        let persistent = &self.members.get(&caller.member).ok_or(GroupError::UnknownMember)?.persistent;
        if persistent.classic.is_some() {
            let is_current = caller.generation == persistent.epoch;
            return if is_current { Ok(()) } else { Err(GroupError::IllegalGeneration) };
        }
        if !knows_epochs {
            return Err(GroupError::UnsupportedVersion);
        }
        // A member may not know yet that it is in a later epoch. What it had before is still its own (KIP-1251).
        let since = |topic: &str, partition| {
            let id = image.topic(topic)?.id;
            persistent.assigned.get(&id)?.get(&u32::try_from(partition).ok()?).copied()
        };
        let mut has_it =
            |(topic, partition)| since(topic, partition).is_some_and(|at| at <= caller.generation);
        // A commit names its topics, so a member that still has a deleted one would give its offsets to a successor.
        let mut held = persistent.assigned.keys().chain(persistent.revoking.keys());
        if held.any(|id| image.topic_by_id(*id).is_none()) {
            let is_known = |topic: &str| {
                let id = image.topic(topic).map(|topic| topic.id);
                id.is_none_or(|id| {
                    persistent.assigned.contains_key(&id) || persistent.revoking.contains_key(&id)
                })
            };
            if !partitions.clone().all(|(topic, _)| is_known(topic)) {
                return Err(GroupError::StaleEpoch);
            }
        }
        let is_valid = caller.generation == persistent.epoch
            || caller.generation < persistent.epoch && partitions.all(&mut has_it);
        if is_valid { Ok(()) } else { Err(GroupError::StaleEpoch) }
    }

    /// Validates the member id and member epoch of an OffsetFetch request.
    pub fn check_fetch(&self, member: &str, epoch: i32) -> Result<(), GroupError> {
        let persistent = &self.members.get(member).ok_or(GroupError::UnknownMember)?.persistent;
        match (epoch == persistent.epoch, &persistent.classic) {
            (true, _) => Ok(()),
            (false, None) => Err(GroupError::StaleEpoch),
            (false, Some(_)) => Err(GroupError::IllegalGeneration),
        }
    }

    /// Restarts every member's session and rebalance timeouts.
    pub fn restart_deadlines(&mut self, now: Instant) {
        for member in self.members.values_mut() {
            member.expires = member.expires.max(now + session_of(&member.persistent, self.session));
            member.rebalance_deadline =
                member.rebalance_deadline.map(|until| until.max(now + rebalance_timeout(&member.persistent)));
        }
    }

    /// Returns the next time at which [`Self::on_timeout`] must be called.
    pub fn due(&self) -> Option<Instant> {
        let of = |member: &LiveConsumerMember| {
            member.rebalance_deadline.map_or(member.expires, |until| until.min(member.expires))
        };
        self.members.values().map(of).min()
    }

    /// Removes and returns the members that missed a deadline: either the session timeout or `rebalance_deadline`, the deadline
    /// to revoke partitions or rejoin.
    pub fn on_timeout(&mut self, cx: &Cx<'_>) -> Vec<String> {
        let is_late = |member: &LiveConsumerMember| {
            member.expires <= cx.now || member.rebalance_deadline.is_some_and(|until| until <= cx.now)
        };
        let late: Vec<String> =
            self.members.iter().filter(|(_, member)| is_late(member)).map(|(id, _)| id.clone()).collect();
        if !late.is_empty() {
            self.remove(cx, &late);
        }
        late
    }

    pub fn has_pending_update(&self) -> bool {
        self.unsaved.has_changed
    }

    /// Returns the changes not yet stored in the metadata log.
    pub fn to_store(&self) -> ConsumerUpdate {
        let state = |id: &String| (id.clone(), self.members.get(id).map(|member| member.persistent.clone()));
        ConsumerUpdate {
            is_whole: self.unsaved.is_whole,
            epoch: self.epoch,
            target_epoch: self.target_epoch,
            since_ms: self.empty_since_ms,
            members: self.unsaved.members.iter().map(state).collect(),
        }
    }

    /// Records that the changes returned by [`Self::to_store`] have been proposed to the metadata log.
    pub fn on_write_proposed(&mut self) {
        let storing = std::mem::take(&mut self.unsaved);
        self.unsaved.storing = Some(Box::new(storing));
    }

    /// Handles the outcome of the update that was proposed to the metadata log. If the update was not stored, its
    /// changes become pending again.
    pub fn on_stored(&mut self, is_stored: bool) {
        let Some(storing) = self.unsaved.storing.take() else { return };
        if !is_stored {
            self.unsaved.is_whole |= storing.is_whole;
            self.unsaved.has_changed = true;
            self.unsaved.members.extend(storing.members);
        }
    }
}

fn rebalance_timeout(persistent: &ConsumerMember) -> Duration {
    Duration::from_millis(persistent.rebalance_timeout_ms.into())
}

/// Returns a member's session timeout. A classic-protocol member chooses its own timeout. Other members use the group's
/// timeout, `of_group`.
fn session_of(persistent: &ConsumerMember, of_group: Duration) -> Duration {
    persistent
        .classic
        .as_ref()
        .map_or(of_group, |classic| Duration::from_millis(classic.session_timeout_ms.into()))
}
