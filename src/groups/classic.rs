//! One group of the classic protocol: its membership and rebalances.
//!
//! This module is pure. In a rebalance all members rejoin, and the group leader receives every subscription. The leader
//! computes the assignments and sends them in its SyncGroup. The assignments are stored in the metadata log before any
//! member receives them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::time::Instant;

use super::members::MemberTable;
use super::{AskId, Cx, MemberIdEntropy};
use highwater_metadata::groups::request::{
    Caller, ClassicGroupDescription, DepartingMember, DescribedMember, GroupError, GroupReply, Join,
    JoinRefused, Joined, JoinedMember, Sync, Synced,
};
use highwater_metadata::groups::{ClassicGroup, ClassicMember, GROUP_BYTES_MAX};

/// The default lower limit on a member's session timeout.
pub const SESSION_TIMEOUT_MIN: Duration = Duration::from_secs(6);
/// The default upper limit on a member's session timeout.
pub const SESSION_TIMEOUT_MAX: Duration = Duration::from_secs(30 * 60);
/// Minimum rebalance timeout of a group.
///
/// If only absent static members remain, the rebalance repeats after every timeout. A timeout of zero would make this a
/// busy loop.
const REBALANCE_TIMEOUT_MIN: Duration = Duration::from_millis(10);
/// Bytes budgeted per member in the metadata log, excluding its subscription and assignment.
const MEMBER_BYTES: usize = 400;
/// How long a new member may wait for its first rebalance to end.
const NEW_MEMBER_JOIN_TIMEOUT: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Default)]
pub struct LiveClassicGroup {
    phase: ClassicPhase,
    generation: i32,
    protocol_type: String,
    protocol: String,
    leader: String,
    members: MemberTable<LiveClassicMember>,
    /// The current member id of each static member, by instance id.
    static_members: BTreeMap<String, String>,
    /// Pending member ids (issued to new members, but not yet used to join), each with its expiry.
    pending_members: MemberTable<Instant>,
    /// The deadline for all members to send SyncGroup; `None` once they all have.
    sync_deadline: Option<Instant>,
    /// The time at which the group became empty, in ms since the Unix epoch.
    empty_since_ms: i64,
    /// Group states that wait to be stored in the metadata log, oldest first. Each state is paired with the action to
    /// take after storing it.
    pending_writes: VecDeque<(ClassicGroup, AfterStore)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ClassicPhase {
    #[default]
    Empty,
    /// The group waits for members to join, until the deadline `until`.
    ///
    /// An empty group's first rebalance extends the deadline while new members keep arriving:
    ///
    /// - `first`: the remaining time budget for extensions; `None` in other rebalances.
    /// - `has_newcomer`: whether a new member has joined since the deadline was set.
    Joining {
        until: Instant,
        first: Option<Duration>,
        has_newcomer: bool,
    },
    /// The members wait for the leader's assignments.
    Syncing {
        is_storing: bool,
    },
    Stable,
}

#[derive(Debug, Default)]
struct LiveClassicMember {
    instance: Option<String>,
    client_id: String,
    client_host: String,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    protocols: Vec<(String, Bytes)>,
    assignment: Bytes,
    joining: Option<(AskId, bool)>,
    syncing: Option<AskId>,
    has_synced: bool,
    /// Whether the member has yet to complete its first rebalance.
    is_new: bool,
    expires: Instant,
}

/// The action to take once a group state is stored in the metadata log.
#[derive(Debug)]
enum AfterStore {
    Nothing,
    /// Send the stored assignments to the members.
    Assign,
    /// Send this JoinGroup response to a rejoining static member. The generation does not change.
    Answer(AskId, Box<Joined>),
}

impl LiveClassicMember {
    fn subscription(&self, protocol: &str) -> Bytes {
        let found = self.protocols.iter().find(|(name, _)| name == protocol);
        found.map(|(_, subscription)| subscription.clone()).unwrap_or_default()
    }

    /// Whether the member has a pending JoinGroup or SyncGroup request. Its session cannot expire meanwhile.
    fn has_pending_request(&self) -> bool {
        !self.is_new && (self.joining.is_some() || self.syncing.is_some())
    }
}

fn ms(timeout_ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0))
}

