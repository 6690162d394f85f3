//! Recomputes a partition's leader, ISR, ELR and epochs after its replicas or their nodes change.
//!
//! The ELR is the set of eligible leader replicas (KIP-966): replicas that are outside the ISR but may still be
//! elected. For reassignments, see KIP-455. See also rules R1 and R25 to R28 in `shards/README.md`.
//!
//! This module runs on the control core and is pure. Its inputs are the partition's old state, the requested state
//! (`Target`) and the committed metadata image. Every change of leader, ISR or replicas goes through [`settle`], so
//! these invariants hold for every partition:
//!
//! - `isr` and `elr` are disjoint subsets of the replicas, without duplicates. The leader is in `isr`.
//! - A replica that leaves the ISR joins the ELR if fewer than `isr_min` replicas remain in sync. Nothing is
//!   acknowledged while the ISR is that small, so the replica still has every acknowledged record.
//! - Where a quorum commits, every replica that leaves the ISR joins the ELR, whose members may lack records. See
//!   `apply/quorum.rs`.
//! - The leader epoch grows when the leader changes or is lost, or when a replica is removed.
//! - The partition epoch grows with every change.

use std::sync::Arc;

use highwater_shards::ids::NodeId;
use highwater_shards::marks::{self, RareBranch};
use imbl::OrdMap;

use super::image::{NodeInfo, PartitionState};

/// The requested replicas and ISR of a partition. [`settle`] derives the leader, the ELR and the epochs from them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Target {
    /// All replicas, including `adding` and `removing`, in order of preference as leader.
    pub replicas: Vec<NodeId>,
    /// Replicas that a reassignment adds: a subset of `replicas`.
    pub adding: Vec<NodeId>,
    /// Replicas that are dropped when the reassignment completes: a subset of `replicas`.
    pub removing: Vec<NodeId>,
    /// The new in-sync replicas. Nodes that are not in `replicas` are ignored.
    pub isr: Vec<NodeId>,
    /// A replica that may have lost acknowledged records, and so must not be in the ELR.
    pub lost: Option<NodeId>,
    /// The last leader of a currently leaderless partition: see [`PartitionState::last_leader`].
    pub last_leader: Option<NodeId>,
    /// The rule that decides whether the leader is replaced.
    pub elect: Elect,
}

impl Target {
    /// Returns a `Target` (the desired state of a partition) that keeps the replicas and the ISR of `state`. Applying
    /// it triggers an election only if the partition has no leader that can still lead.
    pub fn of(state: &PartitionState) -> Self {
        Self {
            replicas: state.replicas.clone(),
            adding: state.adding.clone(),
            removing: state.removing.clone(),
            isr: state.isr.clone(),
            lost: None,
            last_leader: state.last_leader,
            elect: Elect::IfNeeded,
        }
    }

    /// Removes `node` from the target's ISR, and returns the target.
    #[must_use]
    pub fn without(mut self, node: NodeId) -> Self {
        self.isr.retain(|member| *member != node);
        self
    }
}

/// The type of leader election to run for a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Elect {
    /// Replaces the leader only if it can no longer lead.
    IfNeeded,
    /// Makes the first replica the leader, provided that this replica is in sync and can lead.
    Preferred,
    /// Replaces the leader if it can no longer lead, and falls back to an out-of-sync replica as a last resort. An
    /// operator requests this explicitly, so it applies even if the topic forbids unclean elections.
    Unclean,
}

/// The topic settings and node states that govern an election.
#[derive(Clone, Copy, Debug)]
pub struct Rules<'a> {
    /// The topic's `min.insync.replicas`, not yet capped at the partition's replica count.
    pub isr_min: usize,
    /// Whether the topic allows a leader that may lack acknowledged records.
    pub unclean: bool,
    /// All registered nodes, including fenced and stopping nodes.
    pub nodes: &'a OrdMap<NodeId, Arc<NodeInfo>>,
}

/// Whether a node can lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LeaderEligibility {
    /// The node is removed or fenced, or is not allowed to lead (`capabilities.leader` is false).
    Unfit,
    /// The node is stopping: it keeps leading partitions that no other node can lead, but gets no new leaderships.
    Leaving,
    Fit,
}

