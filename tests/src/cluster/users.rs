//! Draws the runs of clusters as users have them: with default and weak settings, files that differ, and nodes that join
//! late or never return. The nodes find each other and choose their voters as real ones do.
//!
//! An operator follows one [`Plot`], as a list of [`OperatorStep`]s. Some runs have random faults beside that.

use std::ops::Range;
use std::time::Duration;

use highwater::control::membership::DEAD_AFTER;
use highwater::control::membership::change::Change;
use highwater::metadata::topic_config::TopicDefaults;
use highwater_shards::mail::Durability;

use super::balancing::{BALANCING_SEEDS, BalancingScenario};
use super::config::{self, Config, SWARM_FROM};
use crate::config::{Features, SimTopic};
use crate::net::node_id;
use crate::rng::Rng;

/// The seeds that have only these runs.
pub const USER_SEEDS: Range<u64> = 1 << 45..1 << 46;

const DAY_MS: i64 = 86_400_000;

/// What a node's configuration file says about topics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeFile {
    /// `None` keeps records for ever.
    pub retention_ms: Option<i64>,
    pub durability: Durability,
    pub has_bucket: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plot {
    /// Nodes are drained, and restarted with a new file.
    Maintenance,
    /// A node dies for good. Internal topics are made meanwhile, and it may be removed by force.
    Death,
    /// All nodes lose power, and one never returns.
    ColdStart,
    /// One zone is down until its nodes count as dead. It returns as another fails for good.
    Zones,
    /// The only seed loses its disk, and is started with an empty one.
    NewDisk,
    /// Disks are copied to other hosts, and nodes change or swap their addresses.
    Hosts,
}

impl Plot {
    /// Each plot but `Hosts`, which takes every eighth seed, with its share of the others.
    pub const WEIGHTS: [(Self, usize); 5] = [
        (Self::Maintenance, 5),
        (Self::Death, 4),
        (Self::ColdStart, 2),
        (Self::Zones, 1),
        (Self::NewDisk, 1),
    ];
}

