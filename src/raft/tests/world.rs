//! A Raft group in one process, with in-memory disks. Its network delays and drops messages, and can be partitioned.
//!
//! Time is simulated: whenever all tasks are idle, Tokio jumps to the next timer. Log writes run on real threads, so a
//! jump could make them seem slow. A busy task therefore prevents jumps while a write is pending.

#![expect(clippy::disallowed_types, reason = "the control core and the log's thread share a disk")]

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use futures_util::future::join_all;
use highwater_shards::ids::ProducerId;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use redb::{BackendError, StorageBackend};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::super::host::{Backend, File, Folder};
use super::super::*;
use highwater_metadata::command::{Command, RegisterNode};
use highwater_net::{CallError, Class};
use highwater_store::crash_disk::resize;

/// Time limit of a scenario, in virtual time. Only a stuck scenario reaches it.
pub(super) const STUCK: Duration = Duration::from_secs(120);

/// An in-memory file that survives when its database is closed. The flags inject faults: `.1` makes operations fail,
/// `.2` makes them report a full disk, and `.3` holds them up.
#[derive(Clone, Debug, Default)]
pub(super) struct MemoryDisk(Arc<RwLock<Vec<u8>>>, pub Arc<AtomicBool>, pub Arc<AtomicBool>, Arc<AtomicBool>);

impl MemoryDisk {
    /// Returns a new, empty file that shares this file's fault flags, as if both were on the same disk.
    fn beside(&self) -> Self {
        Self(Arc::default(), Arc::clone(&self.1), Arc::clone(&self.2), Arc::clone(&self.3))
    }

    fn check(&self) -> io::Result<()> {
        while self.3.load(Ordering::Relaxed) {
            std::thread::park_timeout(Duration::from_millis(1));
        }
        match (self.1.load(Ordering::Relaxed), self.2.load(Ordering::Relaxed)) {
            (true, _) => Err(io::Error::other("the disk is gone")),
            (_, true) => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }
}

impl StorageBackend for MemoryDisk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.read().unwrap().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let at = usize::try_from(offset).unwrap();
        out.copy_from_slice(&self.0.read().unwrap()[at..at + out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        resize(&mut self.0.write().unwrap(), usize::try_from(len).unwrap());
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let at = usize::try_from(offset).unwrap();
        let mut file = self.0.write().unwrap();
        let end = file.len().max(at + data.len());
        resize(&mut file, end);
        file[at..at + data.len()].copy_from_slice(data);
        Ok(())
    }

    fn try_lock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<bool, BackendError> {
        Err(BackendError::Unsupported)
    }
}

/// The network between the nodes.
#[derive(Clone)]
pub(super) struct Hub(pub Rc<RefCell<HubState>>);

pub(super) struct HubState {
    pub running: BTreeMap<NodeId, Raft>,
    /// The nodes that are being stopped. They take no calls, but their last writes still keep time from jumping.
    stopping: BTreeMap<NodeId, Raft>,
    /// For each pair in this set, messages from the first node to the second are lost.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// How many of every 1000 calls are lost. Answers are lost at the same rate.
    pub lost: u32,
    /// Extra drop rate for responses to proposals, in parts per thousand.
    pub lost_answers: u32,
    /// Whether the next answer to a snapshot chunk is lost.
    pub loses_chunk: bool,
    /// A node to isolate from all other nodes as soon as the next leadership transfer request is sent.
    pub lost_at_transfer: Option<NodeId>,
    /// The node whose disk is held up. Time passes while it writes.
    stalled: Option<NodeId>,
    pub delay_ms_max: u64,
    /// Arrival time of the latest message for each `(sender, receiver, priority class)`. It is used to deliver the
    /// messages of each class in order.
    pub arrives: BTreeMap<(NodeId, NodeId, Class), Instant>,
    pub random: Xoshiro256PlusPlus,
}

impl HubState {
    pub fn loses(&mut self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to)) || self.random.next_u32() % 1000 < self.lost
    }

    pub fn arrival(&mut self, from: NodeId, to: NodeId, class: Class) -> Instant {
        let delay = Duration::from_millis(self.random.next_u64() % (self.delay_ms_max + 1));
        let last = self.arrives.entry((from, to, class)).or_insert_with(Instant::now);
        *last = (*last).max(Instant::now() + delay);
        *last
    }
}

