//! The scenarios of the SWIM simulation, such as crashes, stalled sockets, packet loss and network splits.
//! Each scenario is deterministic for a given seed.

use std::time::Duration;

use highwater::swim::Extensions;
use highwater_shards::time::Instant;
use highwater_sim::rng::Rng;

use crate::peer::SwimPeer;
use crate::world::{ReportedState, SwimSetup, SwimWorld};

/// Cluster size in the experiments of the Lifeguard paper, which extends SWIM.
pub const PAPER_MEMBERS: usize = 128;
/// Numbers of "anomalous" members to test with. These members all crash, or all stall, at the same time.
pub const ANOMALOUS: [usize; 9] = [1, 4, 8, 12, 16, 20, 24, 28, 32];
/// Durations of an injected socket stall, in milliseconds.
pub const LENGTHS_MS: [u64; 5] = [128, 512, 2048, 8192, 32768];
/// Gaps between consecutive socket stalls, in milliseconds.
pub const PAUSES_MS: [u64; 8] = [1, 4, 16, 64, 256, 1024, 4096, 16384];

pub fn paper(seed: u64, members: usize, alpha: u32, extensions: Extensions) -> SwimSetup {
    SwimSetup { seed, members, alpha, extensions, loss_permille: 0, paper_times: true, stands_still: false }
}

/// The results of one crash experiment: the detection times, and the number of false positives.
#[derive(Clone, Debug, Default)]
pub struct Detection {
    /// For each crashed member, the time from the crash until the first survivor considered the member dead.
    pub first: Vec<Duration>,
    /// For each crashed member that all survivors detected, the time from the crash until the last detection.
    pub full: Vec<Duration>,
    /// Number of times that a live member was wrongly declared dead.
    pub false_deaths: usize,
    pub trace: u64,
}

/// Crashes `crashed` members at the same time, and lets the others run for two minutes.
pub fn crash<P: SwimPeer>(setup: SwimSetup, crashed: usize) -> Detection {
    let mut draw = Rng::new(setup.seed, "swim crash", crashed as u64);
    let mut world = SwimWorld::<P>::joined(setup);
    let mut dead: Vec<usize> = Vec::new();
    while dead.len() < crashed {
        let node = 1 + draw.index(world.len() - 1);
        if !dead.contains(&node) {
            dead.push(node);
        }
    }
    // A random time passes, so that the crash comes at any point of the members' probe intervals.
    world.run(Duration::from_nanos(draw.below(1_000_000_000)));
    let start = world.now;
    dead.iter().for_each(|node| world.crash(*node));
    let healthy: Vec<usize> = world.up().collect();
    world.run(Duration::from_secs(120));
    let mut detection = Detection { trace: world.trace, ..Detection::default() };
    for node in &dead {
        let reports =
            world.reports.iter().filter(|r| r.of == *node && matches!(r.what, ReportedState::Died { .. }));
        let times: Vec<Instant> = reports.map(|report| report.at).collect();
        if let Some(first) = times.iter().min() {
            detection.first.push(first.since(start));
        }
        if healthy.iter().all(|by| world.member(*by).holds_dead(*node)) {
            detection.full.push(times.iter().max().map_or(Duration::ZERO, |last| last.since(start)));
        }
    }
    detection.false_deaths = false_deaths(&world, |of| !dead.contains(&of), |_| true).any;
    detection
}

/// How often healthy members were considered dead in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FalsePositives {
    /// Number of false death reports caused by the reporter's own suspicion timeout, rather than by gossip.
    pub at_origin: usize,
    /// Number of times that a healthy member was wrongly reported as dead, summed over all reporting members.
    pub any: usize,
    /// Number of times that a healthy member was wrongly reported as dead by another healthy member.
    pub at_healthy: usize,
}