/// Each `usize` is the index of a node.
#[derive(Clone, Debug)]
pub enum OperatorStep {
    Rest(Duration),
    /// Waits until the nodes that are switched on have done all that they can.
    Settle,
    PowerOn(usize),
    PowerOff(Vec<usize>),
    /// Switches off the zone that has the most votes among those that are on.
    PowerOffZone,
    PowerOnWithNewDisk(usize),
    /// Changes the addresses of nodes that are off, and the seeds with which nodes start from now on.
    Renumber {
        nodes: Vec<usize>,
        swaps: bool,
    },
    /// Starts copies of these nodes' disks on other hosts, which have each other as seeds.
    StartCopies(Vec<usize>),
    EndCopies,
    /// Stops the node cleanly, and starts it with this file.
    Restart(usize, NodeFile),
    Drain(usize, bool),
    /// Begins to move the node's replicas to other nodes.
    MoveAway(usize),
    /// Repeats the request until it is done or refused.
    Ask(Change),
    /// Has a node create this internal topic, as on its first use.
    CreateInternal(&'static str),
    CreateTiered,
    BeginTransactions,
}

#[derive(Clone, Debug)]
pub struct UsersScenario {
    pub plot: Plot,
    /// The first nodes are the seeds.
    pub seeds: usize,
    /// The nodes from this one on join after the topics are made.
    pub early: usize,
    /// The nodes take this many zones in turn.
    pub zones: usize,
    /// The file with which each node starts first.
    pub files: Vec<NodeFile>,
    pub steps: Vec<OperatorStep>,
    /// Whether nothing fails. Moves, drains, clean stops, joins and elections are no faults.
    pub is_calm: bool,
}

/// Whether the seed has such a run. Every ninth of the swarm has.
pub fn is_users_seed(seed: u64) -> bool {
    let is_swarm = (SWARM_FROM..BALANCING_SEEDS.start).contains(&seed);
    USER_SEEDS.contains(&seed) || (is_swarm && seed.is_multiple_of(9))
}

pub fn of_seed(seed: u64, features: Features) -> Config {
    let (r, ms) = (&mut Rng::new(seed, "users", 0), Duration::from_millis);
    let plot = *r.pick(&Plot::WEIGHTS.map(|(plot, weight)| vec![plot; weight]).concat());
    let plot = if seed % 8 == 5 { Plot::Hosts } else { plot };
    let has_faults = matches!(plot, Plot::Maintenance | Plot::Death | Plot::ColdStart) && r.chance(400);
    let features = draw_features(plot, has_faults, features, r);
    let mut users = UsersScenario::draw(plot, plot == Plot::Maintenance && !has_faults, r);
    let nodes = users.files.len();
    let new_file = (plot == Plot::Maintenance && r.chance(700)).then(|| NodeFile::draw(r));

    // The first topic takes its durability from the files. The checkers count on the weakest that it may get.
    let first = NodeFile::keeping_most(&users.files[..users.early]).durability;
    let inherited =
        new_file.map(|file| file.durability).filter(|new| *new != Durability::Fsync).unwrap_or(first);
    let mut topics = vec![users.draw_topic(inherited, r)];
    if r.flip() {
        topics.push(users.draw_topic(draw_durability(r), r));
    }
    let loses_memory = plot != Plot::Maintenance
        || features.kill
        || features.power_loss
        || features.blackout
        || features.disk_errors;
    let allows_loss = loses_memory && topics.iter().any(|topic| topic.durability == Durability::Replicated);
    let transactions = plot == Plot::Maintenance && !allows_loss && r.chance(350);
    if transactions {
        // The last two stand for the internal topics, which the product makes.
        topics.extend([users.draw_topic(Durability::Fsync, r); 3]);
    }
    users.steps = users.draw_steps(transactions, new_file, r);

    let time_of = |step: &OperatorStep| if let OperatorStep::Rest(time) = step { *time } else { ms(250) };
    let duration = users.steps.iter().map(time_of).sum::<Duration>() + ms(1000);
    let session = ms(if plot == Plot::Zones { 1500 } else { r.range(600..1500) });
    let is_brief = plot != Plot::Zones;
    let has_balancer = is_brief && r.chance(400);
    // The lowest seeds have no further workload.
    let base = config::with(seed % (1 << 32), features);
    Config {
        seed,
        nodes,
        shards: (0..nodes).map(|_| *r.pick(&[1, 1, 1, 2])).collect(),
        topics,
        transactions,
        careless_aborts: transactions,
        allows_loss,
        producers: 2,
        consumers: 1,
        batches: if users.is_calm { 150 } else { 40 },
        plain_producers: 500,
        value_max: 16,
        producer_rests: ms(10),
        consumer_rests: duration / 30,
        fault_free_start: ms(2500),
        duration,
        fault_every: ms(200)..ms(2000),
        storm: false,
        down: [ms(1)..ms(8), ms(6)..ms(300), ms(6)..ms(1200)],
        relieve_every: (features.moves && r.flip()).then(|| ms(20)..ms(r.range(100..600))),
        handoff_every: (is_brief && r.chance(200)).then(|| ms(0)..ms(500)),
        streams: base.net.start..ms(r.range(1..15)),
        socket_bytes: 64 * 1024,
        session,
        lag_max: session * 5 / 4 + ms(r.range(0..300)),
        flush_interval: ms(*r.pick(&[5, 200, 2000])),
        file_bytes: 64 * 1024,
        batch_bytes_max: 16 * 1024,
        balancing: has_balancer.then(|| BalancingScenario::beside_users(seed, &users)),
        users: Some(users),
        ..base
    }
}

fn draw_features(plot: Plot, has_faults: bool, drawn: Features, r: &mut Rng) -> Features {
    let of_clients = Features {
        disconnects: drawn.disconnects,
        lost_clients: drawn.lost_clients,
        late_clients: drawn.late_clients,
        follower_reads: drawn.follower_reads,
        multi_batches: drawn.multi_batches,
        ..Features::default()
    };
    Features {
        acks_leader: true,
        small_windows: false,
        controllers: drawn.controllers && plot != Plot::Zones,
        // A move may leave the seed with the only replica, or all replicas in one zone.
        moves: !matches!(plot, Plot::NewDisk | Plot::Zones) && r.chance(700),
        ..if has_faults { drawn } else { of_clients }
    }
}

fn draw_durability(r: &mut Rng) -> Durability {
    if r.chance(350) { Durability::Replicated } else { Durability::Fsync }
}

impl NodeFile {
    fn draw(r: &mut Rng) -> Self {
        let retention_ms = *r.pick(&[None, Some(7 * DAY_MS), Some(DAY_MS)]);
        Self { retention_ms, durability: draw_durability(r), has_bucket: r.chance(700) }
    }