/// The network as one node sees it.
#[derive(Clone)]
pub(super) struct NodeNetwork {
    pub me: NodeId,
    pub hub: Hub,
}

impl Network for NodeNetwork {
    async fn call(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let until = Instant::now() + deadline;
        let lost = async |until| {
            sleep_until(until).await;
            Err(CallError::TimedOut)
        };
        let (goes, arrival) = {
            let mut hub = self.hub.0.borrow_mut();
            if let Some(lost) = hub.lost_at_transfer.take_if(|_| kind == TRANSFER_LEADER) {
                hub.cut.extend([A, B, C].into_iter().flat_map(|other| [(lost, other), (other, lost)]));
            }
            (!hub.loses(self.me, to), hub.arrival(self.me, to, class))
        };
        if !goes {
            return lost(until).await;
        }
        sleep_until(arrival).await;
        let Some(raft) = self.hub.0.borrow().running.get(&to).cloned() else {
            return Err(CallError::Unreachable(format!("node {to} is not running")));
        };
        let (call, answer) = Incoming::new(self.me, kind, body);
        raft.on_call(call);
        let Ok(answer) = tokio::time::timeout_at(until, answer).await else {
            return Err(CallError::TimedOut);
        };
        let (comes, arrival) = {
            let mut hub = self.hub.0.borrow_mut();
            let lost = match kind {
                PROPOSE => hub.random.next_u32() % 1000 < hub.lost_answers,
                SNAPSHOT_CHUNK => std::mem::take(&mut hub.loses_chunk),
                _ => false,
            };
            (!lost && !hub.loses(to, self.me), hub.arrival(to, self.me, class))
        };
        if !comes {
            return lost(until).await;
        }
        sleep_until(arrival).await;
        match answer {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(why)) => Err(CallError::Refused(why)),
            Err(_) => Err(CallError::Refused("dropped".into())),
        }
    }
}

/// The state that a test node has collected from its Raft events.
#[derive(Default)]
pub(super) struct ObservedState {
    pub image: Image,
    pub committed: Vec<ProposalId>,
    pub failed: Vec<(ProposalId, String)>,
    pub installed: u64,
    pub failure: Option<RaftError>,
    pub terms: Vec<u64>,
}

pub(super) struct Node {
    pub disk: MemoryDisk,
    /// The simulated disk for the records that protect redb's page writes (the `*-ahead` file). It shares its fault
    /// flags with `disk` and `journal`.
    pub records: MemoryDisk,
    pub journal: MemoryDisk,
    pub folder: PathBuf,
    /// Whether there is no space for snapshots.
    pub full: Arc<AtomicBool>,
    /// Whoever holds this for writing keeps the files of snapshots from being created.
    pub creation: Arc<RwLock<()>>,
    pub incarnation: u64,
    pub raft: Option<Raft>,
    pub seen: Rc<RefCell<ObservedState>>,
    pub proposals: u64,
}

impl Node {
    pub fn folder(&self) -> Arc<dyn Folder> {
        Arc::new(HybridFolder {
            files: FsFolder::make(&self.folder).unwrap(),
            disk: self.disk.clone(),
            records: self.records.clone(),
            journal: self.journal.clone(),
            full: Arc::clone(&self.full),
            creation: Arc::clone(&self.creation),
        })
    }
}

/// The Raft folder of a test node. It stores snapshots in real files, but keeps the log in memory.
#[derive(Debug)]
struct HybridFolder {
    /// Whether there is no space for snapshots.
    full: Arc<AtomicBool>,
    creation: Arc<RwLock<()>>,
    pub files: FsFolder,
    pub disk: MemoryDisk,
    pub records: MemoryDisk,
    pub journal: MemoryDisk,
}

