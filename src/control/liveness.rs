//! The failure detector, which decides which nodes the controller fences. It has three inputs:
//!
//! - *Hints*: reports from the gossip protocol, for example that a node has died.
//! - *Silence*: the time since the Raft leader's last contact with a node.
//! - *Refusals*: a node's host has refused a connection to its port, and no earlier connection is left.
//!
//! This module runs on the Raft leader's control core and is pure. It only proposes to fence a node, which takes effect
//! once the log entry commits. A fenced node that is alive unfences itself.
//!
//! 1. A node that is silent for [`SILENCE_MAX`] is fenced, regardless of gossip.
//! 2. A node that gossip reports dead is fenced after a shorter silence: the minimum election timeout, and the slack
//!    for the farthest node. The report alone is not enough, because the network may be blocking only gossip.
//! 3. A node that announces that it is leaving is fenced without delay.
//! 4. A hint concerns one incarnation (one run) of a node. It is ignored once a later incarnation has registered.
//! 5. The timeout of rule 2 doubles each time that rule fences the node, up to the timeout of rule 1. This protects a
//!    live node from repeated false reports. The timeout halves for each [`CALM`] period in which the node is not
//!    fenced again. A restart of the node resets the timeout.
//! 6. No node is fenced twice within [`FENCE_AGAIN`], so that it does not flap between fenced and unfenced.
//! 7. A refusal fences a node without delay, because its process has ended. A node that has come back from that or from
//!    rule 2 without a restart is not fenced for a refusal until its timeout is the shortest again.
//!
//! A node may be fenced while its partition leadership lease is still valid. [`super::lease`] explains why this is
//! safe.

use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use highwater_metadata::image::{Image, Incarnation};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{FencingReason as Reason, GossipStateChange as Sign, LastContactReport as Heard};

/// How long a node may be out of contact with the Raft leader before it is fenced. The timeout applies even if no other
/// node reports the node dead. A long election timeout extends this time.
pub const SILENCE_MAX: Duration = Duration::from_secs(6);
/// Timeout for fencing an unresponsive node, as a multiple of the minimum election timeout. The resulting timeout is
/// never shorter than [`SILENCE_MAX`].
const SILENCE_FACTOR: u32 = 4;
/// Minimum time after fencing a node before the controller may fence the same node again.
pub const FENCE_AGAIN: Duration = Duration::from_secs(5);
/// Decay interval of a node's failure detection timeout.
///
/// The timeout doubles whenever gossip gets the node fenced. It halves for each such interval since the node was last
/// fenced.
pub const CALM: Duration = Duration::from_secs(60);
/// How long a refused connection counts. That is enough to elect a Raft leader, which then acts on it.
const REFUSAL_VALID_FOR: Duration = Duration::from_secs(1);
/// Maximum number of nodes that the failure detector tracks. The gossip protocol has the same limit.
const NODES_MAX: usize = highwater_gossip::MEMBERS_MAX;

/// A hint about a node, received from the gossip protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hint {
    /// The node that the hint is about.
    pub node: NodeId,
    /// The run of the node that this gossip report refers to. Each restart begins a new incarnation.
    pub incarnation: Incarnation,
    /// What gossip reports about the node.
    pub sign: GossipStateChange,
}

/// A change in a node's state, as reported by the gossip protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GossipStateChange {
    /// The node is new, has restarted, or was declared dead and is alive again.
    Joined,
    /// The node failed a probe and is suspected to be dead.
    Suspected,
    /// The node refuted a suspicion.
    Alive,
    /// The node announced that it is leaving.
    Left,
    /// The node was declared dead, because it did not refute a suspicion in time.
    Died,
    /// The node changed the data that it gossips about itself.
    Changed,
}

/// A report of the time since the Raft leader's last contact with each node. The failure detector receives a report
/// periodically, and also soon after gossip declares a node dead.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastContactReport {
    /// Minimum election timeout of the metadata log.
    pub patience: Duration,
    /// For each Raft member, how long the Raft leader has had no contact with that member.
    pub silent: Vec<(NodeId, Duration)>,
}