    /// Returns a file that has, of each setting, the value in `files` that keeps most.
    pub fn keeping_most(files: &[Self]) -> Self {
        let most = |one: Self, other: Self| Self {
            retention_ms: one.retention_ms.zip(other.retention_ms).map(|(one, other)| one.max(other)),
            durability: if one.durability == Durability::Fsync { one.durability } else { other.durability },
            has_bucket: one.has_bucket || other.has_bucket,
        };
        files.iter().copied().reduce(most).expect("a cluster has a node")
    }

    pub fn defaults(&self) -> TopicDefaults {
        let mut defaults = TopicDefaults::default();
        defaults.has_bucket = self.has_bucket;
        let retention = self.retention_ms.unwrap_or(-1).to_string();
        for (name, value) in [("retention.ms", &*retention), ("highwater.durability", word(self.durability))]
        {
            defaults.set(name, value).expect("the value is valid");
        }
        defaults
    }
}

/// Returns the value of the setting `highwater.durability`.
pub fn word(durability: Durability) -> &'static str {
    match durability {
        Durability::Fsync => "fsync",
        Durability::Replicated => "replicated",
    }
}

impl UsersScenario {
    pub fn rack(&self, node: usize) -> Option<String> {
        node.checked_rem(self.zones).map(|zone| zone.to_string())
    }

    fn draw(plot: Plot, is_calm: bool, r: &mut Rng) -> Self {
        let nodes = *r.pick(match plot {
            Plot::Maintenance => &[2, 3, 3, 3, 4][..],
            Plot::Zones => &[5, 6, 6, 6, 7],
            Plot::Death | Plot::ColdStart | Plot::NewDisk | Plot::Hosts => &[3, 3, 3, 4, 5],
        });
        let early = match plot {
            Plot::Zones | Plot::Hosts => nodes,
            Plot::NewDisk => 2 + r.index(nodes - 1),
            _ => (1 + r.index(nodes * 2)).min(nodes),
        };
        let seeds = if plot == Plot::NewDisk || r.chance(300) { 1 } else { early.min(3) };
        let seeds = if plot == Plot::Hosts { nodes } else { seeds };
        let zones = if plot == Plot::Zones || r.chance(300) { 3 } else { 0 };
        let (usual, differing) = (NodeFile::draw(r), *r.pick(&[0, 300, 700]));
        let files = (0..nodes).map(|_| if r.chance(differing) { NodeFile::draw(r) } else { usual }).collect();
        Self { plot, seeds, early, zones, files, steps: Vec::new(), is_calm }
    }

    fn draw_topic(&self, durability: Durability, r: &mut Rng) -> SimTopic {
        let wanted = match self.plot {
            Plot::Zones | Plot::NewDisk => 3,
            _ => *r.pick(&[1, 1, 2, 3, 3, 3]),
        };
        let replicas = wanted.min(self.early);
        let isr_min = if replicas > 1 && self.plot != Plot::Zones && r.chance(200) { 2 } else { 1 };
        SimTopic { partitions: *r.pick(&[1, 2, 3, 4]), replicas, isr_min, durability }
    }

