//! The members of share groups (KIP-932). This module is pure.
//!
//! Members are not stored. They own nothing that another member must wait for, so after a change of coordinator they
//! join again. For the same reason there is no rebalance: each heartbeat gets the member's assignment of that moment.

use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::consumer::{ConsumerMember, Partitions};
use highwater_metadata::groups::request::{
    ConsumerHeartbeat, DescribedConsumers, GroupError, GroupListEntry, LEAVE, MemberState,
};
use highwater_metadata::image::Image;
use highwater_metadata::slots::slot_of;
use highwater_shards::time::Instant;

use super::{Coordinator, GroupTimer};
use crate::members::MemberTable;

const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// A member that waits for a topic to be created asks this often.
const MISSING_TOPIC_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const SWEEP_EVERY: Duration = Duration::from_secs(1);
const MEMBERS_MAX: usize = 1000;
/// A member gets all partitions of a topic that has no more than these.
const MEMBER_PARTITIONS_MIN: usize = 16;

#[derive(Debug, Default)]
pub(super) struct LiveShareGroup {
    epoch: i32,
    members: MemberTable<LiveShareMember>,
}

#[derive(Debug)]
struct LiveShareMember {
    /// Its `target` is what it was last told.
    persistent: ConsumerMember,
    /// The epoch in its last request. It repeats that if the response was lost.
    claimed: i32,
    expires: Instant,
    bytes: usize,
}

/// Returns the partitions of the member with this `rank` among `members`: an arc of the ring of partitions. Arcs
/// overlap, so that no partition stands still while a dead member's session lasts.
fn arc(rank: usize, members: usize, partitions: usize) -> impl Iterator<Item = u32> {
    let width = (2 * partitions).div_ceil(members).max(MEMBER_PARTITIONS_MIN).min(partitions);
    (0..width).map(move |step| ((rank * partitions / members + step) % partitions) as u32)
}

impl LiveShareGroup {
    pub fn bytes(&self) -> usize {
        self.members.values().map(|member| member.bytes).sum()
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    fn assignment(&self, image: &Image, id: &str) -> Partitions {
        let topics = self.members[id].persistent.topics.iter().filter_map(|name| image.topic(name));
        let of_topic = topics.map(|topic| {
            let all = self.members.iter().filter(|(_, other)| other.persistent.topics.contains(&*topic.name));
            let rank = all.clone().take_while(|(other, _)| *other != id).count();
            (topic.id, arc(rank, all.count(), topic.partitions.len()).collect_tree())
        });
        of_topic.collect_tree()
    }

    fn next_epoch(&mut self) -> i32 {
        self.epoch = self.epoch % i32::MAX + 1;
        self.epoch
    }
}

impl Coordinator {
    pub(super) fn is_share_group(&self, name: &str) -> bool {
        self.shares.contains_key(name) || self.image.share_groups.contains_key(name)
    }

