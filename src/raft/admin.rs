//! The status of the Raft group, and changes of its membership.
//!
//! This code runs on the control core. Only the leader can make changes; on other nodes, a change fails with an error
//! that names the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::raft::Precondition;
use openraft::type_config::alias::LogIdOf;
use openraft::{ChangeMembers, EntryPayload, Membership};

use super::Raft;
use super::stop::STOPPING;
use super::types::{DiskId, Member, TypeConfig, node_id, raft_id};
use highwater_control::membership::VACANT;

/// Maximum number of log entries that a learner may lack when it becomes a voter.
const PROMOTE_LAG_MAX: u64 = 1000;

/// Why a change of the Raft group failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
#[cfg_attr(not(internals), doc(hidden))]
pub enum AdminError {
    /// The request needs the Raft leader, and this node is not the leader. The message names the leader, if known.
    #[error("this node is not the metadata leader; {}", match leader {
        Some(leader) => format!("node {leader} is"),
        None => "there is no leader now, try again".to_owned(),
    })]
    NotLeader {
        /// The leader to ask instead; `None` if this node knows of none.
        leader: Option<NodeId>,
    },
    /// This node cannot form a new cluster, because it is already in one.
    #[error("there is a cluster already")]
    Initialized,
    /// The node is not a member.
    #[error("node {0} is not a member of the cluster")]
    UnknownNode(NodeId),
    /// The target of a leadership transfer is a member, but does not vote.
    #[error("node {0} is a learner: only a voter can become the metadata leader")]
    NotVoter(NodeId),
    /// The cluster already has a member with this node id but a different disk id.
    #[error(
        "the disk of node {node} was replaced: if the old disk is lost, run \
         `highwater cluster replace {node}`, then start the node again"
    )]
    DiskReplaced {
        /// The member whose disk id has changed.
        node: NodeId,
    },
    /// The learner is too far behind the leader's log to become a voter.
    #[error("node {0} lags behind: it becomes a voter once it has caught up")]
    Lags(NodeId),
    /// The node is the only voter, so it cannot be demoted or removed.
    #[error("node {0} is the last voter")]
    LastVoter(NodeId),
    /// The voter was asked to take over leadership, but did not become leader before the deadline.
    #[error("node {0} did not become the metadata leader in time")]
    NotTransferred(NodeId),
    /// The leadership transfer was not started, because the voter does not answer or lacks entries.
    #[error(
        "node {0} does not answer, or lacks entries of the metadata log, so this node stays the leader: \
         choose another voter, or try again"
    )]
    NotReady(NodeId),
    /// openraft rejected the change, for the given reason.
    #[error("the members of the metadata log cannot be changed: {0}")]
    Refused(String),
    /// The Raft group has stopped on this node, for the given reason.
    #[error("the metadata log has stopped on this node: {0}")]
    Ended(String),
}

/// A member's replication progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Index up to which the member's log is known to match the leader's.
    pub matched: Option<u64>,
}

/// State of the Raft group as this node sees it. Indexes are positions in the Raft log, not metadata revisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// This node's id.
    pub node: NodeId,
    /// The current Raft term, as far as this node knows.
    pub term: u64,
    /// The current Raft leader; `None` if this node knows of none.
    pub leader: Option<NodeId>,
    /// The members that vote; during joint consensus, both the old and the new voters.
    pub voters: BTreeSet<NodeId>,
    /// The members that receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// All members, both voters and learners.
    pub members: BTreeMap<NodeId, Member>,
    /// Whether a change of the voters is in progress. Until it ends, each decision
    /// needs a majority of the old voters and a majority of the new ones.
    pub is_joint: bool,
    /// The log progress of each member. It is empty on nodes that are not the leader.
    pub progress: BTreeMap<NodeId, Progress>,
    /// For each member, the age of the newest message from this node that the member has acknowledged. Members that
    /// never responded are omitted. The map is empty unless this node is the leader.
    pub silent: BTreeMap<NodeId, Duration>,
    /// The last leader that this node heard from, and how long ago. If this node now leads, that is its predecessor.
    pub predecessor: Option<(NodeId, Duration)>,
    /// How long ago this node sent the newest message that a quorum has acknowledged. It is `None` unless this node is
    /// the leader.
    pub quorum_age: Option<Duration>,
    /// Index of the last entry appended to this node's log; `None` before the first entry.
    pub last_log: Option<u64>,
    /// Index of the last entry that this node knows to be committed, if any.
    pub committed: Option<u64>,
    /// Index of the last entry that this node has applied, if any.
    pub applied: Option<u64>,
    /// Index of the last entry in this node's snapshot; `None` if there is no snapshot.
    pub snapshot: Option<u64>,
    /// Index of the last entry purged from the log. Entries are purged only after a snapshot covers them.
    pub purged: Option<u64>,
}

impl AdminError {
    pub(super) fn of_write(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Self {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => {
                Self::NotLeader { leader: to.leader_id.and_then(node_id) }
            }
            RaftError::APIError(error) => Self::Refused(error.to_string()),
            RaftError::Fatal(error) => Self::Ended(error.to_string()),
        }
    }
}

