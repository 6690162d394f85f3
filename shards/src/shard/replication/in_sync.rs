//! ISR proposals of the partitions that this shard leads: when they are made, and what happens if they are refused.

use std::fmt::Display;
use std::time::Duration;

use super::core::ReplicationCore;
use super::follower_health::FollowerHealth;
use super::log_lines::LogLineKind;
use super::timer::ReplicationTimer;
use crate::ids::{NodeId, PartitionEpoch, PartitionId};
use crate::log::Slot;
use crate::mail::{IsrChange, IsrRefusal};
use crate::partition::isr::{FollowerLag, NodeStatus};
use crate::shard::io::ReplicationOutput;
use crate::shard::replicas::Replicas;

/// Describes an ISR proposal in words for a log message: who enters and who leaves, why, and the new ISR. Returns
/// `None` if the ISR stays as it is.
fn describe(
    isr: &[NodeId],
    followers: impl Iterator<Item = FollowerLag>,
    (stalled, full): (&[NodeId], &[NodeId]),
    lag_max: Duration,
) -> Option<String> {
    let (mut entering, mut leaving) = (Vec::new(), Vec::new());
    for FollowerLag { node, in_sync, .. } in followers {
        match (in_sync, isr.contains(&node)) {
            (false, true) => entering.push(node),
            (true, false) if !stalled.contains(&node) && !full.contains(&node) => leaving.push(node),
            _ => {}
        }
    }
    let nodes = |nodes: &[NodeId], does: &str, do_: &str| match nodes {
        [] => None,
        [node] => Some(format!("node {node} {does}")),
        nodes => Some(format!("nodes {} {do_}", list(nodes))),
    };
    let entered = nodes(&entering, "has caught up", "have caught up");
    let left = nodes(&leaving, "has lagged", "have lagged").map(|who| format!("{who} for {lag_max:?}"));
    let stalled = nodes(stalled, "has a stalled disk", "have stalled disks");
    let full = nodes(full, "has a full disk", "have full disks");
    let why: Vec<String> = entered.into_iter().chain(left).chain(stalled).chain(full).collect();
    (!why.is_empty()).then(|| format!("{}; new ISR: {}", why.join(", "), list(isr)))
}