/// Applies a requested change of replicas and ISR to a partition, and derives the new leader and epochs. Returns `None`
/// if nothing changes.
pub fn settle(old: &PartitionState, target: Target, rules: &Rules<'_>) -> Option<PartitionState> {
    settle_under(&SettleOptions::AT_ONCE, old, target, rules)
}

/// Which members of the ISR and the ELR are known to have every committed record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CommitGuarantee {
    /// All of them.
    Isr,
    /// Only some number of them, so none may be forgotten.
    Quorum,
}

/// How [`settle_under`] changes a partition.
#[derive(Clone, Debug)]
pub(crate) struct SettleOptions {
    pub commit: CommitGuarantee,
    /// Whether a leader that runs stays, because it has not drained.
    pub keeps_leader: bool,
    /// Whether a reassignment may drop its old replicas.
    pub drops_replicas: bool,
    /// The nodes that cannot serve the topic. They lead only where no other can.
    pub unable: Vec<NodeId>,
}

impl SettleOptions {
    pub const AT_ONCE: Self =
        Self { commit: CommitGuarantee::Isr, keeps_leader: false, drops_replicas: true, unable: Vec::new() };
}

/// Like [`settle`], with options.
pub(crate) fn settle_under(
    options: &SettleOptions,
    old: &PartitionState,
    target: Target,
    rules: &Rules<'_>,
) -> Option<PartitionState> {
    let Target { replicas, adding, removing, isr, lost, last_leader, elect } = target;
    let mut new = PartitionState { replicas, adding, removing, isr, last_leader, ..old.clone() };
    new.isr.retain(|node| new.replicas.contains(node));
    let commit = options.commit;
    if (commit == CommitGuarantee::Isr && options.drops_replicas) || new.removing.is_empty() {
        complete_reassignment(&mut new);
    }
    let forgets =
        |new: &PartitionState| commit == CommitGuarantee::Isr && new.isr.len() >= rules.effective_min(new);
    if forgets(&new) {
        new.elr.clear();
    } else {
        update_elr(old, &mut new, lost);
    }
    new.leader = None;
    match choose(old, &new, elect, rules, options) {
        Some(LeaderChoice::Clean(leader)) => {
            new.leader = Some(leader);
            if !new.isr.contains(&leader) {
                marks::reach(RareBranch::ElrElected);
                new.isr = vec![leader];
                new.elr.retain(|node| *node != leader);
            }
            new.recovering &= old.leader == Some(leader);
        }
        Some(LeaderChoice::Last(leader) | LeaderChoice::Unclean(leader)) => {
            new.leader = Some(leader);
            // The other replicas were in sync with another log: they have to catch up with this leader's.
            (new.isr, new.elr) = (vec![leader], Vec::new());
            new.recovering = true;
        }
        None => {}
    }
    if forgets(&new) {
        new.elr.clear();
    }
    if new.leader.is_some() {
        new.last_leader = None;
    } else if new.isr.is_empty() && !old.isr.is_empty() {
        // The last leader has every acknowledged record. If no one led, the only in-sync replica has them.
        let alone = || (old.isr.len() == 1).then(|| old.isr[0]);
        new.last_leader = old.leader.or_else(alone);
    }
    if let Some(last) = new.last_leader
        && !new.replicas.contains(&last)
    {
        new.last_leader = None;
    }
    if new == *old {
        return None;
    }
    new.partition_epoch.0 += 1;
    let has_left = old.replicas.iter().any(|node| !new.replicas.contains(node));
    if has_left || new.leader != old.leader {
        new.leader_epoch.0 += 1;
    }
    Some(new)
}

impl Rules<'_> {
    fn fitness(&self, node: NodeId) -> LeaderEligibility {
        match self.nodes.get(&node) {
            Some(info) if info.can_lead() => LeaderEligibility::Fit,
            Some(info) if !info.fenced && info.capabilities.leader => LeaderEligibility::Leaving,
            _ => LeaderEligibility::Unfit,
        }
    }

    /// Returns how many replicas have to be in sync for records to be
    /// acknowledged. Replicas that are being added do not raise this number.
    pub fn effective_min(&self, state: &PartitionState) -> usize {
        self.isr_min.min(state.replicas.len() - state.adding.len()).max(1)
    }
}

