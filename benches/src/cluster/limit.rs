//! Decides what limits a cluster. This is a pure function of what was measured at the top rate.
//!
//! A closed loop queues its records before the slowest part, so the rules look for where a record spends its time. They
//! look at processors first, because a thread that gets no core makes its disk and its links seem slow too. Time
//! that nothing explains is no evidence against a link: its round trip must show a distance or a queue.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::units::{byte_rate, nanos, percent};

/// A thread or a host that is busy for this share of its time can do no more.
const SATURATED: f64 = 0.85;
/// A figure stands out if it is so many times another.
const STANDS_OUT: f64 = 3.0;
/// What takes less than this share of a wait does not explain that wait.
const SMALL_PART: f64 = 0.15;
/// From these values of the fields `paused`, `stalled` and `answers_held` on, each is a limit by itself.
const PAUSED_MIN: f64 = 0.6;
const STALLED_MIN: f64 = 0.35;
const HELD_MIN: f64 = 0.5;
/// A disk whose flushes take this long is behind, even if no acknowledgement waits for them.
const SLOW_FLUSH_S: f64 = 0.1;
/// Timers that are this late on average are not explained by a scheduler's slices.
const LATE_S: f64 = 0.01;
/// A control core that is this late can miss the renewal of its node's lease.
const CONTROL_LATE_S: f64 = 0.1;
/// A round trip shows a queue only if the load has lengthened it by so much.
const QUEUE_S_MIN: f64 = 0.002;