/// Why a node is to be fenced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FencingReason {
    /// The node has been out of contact with the Raft leader for too long. The value is the time since the last
    /// contact.
    Silent(Duration),
    /// Gossip reports the node dead, and the Raft leader has had no contact with it for this long.
    Died(Duration),
    /// The node announced that it is stopping.
    Left,
}

impl std::fmt::Display for FencingReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Silent(time) => write!(f, "has not been heard from for {} ms", time.as_millis()),
            Self::Died(time) => {
                write!(f, "is reported dead, and has not been heard from for {} ms", time.as_millis())
            }
            Self::Left => f.write_str("has announced that it is stopping"),
        }
    }
}

/// State of the failure detector. Every node records gossip hints, so that it already has them if it becomes the
/// controller.
#[derive(Debug, Default)]
pub struct Liveness {
    nodes: LiteMap<NodeId, NodeLiveness>,
    /// Nodes to fence with the next proposal.
    to_fence: Vec<(NodeId, FencingReason)>,
    /// When this node first knew a leader of the metadata log.
    pub(crate) first_led: Option<Instant>,
    /// Whether more than one node that is not fenced may be down.
    is_outage: bool,
}

#[derive(Debug, Default)]
struct NodeLiveness {
    incarnation: Incarnation,
    gone: Option<GoneReason>,
    /// When a connection to the node was last refused, and the incarnation that was registered then.
    refused: Option<(Instant, Incarnation)>,
    /// Time at which the node was last fenced.
    fenced_at: Option<Instant>,
    /// How often gossip has got this node fenced since the node last restarted. Each count doubles the timeout before
    /// the next report of its death takes effect.
    ///
    /// The count decays over time. This field holds its value at `fenced_at`.
    flap_count: u32,
    /// The earliest time at which the node may be fenced again; `None` means any time. This cooldown keeps a node from
    /// flapping between fenced and unfenced.
    not_before: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GoneReason {
    Died,
    Left,
}

impl Liveness {
    /// Records a hint from gossip, unless a later incarnation of the node is known. A hint alone fences no node.
    pub fn on_hint(&mut self, hint: Hint) {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&hint.node) {
            return;
        }
        let known = self.nodes.entry(hint.node).or_default();
        if hint.incarnation < known.incarnation {
            return;
        }
        if hint.incarnation > known.incarnation {
            *known = NodeLiveness { incarnation: hint.incarnation, ..NodeLiveness::default() };
        }
        known.gone = match hint.sign {
            GossipStateChange::Joined | GossipStateChange::Alive => None,
            GossipStateChange::Died => Some(GoneReason::Died),
            GossipStateChange::Left => Some(GoneReason::Left),
            GossipStateChange::Suspected | GossipStateChange::Changed => known.gone,
        };
    }

    /// Records that a connection to `node` was refused. Returns whether that is news about a node that serves.
    pub(crate) fn on_refused(&mut self, now: Instant, node: NodeId, image: &Image) -> bool {
        // A node that starts is fenced, and its port may not be open yet.
        let Some(info) = image.nodes.get(&node).filter(|info| !info.fenced) else { return false };
        let known = self.nodes.entry(node).or_default();
        let is_news = !known.is_refusing(now, info.incarnation);
        known.refused = Some((now, info.incarnation));
        is_news
    }

    /// Recomputes which nodes the controller should fence. `heard` gives the time since the controller's last contact
    /// with each node. The controller never fences itself (`me`).
    pub fn on_heard(&mut self, now: Instant, heard: &LastContactReport, image: &Image, me: NodeId) {
        self.to_fence.clear();
        self.nodes.retain(|node, known| image.nodes.contains_key(node) || known.gone.is_none());
        for &(node, silent) in heard.silent.iter().filter(|(node, _)| *node != me) {
            let Some(info) = image.nodes.get(&node).filter(|info| !info.fenced) else { continue };
            let known = self.nodes.entry(node).or_default();
            if known.not_before.is_some_and(|at| now < at) {
                continue;
            }
            if let Some(reason) = known.reason(now, info.incarnation, silent, heard.patience) {
                self.to_fence.push((node, reason));
            }
        }
        let registered = image.nodes.get(&me).map(|info| info.epoch);
        // After a cold start, a node that has not returned does not look silent at first.
        let is_early = self.first_led.is_some_and(|since| now < since + heard.patience);
        let may_be_down = |&&(node, silent): &&(NodeId, Duration)| {
            let Some(info) = image.nodes.get(&node).filter(|info| !info.fenced && node != me) else {
                return false;
            };
            let is_older = registered.is_none_or(|own| info.epoch < own) || !image.serves(me);
            silent >= heard.patience || self.is_decided(node) || (is_early && is_older)
        };
        self.is_outage = heard.silent.iter().filter(may_be_down).count() > 1;
    }

