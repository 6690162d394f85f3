//! Connects an agent to its sockets, its gossip and its Raft store.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use highwater_base::HostPort;
use highwater_base::entropy::entropy;
use highwater_base::handle::{Error, Result};
use highwater_base::task::spawn_local;
use highwater_gossip::{Keyring, Status, SwimConfig};
use highwater_gossip_udp::socket::GossipPort;
use highwater_gossip_udp::swim::{Swim, bind};
use highwater_metadata::image::Incarnation;
use highwater_net::Incoming;
use highwater_net::auth::{ClusterId, DiskId, PeerIdentity, Secret, VERSION};
use highwater_net::body::seal;
use highwater_net::peers::{self, Peers};
use highwater_raft::{Store, StoreConfig};
use highwater_shards::ids::NodeId;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::agent::{Agent, AgentSettings, Proposal};
use super::config::CoordinatorConfig;
use super::members::{CARD, Founders, MemberCard, MemberChange, MemberEvidence, environment};
use super::state::ClusterState;
use crate::log::Log;
use crate::wire::KIND;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A node that has just stopped in this process holds its ports until its connections have ended.
const PORT_WAIT: Duration = Duration::from_secs(5);
/// A change of the members that takes longer is decided again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a coordinator's handles share with its driver.
pub(super) struct CoordinatorShared<L> {
    pub agent: Rc<Agent<L, Peers>>,
    pub peers: Peers,
    pub store: RefCell<Option<Store<ClusterState>>>,
    /// Why the node has no cluster yet.
    pub waits_for: RefCell<String>,
    card: RefCell<MemberCard>,
    alive: RefCell<BTreeMap<NodeId, SocketAddr>>,
}

/// What a node has bound, and uses once it knows its cluster.
pub(super) struct CoordinatorDriver {
    data_dir: PathBuf,
    seeds: Vec<HostPort>,
    secret: Secret,
    store_listener: TcpListener,
    gossip_port: GossipPort,
    proposals: mpsc::UnboundedReceiver<Proposal>,
}

/// Binds the node's ports, and reads its folder.
pub(super) async fn prepare<L: Log>(
    config: CoordinatorConfig,
) -> Result<(CoordinatorShared<L>, CoordinatorDriver, mpsc::Receiver<Incoming>)> {
    let CoordinatorConfig { node, data_dir, address, seeds, isr_min, lag_max, election_wait, .. } = config;
    let [secret, store_secret] = config.secrets;
    let store_address = SocketAddr::new(address.ip(), config.store_port);
    let unbound = |error| environment(format!("cannot listen at {address}"), error);
    let listener = once_free(|| TcpListener::bind(address)).await.map_err(unbound)?;
    listener.set_nonblocking(true).map_err(unbound)?;
    let listener = tokio::net::TcpListener::from_std(listener).map_err(unbound)?;
    let gossip_port = GossipPort::from(once_free(|| bind(address)).await.map_err(unbound)?);
    let store_listener = once_free(|| TcpListener::bind(store_address))
        .await
        .map_err(|error| environment(format!("cannot listen at {store_address}, the `store_port`"), error))?;
    let card = MemberCard::load(&data_dir, node, store_address, &seeds)?;
    let run = u64::from_ne_bytes(entropy().map_err(|error| environment("the number of this run", error))?);

    let incarnation = Incarnation(card.starts.into());
    let cluster = card.founders.as_ref().map(cluster_id);
    let me = PeerIdentity { node, disk: DiskId(node.0.into()), cluster, incarnation, version: VERSION };
    let links = peers::Config { seed: run, ..peers::Config::default() };
    let (peers, calls) = Peers::start_with(links, peers::Options::default(), secret, me, Some(listener));
    #[cfg(feature = "quic")]
    let gossip_port = match config.uses_quic {
        true => {
            share_with_quic(gossip_port, &peers, address).inspect_err(|_| peers.close()).map_err(unbound)?
        }
        false => gossip_port,
    };
    let settings = AgentSettings { node, run, address, isr_min, lag_max, election_wait };
    let (agent, proposals) = Agent::new(settings, peers.clone());
    let (store, waits_for, alive) = Default::default();
    let shared = CoordinatorShared { agent, peers, store, waits_for, card: RefCell::new(card), alive };
    let driver =
        CoordinatorDriver { data_dir, seeds, secret: store_secret, store_listener, gossip_port, proposals };
    Ok((shared, driver, calls))
}

