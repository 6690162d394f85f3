//! Checks each response of a group coordinator, as it is sent, against the metadata log and earlier responses:
//!
//! - OffsetFetch never returns a commit older than a commit that was already acknowledged or returned.
//! - A member gets an assignment only after the metadata log has stored its member id.
//! - An offset commit is refused if the metadata log already has a newer generation of the group (G21).
//! - A change of coordinator does not by itself remove a member or start a rebalance.
//! - A new member id expires unless it is used within the session timeout (G2).
//!
//! G2 and G21 are rules in `src/groups/README.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater::control::LocalId;
use highwater::metadata::groups::StoredGroup;
use highwater::metadata::groups::request::{GroupError, GroupReply, GroupRequest, MemberState};
use highwater::metadata::image::Image;
use highwater_shards::ids::LeaderEpoch;
use highwater_shards::time::Instant;

use super::NAME;
use super::member::SimMemberProtocol;
use crate::checkers::{CheckResult, broken};

#[derive(Debug, Default)]
pub struct CoordinatorChecker {
    groups: BTreeMap<String, ObservedGroup>,
    asked: BTreeMap<LocalId, SeenRequest>,
    /// Number of the last commit. Commits are numbered as they arrive, which is also their order in the log.
    commit_last: u64,
    /// When each node last received a group request. The node's timers up to then have fired, so the checker treats
    /// member ids that expired earlier as removed.
    asked_at: BTreeMap<usize, Instant>,
}

#[derive(Debug, Default)]
struct ObservedGroup {
    /// The newest leader epoch of the group's coordinator.
    epoch: LeaderEpoch,
    /// The time of the latest coordinator change, and the group's stored state at that time. Used to check that the
    /// change alone causes no rebalance. Cleared by a join or leave request, which justifies a rebalance.
    taken_over: Option<(Instant, Arc<StoredGroup>)>,
    ever_stored: BTreeSet<String>,
    /// Member ids that a coordinator handed out and that no request has used yet, each with its expiry time.
    promised: BTreeMap<String, Instant>,
    /// The newest offset commit that clients know of, per partition, as `(commit's arrival order, coordinator's
    /// epoch)`. Clients learn of commits from OffsetCommit and OffsetFetch responses.
    shown: BTreeMap<i32, (u64, LeaderEpoch)>,
}

#[derive(Debug)]
struct SeenRequest {
    group: String,
    member: String,
    /// The leader epoch in which the node believed that it coordinates the group.
    epoch: LeaderEpoch,
    has_expired_id: bool,
    is_of_old_generation: bool,
    /// Maps partitions to commit numbers. OffsetCommit requests are numbered in order of arrival.
    ///
    /// - In an OffsetCommit, each partition maps to the request's own number.
    /// - In an OffsetFetch, each partition maps to a lower bound: the response must not come from an older commit.
    commits: BTreeMap<i32, u64>,
}

impl CoordinatorChecker {
    /// Records coordinator changes and stored member ids.
    /// Called with the new `image` after each append to the metadata log.
    pub fn on_image(&mut self, now: Instant, image: &Image) {
        for (name, stored) in image.groups() {
            let (Some(group), Some(slot)) = (self.groups.get_mut(&**name), image.slot_of_group(name)) else {
                continue;
            };
            if slot.epoch > group.epoch {
                (group.epoch, group.taken_over) = (slot.epoch, Some((now, Arc::clone(stored))));
            }
            for id in ids(stored) {
                if !group.ever_stored.contains(id) {
                    group.ever_stored.insert(id.clone());
                }
            }
        }
    }

    /// Call this when a request reaches a node. `image` is that node's view of the cluster metadata.
    ///
    /// Writes a sequence number into the `metadata` strings of an OffsetCommit request. Each fetched offset can then be
    /// traced to its commit.
    pub fn on_request(
        &mut self,
        now: Instant,
        node: usize,
        image: &Image,
        id: LocalId,
        request: &mut GroupRequest,
    ) {
        let asked_before = self.asked_at.insert(node, now).unwrap_or_default();
        let (name, member, joins_or_leaves) = match &*request {
            GroupRequest::Join(join) => (&join.group, &*join.member, true),
            GroupRequest::Leave { group, .. } => (group, "", true),
            GroupRequest::ConsumerHeartbeat(beat) => (&beat.group, &*beat.member, beat.epoch <= 0),
            GroupRequest::Sync(sync) => (&sync.caller.group, &*sync.caller.member, false),
            GroupRequest::Heartbeat(caller) => (&caller.group, &*caller.member, false),
            GroupRequest::CommitOffsets(commit) => (&commit.caller.group, &*commit.caller.member, false),
            GroupRequest::FetchOffsets(fetch) => (&fetch.group, "", false),
            _ => return,
        };
        let Some(epoch) = image.slot_of_group(name).map(|slot| slot.epoch) else { return };
        let group = self.groups.entry(name.clone()).or_default();
        if joins_or_leaves && epoch >= group.epoch {
            (group.epoch, group.taken_over) = (epoch, None);
        }
        let mut asked = SeenRequest {
            group: name.clone(),
            member: member.to_owned(),
            epoch,
            has_expired_id: group.promised.remove(member).is_some_and(|expiry| expiry < asked_before),
            is_of_old_generation: false,
            commits: BTreeMap::new(),
        };
        match request {
            GroupRequest::CommitOffsets(commit) => {
                asked.is_of_old_generation = image.groups().any(|(name, stored)| match &**stored {
                    StoredGroup::Classic(group) => {
                        **name == asked.group && commit.caller.generation < group.generation
                    }
                    StoredGroup::Consumer(_) => false,
                });
                self.commit_last += 1;
                for (partition, committed) in commit.topics.iter_mut().flat_map(|(_, all)| all) {
                    committed.metadata = self.commit_last.to_string();
                    asked.commits.insert(*partition, self.commit_last);
                }
            }
            GroupRequest::FetchOffsets(_) => {
                // Until its lease is over, a deposed coordinator answers without knowing what its successor has.
                let known = group.shown.iter().filter(|(_, (_, shown_in))| *shown_in <= epoch);
                asked.commits.extend(known.map(|(&partition, &(number, _))| (partition, number)));
            }
            _ => {}
        }
        self.asked.insert(id, asked);
    }

