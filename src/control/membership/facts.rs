//! What a node knows of the metadata log's members, and how its leader reads their silence.
//!
//! This module runs on the control core and is pure.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_metadata::image::{DiskId, Endpoint, Image};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::{DEAD_AFTER, HEARD_WITHIN, Node};
use crate::forming::show;

/// The disk of a *vacancy*: a learner that keeps the place of a node which may return only with its partition logs.
/// Nobody calls a vacancy, and it never gets a vote.
pub const VACANT: DiskId = DiskId::NONE;

/// Number of looks in a row that must find a member silent before a warning is logged. One look is not enough, because
/// a member that has just joined may not have answered yet.
const SILENT_CHECKS_BEFORE_WARNING: u32 = 8;

/// Returns the id for new metadata files beside the partition logs that were registered under the id `logs`.
///
/// The new files have forgotten the node's votes, so their id must be new. Its upper half shows whose logs they have.
pub fn disk_beside(logs: DiskId, entropy: u64) -> DiskId {
    DiskId((logs.0 >> 64 << 64) | u128::from(entropy))
}

/// Whether both ids stand for the same partition logs.
pub fn share_logs(one: DiskId, other: DiskId) -> bool {
    one.0 >> 64 == other.0 >> 64
}

/// Everything that a decision about the members depends on.
#[derive(Clone, Copy, Debug)]
pub struct MembershipContext<'a> {
    /// The present time.
    pub now: Instant,
    /// The Raft group.
    pub log: &'a LogState,
    /// The metadata that this node has applied.
    pub image: &'a Image,
}

/// The Raft group as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct LogState {
    /// The newest term that this node knows.
    pub term: u64,
    /// The leader of that term, if it is known.
    pub leader: Option<NodeId>,
    /// The voters and the learners.
    pub members: BTreeMap<NodeId, LogMember>,
    /// Whether a change of the voters is under way.
    pub is_joint: bool,
    /// Whether this node's disk has no space for the log.
    pub is_full: bool,
    /// The last leader that this node heard from, and how long ago.
    pub predecessor: Option<(NodeId, Duration)>,
}

/// A member of the Raft group.
#[derive(Clone, Debug)]
pub struct LogMember {
    /// The disk with which it has joined.
    pub disk: DiskId,
    /// Where other nodes reach it.
    pub at: Endpoint,
    /// Whether it is a voter.
    pub votes: bool,
    /// Number of entries that the member lacks; `None` while that is unknown.
    pub behind: Option<u64>,
    /// Time since the member's last answer; `None` if it has not answered in this term.
    pub silent: Option<Duration>,
}

/// This node's time as the leader of one term.
#[derive(Debug)]
pub(super) struct LeaderTerm {
    pub term: u64,
    since: Instant,
    /// The disk of each member, and when this leader first saw the member with it.
    seen: LiteMap<NodeId, (DiskId, Instant)>,
    /// For each silent member, how many looks in a row have found it so.
    silent_checks: LiteMap<NodeId, u32>,
}

impl LeaderTerm {
    pub fn new(term: u64, since: Instant) -> Self {
        Self { term, since, seen: LiteMap::new(), silent_checks: LiteMap::new() }
    }

    /// Returns the members as the leader `me` sees them. `patience` is the minimum election timeout.
    pub fn members(
        &mut self,
        facts: MembershipContext<'_>,
        me: NodeId,
        patience: Duration,
    ) -> BTreeMap<NodeId, Node> {
        let MembershipContext { now, log, image } = facts;
        self.seen.retain(|id, (disk, _)| log.members.get(id).is_some_and(|member| member.disk == *disk));
        let mut nodes = BTreeMap::new();
        for (id, member) in &log.members {
            let (_, seen) = *self.seen.entry(*id).or_insert((member.disk, now));
            let led = log.predecessor.filter(|(node, _)| node == id && seen == self.since);
            let unheard = estimate_silence(now.since(seen), led.map(|(_, silent)| silent), patience);
            let (behind, silent) = match member.disk {
                _ if *id == me => (Some(0), Duration::ZERO),
                VACANT => (None, DEAD_AFTER),
                _ => (member.behind, member.silent.unwrap_or(unheard)),
            };
            let info = image.nodes.get(id);
            let node = Node {
                disk: member.disk,
                at: member.at.clone(),
                rack: info.and_then(|info| info.rack.clone()),
                votes: member.votes,
                // A founder votes before it has registered; no other node does.
                may_vote: info.map_or(member.votes, |info| info.capabilities.voter),
                behind,
                silent,
            };
            nodes.insert(*id, node);
        }
        nodes
    }

