//! Simulates a cluster within the limits of the default timeouts: round trips of up to 200 ms, 1 % of lost packets, a
//! catch-up that fills one node's links, and flushes of up to 10 ms. The cluster's simulator has no Raft and no gossip.
//!
//! - `calm`: such a cluster has no election, fences no node, and lets no lease expire.
//! - `failover`: a node that dies or goes deaf is fenced within a bound, which is short on a local network.

mod net;
mod node;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::net::{RegionNet, RegionPort};
use self::node::RegionNode;
use super::{RaftRunCounts, RaftRunOutcome};
use crate::checkers::{CheckResult, broken};
use crate::rng::Rng;
use crate::wan::FarLink;

const STEP: Duration = Duration::from_millis(20);
const CALM_TIME: Duration = Duration::from_secs(20);

struct Regions {
    net: Rc<RefCell<RegionNet>>,
    nodes: Vec<Rc<RefCell<RegionNode>>>,
    rng: Rng,
    print: bool,
}

/// Runs one seed. With `print`, the links and the nodes' states are printed.
pub fn run(seed: u64, print: bool) -> RaftRunOutcome {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("it needs nothing of the system");
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let mut world = Regions::start(seed, print).await;
        let violation = world.check().await.err();
        let (time, calls) = (world.time(), world.net.borrow().calls);
        let counts = RaftRunCounts { calls, terms: world.term(), ..RaftRunCounts::default() };
        let hash = world.net.borrow_mut().rng.draw() ^ calls;
        RaftRunOutcome { hash, counts, time, violation }
    })
}

impl Regions {
    async fn start(seed: u64, print: bool) -> Self {
        let mut rng = Rng::new(seed, "regions", 0);
        let count = *rng.pick(&[3, 3, 3, 5]);
        let (inboxes, receivers): (_, Vec<_>) = (0..count).map(|_| mpsc::unbounded_channel()).unzip();
        let net = Rc::new(RefCell::new(RegionNet {
            links: FarLink::draw_all(count, &mut rng),
            lost_per_mille: *rng.pick(&[0, 10]),
            cut: Default::default(),
            inboxes,
            began: tokio::time::Instant::now(),
            rng: Rng::new(seed, "losses", 0),
            last_arrivals: Default::default(),
            calls: 0,
        }));
        if print {
            println!("{} of 1000 packets are lost on {:?}", net.borrow().lost_per_mille, net.borrow().links);
        }
        let (flush, mut nodes) = (Duration::from_millis(*rng.pick(&[1, 2, 10])), Vec::new());
        for (me, inbox) in (0..).map(NodeId).zip(receivers) {
            nodes.push(RegionNode::start(seed, RegionPort { me, net: Rc::clone(&net) }, flush, inbox).await);
        }
        Self { net, nodes, rng, print }
    }

    async fn check(&mut self) -> CheckResult {
        let mut alive = Vec::from_iter(0..self.nodes.len());
        self.settle("calm", &alive, Duration::from_secs(30)).await?;
        self.stay_calm(&alive).await?;
        sleep(Duration::from_secs(2)).await;

        let leader = self.nodes[0].borrow().raft.status().leader.expect("it is calm").0 as usize;
        let victim = alive.remove(if self.rng.chance(700) { leader } else { self.rng.index(alive.len()) });
        let is_only_deaf = self.rng.chance(300);
        self.net.borrow_mut().cut.extend(alive.iter().map(|other| (*other, victim)));
        self.net
            .borrow_mut()
            .cut
            .extend(alive.iter().map(|other| (victim, *other)).filter(|_| !is_only_deaf));
        let delay =
            self.net.borrow().links.iter().flatten().map(|link| link.delay).max().expect("there are links");
        // Gossip is slow to give up a node that still sends, so only its silence in Raft may fence it.
        let local = Duration::from_secs(if is_only_deaf { 10 } else { 4 });
        self.settle("failover", &alive, local + 80 * delay).await?;
        // Now no answer is to spare.
        self.stay_calm(&alive).await
    }

    fn time(&self) -> Duration {
        self.net.borrow().began.elapsed()
    }

    fn term(&self) -> u64 {
        self.nodes.iter().map(|node| node.borrow().raft.status().term).max().expect("there are nodes")
    }

    /// Describes what is wrong, unless exactly the nodes in `alive` serve and have leases.
    fn trouble(&self, alive: &[usize]) -> Option<String> {
        let now = self.net.borrow().now();
        self.nodes.iter().enumerate().find_map(|(at, node)| {
            let is_alive = alive.contains(&at);
            let serves = |by: &usize| self.nodes[*by].borrow().control.image().serves(NodeId(at as u32));
            if alive.iter().any(|by| serves(by) != is_alive) {
                return Some(format!("node {at} is {}", if is_alive { "fenced" } else { "not fenced" }));
            }
            let has_lease = now < node.borrow().lease_until;
            (has_lease != is_alive)
                .then(|| format!("node {at} has {} lease", if has_lease { "a" } else { "no" }))
        })
    }

    async fn step(&self) {
        sleep(STEP).await;
        for node in self.nodes.iter().filter(|_| self.print).map(|node| node.borrow()) {
            let (status, slack) = (node.raft.status(), node.raft.slack());
            let lease = node.lease_until.since(self.net.borrow().now());
            let state = (status.term, status.leader, status.silent);
            println!("{:?} node {}: {state:?}, slack {slack:?}, lease {lease:?}", self.time(), status.node);
        }
    }

    async fn settle(&self, checker: &'static str, alive: &[usize], bound: Duration) -> CheckResult {
        let until = self.time() + bound;
        while let Some(trouble) = self.trouble(alive) {
            if self.time() > until {
                return Err(broken(checker, format!("after {bound:?}, {trouble}")));
            }
            self.step().await;
        }
        Ok(())
    }

    /// Meanwhile a sender may fill the queues to one node or from it, at twice the rate of the links.
    async fn stay_calm(&mut self, alive: &[usize]) -> CheckResult {
        let (term, until) = (self.term(), self.time() + CALM_TIME);
        let bulk_from = self.time() + self.rng.between(Duration::ZERO, 2 * CALM_TIME);
        let (narrow, is_inbound) = (*self.rng.pick(alive), self.rng.flip());
        while self.time() < until {
            self.step().await;
            let election = (self.term() != term).then(|| format!("term {term} has ended"));
            if let Some(trouble) = election.or_else(|| self.trouble(alive)) {
                return Err(broken("calm", format!("{trouble} without a fault")));
            }
            for &other in alive.iter().filter(|_| self.time() >= bulk_from) {
                let (from, to) = if is_inbound { (other, narrow) } else { (narrow, other) };
                let mut net = self.net.borrow_mut();
                let (now, link) = (net.now(), &mut net.links[from][to]);
                if link.latency(now) + link.delay < Duration::from_millis(200) {
                    link.send(
                        now,
                        (2 * u128::from(link.bytes_per_second) * STEP.as_millis() / 1000) as usize,
                    );
                }
            }
        }
        Ok(())
    }
}