    /// Whether the leaders that would take over from a node that is fenced now may be down too.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_outage
    }

    /// Takes the list of nodes to fence, and records `now` as their fencing time.
    ///
    /// The list is provisional until it is taken: each call of [`Self::on_heard`] recomputes it.
    pub fn take_decided(&mut self, now: Instant) -> Vec<(NodeId, FencingReason)> {
        for (node, reason) in &self.to_fence {
            let known = self.nodes.get_mut(node).expect("who is decided on is known");
            known.flap_count = match reason {
                FencingReason::Died(_) => known.flap_count_at(now).saturating_add(1),
                FencingReason::Silent(_) | FencingReason::Left => known.flap_count_at(now),
            };
            known.fenced_at = Some(now);
            known.not_before = Some(now + FENCE_AGAIN);
        }
        std::mem::take(&mut self.to_fence)
    }

    /// Whether the node is to be fenced with the next proposal.
    pub fn is_decided(&self, node: NodeId) -> bool {
        self.to_fence.iter().any(|(to_fence, _)| *to_fence == node)
    }

    /// Handles a failed proposal to fence nodes, so that the controller can retry without a cooldown.
    ///
    /// This clears the cooldowns of all nodes, because the proposal's nodes are not tracked.
    pub fn on_failed(&mut self) {
        self.nodes.iter_mut().for_each(|(_, known)| known.not_before = None);
    }

    /// Discards all pending decisions to fence nodes. Call this when the metadata log's leader changes.
    pub fn stop_deciding(&mut self) {
        self.to_fence.clear();
        self.on_failed();
    }
}

impl NodeLiveness {
    fn reason(
        &self,
        now: Instant,
        registered: Incarnation,
        silent: Duration,
        patience: Duration,
    ) -> Option<FencingReason> {
        let silence_max = SILENCE_MAX.max(patience.saturating_mul(SILENCE_FACTOR));
        if silent >= silence_max {
            return Some(FencingReason::Silent(silent));
        }
        if self.is_refusing(now, registered) && self.flap_count_at(now) == 0 {
            return Some(FencingReason::Died(silent));
        }
        // A hint about a later incarnation than the registered one implies that the registered one has ended.
        match self.gone.filter(|_| self.incarnation >= registered)? {
            GoneReason::Left => Some(FencingReason::Left),
            GoneReason::Died => {
                let asked = patience.saturating_mul(1 << self.flap_count_at(now).min(16)).min(silence_max);
                (silent >= asked).then_some(FencingReason::Died(silent))
            }
        }
    }

    fn is_refusing(&self, now: Instant, registered: Incarnation) -> bool {
        self.refused
            .is_some_and(|(at, incarnation)| incarnation == registered && now < at + REFUSAL_VALID_FOR)
    }