impl Folder for HybridFolder {
    fn path(&self) -> &Path {
        self.files.path()
    }

    fn backend(&self, name: &str) -> Result<Backend, redb::DatabaseError> {
        if name == log::MARK_NAME {
            return self.files.backend(name);
        }
        let disk = if name.ends_with("-ahead") { &self.records } else { &self.disk };
        Ok(Backend::new(disk.clone()))
    }

    fn exists(&self, _name: &str) -> io::Result<bool> {
        Ok(true)
    }

    fn direct(&self, _name: &str) -> io::Result<Backend> {
        Ok(Backend::new(self.journal.clone()))
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn File>>> {
        self.files.open(name)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        drop(self.creation.read().unwrap());
        if self.full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.files.create(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn sync(&self) -> io::Result<()> {
        self.files.sync()
    }
}

pub(super) struct World {
    pub hub: Hub,
    pub nodes: BTreeMap<NodeId, Node>,
    pub root: PathBuf,
    pub config: RaftConfig,
}

pub(super) const A: NodeId = NodeId(1);
pub(super) const B: NodeId = NodeId(2);
pub(super) const C: NodeId = NodeId(3);
pub(super) const D: NodeId = NodeId(4);

pub(super) fn member(node: NodeId) -> Member {
    Member { disk: DiskId(u128::from(node.0)), cluster_addr: format!("node-{node}:9093") }
}

/// Runs a test in virtual time.
pub(super) fn run(test: impl AsyncFnOnce()) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, test());
}

async fn control_loop(seen: Rc<RefCell<ObservedState>>, mut events: mpsc::Receiver<Event>) {
    while let Some(event) = events.recv().await {
        let mut seen = seen.borrow_mut();
        match event {
            Event::Input(Input::Committed { revision, proposal, entry }) => {
                seen.image.apply(revision, &entry);
                seen.committed.extend(proposal);
            }
            Event::Input(Input::ProposalFailed { proposal, reason }) => seen.failed.push((proposal, reason)),
            Event::Input(Input::Image(image)) => {
                assert!(image.revision >= seen.image.revision, "an image never goes back");
                seen.image = *image;
                seen.installed += 1;
            }
            Event::Input(Input::Leadership { term, .. }) => seen.terms.push(term),
            Event::WantImage { revision, reply } => {
                assert_eq!(revision, seen.image.revision);
                let _ = reply.send(Box::new(seen.image.clone()));
            }
            Event::Failed(error) => seen.failure = Some(error),
            other => panic!("{other:?}"),
        }
    }
}

impl World {
    pub fn new(seed: u64) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let root = std::env::temp_dir().join(format!("highwater-raft-{}-{number}", std::process::id()));
        // A killed test process with the same id may have left it.
        let _ = std::fs::remove_dir_all(&root);
        let hub = Hub(Rc::new(RefCell::new(HubState {
            running: BTreeMap::new(),
            stopping: BTreeMap::new(),
            cut: BTreeSet::new(),
            lost: 0,
            lost_answers: 0,
            loses_chunk: false,
            lost_at_transfer: None,
            stalled: None,
            delay_ms_max: 3,
            arrives: BTreeMap::new(),
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
        })));
        let busy = hub.clone();
        tokio::task::spawn_local(async move {
            loop {
                let writing = {
                    let hub = busy.0.borrow();
                    hub.running
                        .iter()
                        .chain(&hub.stopping)
                        .any(|(node, raft)| hub.stalled != Some(*node) && raft.0.log.is_writing())
                };
                match writing {
                    true => {
                        // The log's thread may need this processor.
                        std::thread::park_timeout(Duration::from_micros(20));
                        tokio::task::yield_now().await;
                    }
                    false => sleep(Duration::from_millis(1)).await,
                }
            }
        });
        let config = RaftConfig::new(A, Incarnation(1));
        Self { hub, nodes: BTreeMap::new(), root, config }
    }