/// Times are means in seconds. Figures without a unit are shares of the measured time.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Evidence {
    pub generator: GeneratorLoad,
    pub nodes: Vec<NodeLoad>,
    /// Whether `nodes` has every node that is up.
    pub is_complete: bool,
    pub waits_for_flushes: bool,
    pub end_to_end_s: f64,
    pub retries: u64,
    pub nodes_out_of_sync: Vec<i32>,
    /// The pauses that the brokers asked for, for each producer. Those of several requests in flight can overlap.
    #[serde(default)]
    pub throttled: f64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct GeneratorLoad {
    /// How much the busiest thread ran, and how much it waited for a core.
    pub running: f64,
    pub waiting: f64,
    /// How much an idle thread overslept, as under a quota of processor time.
    pub paused: f64,
    pub cores: f64,
    pub host_busy: f64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLoad {
    pub id: i32,
    pub shards: Vec<ShardLoad>,
    pub produced_bytes_per_s: f64,
    pub replicated_bytes_per_s: f64,
    pub written_bytes_per_s: f64,
    /// From a batch's arrival at this leader to its answer.
    pub append_s: f64,
    pub flush_s: f64,
    /// From a byte's append until it is durable here.
    pub disk_wait_s: f64,
    /// How many answers the node held back on average, because its disk was behind.
    pub answers_held: f64,
    pub follower_ack_s: BTreeMap<i32, f64>,
    pub control_lag_s: f64,
    /// The appends whose producers the node has asked to pause, because its disk was behind.
    pub appends_throttled: f64,
    /// The round trip to each other node, and the longest of these without load.
    pub round_trip_s: BTreeMap<i32, f64>,
    pub idle_round_trip_s: f64,
    /// The round trip between the load generator and this node.
    pub client_round_trip: RoundTrip,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct RoundTrip {
    pub idle_s: f64,
    pub loaded_s: f64,
}

impl RoundTrip {
    /// Returns whether the link is long enough for this wait, or has a queue.
    fn explains(&self, wait_s: f64, seen: &Evidence) -> bool {
        // On a full host, a probe waits for a core too.
        let is_noise = seen.generator.host_busy >= SATURATED && self.loaded_s < LATE_S;
        let has_queue = self.loaded_s >= (STANDS_OUT * self.idle_s).max(self.idle_s + QUEUE_S_MIN);
        !is_noise && (has_queue || self.loaded_s >= SMALL_PART * wait_s)
    }

    fn text(&self) -> String {
        format!(
            "A round trip took {} under the load, and {} before it",
            time(self.loaded_s),
            time(self.idle_s)
        )
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct ShardLoad {
    pub busy: f64,
    /// How much the shard stood still in the middle of its work.
    pub stalled: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LimitKind {
    Quota,
    Generator,
    GeneratorHost,
    ClientLink,
    StarvedNode,
    HotShard,
    Shards,
    ControlCore,
    Disk,
    Link,
    NotKnown,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Limit {
    pub kind: LimitKind,
    /// The node at fault, if one stands out.
    pub node: Option<i32>,
    pub name: String,
    pub evidence: String,
}

impl Limit {
    fn new(kind: LimitKind, name: &str, evidence: String) -> Limit {
        Limit { kind, node: None, name: name.to_owned(), evidence }
    }

    fn of_node(kind: LimitKind, part: &str, node: i32, evidence: String) -> Limit {
        Limit { kind, node: Some(node), name: format!("{part} of node {node}"), evidence }
    }
}

pub fn decide(seen: &Evidence) -> Limit {
    // The brokers state this limit themselves, and the others are inferred.
    if let Some(limit) = quota(seen) {
        return limit;
    }
    let apply = |rule: fn(&Evidence) -> Option<Limit>| rule(seen);
    let processors = [generator, starved_node, shards, control_core].into_iter().filter_map(apply);
    // A node without metrics may be what the others wait for.
    let queues =
        [slow_disk, dropped_follower, client_link, disks, link].into_iter().filter(|_| seen.is_complete);
    let found = Vec::from_iter(processors.chain(queues.filter_map(apply)));
    // On a full host every node waits, so only a saturated thread, a long round trip or a node that stands out says more.
    let is_distinct = |limit: &&Limit| {
        limit.node.is_some()
            || matches!(limit.kind, LimitKind::Generator | LimitKind::Shards | LimitKind::ClientLink)
    };
    let limit = match generator_host(seen) {
        Some(host) => Some(found.iter().find(is_distinct).cloned().unwrap_or(host)),
        None => found.into_iter().next(),
    };
    limit.unwrap_or_else(|| {
        let why = match seen.is_complete {
            true => "No core was saturated, and no quota, disk or link explains the wait. More --partitions or --producers may give more",
            false => "The load generator was not saturated, and not every node gave metrics",
        };
        Limit::new(LimitKind::NotKnown, "not known", why.to_owned())
    })
}

fn time(seconds: f64) -> String {
    nanos((seconds * 1e9) as u64)
}

fn highest<T>(all: impl IntoIterator<Item = T>, figure: impl Fn(&T) -> f64) -> Option<T> {
    all.into_iter().max_by(|a, b| figure(a).total_cmp(&figure(b)))
}

impl Evidence {
    fn append_s_max(&self) -> f64 {
        self.nodes.iter().map(|node| node.append_s).fold(0.0, f64::max)
    }

    fn holds_answers(&self) -> bool {
        self.nodes.iter().any(|node| node.answers_held >= HELD_MIN || node.appends_throttled > 0.0)
    }

    fn highest_beside(&self, node: &NodeLoad, figure: impl Fn(&NodeLoad) -> f64) -> Option<f64> {
        self.nodes.iter().filter(|other| other.id != node.id).map(figure).reduce(f64::max)
    }

    /// Returns the round trip between two nodes. Their control cores answer the probes, so their lateness is taken off.
    fn round_trip(&self, [one, other]: [&NodeLoad; 2]) -> RoundTrip {
        let measured = |from: &NodeLoad, to: &NodeLoad| from.round_trip_s.get(&to.id).copied().unwrap_or(0.0);
        let probed_s = measured(one, other).max(measured(other, one));
        RoundTrip {
            idle_s: one.idle_round_trip_s.min(other.idle_round_trip_s),
            loaded_s: (probed_s - one.control_lag_s - other.control_lag_s).max(0.0),
        }
    }

    /// Returns a round trip that explains a wait between two nodes. The nodes probe seldom, but a queue on a node's own
    /// link delays the load generator's handshakes too.
    fn slow_round_trip(&self, ends: [&NodeLoad; 2], wait_s: f64) -> Option<RoundTrip> {
        let of_client =
            ends.map(|end| end.client_round_trip).into_iter().filter(|it| it.explains(f64::INFINITY, self));
        Some(self.round_trip(ends))
            .filter(|it| it.explains(wait_s, self))
            .or(highest(of_client, |it| it.loaded_s))
    }

    /// Returns each leader and follower, with the time of an acknowledgement that the follower's disk does not explain.
    fn links(&self) -> Vec<([&NodeLoad; 2], f64)> {
        let pairs =
            self.nodes.iter().flat_map(|leader| self.nodes.iter().map(move |follower| [leader, follower]));
        let timed = pairs.filter_map(|[leader, follower]| {
            let disk_s = if self.waits_for_flushes { follower.disk_wait_s } else { 0.0 };
            Some(([leader, follower], (leader.follower_ack_s.get(&follower.id)? - disk_s).max(0.0)))
        });
        timed.collect()
    }
}

fn quota(seen: &Evidence) -> Option<Limit> {
    // Highwater's backpressure has the same field in an answer.
    let is_backpressure = seen.nodes.iter().any(|node| node.appends_throttled > 0.0);
    let doubt =
        if seen.is_complete { "" } else { ". Without metrics, a broker's backpressure looks the same" };
    let evidence = format!(
        "The brokers asked for pauses that cover {} of the time. Look for quotas on the user, and on the client id \
         highwater-bench{doubt}",
        percent(seen.throttled.min(1.0))
    );
    (seen.throttled >= SMALL_PART && !is_backpressure)
        .then(|| Limit::new(LimitKind::Quota, "a quota", evidence))
}

fn generator(seen: &Evidence) -> Option<Limit> {
    let GeneratorLoad { running, waiting, paused, .. } = seen.generator;
    let evidence = if running + waiting >= SATURATED {
        format!(
            "Its busiest thread ran for {} of the time, and waited for a core for {}",
            percent(running),
            percent(waiting)
        )
    } else if paused >= PAUSED_MIN {
        format!("Its process stood still for {} of the time", percent(paused))
    } else {
        return None;
    };
    Some(Limit::new(
        LimitKind::Generator,
        "the load generator",
        evidence + ". Run it on a host with more free cores",
    ))
}

fn generator_host(seen: &Evidence) -> Option<Limit> {
    let GeneratorLoad { host_busy, cores, .. } = seen.generator;
    let evidence = format!(
        "They were {} busy, and the load generator itself used {cores:.2} cores. Give it a host without nodes or other work",
        percent(host_busy)
    );
    (host_busy >= SATURATED)
        .then(|| Limit::new(LimitKind::GeneratorHost, "the cores of the load generator's host", evidence))
}

fn starved_node(seen: &Evidence) -> Option<Limit> {
    let shards = seen.nodes.iter().flat_map(|node| node.shards.iter().map(move |shard| (node, shard)));
    let stands_out = |node: &NodeLoad, figure: fn(&NodeLoad) -> f64| {
        figure(node) >= STANDS_OUT * seen.highest_beside(node, figure).unwrap_or(0.0)
    };
    let is_late = |node: &NodeLoad| node.control_lag_s >= LATE_S && stands_out(node, |it| it.control_lag_s);
    // A shard that waits for a core whenever it wakes does not stall, but sees its flushes as late as its node's timers.
    let wakes_late = |node: &NodeLoad| (0.5..STANDS_OUT).contains(&(node.flush_s / node.control_lag_s));
    let starved = shards.filter(|(node, shard)| {
        shard.stalled >= STALLED_MIN
            || is_late(node) && (shard.stalled >= shard.busy / 2.0 || wakes_late(node))
    });
    let (node, shard) = highest(starved, |(_, shard)| shard.stalled)?;
    let evidence = format!(
        "A shard ran for {} of the time, and stood still amid its work for {}. The node's timers were {} late. Look for \
         other programs on its cores, and for a quota",
        percent(shard.busy),
        percent(shard.stalled),
        time(node.control_lag_s)
    );
    let stalled_max = |node: &NodeLoad| node.shards.iter().map(|it| it.stalled).fold(0.0, f64::max);
    Some(match is_late(node) || stands_out(node, stalled_max) {
        true => Limit::of_node(LimitKind::StarvedNode, "the processor time", node.id, evidence),
        false => Limit::new(LimitKind::StarvedNode, "the nodes' processor time", evidence),
    })
}

fn shards(seen: &Evidence) -> Option<Limit> {
    let all = seen
        .nodes
        .iter()
        .flat_map(|node| node.shards.iter().enumerate().map(|(at, shard)| (node.id, at, shard.busy)));
    let mut all = Vec::from_iter(all);
    all.sort_by(|a, b| a.2.total_cmp(&b.2));
    let &(node, shard, busiest) = all.last().filter(|last| last.2 >= SATURATED)?;
    let median = all[(all.len() - 1) / 2].2;
    let evidence =
        format!("The busiest shard was {} busy, and the median shard {}", percent(busiest), percent(median));
    Some(match median < 0.7 * busiest {
        true => Limit::of_node(LimitKind::HotShard, &format!("shard {shard}"), node, evidence),
        false => Limit::new(LimitKind::Shards, "the shards' cores", evidence),
    })
}

/// Records do not pass the control core. It limits them only if its leaders refuse requests.
fn control_core(seen: &Evidence) -> Option<Limit> {
    let node = highest(&seen.nodes, |node| node.control_lag_s)?;
    let evidence = format!(
        "Its timers were {} late, and {} requests had to be repeated",
        time(node.control_lag_s),
        seen.retries
    );
    (node.control_lag_s >= CONTROL_LATE_S && seen.retries > 0)
        .then(|| Limit::of_node(LimitKind::ControlCore, "the control core", node.id, evidence))
}

fn client_link(seen: &Evidence) -> Option<Limit> {
    let all = seen.nodes.iter().map(|node| node.client_round_trip);
    let round_trip = highest(all.filter(|it| it.explains(seen.end_to_end_s, seen)), |it| it.loaded_s)?;
    let evidence = format!(
        "A record took {} to its consumer, of which the slowest leader needed {} to commit it. {}",
        time(seen.end_to_end_s),
        time(seen.append_s_max()),
        round_trip.text()
    );
    let is_outside = seen.append_s_max() < SMALL_PART * seen.end_to_end_s && !seen.holds_answers();
    is_outside.then(|| {
        Limit::new(LimitKind::ClientLink, "the network between the load generator and the nodes", evidence)
    })
}

fn disk_evidence(node: &NodeLoad) -> String {
    format!(
        "Node {} wrote {} to its journal. A flush took {}, and a record waited {} for the disk",
        node.id,
        byte_rate(node.written_bytes_per_s),
        time(node.flush_s),
        time(node.disk_wait_s)
    )
}

/// Finds one disk that is slower than the others. Records queue before its node too, so it shows only a part of the wait.
fn slow_disk(seen: &Evidence) -> Option<Limit> {
    let node = highest(&seen.nodes, |node| node.flush_s)?;
    let others_s = seen.highest_beside(node, |other| other.flush_s)?;
    let is_awaited = seen.waits_for_flushes || node.answers_held >= HELD_MIN || node.flush_s >= SLOW_FLUSH_S;
    let is_limit = is_awaited
        && node.flush_s > STANDS_OUT * others_s
        && node.disk_wait_s >= SMALL_PART * seen.append_s_max();
    let evidence =
        format!("{}. On the other nodes a flush took up to {}", disk_evidence(node), time(others_s));
    is_limit.then(|| Limit::of_node(LimitKind::Disk, "the disk", node.id, evidence))
}

/// Nobody times a follower outside of the ISR. The earlier rules have looked at its processor and its disk.
fn dropped_follower(seen: &Evidence) -> Option<Limit> {
    let node =
        seen.nodes.iter().find(|node| seen.nodes_out_of_sync == [node.id] && node.flush_s < SLOW_FLUSH_S)?;
    let mut others = seen.nodes.iter().filter(|other| other.id != node.id);
    let round_trip = others.find_map(|other| seen.slow_round_trip([other, node], seen.end_to_end_s))?;
    let evidence = format!(
        "The node fell out of sync with {} from its leaders, although no shard was saturated and a flush took {}. {}",
        byte_rate(node.replicated_bytes_per_s),
        time(node.flush_s),
        round_trip.text()
    );
    Some(Limit::of_node(LimitKind::Link, "the link", node.id, evidence))
}

fn disks(seen: &Evidence) -> Option<Limit> {
    let node = highest(&seen.nodes, |node| node.disk_wait_s)?;
    let link_s = seen.links().iter().map(|link| link.1).fold(0.0, f64::max);
    let explains_the_wait = STANDS_OUT * node.disk_wait_s > seen.append_s_max().max(link_s);
    let name = if seen.nodes.len() == 1 { "the disk" } else { "the disks" };
    (seen.waits_for_flushes && explains_the_wait || seen.holds_answers())
        .then(|| Limit::new(LimitKind::Disk, name, disk_evidence(node)))
}

fn link(seen: &Evidence) -> Option<Limit> {
    let links = seen.links();
    let &([leader, follower], slowest_s) =
        highest(&links, |link| link.1).filter(|link| link.1 > SMALL_PART * seen.append_s_max())?;
    let evidence = format!(
        "Node {} took {} to acknowledge records of node {}, not counting its disk. It received {} from its leaders. {}",
        follower.id,
        time(slowest_s),
        leader.id,
        byte_rate(follower.replicated_bytes_per_s),
        seen.slow_round_trip([leader, follower], slowest_s)?.text()
    );
    // A node is at fault if all links that avoid it are fast.
    let at_fault = |node: &NodeLoad| {
        let others = links.iter().filter(|(ends, _)| ends.iter().all(|end| end.id != node.id));
        let others_s = others
            .map(|link| link.1)
            .reduce(f64::max)
            .filter(|others_s| slowest_s >= STANDS_OUT * others_s)?;
        let evidence = format!("{evidence}. The links between other nodes took up to {}", time(others_s));
        Some(Limit::of_node(LimitKind::Link, "the link", node.id, evidence))
    };
    Some(match (at_fault(follower), at_fault(leader)) {
        (Some(limit), Some(_)) => {
            Limit { name: format!("the link from node {} to node {}", leader.id, follower.id), ..limit }
        }
        (Some(limit), None) | (None, Some(limit)) => limit,
        (None, None) => Limit::new(LimitKind::Link, "the links between the nodes", evidence),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names the limit of three nodes whose appends take 100 ms for no visible reason, after `change`.
    fn named(change: impl FnOnce(&mut Evidence)) -> String {
        let node = |id| NodeLoad {
            id,
            shards: vec![ShardLoad { busy: 0.2, stalled: 0.01 }; 4],
            append_s: 0.1,
            flush_s: 0.001,
            disk_wait_s: 0.002,
            follower_ack_s: (1..=3).filter(|other| *other != id).map(|other| (other, 0.003)).collect(),
            control_lag_s: 0.001,
            ..NodeLoad::default()
        };
        let nodes = (1..=3).map(node).collect();
        let mut seen = Evidence {
            nodes,
            is_complete: true,
            waits_for_flushes: true,
            end_to_end_s: 0.11,
            ..Evidence::default()
        };
        change(&mut seen);
        decide(&seen).name
    }

    fn slow_acks(seen: &mut Evidence, is_slow: fn(i32, i32) -> bool) {
        for NodeLoad { id, follower_ack_s, round_trip_s, .. } in &mut seen.nodes {
            round_trip_s.extend((1..=3).filter(|other| is_slow(*id, *other)).map(|other| (other, 0.05)));
            follower_ack_s.iter_mut().filter(|ack| is_slow(*id, *ack.0)).for_each(|ack| *ack.1 = 0.1);
        }
    }

    /// Node 3 acknowledges late and seems to have a slow disk.
    fn with_slow_follower(change: impl FnOnce(&mut Evidence)) -> String {
        named(|seen| {
            slow_acks(seen, |_, follower| follower == 3);
            (seen.nodes[2].flush_s, seen.nodes[2].disk_wait_s) = (0.02, 0.03);
            change(seen);
        })
    }

    #[test]
    fn nothing_is_named_without_evidence() {
        assert_eq!(named(|_| ()), "not known");
        assert_eq!(decide(&Evidence::default()).name, "not known");
        assert_eq!(with_slow_follower(|seen| seen.is_complete = false), "not known");
    }

    #[test]
    fn a_slow_follower_lacks_disk_network_or_processor() {
        assert_eq!(
            with_slow_follower(|seen| seen.nodes[2].control_lag_s = 0.015),
            "the processor time of node 3"
        );
        assert_eq!(with_slow_follower(|_| ()), "the disk of node 3");
        assert_eq!(with_slow_follower(|seen| seen.nodes[2].disk_wait_s = 0.002), "the link of node 3");
        assert_eq!(
            with_slow_follower(|seen| seen.nodes[2].shards[1].stalled = 0.6),
            "the processor time of node 3"
        );
    }

    #[test]
    fn a_follower_that_has_left_the_isr_is_named_although_nobody_waits_for_it() {
        for (flush_s, name) in [(0.001, "the link of node 2"), (0.5, "the disk of node 2")] {
            let dropped = |seen: &mut Evidence| {
                (seen.nodes_out_of_sync, seen.nodes[1].flush_s, seen.nodes[1].disk_wait_s) =
                    (vec![2], flush_s, flush_s);
                seen.nodes[1].client_round_trip = RoundTrip { idle_s: 0.001, loaded_s: 0.05 };
            };
            assert_eq!(named(dropped), name);
        }
    }

    #[test]
    fn nodes_that_suffer_alike_are_named_together() {
        let all = |change: fn(&mut NodeLoad)| named(|seen| seen.nodes.iter_mut().for_each(change));
        assert_eq!(all(|node| node.disk_wait_s = 0.08), "the disks");
        assert_eq!(all(|node| node.shards[0].stalled = 0.6), "the nodes' processor time");
    }

    #[test]
    fn a_link_is_named_by_what_the_slow_pairs_share() {
        assert_eq!(named(|seen| slow_acks(seen, |leader, _| leader == 2)), "the link of node 2");
        assert_eq!(
            named(|seen| slow_acks(seen, |from, to| (from, to) == (1, 3))),
            "the link from node 1 to node 3"
        );
        assert_eq!(named(|seen| slow_acks(seen, |_, _| true)), "the links between the nodes");
    }

    #[test]
    fn time_outside_of_the_nodes_goes_to_the_network_only_if_a_round_trip_shows_it() {
        let with = |idle_s, loaded_s| {
            named(|seen| {
                seen.end_to_end_s = 1.0;
                seen.nodes[0].client_round_trip = RoundTrip { idle_s, loaded_s };
            })
        };
        assert_eq!([with(0.0001, 0.0005), with(0.02, 0.02)], ["not known"; 2]);
        assert_eq!(
            [with(0.0001, 0.02), with(0.2, 0.2)],
            ["the network between the load generator and the nodes"; 2]
        );
    }

    #[test]
    fn a_late_follower_on_a_link_with_short_round_trips_proves_nothing() {
        let late = |round_trip_s: f64, host_busy| {
            named(|seen| {
                slow_acks(seen, |_, follower| follower == 3);
                seen.nodes
                    .iter_mut()
                    .flat_map(|node| node.round_trip_s.values_mut())
                    .for_each(|it| *it = round_trip_s);
                seen.generator.host_busy = host_busy;
            })
        };
        assert_eq!(late(0.001, 0.5), "not known");
        assert_eq!(late(0.008, 1.0), "the cores of the load generator's host");
        assert_eq!(late(0.05, 1.0), "the link of node 3");
        assert_eq!(named(|seen| seen.nodes_out_of_sync = vec![2]), "not known");
    }

    #[test]
    fn pauses_are_a_quota_unless_a_disk_has_asked_for_them() {
        assert_eq!(named(|seen| (seen.throttled, seen.generator.host_busy) = (0.9, 1.0)), "a quota");
        assert_eq!(named(|seen| (seen.throttled, seen.nodes[0].appends_throttled) = (0.9, 5.0)), "the disks");
    }

    #[test]
    fn a_disk_that_nobody_waits_for_limits_only_by_backpressure() {
        for (held, name) in [(0.0, "not known"), (4.0, "the disks")] {
            let lazy = |seen: &mut Evidence| {
                (seen.waits_for_flushes, seen.nodes[0].disk_wait_s, seen.nodes[0].answers_held) =
                    (false, 0.5, held);
            };
            assert_eq!(named(lazy), name);
        }
    }

    #[test]
    fn one_hot_shard_is_told_from_many_busy_ones() {
        assert_eq!(named(|seen| seen.nodes[1].shards[3].busy = 0.95), "shard 3 of node 2");
        let all = |seen: &mut Evidence| {
            seen.nodes.iter_mut().flat_map(|node| &mut node.shards).for_each(|it| it.busy = 0.9)
        };
        assert_eq!(named(all), "the shards' cores");
    }

    #[test]
    fn a_late_control_core_limits_only_if_requests_fail() {
        assert_eq!(named(|seen| seen.nodes[0].control_lag_s = 0.3), "not known");
        assert_eq!(
            named(|seen| (seen.nodes[0].control_lag_s, seen.retries) = (0.3, 9)),
            "the control core of node 1"
        );
    }

    #[test]
    fn the_generator_suspects_itself_first_and_its_host_last() {
        assert_eq!(with_slow_follower(|seen| seen.generator.waiting = 0.9), "the load generator");
        assert_eq!(named(|seen| seen.generator.paused = 0.9), "the load generator");
        assert_eq!(with_slow_follower(|seen| seen.generator.host_busy = 1.0), "the disk of node 3");
        assert_eq!(named(|seen| seen.generator.host_busy = 1.0), "the cores of the load generator's host");
    }
}