    fn draw_steps(&self, transactions: bool, new_file: Option<NodeFile>, r: &mut Rng) -> Vec<OperatorStep> {
        use OperatorStep::*;
        use highwater::metadata::slots::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
        let rest = |r: &mut Rng, ms: Range<u64>| Rest(Duration::from_millis(r.range(ms)));
        let internal = [CreateInternal(OFFSETS_TOPIC), CreateInternal(TRANSACTIONS_TOPIC)];
        let nodes = self.files.len();
        let mut steps = Vec::new();
        if transactions {
            steps.extend(internal.clone().into_iter().chain([BeginTransactions]));
        }
        // A seed that had the only replica of a tiered topic could not return with an empty disk.
        let may_tier = !matches!(self.plot, Plot::Zones | Plot::NewDisk);
        if may_tier && self.files[..self.early].iter().any(|file| file.has_bucket) && r.flip() {
            steps.push(CreateTiered);
        }
        for node in self.early..nodes {
            steps.extend([rest(r, 0..600), PowerOn(node)]);
        }
        steps.extend([Settle, rest(r, 300..1500), Settle]);
        let victim = r.index(nodes);
        match self.plot {
            Plot::Maintenance => {
                if r.flip() {
                    steps.push(Drain(victim, true));
                    steps.extend(r.flip().then_some(MoveAway(victim)));
                    steps.extend([rest(r, 100..600), Settle, Drain(victim, false)]);
                }
                // An operator who stops halfway leaves the files different.
                let restarted = if r.chance(700) { nodes } else { r.index(nodes) };
                for node in (0..restarted).map(|at| (victim + at) % nodes) {
                    let old = self.files[node];
                    let file = new_file.map_or(old, |new| NodeFile { has_bucket: old.has_bucket, ..new });
                    steps.extend([Settle, Restart(node, file)]);
                }
            }
            Plot::Death => {
                steps.extend(r.flip().then_some(MoveAway(victim)));
                steps.extend([PowerOff(vec![victim]), Settle]);
                steps.extend(internal.into_iter().filter(|_| r.flip()));
                if r.chance(600) {
                    steps.extend([Ask(Change::RemoveByForce(node_id(victim))), rest(r, 1000..1500)]);
                }
            }
            Plot::ColdStart => {
                steps.extend(internal.into_iter().filter(|_| r.flip()));
                steps.extend([Settle, PowerOff((0..nodes).collect())]);
                for node in (1..nodes).map(|at| (victim + at) % nodes) {
                    steps.extend([rest(r, 0..300), PowerOn(node)]);
                }
            }
            Plot::Zones => {
                let zone = Vec::from_iter((0..nodes).filter(|node| node % 3 == victim % 3));
                steps.extend([PowerOff(zone.clone()), Rest(DEAD_AFTER), rest(r, 1000..2000), PowerOffZone]);
                steps.extend(zone.into_iter().map(PowerOn));
            }
            Plot::Hosts => {
                let some = |count: usize| Vec::from_iter((0..count).map(|at| (victim + at) % nodes));
                // Beside a controller, the copy of a node that is down would be that node after a move.
                let down = some(*r.pick(&[0, 0, nodes - 1]));
                let copies = some(*r.pick(&[1, nodes, nodes]));
                steps.extend([PowerOff(down.clone()), StartCopies(copies), rest(r, 1000..2500), EndCopies]);
                steps.extend(down.into_iter().map(PowerOn));
                let (count, swaps) = *r.pick(&[(1, false), (2, true), (nodes, false), (nodes, true)]);
                let stopped = some(*r.pick(&[count, nodes]));
                steps.extend([Settle, PowerOff(stopped.clone()), Renumber { nodes: some(count), swaps }]);
                stopped.into_iter().for_each(|node| steps.extend([rest(r, 0..400), PowerOn(node)]));
            }
            Plot::NewDisk => {
                let mut mend = [Ask(Change::Replace(node_id(0))), PowerOnWithNewDisk(0)];
                mend.rotate_left(r.index(2));
                steps.extend([PowerOff(vec![0]), Settle, rest(r, 0..1000)].into_iter().chain(mend));
            }
        }
        steps.push(Settle);
        steps
    }
}