    /// Logs each outage of a member once, and its end too.
    pub fn log_silences(&mut self, nodes: &BTreeMap<NodeId, Node>) {
        for (node, is_silent) in self.responsiveness_changes(nodes) {
            let at = show(&nodes[&node].at);
            match is_silent {
                true => tracing::warn!(
                    "node {node} at {at} does not answer: it gets no metadata changes until it is back"
                ),
                false => tracing::info!("node {node} at {at} answers again"),
            }
        }
    }

    /// Returns `(member, is_silent)` for each member that has stopped or resumed responding since the last look.
    fn responsiveness_changes(&mut self, nodes: &BTreeMap<NodeId, Node>) -> Vec<(NodeId, bool)> {
        self.silent_checks.retain(|node, _| nodes.contains_key(node));
        let changed = nodes.iter().filter_map(|(id, node)| {
            let is_silent = node.silent >= HEARD_WITHIN;
            let is_news = if is_silent {
                let looks = self.silent_checks.entry(*id).or_default();
                *looks = looks.saturating_add(1);
                *looks == SILENT_CHECKS_BEFORE_WARNING
            } else {
                self.silent_checks.remove(id).is_some_and(|looks| looks >= SILENT_CHECKS_BEFORE_WARNING)
            };
            is_news.then_some((*id, is_silent))
        });
        changed.collect()
    }
}

/// Estimates how long a member has been silent, if it has not responded in this term.
///
/// - `known`: for how long this node has led the member.
/// - `led`: the time since the member's last message, if it was the previous leader.
/// - `patience`: the most silence that may be counted from before this term. The cap gives the previous leader time to
///   respond after a long leaderless period.
fn estimate_silence(known: Duration, led: Option<Duration>, patience: Duration) -> Duration {
    known + led.unwrap_or_default().saturating_sub(known).min(patience)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_is_told_once_and_its_end_too() {
        let mut leader_term = LeaderTerm::new(1, Instant::ZERO);
        let mut look = |seconds: &[u64]| {
            let node = |seconds: &u64| Node {
                disk: DiskId(1),
                at: Endpoint::default(),
                rack: None,
                votes: true,
                may_vote: true,
                behind: None,
                silent: Duration::from_secs(*seconds),
            };
            leader_term.responsiveness_changes(&(1..).map(NodeId).zip(seconds.iter().map(node)).collect())
        };
        let mut told = |seconds: &[u64]| -> Vec<_> { (0..99).flat_map(|_| look(seconds)).collect() };
        assert_eq!(told(&[0, 1, 2]), []);
        assert_eq!(told(&[0, 1, 3]), [(NodeId(3), true)]);
        assert_eq!(told(&[0, 4, 90]), [(NodeId(2), true)]);
        assert_eq!(told(&[0, 0]), [(NodeId(2), false)], "the third was removed");
        assert_eq!(told(&[0, 0, 0]), []);
        assert_eq!(look(&[0, 0, 600]), [], "it may have joined just now");
        assert_eq!(look(&[0, 0, 0]), []);
    }

    #[test]
    fn who_led_before_counts_as_silent_at_once_but_not_for_as_long_as_nobody_led() {
        let ms = Duration::from_millis;
        let of = |known, led: Option<u64>| estimate_silence(ms(known), led.map(ms), ms(300));
        assert_eq!(of(5, Some(605)), ms(305), "a killed leader: silent for long enough to count as dead");
        assert_eq!(of(5, Some(90_005)), ms(305), "all were stopped for long: it may answer yet");
        assert_eq!(of(4000, Some(94_000)), ms(4300), "it had its chance");
        assert_eq!(of(700, Some(100)), ms(700), "it led, was deposed, and follows");
        assert_eq!(of(700, None), ms(700), "another node than the one that led");
    }
}