fn false_deaths<P>(
    world: &SwimWorld<P>,
    of: impl Fn(usize) -> bool,
    healthy: impl Fn(usize) -> bool,
) -> FalsePositives {
    let mut count = FalsePositives::default();
    for report in &world.reports {
        if let ReportedState::Died { by_us } = report.what
            && of(report.of)
        {
            count.any += 1;
            count.at_origin += usize::from(by_us);
            count.at_healthy += usize::from(healthy(report.by));
        }
    }
    count
}

#[derive(Clone, Copy, Debug, Default)]
pub struct IntervalRun {
    pub wrong: FalsePositives,
    pub datagrams: u64,
    pub bytes: u64,
}

/// Runs an experiment in which the sockets of a fixed set of members block repeatedly, for at least two minutes.
/// - `anomalous`: the number of members whose sockets block, all at the same time
/// - `length`: how long the sockets stay blocked
/// - `pause`: how long the sockets work before they block again
pub fn interval<P: SwimPeer>(
    setup: SwimSetup,
    anomalous: usize,
    length: Duration,
    pause: Duration,
) -> IntervalRun {
    let mut world = SwimWorld::<P>::joined(setup);
    let blocked = 1..=anomalous;
    let end = world.now + Duration::from_secs(120);
    while world.now < end {
        for node in blocked.clone() {
            world.block(node, length);
        }
        world.run(length + pause);
    }
    let wrong = false_deaths(&world, |of| !blocked.contains(&of), |by| !blocked.contains(&by));
    let mut run = IntervalRun { wrong, ..IntervalRun::default() };
    for node in 0..world.len() {
        let (datagrams, bytes) = world.member(node).sent();
        run.datagrams += datagrams;
        run.bytes += bytes;
    }
    run
}

#[derive(Clone, Copy, Debug, Default)]
pub struct StarveRun {
    /// Number of starved members (members that read their datagrams late) that were wrongly declared dead.
    pub starved: usize,
    /// Number of healthy members that were wrongly declared dead. Healthy members have no injected receive delay.
    pub healthy: usize,
    /// Number of times that any member considered a live one dead.
    pub transitions: usize,
    pub detection: Option<Duration>,
}

/// Delays all datagrams to five members by 0.5 to 2.5 seconds. After a minute, crashes a sixth member.
pub fn starve<P: SwimPeer>(setup: SwimSetup) -> StarveRun {
    let loss = setup.loss_permille;
    let mut world = SwimWorld::<P>::joined(SwimSetup { loss_permille: 0, ..setup });
    world.lose(loss);
    let starved = 1..=5;
    starved.clone().for_each(|node| world.starve(node));
    world.run(Duration::from_secs(60));
    let start = world.now;
    let crashed = 10;
    world.crash(crashed);
    world.run(Duration::from_secs(60));
    let mut run = StarveRun::default();
    for of in (0..world.len()).filter(|of| *of != crashed) {
        let died =
            world.reports.iter().any(|r| r.of == of && matches!(r.what, ReportedState::Died { by_us: true }));
        let count = if starved.contains(&of) { &mut run.starved } else { &mut run.healthy };
        *count += usize::from(died);
    }
    run.transitions = false_deaths(&world, |of| of != crashed, |_| true).any;
    let healthy = world.up().filter(|by| !starved.contains(by));
    let last = |by: usize| {
        let mut reports = world.reports.iter();
        reports
            .find(|r| r.by == by && r.of == crashed && matches!(r.what, ReportedState::Died { .. }))
            .map(|r| r.at)
    };
    let times: Option<Vec<Instant>> = healthy.map(last).collect();
    run.detection = times.and_then(|times| times.into_iter().max()).map(|at| at.since(start));
    run
}

/// Simulates one minute with packet loss as the only fault. Returns how often a live member was declared dead.
pub fn quiet<P: SwimPeer>(setup: SwimSetup) -> usize {
    let loss = setup.loss_permille;
    let mut world = SwimWorld::<P>::joined(SwimSetup { loss_permille: 0, ..setup });
    world.lose(loss);
    world.run(Duration::from_secs(60));
    false_deaths(&world, |_| true, |_| true).any
}