impl Raft {
    /// Bootstraps a new cluster from `members`. Several members may call this concurrently if they pass the same list.
    ///
    /// # Errors
    /// Fails if this node is already in a cluster.
    pub async fn initialize(&self, members: &BTreeMap<NodeId, Member>) -> Result<(), AdminError> {
        let members: BTreeMap<u64, Member> =
            members.iter().map(|(node, member)| (raft_id(*node), member.clone())).collect_tree();
        match self.unless_stopping(self.0.group.initialize(members)).await? {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(AdminError::Initialized),
            Err(RaftError::APIError(error)) => Err(AdminError::Refused(error.to_string())),
            Err(RaftError::Fatal(error)) => Err(AdminError::Ended(error.to_string())),
        }
    }

    /// Whether this node is or was part of a cluster.
    pub async fn is_initialized(&self) -> Result<bool, AdminError> {
        self.0.group.is_initialized().await.map_err(|error| AdminError::Ended(error.to_string()))
    }

    /// Adds a node as a learner. Does nothing if it is already a member with the same disk id and address.
    pub async fn add_learner(&self, node: NodeId, member: Member) -> Result<(), AdminError> {
        self.check_disk(node, member.disk)?;
        let id = raft_id(node);
        if self.status().members.get(&node) == Some(&member) {
            return Ok(());
        }
        self.wait_until_changeable().await;
        let added = self.unless_stopping(self.0.group.add_learner(id, member, false)).await?;
        added.map(drop).map_err(AdminError::of_write)
    }

    /// Checks that `disk` matches the disk id recorded for `node`. A node that is not a member always passes.
    ///
    /// # Errors
    /// Fails if `node` is a member with a different disk id.
    pub fn check_disk(&self, node: NodeId, disk: DiskId) -> Result<(), AdminError> {
        match self.status().members.get(&node) {
            Some(known) if known.disk != disk => Err(AdminError::DiskReplaced { node }),
            _ => Ok(()),
        }
    }

    /// Turns a learner into a voter. The learner must have caught up with the log.
    pub async fn promote(&self, node: NodeId) -> Result<(), AdminError> {
        let status = self.leading_status()?;
        if !status.members.contains_key(&node) {
            return Err(AdminError::UnknownNode(node));
        }
        let matched = status.progress.get(&node).and_then(|progress| progress.matched);
        if matched.is_none_or(|matched| matched + PROMOTE_LAG_MAX < status.last_log.unwrap_or(0)) {
            return Err(AdminError::Lags(node));
        }
        self.change_voters(|voters| voters | &BTreeSet::from([raft_id(node)]), true).await
    }