    /// Returns how often gossip has got this node fenced, less one for each [`CALM`] period since the last fence.
    fn flap_count_at(&self, now: Instant) -> u32 {
        let Some(at) = self.fenced_at else { return self.flap_count };
        let calm = now.since(at).as_nanos() / CALM.as_nanos();
        self.flap_count.saturating_sub(u32::try_from(calm).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use highwater_metadata::image::NodeInfo;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const PATIENCE: Duration = Duration::from_millis(300);

    /// A cluster of the Raft leader and one other node. The other node is unfenced, with incarnation 4.
    struct World {
        liveness: Liveness,
        image: Image,
        now: Instant,
    }

    impl World {
        fn new() -> Self {
            let mut image = Image::default();
            for id in [ME, OTHER] {
                let info = NodeInfo { id, incarnation: Incarnation(4), ..NodeInfo::default() };
                image.nodes.insert(id, Arc::new(info));
            }
            Self { liveness: Liveness::default(), image, now: Instant::ZERO + SILENCE_MAX }
        }

        fn hint(&mut self, incarnation: u64, sign: GossipStateChange) {
            let incarnation = Incarnation(incarnation);
            self.liveness.on_hint(Hint { node: OTHER, incarnation, sign });
        }

        fn silent(&mut self, ms: u64) -> Option<FencingReason> {
            let silent = Duration::from_millis(ms);
            let heard =
                LastContactReport { patience: PATIENCE, silent: vec![(ME, Duration::MAX), (OTHER, silent)] };
            self.liveness.on_heard(self.now, &heard, &self.image, ME);
            let to_fence = self.liveness.take_decided(self.now);
            assert!(to_fence.iter().all(|(node, _)| *node == OTHER), "{to_fence:?}");
            assert!(self.liveness.take_decided(self.now).is_empty(), "told once");
            to_fence.first().map(|(_, reason)| *reason)
        }

        fn pass(&mut self, time: Duration) {
            self.now = self.now + time;
        }
    }

    #[test]
    fn a_node_that_gossip_calls_dead_is_fenced_once_the_log_does_not_hear_it_either() {
        let mut world = World::new();
        world.hint(4, GossipStateChange::Joined);
        assert_eq!(world.silent(5999), None, "silence alone takes longer");
        world.hint(4, GossipStateChange::Suspected);
        assert_eq!(world.silent(5999), None, "a suspicion is not yet a death");
        world.hint(4, GossipStateChange::Died);
        assert_eq!(world.silent(299), None, "the log hears it: the way of gossip may be blocked");
        assert_eq!(world.silent(300), Some(FencingReason::Died(PATIENCE)));
    }

    #[test]
    fn a_node_that_is_silent_for_long_is_fenced_without_any_gossip() {
        let mut world = World::new();
        assert_eq!(world.silent(5999), None);
        assert_eq!(world.silent(6000), Some(FencingReason::Silent(SILENCE_MAX)));
    }

    #[test]
    fn who_says_that_it_goes_is_fenced_although_it_is_heard() {
        let mut world = World::new();
        world.hint(4, GossipStateChange::Left);
        assert_eq!(world.silent(0), Some(FencingReason::Left));
    }

    #[test]
    fn a_hint_about_an_earlier_life_does_not_touch_the_one_that_registered_since() {
        for sign in [GossipStateChange::Died, GossipStateChange::Left] {
            let mut world = World::new();
            world.hint(3, sign);
            assert_eq!(world.silent(5000), None);
            world.hint(5, sign);
            assert!(world.silent(5000).is_some(), "the registered life has ended, and the next one too");
            let mut world = World::new();
            world.hint(5, GossipStateChange::Joined);
            world.hint(4, sign);
            assert_eq!(world.silent(5000), None, "a later life is there already");
        }
    }

    #[test]
    fn a_suspect_that_objects_or_comes_back_is_dead_no_more() {
        for sign in [GossipStateChange::Alive, GossipStateChange::Joined] {
            let mut world = World::new();
            world.hint(4, GossipStateChange::Died);
            world.hint(4, sign);
            assert_eq!(world.silent(5999), None);
        }
    }

    #[test]
    fn a_node_that_comes_back_each_time_is_fenced_later_each_time_and_in_calm_sooner_again() {
        let mut world = World::new();
        world.hint(4, GossipStateChange::Joined);
        let mut asked = Vec::new();
        for _ in 0..7 {
            // Gossip reports the node dead, and it comes back by itself a little later.
            world.hint(4, GossipStateChange::Died);
            let ms = (0..=6000).step_by(100).find(|ms| world.silent(*ms).is_some()).unwrap();
            asked.push(ms);
            world.hint(4, GossipStateChange::Joined);
            world.pass(FENCE_AGAIN);
        }
        assert_eq!(asked, [300, 600, 1200, 2400, 4800, 6000, 6000]);
        // Five returns count: the fences after them were for silence alone.
        world.pass(CALM * 4);
        world.hint(4, GossipStateChange::Died);
        assert!(world.silent(599).is_none() && world.silent(600).is_some(), "one return is still remembered");
        // A new incarnation starts without returns.
        let info = NodeInfo { id: OTHER, incarnation: Incarnation(5), ..NodeInfo::default() };
        world.image.nodes.insert(OTHER, Arc::new(info));
        world.hint(5, GossipStateChange::Joined);
        world.hint(5, GossipStateChange::Died);
        assert!(world.silent(300).is_some());
    }

    #[test]
    fn a_refused_connection_fences_at_once_but_not_a_later_life_and_not_again_if_it_was_wrong() {
        let refuse = |world: &mut World| world.liveness.on_refused(world.now, OTHER, &world.image);
        let mut world = World::new();
        assert!(refuse(&mut world) && !refuse(&mut world));
        world.pass(REFUSAL_VALID_FOR);
        assert_eq!(world.silent(0), None, "it is forgotten");
        refuse(&mut world);
        let info = NodeInfo { id: OTHER, incarnation: Incarnation(5), ..NodeInfo::default() };
        world.image.nodes.insert(OTHER, Arc::new(info));
        assert_eq!(world.silent(0), None, "the node has restarted since");
        refuse(&mut world);
        assert_eq!(world.silent(0), Some(FencingReason::Died(Duration::ZERO)));
        world.pass(FENCE_AGAIN);
        refuse(&mut world);
        assert_eq!(world.silent(0), None, "it has unfenced itself, so the last refusal was no death");
    }

    #[test]
    fn no_node_is_fenced_twice_in_a_row() {
        let mut world = World::new();
        world.hint(4, GossipStateChange::Died);
        assert!(world.silent(6000).is_some());
        // The node has unfenced itself.
        world.pass(FENCE_AGAIN - Duration::from_millis(1));
        assert_eq!(world.silent(10_000), None);
        world.pass(Duration::from_millis(1));
        assert!(world.silent(10_000).is_some());
    }

    #[test]
    fn what_did_not_come_about_may_be_decided_again_at_once() {
        let mut world = World::new();
        assert!(world.silent(6000).is_some());
        world.liveness.on_failed();
        assert!(world.silent(6000).is_some());
    }

    #[test]
    fn a_decision_that_waits_for_its_turn_outlasts_another_look() {
        let mut world = World::new();
        world.hint(4, GossipStateChange::Died);
        let look = |world: &mut World, ms| {
            let heard =
                LastContactReport { patience: PATIENCE, silent: vec![(OTHER, Duration::from_millis(ms))] };
            world.liveness.on_heard(world.now, &heard, &world.image, ME);
        };
        look(&mut world, 300);
        world.pass(Duration::from_millis(1));
        look(&mut world, 301);
        assert!(world.liveness.is_decided(OTHER));
        assert_eq!(world.liveness.take_decided(world.now).len(), 1);
        // One return counts, however often the node was evaluated.
        world.pass(FENCE_AGAIN);
        assert_eq!(world.silent(599), None);
        look(&mut world, 600);
        look(&mut world, 0);
        assert!(!world.liveness.is_decided(OTHER), "it was heard meanwhile");
        assert!(world.silent(600).is_some(), "and that it nearly was fenced does not count");
    }

    #[test]
    fn fenced_and_unknown_nodes_are_left_alone() {
        let mut world = World::new();
        world.hint(4, GossipStateChange::Died);
        let info = NodeInfo { id: OTHER, incarnation: Incarnation(4), fenced: true, ..NodeInfo::default() };
        world.image.nodes.insert(OTHER, Arc::new(info));
        assert_eq!(world.silent(60_000), None);
        world.image.nodes.remove(&OTHER);
        assert_eq!(world.silent(60_000), None);
    }

    #[test]
    fn a_cluster_with_slow_heartbeats_is_patient() {
        let mut world = World::new();
        let heard = |ms| LastContactReport {
            patience: Duration::from_secs(30),
            silent: vec![(OTHER, Duration::from_millis(ms))],
        };
        world.hint(4, GossipStateChange::Died);
        for (ms, want) in [(29_999, 0), (30_000, 1)] {
            world.liveness.on_heard(world.now, &heard(ms), &world.image, ME);
            assert_eq!(world.liveness.take_decided(world.now).len(), want, "{ms}");
        }
    }
}