/// Lets all members join at the same time through the same seed member. Returns for each
/// member how long it took to know all others, or `None` if that took longer than `most`.
pub fn joins<P: SwimPeer>(setup: SwimSetup, most: Duration) -> Vec<Option<Duration>> {
    let mut world = SwimWorld::<P>::new(setup);
    for node in 0..world.len() {
        world.join(node);
    }
    know_all(&mut world, most)
}

fn know_all<P: SwimPeer>(world: &mut SwimWorld<P>, most: Duration) -> Vec<Option<Duration>> {
    let (start, all) = (world.now, world.len());
    let mut known = vec![None; all];
    while known.iter().any(Option::is_none) && world.now.since(start) < most {
        world.run(Duration::from_millis(20));
        for (node, known) in known.iter_mut().enumerate() {
            if known.is_none() && world.member(node).live_count() == all {
                *known = Some(world.now.since(start));
            }
        }
    }
    known
}

/// Returns the bytes and datagrams that a member of a quiet cluster sends in a second.
pub fn idle<P: SwimPeer>(setup: SwimSetup) -> (f64, f64) {
    let mut world = SwimWorld::<P>::joined(setup);
    world.run(Duration::from_secs(60));
    let sum = |world: &SwimWorld<P>| {
        (0..world.len()).fold((0, 0), |(bytes, datagrams), node| {
            let sent = world.member(node).sent();
            (bytes + sent.1, datagrams + sent.0)
        })
    };
    let before = sum(&world);
    world.run(Duration::from_secs(60));
    let after = sum(&world);
    let each = (world.len() * 60) as f64;
    ((after.0 - before.0) as f64 / each, (after.1 - before.1) as f64 / each)
}

/// Partitions the network into two halves for ten minutes, then heals the partition.
///
/// Returns the time from the healing until all members see each other as alive, or `None` after a two-minute timeout.
pub fn split<P: SwimPeer>(setup: SwimSetup) -> Option<Duration> {
    let half = setup.members / 2;
    let mut world = SwimWorld::<P>::joined(setup);
    world.split(|node| u8::from(node >= half));
    world.run(Duration::from_secs(600));
    world.split(|_| 0);
    let healed = world.now;
    while world.now.since(healed) < Duration::from_secs(120) {
        world.run(Duration::from_millis(100));
        if world.all_know_all() {
            return Some(world.now.since(healed));
        }
    }
    None
}

/// Lets seven of ten members leave, one each second. Returns how often a member that left was considered dead, and
/// whether the other members agree on which ones remain.
pub fn scale_down<P: SwimPeer>(setup: SwimSetup) -> (usize, bool) {
    let mut world = SwimWorld::<P>::joined(setup);
    for node in 3..10 {
        world.leave(node);
        world.run(Duration::from_secs(1));
    }
    world.run(Duration::from_secs(60));
    let deaths = false_deaths(&world, |of| of >= 3, |_| true).any;
    (deaths, world.all_know_all() && world.up().count() == 3)
}

/// Restarts all members within one second, then waits 30 seconds. Returns two counts:
/// - "dead" entries left in all membership lists combined
/// - members that do not see the whole cluster as alive
pub fn restart_all<P: SwimPeer>(setup: SwimSetup) -> (usize, usize) {
    let mut draw = Rng::new(setup.seed, "swim restart", 0);
    let mut world = SwimWorld::<P>::joined(setup);
    let mut times: Vec<(u64, usize)> =
        (0..world.len()).map(|node| (draw.below(1_000_000_000), node)).collect();
    times.sort_unstable();
    let start = world.now;
    for (at, node) in times {
        world.run_until(start + Duration::from_nanos(at));
        world.restart(node);
    }
    world.run(Duration::from_secs(30));
    let dead = (0..world.len()).map(|by| world.member(by).dead_count()).sum();
    let all = world.len();
    let lacking = (0..all).filter(|by| world.member(*by).live_count() != all).count();
    (dead, lacking)
}