async fn once_free<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < PORT_WAIT => {
                sleep(LOOK_EVERY / 10).await;
            }
            bound => return bound,
        }
    }
}

#[cfg(feature = "quic")]
fn share_with_quic(mut port: GossipPort, peers: &Peers, address: SocketAddr) -> io::Result<GossipPort> {
    let options = peers::quic::QuicOptions { port: address.port(), uses_bbr: false, early_kinds: &[] };
    peers.serve_quic(port.share()?, options).map(|()| port)
}

/// The founders' member ids are random, so two clusters with one secret do not take each other's calls.
fn cluster_id(founders: &Founders) -> ClusterId {
    ClusterId(
        founders.keys().fold(1, |id: u128, member| id.wrapping_mul(0x1_0000_000f) ^ u128::from(member.0)),
    )
}

impl<L: Log> CoordinatorShared<L> {
    pub async fn serve(&self, mut calls: mpsc::Receiver<Incoming>) -> Infallible {
        while let Some(call) = calls.recv().await {
            match call.kind {
                KIND => self.agent.manager.serve(call),
                kind if kind == CARD.kind => call.answer(seal(CARD, &*self.card.borrow()).into()),
                _ => call.refuse("a coordinator takes no calls of this kind"),
            }
        }
        std::future::pending().await
    }

    /// Joins the cluster, and returns only if the node cannot go on.
    pub async fn drive(
        &self,
        driver: CoordinatorDriver,
        open_log: impl AsyncFn(u64) -> io::Result<L> + 'static,
    ) -> Result<Infallible> {
        let CoordinatorDriver { data_dir, seeds, secret, store_listener, gossip_port, proposals } = driver;
        let mut card = self.card.borrow().clone();
        let founders = match card.founders.clone() {
            Some(founders) => founders,
            None => {
                let waits_for = |why: String| {
                    if self.waits_for.replace(why.clone()) != why {
                        highwater_base::warn!("{why}");
                    }
                };
                let founders = card.find_founders(&self.peers, &seeds, waits_for).await;
                card.founders = Some(founders.clone());
                card.save(&data_dir)?;
                self.card.replace(card.clone());
                founders
            }
        };
        self.waits_for
            .replace(format!("a majority of the nodes must run, and no other process may have its id. If the cluster has replaced {}, empty that folder", data_dir.display()));
        let cluster = cluster_id(&founders);
        self.peers.set_cluster(cluster);

        let (key_id, key) = secret.gossip_key();
        let keys = Keyring::new(&format!("{:x}", cluster.0), key_id, &*key).map_err(Error::other)?;
        let mut gossip = SwimConfig::new(&card.member.to_string(), self.agent.settings.address);
        gossip.metadata = card.store_address.to_string().into_bytes();
        gossip.boot_count = card.starts;
        let swim =
            Swim::start_on(gossip_port, gossip, keys, seeds).map_err(|error| environment("gossip", error))?;

        let founders = founders.into_iter().map(|(member, address)| (member, address.into())).collect();
        let store_config = StoreConfig::new(card.member, &data_dir, store_listener, founders, secret);
        let failed = |error: Error| {
            let why = format!(
                "the Raft store in {} has failed ({error}). If it is damaged and the other nodes run, empty that \
                 folder, and the node joins them again with its logs",
                data_dir.display()
            );
            error.reworded(why)
        };
        let store = Store::<ClusterState>::start(store_config).map_err(failed)?;
        self.store.replace(Some(store.clone()));
        let run_agent = async {
            until_voter(&store).await?;
            Ok(Rc::clone(&self.agent).run(open_log).await)
        };
        tokio::select! {
            biased;
            never = self.gossip(swim) => Ok(never),
            ended = self.follow_store(&store) => ended.map_err(failed),
            never = propose(&store, proposals) => Ok(never),
            ended = run_agent => ended.map_err(failed),
            ended = self.watch_members(&store) => ended.map_err(failed),
        }
    }

