//! A node with the default timeouts: its Raft member, its gossip and its control core, and a shard without partitions.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater::control::lease::{self, CALL_LEASE, ControllerRaftState, LeaseDurations};
use highwater::control::liveness::{GossipStateChange, Hint, LastContactReport};
use highwater::control::{Control, ControlConfig, Input, Output, forming};
use highwater::metadata::command::RegisterNode;
use highwater::metadata::image::Incarnation;
use highwater::net::{Class, Incoming, Network as _};
use highwater::raft::{self, Event, Raft, RaftConfig, RecoveredRaft};
use highwater::swim::{self, Entropy, Keyring, Membership, SwimConfig};
use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::mail::{FromControl, ToControl};
use highwater_shards::time::Instant;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::net::{Arrival, RegionPort};
use crate::rafts::disk::RaftSimDisk;
use crate::rafts::node::member;
use crate::rafts::workers::SimDiskWorkers;
use crate::rng::Rng;

pub struct RegionNode {
    pub raft: Raft,
    pub control: Control,
    gossip: Membership,
    port: RegionPort,
    times: LeaseDurations,
    leader_since: Instant,
    pub lease_until: Instant,
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1], 1 + node as u16).into()
}

impl RegionNode {
    pub async fn start(
        seed: u64,
        port: RegionPort,
        flush: Duration,
        inbox: mpsc::UnboundedReceiver<Arrival>,
    ) -> Rc<RefCell<Self>> {
        let (node, incarnation, count) = (port.me, Incarnation(1), port.net.borrow().links.len());
        let rng = |purpose| Rng::new(seed, purpose, node.0.into());
        let disk = RaftSimDisk::new(rng("disk")).power_on();
        let RecoveredRaft { storage, image } =
            raft::open_in(Arc::new(disk.clone()), member(node).disk).expect("it is new");
        let defaults = highwater::Config::default().cluster.raft;
        let config = RaftConfig {
            heartbeat: defaults.heartbeat_interval,
            election_min: defaults.election_timeout,
            election_max: 2 * defaults.election_timeout,
            seed: rng("raft").draw(),
            ..RaftConfig::new(node, incarnation)
        };
        let workers = SimDiskWorkers {
            disk,
            rng: Rc::new(rng("flushes").into()),
            usual: flush / 2..flush,
            sabotage: None,
        };
        let (raft, events) =
            Raft::start_with(config, storage, port.clone(), Rc::new(workers)).await.expect("it is new");
        let founders = (0..count as u32).map(|id| (NodeId(id), member(NodeId(id)))).collect();
        raft.initialize(&founders).await.expect("it has taken no call");

        let (now, times, mut random) =
            (port.net.borrow().now(), LeaseDurations::of(defaults.election_timeout), rng("entropy"));
        let seed = std::array::from_fn(|_| random.draw() as u8);
        let config = ControlConfig {
            register: RegisterNode { node, incarnation, disk: member(node).disk, ..RegisterNode::default() },
            shards: 1,
            defaults: Default::default(),
            placement: Default::default(),
            lease: times,
            first_rebalance_delay: Duration::ZERO,
            seed,
        };
        let control = Control::new(config, image);
        let config = SwimConfig::new(&node.to_string(), address(node.0 as usize));
        let keys = Keyring::new("regions", 1, &[7; 32]).expect("the secret is long");
        let gossip = Membership::new(config, keys, &Entropy(seed), now).expect("the defaults are valid");
        let mut this = Self { raft, control, gossip, port, times, leader_since: now, lease_until: now };
        this.handle(Input::ClusterId("regions".into()));
        this.on_shard(ToControl::Recovered { partitions: Vec::new() });
        this.handle_gossip(swim::Input::Join { seeds: (0..count).map(address).collect() });
        let this = Rc::new(RefCell::new(this));
        spawn_local(Self::run(Rc::clone(&this), inbox, events));
        this
    }

    async fn run(
        this: Rc<RefCell<Self>>,
        mut inbox: mpsc::UnboundedReceiver<Arrival>,
        mut events: mpsc::Receiver<Event>,
    ) {
        let mut tick = tokio::time::interval(forming::CALL_INTERVAL);
        loop {
            let due = [this.borrow().control.poll_timeout(), this.borrow().gossip.poll_timeout()];
            let [control, gossip] =
                due.map(|at| sleep(at.map_or(Duration::MAX, |at| at.since(this.borrow().now()))));
            tokio::select! {
                biased;
                Some(arrival) = inbox.recv() => this.borrow_mut().on_arrival(arrival),
                Some(event) = events.recv() => this.borrow_mut().on_event(event),
                _ = tick.tick() => this.borrow_mut().on_tick(),
                () = control => this.borrow_mut().handle(Input::Timeout),
                () = gossip => this.borrow_mut().handle_gossip(swim::Input::Timeout),
            }
        }
    }

