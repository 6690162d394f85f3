//! The next step of an operator's request to remove or replace a node, and the answer to a node that returns.
//!
//! This module runs on the Raft leader's control core and is pure. Every step follows from the committed state, so a
//! request that is repeated at a new leader goes on where the old one stopped.
//!
//! A replacement takes the node's old disk out of the Raft group, because a new disk has forgotten the node's votes.
//! Before that, it tries to record in the metadata that the disk is lost:
//!
//! - If that succeeds, other nodes have all records. The node may return with any disk.
//! - If the node alone has all records of some partition, the metadata refuses. The node then stays eligible to lead,
//!   and a [vacancy](VACANT) keeps its place for a disk that has its partition logs.

use highwater_metadata::apply::Outcome;
use highwater_metadata::command::Command;
use highwater_metadata::image::{DiskId, Image, PartitionState};
use highwater_metadata::request::{NodeChange, Why};
use highwater_shards::ids::NodeId;

use super::action::Action;
use super::change::{MembershipChangeError, MembershipChangeResult};
use super::facts::{MembershipContext, VACANT, share_logs};
use super::{Admission, HEARD_WITHIN, Obstacle, View, admit};
use crate::forming::wire::{ClusterJoinRequest, JoinRefusal};
use crate::forming::{ClusterId, Member};

pub(super) enum RemovalStep {
    /// The node has to lose its vote first. It ends as soon as the metadata drops it, and the other voters may have no
    /// majority without it.
    Demote,
    /// The metadata has to change before the node leaves the Raft group.
    Record(NodeChange),
    Leave,
}

pub(super) fn removal(
    view: &View,
    image: &Image,
    node: NodeId,
    force: bool,
) -> Result<RemovalStep, MembershipChangeError> {
    let info = image.nodes.get(&node);
    if force && image.serves(node) {
        let why = format!("node {node} is running: only a dead node can be removed by force");
        return Err(MembershipChangeError::refused(why));
    }
    if force {
        check_holders(view, image, node)?;
    }
    if let (_, Outcome::NodeRemoved(Err(refusal))) =
        image.clone().try_out(&Command::RemoveNode { node, force })
        && refusal.why != Why::UnknownNode
    {
        return Err(MembershipChangeError::refused(refusal.message));
    }
    if info.is_none() || view.nodes.contains_key(&node) {
        check_removal(view, node)?;
    }
    Ok(match info {
        _ if node == view.leader => RemovalStep::Demote,
        None => RemovalStep::Leave,
        Some(_) if !force && view.nodes.get(&node).is_some_and(|member| member.votes) => RemovalStep::Demote,
        Some(_) if !force => RemovalStep::Record(NodeChange::Remove),
        // The node stays in the image until the controller has moved its replicas to other nodes.
        Some(info) if info.disk == DiskId::ANY => RemovalStep::Record(NodeChange::GiveUpDisk),
        Some(_) => RemovalStep::Record(NodeChange::Fence),
    })
}

/// Fails if the cluster would be left without a replica that has all records of some partition.
///
/// Unlike [`Image::partitions_only_on`], this counts only holders that stay. A node that was removed by force is eligible
/// until its replicas have moved, so two removals would each rely on the other node.
pub(super) fn check_holders(view: &View, image: &Image, node: NodeId) -> Result<(), MembershipChangeError> {
    let stays =
        |other: &NodeId| *other != node && view.nodes.contains_key(other) && !view.leaving.contains(other);
    let is_needed = |state: &PartitionState| {
        let holders = || state.isr.iter().chain(&state.elr);
        match holders().next() {
            Some(_) => holders().any(|holder| *holder == node) && !holders().any(stays),
            None => state.last_leader == Some(node),
        }
    };
    let mut needed = image.topics().flat_map(|topic| {
        let partitions = topic.partitions.iter().enumerate();
        partitions.filter(|(_, state)| is_needed(state)).map(|(index, _)| format!("{}:{index}", topic.name))
    });
    match needed.next() {
        Some(first) => Err(MembershipChangeError::refused(only_holder(node, &first, needed.count()))),
        None => Ok(()),
    }
}

/// Explains why `node` cannot be removed: no other node has all records of `partition`, and of `more` further ones.
pub fn only_holder(node: NodeId, partition: &str, more: usize) -> String {
    let others = if more > 0 { format!(" and of {more} more") } else { String::new() };
    format!(
        "only node {node} is known to have all records of partition {partition}{others}, so it is not removed. Start \
         it, and remove it without `--force`: its replicas are copied first. Only if its disk is lost for good, \
         elect other replicas, which loses the records that they lack (`highwater partition elect {partition} \
         --unclean`), or delete the topics that have none; then try again"
    )
}