    /// Makes exactly these members the voters. All other members become learners.
    pub async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        self.change_voters(|_| voters.iter().map(|node| raft_id(*node)).collect_tree(), true).await
    }

    /// Changes the address of a member. Fails if `member.disk` (the id of the data directory) differs from the id in
    /// the Raft membership, unless the member is a vacancy.
    pub async fn move_member(&self, node: NodeId, member: Member) -> Result<(), AdminError> {
        if self.status().members.get(&node).is_none_or(|known| known.disk != VACANT) {
            self.check_disk(node, member.disk)?;
        }
        self.change_nodes(ChangeMembers::SetNodes(BTreeMap::from([(raft_id(node), member)]))).await
    }

    /// Turns a voter into a learner.
    pub async fn demote(&self, node: NodeId) -> Result<(), AdminError> {
        self.check_removable(node)?;
        self.change_voters(|voters| voters - &BTreeSet::from([raft_id(node)]), true).await
    }

    /// Removes a voter or a learner from the group. The last voter cannot be removed.
    pub async fn remove(&self, node: NodeId) -> Result<(), AdminError> {
        self.check_removable(node)?;
        let ids = BTreeSet::from([raft_id(node)]);
        match self.status().voters.contains(&node) {
            true => self.change_voters(|voters| voters - &ids, false).await,
            false => self.change_nodes(ChangeMembers::RemoveNodes(ids)).await,
        }
    }

    fn check_removable(&self, node: NodeId) -> Result<(), AdminError> {
        let status = self.leading_status()?;
        if !status.members.contains_key(&node) {
            return Err(AdminError::UnknownNode(node));
        }
        match status.voters == BTreeSet::from([node]) {
            true => Err(AdminError::LastVoter(node)),
            false => Ok(()),
        }
    }

    async fn change_nodes(&self, change: ChangeMembers<u64, Member>) -> Result<(), AdminError> {
        self.wait_until_changeable().await;
        let changed = self.unless_stopping(self.0.group.change_membership(change, true)).await?;
        changed.map(drop).map_err(AdminError::of_write)
    }

    /// Replaces the newest voters with `edit` of them. With `retain`, those that no longer vote become learners.
    ///
    /// The change always goes through joint consensus, which openraft skips where the majorities intersect. A member that
    /// starts asks only the voters in its log, so a voter must not vanish from there before a majority has agreed.
    async fn change_voters(
        &self,
        edit: impl FnOnce(&BTreeSet<u64>) -> BTreeSet<u64>,
        retain: bool,
    ) -> Result<(), AdminError> {
        self.wait_until_changeable().await;
        let group = &self.0.group;
        let current = group.with_raft_state(|state| state.membership_state.effective().clone());
        let current =
            self.unless_stopping(current).await?.map_err(|error| AdminError::Ended(error.to_string()))?;
        let newest = current.get_joint_config().last().cloned().unwrap_or_default();
        let goal = edit(&newest);
        let unchanged_since =
            |last_membership_log_id| [Precondition::LastMembershipLogId { last_membership_log_id }];
        let mut last_change = *current.log_id();
        if !current.get_joint_config().contains(&goal) {
            let nodes: BTreeMap<u64, Member> =
                current.nodes().map(|(id, member)| (*id, member.clone())).collect_tree();
            let joint = Membership::new(vec![newest, goal.clone()], nodes);
            let joint = joint.map_err(|error| AdminError::Refused(error.to_string()))?;
            let begun = group.append_membership(joint, EntryPayload::Blank, unchanged_since(last_change));
            last_change = Some(self.unless_stopping(begun).await?.map_err(AdminError::of_write)?.log_id);
        }
        let goal = ChangeMembers::ReplaceAllVoters(goal);
        let ended = group.change_membership_if(goal, retain, unchanged_since(last_change));
        self.unless_stopping(ended).await?.map(drop).map_err(AdminError::of_write)
    }

    /// Waits for a leadership transfer, and briefly for a new leader's first commit, before which it refuses changes.
    async fn wait_until_changeable(&self) {
        let mut metrics = self.0.group.metrics();
        let first_commit = metrics.wait_until(|now| {
            let has_committed = now.local_committed.is_some_and(|id| id.leader_id.term == now.current_term);
            has_committed || now.current_leader != Some(now.id)
        });
        // The change itself reports what has gone wrong.
        let _ = tokio::time::timeout(self.0.contact_timeout, first_commit).await;
        self.0.shared.wait_for_transfer().await;
    }

    pub(super) async fn unless_stopping<T>(&self, call: impl Future<Output = T>) -> Result<T, AdminError> {
        self.0.shared.stop.or(call).await.ok_or_else(|| AdminError::Ended(STOPPING.into()))
    }

    /// Whether at least one proposal from `node` has been applied, even if `node` is no longer a member.
    pub fn has_applied_of(&self, node: NodeId) -> bool {
        self.0.shared.machine.borrow().sessions.contains_key(&node)
    }

    /// Whether the disk has no space for the log, so that this node accepts no metadata changes.
    pub fn is_full(&self) -> bool {
        self.0.log.is_full()
    }

    pub(super) fn leading_status(&self) -> Result<Status, AdminError> {
        let status = self.status();
        match status.leader == Some(self.0.node) {
            true => Ok(status),
            false => Err(AdminError::NotLeader { leader: status.leader }),
        }
    }

    /// Returns [`Self::status`], but lists a new voter only once its promotion is final. A promotion is final when the
    /// entry that ends joint consensus is committed. Until then, the group still needs a majority of the old voters.
    pub fn settled_status(&self) -> Status {
        let mut status = self.status();
        for voters in self.0.shared.machine.borrow().membership.membership().get_joint_config() {
            status.voters.retain(|node| voters.iter().any(|id| node_id(*id) == Some(*node)));
        }
        // A full leader hands over, but openraft reports the successor only once it has stored the new term.
        if self.is_full() && status.voters.len() > 1 && status.leader == Some(status.node) {
            status.leader = None;
            status.progress.clear();
        }
        status
    }

    /// Returns this node's current view of the group, without contacting other nodes.
    pub fn status(&self) -> Status {
        let metrics = self.0.group.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let index = |id: &Option<LogIdOf<TypeConfig>>| id.map(|id| id.index);
        let progress = metrics.replication.iter().flatten().filter_map(|(id, matched)| {
            Some((node_id(*id)?, Progress { matched: matched.map(|id| id.index) }))
        });
        let contacts = &self.0.server.contacts;
        let silent = metrics.heartbeat.iter().flatten();
        let silent = silent.filter_map(|(id, _)| Some((node_id(*id)?, contacts.silence(&metrics, *id)?)));
        let heard = self.0.server.heard.get();
        let members = membership.nodes().filter_map(|(id, member)| Some((node_id(*id)?, member.clone())));
        Status {
            node: self.0.node,
            term: metrics.current_term,
            leader: metrics.current_leader.and_then(node_id),
            voters: membership.voter_ids().filter_map(node_id).collect_tree(),
            learners: membership.non_write_voter_ids().filter_map(node_id).collect_tree(),
            members: members.collect_tree(),
            is_joint: membership.get_joint_config().len() > 1,
            progress: progress.collect_tree(),
            silent: silent.collect_tree(),
            predecessor: heard.leader.map(|leader| (leader, heard.at.elapsed())),
            quorum_age: contacts.quorum_age(&metrics),
            last_log: metrics.last_log_index,
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
        }
    }
}