    pub(super) fn share_heartbeat(&mut self, beat: ConsumerHeartbeat) -> Result<MemberState, GroupError> {
        let (name, id) = (beat.group.as_str(), beat.member);
        if self.groups.contains_key(name) || (beat.epoch != 0 && !self.is_share_group(name)) {
            return Err(GroupError::UnknownGroup);
        }
        let known = self.shares.get(name).and_then(|group| group.members.get(&id));
        match (beat.epoch, known) {
            (0, None) if self.shares.get(name).is_some_and(|group| group.members() >= MEMBERS_MAX) => {
                return Err(GroupError::GroupFull);
            }
            (0, _) => {}
            (_, None) => return Err(GroupError::UnknownMember),
            (LEAVE, Some(_)) => {
                self.remove_share_members(&mut |group, member, _| group == name && member == id);
                return Ok(MemberState { member: id, epoch: LEAVE, ..MemberState::default() });
            }
            (epoch, Some(known)) if epoch == known.persistent.epoch || epoch == known.claimed => {}
            _ => return Err(GroupError::FencedEpoch),
        }
        if known.is_none() || beat.topics.is_some() {
            self.admit_member(name)?;
        }
        let (interval, session) = self.image.times_of_group(name, "share", DEFAULT_SESSION_TIMEOUT);
        let group = self.shares.entry(beat.group.clone()).or_default();
        if !group.members.contains_key(&id) {
            let persistent = ConsumerMember::default();
            group
                .members
                .insert(id.clone(), LiveShareMember { persistent, claimed: 0, expires: self.now, bytes: 0 });
        }
        let member = group.members.get_mut(&id).expect("it was found or added");
        (member.claimed, member.expires) = (beat.epoch, self.now + session);
        let (persistent, is_whole) = (&mut member.persistent, beat.topics.is_some());
        (persistent.client_id, persistent.client_host) = (beat.client_id, beat.client_host);
        persistent.rack = beat.rack.or(persistent.rack.take());
        if let Some(topics) = beat.topics {
            persistent.topics = topics;
        }
        let assigned = group.assignment(&self.image, &id);
        let has_changed = beat.epoch == 0 || group.members[&id].persistent.target != assigned;
        let epoch = has_changed.then(|| group.next_epoch());
        let LiveShareMember { persistent, bytes, .. } =
            group.members.get_mut(&id).expect("it was just put there");
        (persistent.epoch, persistent.target) = (epoch.unwrap_or(persistent.epoch), assigned);
        let texts =
            [name, &id, &persistent.client_id, persistent.rack.as_deref().unwrap_or_default()].into_iter();
        let texts: usize =
            texts.chain(persistent.topics.iter().map(String::as_str)).map(|text| text.len() + 64).sum();
        let partitions: usize = persistent.target.values().map(|all| 128 + 8 * all.len()).sum();
        self.member_memory.bytes -= std::mem::replace(bytes, 1024 + texts + partitions);
        self.member_memory.bytes += *bytes;
        self.timers.set_at_latest(GroupTimer::Shares, self.now + SWEEP_EVERY);
        // The session opens the topics of an assignment, so it sees the assignment until all of them are open.
        let open = self.image.share_groups.get(name);
        let is_open = open.is_some_and(|open| persistent.target.keys().all(|topic| open.contains_key(topic)));
        let is_told = is_whole || beat.epoch != persistent.epoch || !is_open;
        Ok(MemberState {
            member: id,
            epoch: persistent.epoch,
            assigned: is_told.then(|| persistent.target.clone()),
            heartbeat_interval: if persistent.target.is_empty() {
                interval.min(MISSING_TOPIC_HEARTBEAT_INTERVAL)
            } else {
                interval
            },
        })
    }

    fn remove_share_members(&mut self, goes: &mut dyn FnMut(&str, &str, Instant) -> bool) {
        self.shares.retain(|name, group| {
            group.members.retain(&mut |id, member| {
                let goes = goes(name, id, member.expires);
                self.member_memory.bytes -= if goes { member.bytes } else { 0 };
                !goes
            });
            !group.members.is_empty()
        });
    }

    /// Forgets the members of the groups that another node coordinates now.
    pub(super) fn drop_share_members(&mut self, index: highwater_shards::ids::PartitionIndex) {
        let slots = self.slot_count;
        self.remove_share_members(&mut |group, _, _| slot_of(group, slots) == index);
    }

    pub(super) fn expire_share_members(&mut self) {
        let (now, mut expired) = (self.now, 0);
        self.remove_share_members(&mut |_, _, expires| {
            expired += u64::from(expires <= now);
            expires <= now
        });
        self.stats.expired += expired;
        if !self.shares.is_empty() {
            self.timers.set(GroupTimer::Shares, now + SWEEP_EVERY);
        }
    }

    fn share_state(&self, name: &str) -> &'static str {
        if self.shares.contains_key(name) { "Stable" } else { "Empty" }
    }

    pub(super) fn describe_share(&self, name: &str) -> Result<DescribedConsumers, GroupError> {
        if !self.is_share_group(name) {
            let is_other = self.groups.contains_key(name);
            return Err(if is_other { GroupError::InconsistentProtocol } else { GroupError::UnknownGroup });
        }
        let group = self.shares.get(name);
        let members = group.into_iter().flat_map(|group| group.members.iter());
        let epoch = group.map_or(1, |group| group.epoch);
        Ok(DescribedConsumers {
            state: self.share_state(name),
            epoch,
            target_epoch: epoch,
            members: members.map(|(id, member)| (id.clone(), Arc::new(member.persistent.clone()))).collect(),
            ..DescribedConsumers::default()
        })
    }

    pub(super) fn list_shares(&self) -> impl Iterator<Item = GroupListEntry> {
        let is_here = |name: &&Arc<str>| self.slots.contains_key(&slot_of(name, self.slot_count));
        self.image.share_groups.keys().filter(is_here).map(|name| GroupListEntry {
            group: name.to_string(),
            kind: "share",
            protocol_type: "share".to_owned(),
            state: self.share_state(name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_partition_has_two_members_if_there_are_two() {
        for (members, partitions) in (1..40).flat_map(|members| (1..200).map(move |all| (members, all))) {
            let mut counts = vec![0; partitions];
            (0..members)
                .flat_map(|rank| arc(rank, members, partitions))
                .for_each(|at| counts[at as usize] += 1);
            assert!(
                counts.iter().all(|count| (members.min(2)..=members).contains(count)),
                "{members}: {counts:?}"
            );
        }
    }
}