    /// Starts three nodes as a new cluster, and waits until they have a leader.
    pub async fn of_three(seed: u64) -> Self {
        let mut world = Self::new(seed);
        for node in [A, B, C] {
            world.start(node).await;
        }
        world.found(&[A, B, C]).await;
        world.leader().await;
        world
    }

    pub async fn start(&mut self, node: NodeId) {
        let folder = self.root.join(node.to_string());
        std::fs::create_dir_all(&folder).unwrap();
        let disk = MemoryDisk::default();
        let fresh = Node {
            records: disk.beside(),
            journal: disk.beside(),
            disk,
            folder,
            full: Arc::default(),
            creation: Arc::default(),
            incarnation: 0,
            raft: None,
            seen: Rc::default(),
            proposals: 0,
        };
        assert!(self.nodes.entry(node).or_insert(fresh).raft.is_none(), "it runs already");
        self.until_folder_is_free(node).await;
        let state = self.nodes.get_mut(&node).unwrap();
        state.incarnation += 1;
        let opened = open_in(state.folder(), member(node).disk).unwrap();
        let config = RaftConfig { node, incarnation: Incarnation(state.incarnation), ..self.config.clone() };
        let line = NodeNetwork { me: node, hub: self.hub.clone() };
        state.seen = Rc::new(RefCell::new(ObservedState { image: opened.image, ..ObservedState::default() }));
        let (raft, events) = Raft::start(config, opened.storage, line).await.unwrap();
        tokio::task::spawn_local(control_loop(Rc::clone(&state.seen), events));
        self.hub.0.borrow_mut().running.insert(node, raft.clone());
        state.raft = Some(raft);
    }