    pub fn on_reply(&mut self, now: Instant, id: LocalId, reply: &GroupReply) -> CheckResult {
        let Some(asked) = self.asked.remove(&id) else { return Ok(()) };
        let group = self.groups.get_mut(&asked.group).expect("its request has added it");
        let wrong = |what: String| {
            Err(broken(NAME, format!("{} in leader epoch {}: {what}", asked.group, asked.epoch)))
        };
        let member = &asked.member;
        if group.is_upset_by_takeover(now, &asked, reply) {
            return wrong(format!("after a takeover alone, {member} hears {reply:?}"));
        }
        match reply {
            GroupReply::Join(Err(refusal)) if refusal.error == GroupError::MemberIdRequired => {
                group.promised.insert(refusal.member.clone(), now + SimMemberProtocol::Classic.session());
            }
            // A group of the consumer protocol names no leader, and accepts any id.
            GroupReply::Join(Ok(joined)) if asked.has_expired_id && !joined.leader.is_empty() => {
                return wrong(format!("the id {member} was unused for a session, and is accepted"));
            }
            GroupReply::Sync(Ok(_))
            | GroupReply::ConsumerHeartbeat(Ok(MemberState { assigned: Some(_), .. }))
                if !group.ever_stored.contains(member) =>
            {
                return wrong(format!("{member} has an assignment, and is not in the metadata log"));
            }
            GroupReply::CommitOffsets(Ok(())) if asked.is_of_old_generation => {
                return wrong(format!("{member} has committed in a generation that is over"));
            }
            GroupReply::CommitOffsets(Ok(())) => {
                asked
                    .commits
                    .iter()
                    .for_each(|(&partition, &number)| group.show(partition, number, asked.epoch));
            }
            GroupReply::FetchOffsets(Ok(found)) => {
                for (partition, committed) in found.iter().flat_map(|(_, all)| all) {
                    let number = committed.as_ref().and_then(|c| c.metadata.parse().ok()).unwrap_or(0);
                    if let Some(least) = asked.commits.get(partition).filter(|least| number < **least) {
                        return wrong(format!(
                            "partition {partition} went back from commit {least} to {number}"
                        ));
                    }
                    group.show(*partition, number, asked.epoch);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl ObservedGroup {
    fn show(&mut self, partition: i32, number: u64, epoch: LeaderEpoch) {
        let shown = self.shown.entry(partition).or_default();
        if number > shown.0 {
            *shown = (number, epoch);
        }
    }

    /// Whether `reply` reports an eviction or a rebalance that only a change of coordinator can explain. Returns
    /// `false` if a join, a leave or a session timeout could be the cause.
    fn is_upset_by_takeover(&self, now: Instant, asked: &SeenRequest, reply: &GroupReply) -> bool {
        let Some((since, stored)) = &self.taken_over else { return false };
        let disturbs = match (reply, &**stored) {
            // A group that was stored without a leader was rebalancing already.
            (GroupReply::Heartbeat(Err(GroupError::Rebalancing)), StoredGroup::Classic(group)) => {
                !group.leader.is_empty()
            }
            (GroupReply::ConsumerHeartbeat(Ok(state)), StoredGroup::Consumer(group)) => {
                group.epoch == group.target_epoch && state.epoch > group.epoch
            }
            (GroupReply::Heartbeat(Err(error)) | GroupReply::ConsumerHeartbeat(Err(error)), _) => {
                matches!(
                    error,
                    GroupError::UnknownMember | GroupError::UnknownGroup | GroupError::FencedInstance
                )
            }
            _ => false,
        };
        disturbs
            && asked.epoch == self.epoch
            && now < *since + SimMemberProtocol::Classic.session()
            && ids(stored).contains(&&asked.member)
    }
}

fn ids(stored: &StoredGroup) -> Vec<&String> {
    match stored {
        StoredGroup::Classic(group) => group.members.iter().map(|member| &member.id).collect(),
        StoredGroup::Consumer(group) => group.members.keys().collect(),
    }
}