/// Completes a reassignment by removing the old replicas. Does nothing while an added replica is out of sync, or if the
/// removal would empty the ISR.
fn complete_reassignment(new: &mut PartitionState) {
    let all_in_sync = new.adding.iter().all(|node| new.isr.contains(node));
    let stays = |node: &NodeId| !new.removing.contains(node);
    let is_under_way = !(new.adding.is_empty() && new.removing.is_empty());
    if is_under_way && all_in_sync && (new.removing.is_empty() || new.isr.iter().any(stays)) {
        let removing = std::mem::take(&mut new.removing);
        new.replicas.retain(|node| !removing.contains(node));
        new.isr.retain(|node| !removing.contains(node));
        new.adding.clear();
    }
}

/// Sets the eligible leader replicas (ELR) of a partition's `new` state. Replicas that leave the ISR join the ELR, and
/// stay there until they are in sync again.
///
/// `lost` names a replica to exclude, because it may have lost acknowledged records (rule R26 in `shards/README.md`).
fn update_elr(old: &PartitionState, new: &mut PartitionState, lost: Option<NodeId>) {
    let was = |node: &NodeId| old.isr.contains(node) || old.elr.contains(node);
    let is = |node: &&NodeId| was(node) && !new.isr.contains(node) && lost != Some(**node);
    new.elr = new.replicas.iter().filter(is).copied().collect();
}

enum LeaderChoice {
    Clean(NodeId),
    /// The ISR and the ELR are both empty, so the partition's most recent leader is elected again. That node may have
    /// lost acknowledged records.
    Last(NodeId),
    Unclean(NodeId),
}

/// Elects the leader of a partition that changes from state `old` to state `new`. The ISR and the eligible leader
/// replicas (ELR) in `new` must already be computed.
///
/// The order of preference is as follows (rule R25 in `shards/README.md`):
/// - the first replica, if `elect` requests the preferred leader
/// - the current leader
/// - a member of the ISR
/// - a member of the ELR, if the ISR is empty
/// - the last known leader, if the ELR is empty too
/// - any other replica, if an unclean election is allowed
///
/// In the first four cases, drained nodes come after the others, and nodes that cannot serve the topic last. A stopping
/// leader stays if those cases find no node.
fn choose(
    old: &PartitionState,
    new: &PartitionState,
    elect: Elect,
    rules: &Rules<'_>,
    options: &SettleOptions,
) -> Option<LeaderChoice> {
    let goes_on =
        |leader: &NodeId| new.isr.contains(leader) && rules.fitness(*leader) != LeaderEligibility::Unfit;
    if let Some(leader) = old.leader.filter(|leader| options.keeps_leader && goes_on(leader)) {
        return Some(LeaderChoice::Clean(leader));
    }
    let can = |node: &NodeId| rules.fitness(*node) == LeaderEligibility::Fit;
    let in_sync = |node: &NodeId| new.isr.contains(node) && can(node);
    let preferred = new.replicas.first().filter(|first| elect == Elect::Preferred && in_sync(first));
    let stays = old.leader.as_ref().filter(|leader| in_sync(leader));
    let eligible = |node: &&NodeId| match new.isr.is_empty() {
        true => new.elr.contains(node) && can(node),
        false => in_sync(node),
    };
    let drawbacks = |node: &&NodeId| (options.unable.contains(node), rules.nodes[*node].drained);
    let preferred = preferred.filter(|first| drawbacks(first) == (false, false));
    let candidates = preferred.into_iter().chain(stays).chain(new.replicas.iter().filter(eligible));
    if let Some(leader) = candidates.min_by_key(drawbacks) {
        return Some(LeaderChoice::Clean(*leader));
    }
    if let Some(leader) = old.leader.filter(goes_on) {
        return Some(LeaderChoice::Clean(leader));
    }
    if new.isr.is_empty() && new.elr.is_empty() {
        // A last leader that has restarted is fenced, and is not elected before its new incarnation serves.
        let last = new.last_leader.filter(|last| new.replicas.contains(last) && can(last));
        if let Some(leader) = last {
            marks::reach(RareBranch::LastLeaderElected);
            return Some(LeaderChoice::Last(leader));
        }
    }
    if rules.unclean || elect == Elect::Unclean {
        let leader = new.replicas.iter().find(|node| can(node))?;
        marks::reach(RareBranch::UncleanElected);
        return Some(LeaderChoice::Unclean(*leader));
    }
    None
}

#[cfg(test)]
mod tests;