    /// Returns all running nodes except `node`.
    pub fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.running().into_iter().filter(|other| *other != node).collect()
    }

    pub async fn found(&self, nodes: &[NodeId]) {
        let members: BTreeMap<NodeId, Member> = nodes.iter().map(|&node| (node, member(node))).collect();
        let all = nodes.iter().map(|node| self.raft(*node).initialize(&members));
        for result in join_all(all).await {
            assert!(matches!(result, Ok(()) | Err(AdminError::Initialized)), "{result:?}");
        }
    }

    /// Cuts the node off from the others, and stops it.
    pub async fn kill(&mut self, node: NodeId) {
        self.hub.0.borrow_mut().running.remove(&node);
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|other| *other != node).collect();
        for &other in &others {
            self.cut(node, other);
        }
        let raft = self.nodes.get_mut(&node).unwrap().raft.take().expect("it runs");
        self.hub.0.borrow_mut().stopping.insert(node, raft.clone());
        raft.shutdown().await;
        self.hub.0.borrow_mut().stopping.remove(&node);
        drop(raft);
        // The group's tasks release what they hold only when they have ended.
        sleep(Duration::from_millis(50)).await;
        for &other in &others {
            self.heal(node, other);
        }
    }

    /// Waits until a killed node has let go of its folder. Virtual time does not wait for a worker that writes a snapshot.
    pub async fn until_folder_is_free(&self, node: NodeId) {
        let is_free = |world: &Self| {
            std::thread::park_timeout(Duration::from_millis(1));
            Arc::strong_count(&world.nodes[&node].full) == 1
        };
        self.until("the release of the folder", is_free).await;
    }

    /// Holds up the flushes of `node`'s log, or lets them go on.
    pub fn stall(&self, node: NodeId, is_stalled: bool) {
        self.nodes[&node].disk.3.store(is_stalled, Ordering::Relaxed);
        self.hub.0.borrow_mut().stalled = is_stalled.then_some(node);
    }

    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.hub.0.borrow_mut().cut.insert((from, to));
    }

    pub fn heal(&self, from: NodeId, to: NodeId) {
        self.hub.0.borrow_mut().cut.remove(&(from, to));
    }

    pub fn cut_both(&self, a: NodeId, b: NodeId) {
        self.cut(a, b);
        self.cut(b, a);
    }

    pub fn heal_all(&self) {
        self.hub.0.borrow_mut().cut.clear();
    }

    pub fn raft(&self, node: NodeId) -> &Raft {
        self.nodes[&node].raft.as_ref().expect("it runs")
    }

    pub fn running(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, state)| state.raft.is_some()).map(|(node, _)| *node).collect()
    }

    pub fn seen(&self, node: NodeId) -> std::cell::Ref<'_, ObservedState> {
        self.nodes[&node].seen.borrow()
    }

    pub async fn until(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let waited = timeout(STUCK, async {
            while !holds(self) {
                for node in self.running() {
                    assert!(self.seen(node).failure.is_none(), "{node}: {:?}", self.seen(node).failure);
                }
                sleep(Duration::from_millis(10)).await;
            }
        });
        if waited.await.is_err() {
            for node in self.running() {
                println!("{:?}", self.raft(node).status());
            }
            panic!("stuck: {what}");
        }
    }

    /// Waits until all `nodes` agree on a leader that is one of `nodes`, and returns that leader.
    pub async fn leader_of(&self, nodes: &[NodeId]) -> NodeId {
        let agreed = |world: &Self| {
            let leaders: BTreeSet<_> = nodes.iter().map(|node| world.raft(*node).status().leader).collect();
            let leader = leaders.first().copied().flatten().filter(|leader| nodes.contains(leader));
            (leaders.len() == 1).then_some(leader).flatten()
        };
        self.until("no leader", |world| agreed(world).is_some()).await;
        agreed(self).expect("it was just there")
    }

    pub async fn leader(&self) -> NodeId {
        self.leader_of(&self.running()).await
    }

    pub fn follower(&self, leader: NodeId) -> NodeId {
        self.running().into_iter().find(|node| *node != leader).expect("there are others")
    }

    pub fn give(&mut self, node: NodeId, entry: &Entry) -> ProposalId {
        let state = self.nodes.get_mut(&node).unwrap();
        state.proposals += 1;
        let id = ProposalId(state.proposals);
        state.raft.as_ref().expect("it runs").propose_for_control(id, entry);
        id
    }

    /// Proposes a change on `node`, and waits until the node has applied it.
    pub async fn commit(&mut self, node: NodeId, entry: &Entry) {
        let id = self.give(node, entry);
        self.until("a proposal", |world| world.seen(node).committed.contains(&id)).await;
    }

    /// Commits a proposal that reserves one producer id. Tests count the reserved ids to detect lost or duplicated
    /// proposals.
    pub async fn count(&mut self, node: NodeId) {
        self.commit(node, &take_one()).await;
    }

    /// Waits until every running node's next producer id is `taken`, and all are at the same revision. Then asserts
    /// that their metadata is identical.
    pub async fn same(&self, taken: u64) {
        self.until("the nodes differ", |world| {
            world.running().iter().all(|node| world.seen(*node).image.producer_id_next == ProducerId(taken))
        })
        .await;
        let nodes = self.running();
        self.until("the revisions differ", |world| {
            let revisions: BTreeSet<_> = nodes.iter().map(|node| world.seen(*node).image.revision).collect();
            revisions.len() == 1
        })
        .await;
        for pair in nodes.windows(2) {
            assert_eq!(self.seen(pair[0]).image, self.seen(pair[1]).image);
        }
    }

    pub async fn end(mut self) {
        for node in self.running() {
            self.kill(node).await;
        }
        let _ = std::fs::remove_dir_all(&self.root);
    }
}

pub(super) fn register() -> Entry {
    let command = RegisterNode { node: A, incarnation: Incarnation(1), ..RegisterNode::default() };
    Entry { commands: vec![Command::RegisterNode(command)] }
}

pub(super) fn take_one() -> Entry {
    Entry { commands: vec![Command::ReserveProducerIds { node: A, count: 1 }] }
}