    fn now(&self) -> Instant {
        self.port.net.borrow().now()
    }

    fn on_arrival(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Call(call) if call.kind == CALL_LEASE => self.on_lease_request(call),
            Arrival::Call(call) => self.raft.on_call(call),
            Arrival::Datagram(from, bytes) => {
                self.handle_gossip(swim::Input::Datagram { from: address(from), bytes: &bytes })
            }
            Arrival::Lease(asked) => self.handle(Input::Leased { asked }),
        }
    }

    fn on_event(&mut self, event: Event) {
        let Event::Input(input) = event else { panic!("a short run on sound disks has no {event:?}") };
        let is_leadership = matches!(input, Input::Leadership { .. });
        self.handle(input);
        if is_leadership {
            self.leader_since = self.now();
            self.on_tick();
        }
    }

    fn raft_state(&self, of: NodeId) -> Option<ControllerRaftState> {
        let raft::Status { node, term, quorum_age, silent, .. } = self.raft.status();
        let heard_age = if of == node { Duration::ZERO } else { *silent.get(&of)? };
        Some(ControllerRaftState { node, term, quorum_age: quorum_age?, heard_age })
    }

    fn on_lease_request(&self, call: Incoming) {
        let asking = lease::decode_asking(&call.body).expect("the network changes no bytes");
        if self.raft_state(asking.node).is_some_and(|state| self.control.counts_on(self.times, state, asking))
        {
            call.answer(Default::default());
        }
    }

    fn on_tick(&mut self) {
        self.raft
            .set_round_trips(self.gossip.round_trips().map(|(name, time)| (id_of(name), time)).collect());
        self.control.set_slack(self.raft.slack());
        let (status, unheard) = (self.raft.status(), self.now().since(self.leader_since));
        let silent =
            status.voters.iter().map(|node| (*node, status.silent.get(node).copied().unwrap_or(unheard)));
        if status.leader == Some(status.node) {
            self.handle(Input::Heard(LastContactReport {
                patience: self.times.word_age_max,
                silent: silent.collect(),
            }));
        }
        self.handle(Input::RenewLease { standing: self.raft_state(status.node) });
    }

    fn on_shard(&mut self, message: ToControl<highwater::metadata::request::Request>) {
        self.handle(Input::FromShard { shard: ShardId(0), message });
    }

    pub fn handle(&mut self, input: Input) {
        self.control.handle(self.now(), input);
        while let Some(output) = self.control.poll_output() {
            match output {
                Output::Propose { proposal, entry } => self.raft.propose_for_control(proposal, &entry),
                Output::ToShard { message: FromControl::Delta { revision, .. }, .. } => {
                    self.on_shard(ToControl::Applied { revision })
                }
                Output::ToShard { message: FromControl::Lease { until }, .. } => self.lease_until = until,
                Output::AskForLease { leader, asking, asked } => {
                    let (port, body, lease) =
                        (self.port.clone(), lease::encode_asking(&asking), self.times.lease);
                    spawn_local(async move {
                        if port.call(leader, Class::Urgent, CALL_LEASE, body.into(), lease).await.is_ok() {
                            let _ = port.net.borrow().inboxes[port.me.0 as usize].send(Arrival::Lease(asked));
                        }
                    });
                }
                Output::ToShard { .. } | Output::Ready => {}
                other => panic!("a node without partitions has no {other:?}"),
            }
        }
    }

    fn handle_gossip(&mut self, input: swim::Input<'_>) {
        self.gossip.handle(self.now(), input);
        while let Some(output) = self.gossip.poll_output() {
            let (node, sign) = match output {
                swim::Output::Send { to, bytes } => {
                    let (from, to) = (self.port.me.0 as usize, usize::from(to.port() - 1));
                    self.port.net.borrow_mut().send_datagram(from, to, bytes.to_vec());
                    continue;
                }
                swim::Output::Event(swim::Event::Died { name, .. }) => {
                    (id_of(&name), GossipStateChange::Died)
                }
                swim::Output::Event(swim::Event::Joined { name, .. }) => {
                    (id_of(&name), GossipStateChange::Joined)
                }
                _ => continue,
            };
            self.handle(Input::Hint(Hint { node, incarnation: Incarnation(1), sign }));
            if sign == GossipStateChange::Died {
                let (raft, turn) = (self.raft.clone(), self.port.me.0 - u32::from(node < self.port.me));
                spawn_local(async move { raft.succeed(node, turn).await });
                self.on_tick();
            }
        }
    }
}

fn id_of(name: &str) -> NodeId {
    NodeId(name.parse().expect("a node's name is its id"))
}