    async fn gossip(&self, mut swim: Swim) -> Infallible {
        loop {
            let alive =
                swim.members().filter(|member| matches!(member.status, Status::Alive | Status::Suspect));
            let parsed = alive.filter_map(|member| {
                Some((NodeId(member.name.parse().ok()?), str::from_utf8(member.metadata).ok()?.parse().ok()?))
            });
            self.alive.replace(parsed.collect());
            swim.next().await.expect("this member never leaves");
        }
    }

    async fn follow_store(&self, store: &Store<ClusterState>) -> Result<Infallible> {
        let mut version = 0;
        loop {
            version = store.watch(version).await?;
            let seen = self.agent.view().revision;
            let changes = store.read_local(move |state| state.changes_since(seen)).await?;
            for (node, known) in &changes.nodes {
                self.peers.set_peer(*node, (&HostPort::from(known.address)).into());
            }
            self.agent.handle_changes(changes);
        }
    }

    /// Fences dead nodes and exchanges members, while this node is the Raft leader.
    async fn watch_members(&self, store: &Store<ClusterState>) -> Result<Infallible> {
        let mut leads_since = Instant::now();
        let mut change = None::<tokio::task::JoinHandle<()>>;
        loop {
            sleep(LOOK_EVERY).await;
            let status = store.status().await?;
            if status.leader != Some(status.node) {
                leads_since = Instant::now();
                continue;
            }
            let alive = self.alive.borrow().clone();
            let evidence = MemberEvidence { status: &status, alive: &alive, led_for: leads_since.elapsed() };
            if change.as_ref().is_none_or(|change| change.is_finished()) {
                change = evidence.change().map(|next| change_members(store, &next));
            }
            let fences = evidence.fences(&self.agent.view());
            fences.iter().for_each(|fence| highwater_base::warn!("a node is dead: {fence:?}"));
            // Those that fail are decided again.
            join_all(fences.into_iter().map(|fence| self.agent.try_commit(fence))).await;
        }
    }
}

/// A node joins only once it votes. With its replicas in sync before that, the next node would seem free to go, and would
/// take the store's majority with it.
async fn until_voter(store: &Store<ClusterState>) -> Result<()> {
    loop {
        let status = store.status().await?;
        if status.voters.contains(&status.node) && !status.is_joint {
            return Ok(());
        }
        sleep(LOOK_EVERY / 10).await;
    }
}

fn change_members(store: &Store<ClusterState>, change: &MemberChange) -> tokio::task::JoinHandle<()> {
    let changed = match *change {
        MemberChange::Add(member, address) => store.add_member(member, address.into()),
        MemberChange::Remove(member) => store.remove_member(member),
    };
    spawn_local(async move {
        if let Ok(Err(error)) = timeout(CHANGE_TIMEOUT, changed).await {
            highwater_base::warn!("cannot change the members of the Raft store, and keeps trying: {error}");
            sleep(LOOK_EVERY * 5).await;
        }
    })
}

async fn propose(
    store: &Store<ClusterState>,
    mut proposals: mpsc::UnboundedReceiver<Proposal>,
) -> Infallible {
    while let Some((command, reply)) = proposals.recv().await {
        let committed = store.propose(&command);
        spawn_local(async move { drop(reply.send(committed.await)) });
    }
    std::future::pending().await
}