fn list(nodes: &[impl Display]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[derive(Debug, Default)]
pub(super) struct IsrProposals {
    /// The proposals that have not been sent to the control core yet.
    unsent: Vec<IsrChange>,
}

impl IsrProposals {
    pub fn is_quiet(&self) -> bool {
        self.unsent.is_empty()
    }

    pub fn send(&mut self, core: &mut ReplicationCore) {
        if !self.unsent.is_empty() {
            core.outputs.push_back(ReplicationOutput::AlterIsr(std::mem::take(&mut self.unsent)));
        }
    }

    /// Proposes an ISR that includes the followers that have caught up, if there are any.
    pub fn maybe_expand_isr(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
        slot: Slot,
    ) {
        self.propose_isr(core, health, replicas, slot, false);
    }

    fn propose_isr(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
        slot: Slot,
        look_for_lag: bool,
    ) {
        let Some((partition, full_followers)) = replicas.with_full_followers(slot) else { return };
        let stalled = partition.set_stalled(|node| health.should_leave_isr(core.now, node));
        let is_bypassed = |node| full_followers.is_bypassed(slot, node);
        let full = partition.set_full(is_bypassed);
        let status = |node| {
            let status = core.peers.status(node)?;
            Some(NodeStatus {
                eligible: status.eligible && health.may_enter_isr(core.now, slot, node) && !is_bypassed(node),
                ..status
            })
        };
        let before = partition.in_sync().map_or(0, |in_sync| in_sync.len());
        let lag_max = look_for_lag.then_some(core.config.lag_max);
        if let Some(change) = partition.propose_isr(core.now, lag_max, status) {
            let isr: Vec<NodeId> = change.isr.iter().map(|(node, _)| *node).collect();
            core.counters.isr_shrinks += u64::from(isr.len() < before);
            core.counters.isr_expands += u64::from(isr.len() > before);
            let end = partition.log_end();
            if let Some(in_sync) = replicas.partitions.get(slot).and_then(|partition| partition.in_sync()) {
                let followers = in_sync.followers(core.now, end);
                if let Some(why) = describe(&isr, followers, (&stalled, &full), core.config.lag_max) {
                    let name = replicas.named(change.partition);
                    core.log_event(
                        LogLineKind::IsrProposed,
                        format_args!("{name}: proposing ISR change: {why}"),
                    );
                }
            }
            self.unsent.push(change);
        }
        check_hold(core, replicas, slot);
    }

    /// Discards follower progress that was reported by an earlier incarnation of a node. Then checks whether followers
    /// may enter the ISR now. Call this after the cluster's nodes have changed.
    pub fn maybe_expand_all_isrs(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
    ) {
        for slot in replicas.partitions.taken() {
            let partition = &mut replicas.partitions[slot];
            if partition.in_sync().is_some_and(|in_sync| in_sync.has_followers()) {
                core.peers.forget_earlier_incarnations(partition);
                self.maybe_expand_isr(core, health, replicas, slot);
            }
        }
    }

    /// Checks for lagging followers (rule R5 in the crate's README). Also retries refused ISR proposals. Runs every
    /// `lag_max / 2`.
    pub fn check_lag(
        &mut self,
        core: &mut ReplicationCore,
        health: FollowerHealth<'_>,
        replicas: &mut Replicas,
    ) {
        let mut any = false;
        for slot in replicas.partitions.taken() {
            let has_followers =
                |p: &crate::partition::Partition| p.in_sync().is_some_and(|i| i.has_followers());
            if replicas.partitions.get(slot).is_some_and(has_followers) {
                any = true;
                self.propose_isr(core, health, replicas, slot, true);
            }
        }
        if any {
            arm_lag_check(core);
        }
    }
}

/// Ends a hold of the high watermark that is over, or else arranges the next check (rule R77).
fn check_hold(core: &mut ReplicationCore, replicas: &mut Replicas, slot: Slot) {
    let partition = &mut replicas.partitions[slot];
    let ended = partition.end_hold(core.now);
    let (id, Some(in_sync)) = (partition.id, partition.in_sync()) else { return };
    if in_sync.held_for().is_some() {
        core.check_isrs_soon();
    }
    let Some(node) = ended else { return };
    if !in_sync.counts(node) {
        let name = replicas.named(id);
        core.log_event(
            LogLineKind::HeldInVain,
            format_args!(
                "{name}: commits waited in vain for node {node} to enter the ISR; check its link and its disk"
            ),
        );
    }
    replicas.answer_committed(slot);
}

/// Drops an ISR proposal that was refused and is certain never to commit (rule R10 in the crate's README).
pub(super) fn on_isr_refused(
    core: &mut ReplicationCore,
    replicas: &mut Replicas,
    id: PartitionId,
    partition_epoch: PartitionEpoch,
    refusal: IsrRefusal,
) {
    core.counters.isr_refused += 1;
    let why = match refusal {
        IsrRefusal::Ineligible => "a proposed member is fenced, stopping or has a new registration",
        IsrRefusal::NotAttempted => "it was never proposed to the cluster",
    };
    core.log_event(
        LogLineKind::IsrRefused,
        format_args!("{}: ISR change refused: {why}", replicas.named(id)),
    );
    let Some(slot) = replicas.storage.slot(id) else { return };
    if let Some(partition) = replicas.partitions.get_mut(slot) {
        partition.on_isr_refused(core.now, partition_epoch);
        // Commits may wait for the confirmation.
        if partition.owes_confirmation() {
            core.check_isrs_soon();
        }
        replicas.answer_committed(slot);
    }
}

/// Starts the periodic check for lagging followers, unless it is running already.
pub(super) fn arm_lag_check(core: &mut ReplicationCore) {
    core.timers.set_at_latest(ReplicationTimer::Lag, core.now + core.config.lag_max / 2);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_who_enters_who_leaves_and_who_is_in_sync() {
        let follower = |node, in_sync| FollowerLag { node: NodeId(node), in_sync, records: 0, time: None };
        let describe = |isr: &[u32], followers: &[(u32, bool)]| {
            let isr: Vec<NodeId> = isr.iter().copied().map(NodeId).collect();
            let followers = followers.iter().map(|&(node, in_sync)| follower(node, in_sync));
            super::describe(&isr, followers, (&[], &[]), Duration::from_secs(10)).unwrap()
        };
        assert_eq!(describe(&[4, 1, 3], &[(4, false), (3, true)]), "node 4 has caught up; new ISR: 4,1,3");
        assert_eq!(describe(&[1], &[(4, true), (3, true)]), "nodes 4,3 have lagged for 10s; new ISR: 1");
        assert_eq!(
            describe(&[1, 3], &[(4, true), (3, false)]),
            "node 3 has caught up, node 4 has lagged for 10s; new ISR: 1,3"
        );
    }
}