/// Like [`View::check_removal`], but counts on no voter that is silent, even if it does not count as dead yet. If that
/// voter has lost its disk, the change could never be committed, and nothing after it.
fn check_removal(view: &View, node: NodeId) -> Result<(), MembershipChangeError> {
    view.check_removal(node).map_err(refusal)?;
    let mut without = view.clone();
    without.leaving.insert(node);
    let voters = without.ideal_voters();
    let heard = voters.iter().filter(|id| view.nodes[id].silent < HEARD_WITHIN).count();
    match heard * 2 > voters.len() {
        true => Ok(()),
        false => Err(MembershipChangeError::not_now(Obstacle::NoMajority(node).to_string())),
    }
}

/// What came of recording that a node's disk is lost.
#[derive(Debug)]
pub(super) enum DiskLossState {
    Untried,
    Recorded,
    /// The node alone has some records. The text says how to give them up.
    Refused(String),
}

pub(super) enum ReplacementStep {
    Record,
    Act(Action),
    Answer(MembershipChangeResult),
}

pub(super) fn replacement(
    view: &View,
    facts: MembershipContext<'_>,
    node: NodeId,
    loss: &DiskLossState,
) -> ReplacementStep {
    let Some(info) = facts.image.nodes.get(&node) else {
        return ReplacementStep::Answer(Err(refusal(Obstacle::NotAMember(node))));
    };
    let member = view.nodes.get(&node);
    let is_heard = member.is_some_and(|member| member.silent < HEARD_WITHIN);
    // A new leader takes every member for heard at first, also the old disk that its predecessor left in the group.
    let has_answered = is_heard && facts.log.members[&node].silent.is_some();
    if info.disk == DiskId::ANY && (member.is_none() || has_answered) {
        let done =
            format!("node {node} may come back under its id, with its partition logs or without: start it");
        return ReplacementStep::Answer(Ok(done));
    }
    let has_registered = matches!(loss, DiskLossState::Recorded) && info.disk != DiskId::ANY;
    if is_heard || !info.fenced || has_registered {
        let why = format!("node {node} was heard just now: only a dead one is replaced");
        return ReplacementStep::Answer(Err(MembershipChangeError::not_now(why)));
    }
    if let Some(unchanged) = member.and_then(|_| check_removal(view, node).err()) {
        return ReplacementStep::Answer(Err(unchanged));
    }
    match (loss, member) {
        (DiskLossState::Untried, _) => ReplacementStep::Record,
        (DiskLossState::Refused(why), _) if info.disk == DiskId::NONE => {
            ReplacementStep::Answer(Err(MembershipChangeError::refused(why)))
        }
        (DiskLossState::Refused(why), Some(member)) if member.disk == VACANT => {
            ReplacementStep::Answer(Ok(format!(
                "node {node} may come back under its id, but only with its partition logs: start it. If those are lost, \
             note that {why}"
            )))
        }
        (_, Some(_)) => ReplacementStep::Act(Action::Remove(node)),
        (_, None) => {
            ReplacementStep::Act(Action::Add(Member { node, disk: VACANT, at: info.cluster.clone() }))
        }
    }
}

/// Like [`admit`], but knows the nodes that are being replaced.
pub(super) fn admission(
    view: &View,
    image: &Image,
    cluster: ClusterId,
    joining: &ClusterJoinRequest,
) -> Admission {
    let Member { node, disk, .. } = joining.member;
    let member_disk = view.nodes.get(&node).map(|member| member.disk);
    let logs = image.nodes.get(&node).map(|info| info.disk);
    // A majority of the others took the old disk out of the group, so a vote of the new disk can never count together
    // with one of the old disk.
    let is_awaited = member_disk == Some(VACANT) || (member_disk.is_none() && logs == Some(DiskId::ANY));
    let has_logs = logs.is_some_and(|logs| logs == DiskId::ANY || share_logs(logs, disk));
    match joining.cluster {
        Some(theirs) if is_awaited && theirs == cluster => {
            Admission::Refuse(JoinRefusal::DiskReplaced { node, known: VACANT })
        }
        None if member_disk == Some(VACANT) && has_logs => Admission::Move(joining.member.clone()),
        _ => admit(cluster, &view.nodes, |_| logs.is_some() && !is_awaited, joining),
    }
}

pub(super) fn refusal(obstacle: Obstacle) -> MembershipChangeError {
    MembershipChangeError::refused(obstacle.to_string())
}