fn ms_of(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

/// Whether the requested session timeout is in the allowed range.
pub fn has_valid_session(join: &Join, allowed: RangeInclusive<Duration>) -> bool {
    allowed.contains(&ms(join.session_timeout_ms))
}

impl LiveClassicGroup {
    /// Restores a group from its stored state. All session timeouts restart at `from`.
    pub fn restored(from: Instant, stored: &ClassicGroup) -> Self {
        let mut group = Self {
            phase: if stored.members.is_empty() { ClassicPhase::Empty } else { ClassicPhase::Stable },
            generation: stored.generation,
            protocol_type: stored.protocol_type.clone(),
            protocol: stored.protocol.clone(),
            leader: stored.leader.clone(),
            empty_since_ms: stored.since_ms,
            ..Self::default()
        };
        for member in &stored.members {
            let session_timeout = Duration::from_millis(member.session_timeout_ms.into());
            if let Some(instance) = &member.instance {
                group.static_members.insert(instance.clone(), member.id.clone());
            }
            let known = LiveClassicMember {
                instance: member.instance.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                session_timeout,
                rebalance_timeout: Duration::from_millis(member.rebalance_timeout_ms.into()),
                protocols: vec![(stored.protocol.clone(), member.subscription.clone())],
                assignment: member.assignment.clone(),
                has_synced: true,
                expires: from + session_timeout,
                ..LiveClassicMember::default()
            };
            group.members.insert(member.id.clone(), known);
        }
        if stored.leader.is_empty() && !stored.members.is_empty() {
            group.phase = ClassicPhase::Joining {
                until: from + group.rebalance_timeout(),
                first: None,
                has_newcomer: false,
            };
        }
        group
    }

    /// Creates a group that has been empty since the wall-clock time `empty_since_ms`.
    pub fn empty_since(empty_since_ms: i64) -> Self {
        Self { empty_since_ms, ..Self::default() }
    }

    /// Creates the classic group that replaces a consumer-protocol (KIP-848) group. `from` is the old group's state,
    /// already translated to the classic format. All members must rejoin.
    pub fn converted(cx: &mut Cx<'_>, from: &ClassicGroup) -> Self {
        let mut group = Self::restored(cx.now, from);
        // Without a leader, the stored group tells the next coordinator that the rebalance is still due.
        group
            .pending_writes
            .push_back((ClassicGroup { leader: String::new(), ..from.clone() }, AfterStore::Nothing));
        group.advance_rebalance(cx);
        group
    }

    /// Returns a snapshot of this classic group, for converting it to a KIP-848 consumer group. The snapshot has each
    /// member's current subscription.
    pub fn to_convert(&self) -> ClassicGroup {
        let protocol = self.select_protocol();
        let mut stored = self.to_stored();
        for member in &mut stored.members {
            member.subscription = self.members[&member.id].subscription(&protocol);
        }
        ClassicGroup { protocol, ..stored }
    }

    pub fn is_empty(&self) -> bool {
        self.phase == ClassicPhase::Empty
    }

    pub fn state(&self) -> &'static str {
        match self.phase {
            ClassicPhase::Empty => "Empty",
            ClassicPhase::Joining { .. } => "PreparingRebalance",
            ClassicPhase::Syncing { .. } => "CompletingRebalance",
            ClassicPhase::Stable => "Stable",
        }
    }

    pub fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    pub fn empty_since_ms(&self) -> i64 {
        self.empty_since_ms
    }

    pub fn generation(&self) -> i32 {
        self.generation
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    pub fn describe(&self) -> ClassicGroupDescription {
        let is_stable = self.phase == ClassicPhase::Stable;
        let protocol = if is_stable { self.protocol.clone() } else { String::new() };
        let member = |(id, m): (&String, &LiveClassicMember)| DescribedMember {
            id: id.clone(),
            instance: m.instance.clone(),
            client_id: m.client_id.clone(),
            client_host: m.client_host.clone(),
            subscription: if is_stable { m.subscription(&self.protocol) } else { Bytes::new() },
            assignment: m.assignment.clone(),
        };
        let members = self.members.iter().map(member).collect();
        ClassicGroupDescription {
            state: self.state(),
            protocol_type: self.protocol_type.clone(),
            protocol,
            members,
        }
    }

    /// Estimates the memory that the members and the pending member ids take, in bytes.
    pub fn member_bytes(&self) -> usize {
        let of = |(id, member): (&String, &LiveClassicMember)| {
            let protocols = member.protocols.iter().map(|(name, metadata)| 128 + name.len() + metadata.len());
            4 * size_of::<LiveClassicMember>()
                + 2 * id.len()
                + member.client_id.len()
                + protocols.sum::<usize>()
        };
        self.members.iter().map(of).chain(self.pending_members.keys().map(|id| MEMBER_BYTES + id.len())).sum()
    }

    /// Returns the encoded topic subscriptions of a stable group's members.
    pub fn subscriptions(&self) -> impl Iterator<Item = Bytes> + '_ {
        self.members.values().map(|member| member.subscription(&self.protocol))
    }

    /// Checks that the caller is a member and has not been fenced by a newer instance.
    fn check_member(&self, member: &str, instance: Option<&String>) -> Result<(), GroupError> {
        if let Some(instance) = instance {
            let known = self.static_members.get(instance).ok_or(GroupError::UnknownMember)?;
            if known != member {
                return Err(GroupError::FencedInstance);
            }
        }
        if self.members.contains_key(member) { Ok(()) } else { Err(GroupError::UnknownMember) }
    }

    fn check(&self, caller: &Caller) -> Result<(), GroupError> {
        self.check_member(&caller.member, caller.instance.as_ref())?;
        if caller.generation == self.generation { Ok(()) } else { Err(GroupError::IllegalGeneration) }
    }

    fn supports(&self, join: &Join) -> bool {
        if self.is_empty() {
            return !join.protocol_type.is_empty() && !join.protocols.is_empty();
        }
        let has =
            |member: &LiveClassicMember, name: &str| member.protocols.iter().any(|(known, _)| known == name);
        let by_all = |name: &str| self.members.values().all(|member| has(member, name));
        join.protocol_type == self.protocol_type && join.protocols.iter().any(|(name, _)| by_all(name))
    }

    pub fn join(&mut self, cx: &mut Cx<'_>, ask: AskId, join: Join) {
        if let Err(error) = self.try_join(cx, ask, &join) {
            refuse_join(cx, ask, error, join.member);
        }
    }

    fn try_join(&mut self, cx: &mut Cx<'_>, ask: AskId, join: &Join) -> Result<(), GroupError> {
        if !self.supports(join) {
            return Err(GroupError::InconsistentProtocol);
        }
        if join.member.is_empty() {
            let known =
                join.instance.as_ref().and_then(|instance| self.static_members.get(instance)).cloned();
            if known.is_none() {
                self.check_group_size(join)?;
            }
            let id = new_id(cx.draw, join.instance.as_ref().unwrap_or(&join.client_id));
            if let Some(old) = known {
                self.replace(cx, ask, join, &old, id);
            } else if join.needs_id && join.instance.is_none() {
                self.pending_members.insert(id.clone(), cx.now + ms(join.session_timeout_ms));
                refuse_join(cx, ask, GroupError::MemberIdRequired, id);
            } else {
                self.add(cx, ask, join, id);
            }
            return Ok(());
        }
        if join.instance.is_none() && self.pending_members.remove(&join.member).is_some() {
            self.check_group_size(join)?;
            self.add(cx, ask, join, join.member.clone());
            return Ok(());
        }
        self.check_member(&join.member, join.instance.as_ref())?;
        let is_leader = join.member == self.leader;
        let is_same = self.members[&join.member].protocols == join.protocols;
        match self.phase {
            // The first answer may have been lost, so the member gets the present generation again.
            ClassicPhase::Syncing { .. } if is_same => {
                let joined = self.joined(&join.member);
                cx.replies.push((ask, GroupReply::Join(Ok(Box::new(joined)))));
            }
            ClassicPhase::Stable if is_same && !is_leader => {
                let joined = self.joined(&join.member);
                cx.replies.push((ask, GroupReply::Join(Ok(Box::new(joined)))));
            }
            ClassicPhase::Empty => return Err(GroupError::UnknownMember),
            ClassicPhase::Joining { .. } | ClassicPhase::Syncing { .. } | ClassicPhase::Stable => {
                self.update(cx, ask, join, &join.member);
                self.advance_rebalance(cx);
            }
        }
        Ok(())
    }

    /// Rejects a joining member if the group would become too large for the metadata log. Member ids that were issued
    /// but have not joined yet also count towards the size.
    fn check_group_size(&self, join: &Join) -> Result<(), GroupError> {
        let subscriptions = |protocols: &[(String, Bytes)]| -> usize {
            protocols.iter().map(|(_, subscription)| subscription.len()).max().unwrap_or(0) + MEMBER_BYTES
        };
        let members = self.members.values().map(|m| subscriptions(&m.protocols) + m.assignment.len());
        let weight = members.sum::<usize>() + self.pending_members.len() * MEMBER_BYTES;
        let fits = weight + subscriptions(&join.protocols) <= GROUP_BYTES_MAX;
        if fits { Ok(()) } else { Err(GroupError::GroupFull) }
    }

    fn add(&mut self, cx: &mut Cx<'_>, ask: AskId, join: &Join, id: String) {
        if self.members.is_empty() {
            self.protocol_type.clone_from(&join.protocol_type);
        }
        if self.leader.is_empty() {
            self.leader.clone_from(&id);
        }
        if let Some(instance) = &join.instance {
            self.static_members.insert(instance.clone(), id.clone());
        }
        let expires = cx.now + NEW_MEMBER_JOIN_TIMEOUT;
        self.members.insert(
            id.clone(),
            LiveClassicMember {
                instance: join.instance.clone(),
                is_new: true,
                expires,
                ..LiveClassicMember::default()
            },
        );
        self.update(cx, ask, join, &id);
        if let ClassicPhase::Joining { has_newcomer, .. } = &mut self.phase {
            *has_newcomer = true;
        }
        self.advance_rebalance(cx);
    }

    /// Updates a member from its JoinGroup request, and holds the request until the rebalance ends.
    fn update(&mut self, cx: &mut Cx<'_>, ask: AskId, join: &Join, id: &str) {
        let member = self.members.get_mut(id).expect("the caller found or added it");
        member.client_id.clone_from(&join.client_id);
        member.client_host.clone_from(&join.client_host);
        member.session_timeout = ms(join.session_timeout_ms);
        member.rebalance_timeout = ms(join.rebalance_timeout_ms);
        member.protocols.clone_from(&join.protocols);
        if let Some((before, _)) = member.joining.replace((ask, join.may_skip_assignment)) {
            refuse_join(cx, before, GroupError::Rebalancing, id.to_owned());
        }
    }

    /// Gives a restarted static member a new member id, and fences the process with the old id.
    fn replace(&mut self, cx: &mut Cx<'_>, ask: AskId, join: &Join, old: &str, id: String) {
        let mut member = self.members.remove(old).expect("a static id names a member");
        if let Some((waiting, _)) = member.joining.take() {
            refuse_join(cx, waiting, GroupError::FencedInstance, old.to_owned());
        }
        if let Some(waiting) = member.syncing.take() {
            cx.replies.push((waiting, GroupReply::Sync(Err(GroupError::FencedInstance))));
        }
        member.expires = cx.now + ms(join.session_timeout_ms);
        let was_leader = self.leader == old;
        if was_leader {
            self.leader.clone_from(&id);
        }
        self.static_members.insert(join.instance.clone().expect("a static member has one"), id.clone());
        self.members.insert(id.clone(), member);
        self.update(cx, ask, join, &id);
        if self.phase != ClassicPhase::Stable || self.select_protocol() != self.protocol {
            return self.advance_rebalance(cx);
        }
        self.members.get_mut(&id).expect("it was just inserted").joining = None;
        let mut joined = self.joined(&id);
        joined.skip_assignment = was_leader && join.may_skip_assignment;
        if was_leader && !join.may_skip_assignment {
            // Such a client would compute assignments for a generation that has them.
            joined.leader = old.to_owned();
            joined.members.clear();
        }
        let stored = self.to_stored();
        self.pending_writes.push_back((stored, AfterStore::Answer(ask, Box::new(joined))));
    }

    /// Returns the JoinGroup response for `member` in the current generation.
    fn joined(&self, member: &str) -> Joined {
        let is_leader = member == self.leader;
        let joined = |(id, m): (&String, &LiveClassicMember)| JoinedMember {
            id: id.clone(),
            instance: m.instance.clone(),
            subscription: m.subscription(&self.protocol),
        };
        Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            member: member.to_owned(),
            skip_assignment: false,
            members: if is_leader { self.members.iter().map(joined).collect() } else { Vec::new() },
        }
    }

    /// Starts a rebalance, or completes the current join phase if all members have joined.
    fn advance_rebalance(&mut self, cx: &mut Cx<'_>) {
        match self.phase {
            ClassicPhase::Joining { .. } => {}
            ClassicPhase::Empty => {
                let first = Some(self.rebalance_timeout().saturating_sub(cx.first_delay));
                self.phase =
                    ClassicPhase::Joining { until: cx.now + cx.first_delay, first, has_newcomer: false };
            }
            ClassicPhase::Syncing { .. } | ClassicPhase::Stable => {
                self.refuse_syncs(cx, GroupError::Rebalancing);
                self.sync_deadline = None;
                let until = cx.now + self.rebalance_timeout();
                self.phase = ClassicPhase::Joining { until, first: None, has_newcomer: false };
            }
        }
        let all_joined =
            self.members.values().all(|m| m.joining.is_some()) && self.pending_members.is_empty();
        if all_joined && matches!(self.phase, ClassicPhase::Joining { first: None, .. }) {
            self.complete_join(cx);
        }
    }

    fn rebalance_timeout(&self) -> Duration {
        self.members
            .values()
            .map(|member| member.rebalance_timeout)
            .fold(REBALANCE_TIMEOUT_MIN, Duration::max)
    }

    fn refuse_syncs(&mut self, cx: &mut Cx<'_>, error: GroupError) {
        for member in self.members.values_mut() {
            if let Some(ask) = member.syncing.take() {
                member.expires = cx.now + member.session_timeout;
                cx.replies.push((ask, GroupReply::Sync(Err(error))));
            }
        }
    }

    /// Begins the next generation with the members that have joined, and with all static members.
    fn complete_join(&mut self, cx: &mut Cx<'_>) {
        self.members.retain(&mut |_, member| member.joining.is_some() || member.instance.is_some());
        let has_joined = |id: &String| self.members.get(id).is_some_and(|m| m.joining.is_some());
        if !has_joined(&self.leader) {
            match self.members.iter().find(|(_, member)| member.joining.is_some()) {
                Some((id, _)) => self.leader.clone_from(id),
                None if !self.members.is_empty() => {
                    // All that are left are static members that have not come back yet.
                    let until = cx.now + self.rebalance_timeout();
                    self.phase = ClassicPhase::Joining { until, first: None, has_newcomer: false };
                    return;
                }
                None => self.leader.clear(),
            }
        }
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        if self.members.is_empty() {
            return self.become_empty(cx);
        }
        self.protocol = self.select_protocol();
        self.phase = ClassicPhase::Syncing { is_storing: false };
        self.sync_deadline = Some(cx.now + self.rebalance_timeout());
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in ids {
            let joined = self.joined(&id);
            let member = self.members.get_mut(&id).expect("its id was just taken");
            if let Some((ask, _)) = member.joining.take() {
                cx.replies.push((ask, GroupReply::Join(Ok(Box::new(joined)))));
            }
            member.is_new = false;
            member.has_synced = false;
            member.expires = cx.now + member.session_timeout;
        }
    }

    fn become_empty(&mut self, cx: &Cx<'_>) {
        self.phase = ClassicPhase::Empty;
        self.sync_deadline = None;
        self.protocol.clear();
        self.leader.clear();
        self.empty_since_ms = cx.wall_ms;
        let stored = self.to_stored();
        self.pending_writes.push_back((stored, AfterStore::Nothing));
    }

    /// Selects the assignment protocol by vote. The candidates are the protocols that all members support. Each member
    /// votes for its most preferred candidate.
    fn select_protocol(&self) -> String {
        let by_all = |name: &String| {
            self.members.values().all(|member| member.protocols.iter().any(|(known, _)| known == name))
        };
        let mut votes: Vec<(&String, usize)> = Vec::new();
        for member in self.members.values() {
            let Some((choice, _)) = member.protocols.iter().find(|(name, _)| by_all(name)) else { continue };
            match votes.iter_mut().find(|(name, _)| *name == choice) {
                Some((_, count)) => *count += 1,
                None => votes.push((choice, 1)),
            }
        }
        let most = votes.iter().rev().max_by_key(|(_, count)| *count);
        most.map(|(name, _)| (*name).clone()).unwrap_or_default()
    }

    fn to_stored(&self) -> ClassicGroup {
        let member = |(id, m): (&String, &LiveClassicMember)| ClassicMember {
            id: id.clone(),
            instance: m.instance.clone(),
            client_id: m.client_id.clone(),
            client_host: m.client_host.clone(),
            session_timeout_ms: ms_of(m.session_timeout),
            rebalance_timeout_ms: ms_of(m.rebalance_timeout),
            subscription: m.subscription(&self.protocol),
            assignment: m.assignment.clone(),
        };
        ClassicGroup {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            since_ms: self.empty_since_ms,
            members: self.members.iter().map(member).collect(),
        }
    }

    pub fn sync(&mut self, cx: &mut Cx<'_>, ask: AskId, sync: Sync) {
        if let Err(error) = self.try_sync(cx, ask, sync) {
            cx.replies.push((ask, GroupReply::Sync(Err(error))));
        }
    }

    fn try_sync(&mut self, cx: &mut Cx<'_>, ask: AskId, sync: Sync) -> Result<(), GroupError> {
        self.check(&sync.caller)?;
        let differs = |said: &Option<String>, known: &String| said.as_ref().is_some_and(|said| said != known);
        if differs(&sync.protocol_type, &self.protocol_type) || differs(&sync.protocol, &self.protocol) {
            return Err(GroupError::InconsistentProtocol);
        }
        let is_leader = sync.caller.member == self.leader;
        let member = self.members.get_mut(&sync.caller.member).expect("it was just checked");
        member.expires = cx.now + member.session_timeout;
        match &mut self.phase {
            ClassicPhase::Empty => return Err(GroupError::UnknownMember),
            ClassicPhase::Joining { .. } => return Err(GroupError::Rebalancing),
            ClassicPhase::Stable => {
                member.has_synced = true;
                let synced = self.synced(&sync.caller.member);
                cx.replies.push((ask, GroupReply::Sync(Ok(synced))));
            }
            ClassicPhase::Syncing { is_storing } => {
                member.has_synced = true;
                if let Some(before) = member.syncing.replace(ask) {
                    cx.replies.push((before, GroupReply::Sync(Err(GroupError::Rebalancing))));
                }
                if is_leader && !std::mem::replace(is_storing, true) {
                    let mut stored = self.to_stored();
                    stored.members.iter_mut().for_each(|member| member.assignment = Bytes::new());
                    for (id, assignment) in sync.assignments {
                        if let Ok(at) = stored.members.binary_search_by(|member| member.id.cmp(&id)) {
                            stored.members[at].assignment = assignment;
                        }
                    }
                    self.pending_writes.push_back((stored, AfterStore::Assign));
                }
            }
        }
        self.clear_deadline_if_synced();
        Ok(())
    }

    fn synced(&self, member: &str) -> Synced {
        Synced {
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            assignment: self.members[member].assignment.clone(),
        }
    }

    fn clear_deadline_if_synced(&mut self) {
        if self.members.values().all(|member| member.has_synced) {
            self.sync_deadline = None;
        }
    }

    pub fn heartbeat(&mut self, now: Instant, caller: &Caller) -> Result<(), GroupError> {
        self.check(caller)?;
        let member = self.members.get_mut(&caller.member).expect("it was just checked");
        member.expires = now + member.session_timeout;
        match self.phase {
            ClassicPhase::Empty => Err(GroupError::UnknownMember),
            ClassicPhase::Joining { .. } => Err(GroupError::Rebalancing),
            ClassicPhase::Syncing { .. } | ClassicPhase::Stable => Ok(()),
        }
    }

    pub fn leave(&mut self, cx: &mut Cx<'_>, leaving: &DepartingMember) -> Result<(), GroupError> {
        if self.pending_members.remove(&leaving.member).is_some() {
            // Kafka rebalances even though this member had no partitions.
            if !self.is_empty() {
                self.advance_rebalance(cx);
            }
            return Ok(());
        }
        let member = match &leaving.instance {
            Some(instance) if leaving.member.is_empty() => {
                self.static_members.get(instance).ok_or(GroupError::UnknownMember)?.clone()
            }
            _ => leaving.member.clone(),
        };
        self.check_member(&member, leaving.instance.as_ref())?;
        self.remove(cx, &member);
        Ok(())
    }

    fn remove(&mut self, cx: &mut Cx<'_>, id: &str) {
        let Some(member) = self.members.remove(id) else { return };
        if let Some((ask, _)) = member.joining {
            refuse_join(cx, ask, GroupError::UnknownMember, id.to_owned());
        }
        if let Some(ask) = member.syncing {
            cx.replies.push((ask, GroupReply::Sync(Err(GroupError::UnknownMember))));
        }
        if let Some(instance) = member.instance {
            self.static_members.remove(&instance);
        }
        if self.leader == id {
            let next = self.members.iter().find(|(_, m)| m.joining.is_some()).or(self.members.iter().next());
            self.leader = next.map(|(id, _)| id.clone()).unwrap_or_default();
        }
        match self.phase {
            ClassicPhase::Syncing { .. } | ClassicPhase::Stable => self.advance_rebalance(cx),
            _ => self.try_complete_join(cx),
        }
    }

    /// Completes the current join phase if all members have joined.
    fn try_complete_join(&mut self, cx: &mut Cx<'_>) {
        if let ClassicPhase::Joining { .. } = self.phase {
            self.advance_rebalance(cx);
        }
    }

    /// Checks that a caller may commit offsets for the group.
    pub fn check_commit(&self, caller: &Caller) -> Result<(), GroupError> {
        if caller.generation < 0 && self.is_empty() {
            return Ok(());
        }
        if caller.generation < 0 && caller.member.is_empty() && caller.instance.is_none() {
            return Err(GroupError::UnknownMember);
        }
        self.check(caller)?;
        match self.phase {
            ClassicPhase::Syncing { .. } => Err(GroupError::Rebalancing),
            _ => Ok(()),
        }
    }

    /// Renews a member's session after its offset commit was accepted, as Kafka does. The session could otherwise
    /// expire, because the member's heartbeats wait behind the commit on the same connection.
    pub fn on_commit(&mut self, now: Instant, member: &str) {
        if let Some(member) = self.members.get_mut(member) {
            member.expires = member.expires.max(now + member.session_timeout);
        }
    }

    /// Restarts every member's session and rebalance timeouts.
    pub fn restart_deadlines(&mut self, now: Instant) {
        for member in self.members.values_mut() {
            member.expires = member.expires.max(now + member.session_timeout);
        }
        let deadline = now + self.rebalance_timeout();
        self.sync_deadline = self.sync_deadline.map(|until| until.max(deadline));
        if let ClassicPhase::Joining { until, first: None, .. } = &mut self.phase {
            *until = deadline.max(*until);
        }
    }

    /// Returns the next time at which [`Self::on_timeout`] must be called.
    pub fn due(&self) -> Option<Instant> {
        let phase = match self.phase {
            ClassicPhase::Joining { until, .. } => Some(until),
            _ => None,
        };
        let members =
            self.members.values().filter(|member| !member.has_pending_request()).map(|member| member.expires);
        members.chain(self.pending_members.values().copied()).chain(phase).chain(self.sync_deadline).min()
    }

    /// Handles expired deadlines. Returns the members removed for missing their session or SyncGroup deadline.
    pub fn on_timeout(&mut self, cx: &mut Cx<'_>) -> Vec<String> {
        let now = cx.now;
        let pending_members = self.pending_members.len();
        self.pending_members.retain(&mut |_, expires| *expires > now);
        if self.pending_members.len() < pending_members {
            self.try_complete_join(cx);
        }
        let late = |m: &LiveClassicMember| m.expires <= now && !m.has_pending_request();
        let has_not_synced = self.sync_deadline.take_if(|until| *until <= now).is_some();
        let is_silent = |m: &LiveClassicMember| late(m) || has_not_synced && !m.has_synced;
        let silent: Vec<String> =
            self.members.iter().filter(|(_, m)| is_silent(m)).map(|(id, _)| id.clone()).collect();
        for id in &silent {
            self.remove(cx, id);
        }
        if let ClassicPhase::Joining { until, first, has_newcomer } = self.phase
            && until <= now
        {
            match first.filter(|left| has_newcomer && !left.is_zero()) {
                Some(left) => {
                    let until = now + left.min(cx.first_delay);
                    let first = Some(left.saturating_sub(cx.first_delay));
                    self.phase = ClassicPhase::Joining { until, first, has_newcomer: false };
                }
                None => self.complete_join(cx),
            }
        }
        silent
    }

    /// Returns the oldest state of this group that still waits to be stored in the metadata log.
    pub fn to_store(&self) -> Option<&ClassicGroup> {
        self.pending_writes.front().map(|(stored, _)| stored)
    }

    /// Handles the result of storing the state from [`Self::to_store`], and answers the requests that waited for it.
    pub fn on_stored(&mut self, cx: &mut Cx<'_>, result: Result<(), GroupError>) {
        let (stored, then) = self.pending_writes.pop_front().expect("a state was to be stored");
        match (then, result) {
            (AfterStore::Nothing, _) => {}
            (AfterStore::Answer(ask, joined), Ok(())) => cx.replies.push((ask, GroupReply::Join(Ok(joined)))),
            (AfterStore::Answer(ask, joined), Err(error)) => refuse_join(cx, ask, error, joined.member),
            (AfterStore::Assign, result) => {
                let is_current = stored.generation == self.generation;
                if !is_current || !matches!(self.phase, ClassicPhase::Syncing { .. }) {
                    return;
                }
                if let Err(error) = result {
                    self.refuse_syncs(cx, error);
                    return self.advance_rebalance(cx);
                }
                self.phase = ClassicPhase::Stable;
                for ClassicMember { id, assignment, .. } in stored.members {
                    if let Some(member) = self.members.get_mut(&id) {
                        member.assignment = assignment;
                    }
                }
                let ids: Vec<String> = self.members.keys().cloned().collect();
                for id in ids {
                    let synced = self.synced(&id);
                    let member = self.members.get_mut(&id).expect("its id was just taken");
                    if let Some(ask) = member.syncing.take() {
                        member.expires = cx.now + member.session_timeout;
                        cx.replies.push((ask, GroupReply::Sync(Ok(synced))));
                    }
                }
            }
        }
    }

    /// Fails all pending requests, because another node now coordinates the group.
    pub fn give_up(&mut self, cx: &mut Cx<'_>, error: GroupError) {
        for (id, member) in self.members.iter_mut() {
            if let Some((ask, _)) = member.joining.take() {
                refuse_join(cx, ask, error, id.clone());
            }
        }
        self.refuse_syncs(cx, error);
        for (_, then) in std::mem::take(&mut self.pending_writes) {
            if let AfterStore::Answer(ask, joined) = then {
                refuse_join(cx, ask, error, joined.member);
            }
        }
    }
}

fn refuse_join(cx: &mut Cx<'_>, ask: AskId, error: GroupError, member: String) {
    cx.replies.push((ask, GroupReply::Join(Err(JoinRefused { error, member }))));
}

/// Generates a random member id with a recognizable prefix: the instance id or client id.
pub fn new_id(draw: &mut dyn MemberIdEntropy, name: &str) -> String {
    let hex = format!("{:032x}", draw.draw());
    format!("{name:.255}-{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}
