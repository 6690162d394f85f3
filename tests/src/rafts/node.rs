//! One simulated node of the Raft group: a disk, which survives restarts, and a running process.
//!
//! The process runs the production [`Raft`] and a small control loop. The loop applies committed entries to an
//! in-memory copy of the metadata (the image), and reports to the simulation.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater::control::{Input, ProposalId};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::Image;
use highwater::net::{CallError, Incoming};
use highwater::raft::types::LogEntry;
use highwater::raft::{
    self, APPEND, DiskId, Event, Member, Raft, RaftConfig, RaftError, RecoveredRaft, VOTE,
};
use highwater::store::StoreError;
use highwater_shards::ids::{NodeId, Revision};
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::disk::{RaftSimDisk, SkippedSyncs};
use super::net::{CallInTransit, RaftSimNet, ReplyInTransit, SimTransport};
use super::saboteur::RaftSabotage;
use super::workers::SimDiskWorkers;
use crate::rng::Rng;

/// The wall clock at the start of a run.
const WALL: Duration = Duration::from_secs(1_800_000_000);

/// A request of the simulation to a node.
#[derive(Debug)]
pub enum RaftNodeCommand {
    Propose { proposal: ProposalId, entry: Entry },
    Found(BTreeMap<NodeId, Member>),
    Transfer(NodeId),
    Learner(NodeId),
    Promote(NodeId),
    Demote(NodeId),
    Probe { entries: u64, bytes: usize },
}

/// What a node reports to the simulation.
#[derive(Debug)]
pub enum RaftNodeReport {
    /// The node has started, and found this metadata image and these log entries on its disk.
    Opened {
        image: Image,
        entries: Vec<LogEntry>,
    },
    Committed {
        revision: Revision,
        proposal: Option<ProposalId>,
        entry: Entry,
        image: Image,
    },
    Installed(Image),
    ProposalFailed {
        proposal: ProposalId,
        reason: String,
    },
    Leadership {
        term: u64,
        leader: Option<NodeId>,
    },
    /// A requested membership change or leadership transfer has succeeded.
    Administered,
    /// The node has found that its disk is an older copy, and stops.
    OlderCopy,
    /// The node cannot start for lack of space.
    NoSpace,
    /// The node cannot start, or cannot go on, for the given reason.
    Ended(String),
}

impl RaftNodeReport {
    pub fn words(&self) -> String {
        match self {
            Self::Opened { image, entries } => {
                format!("opens at {} with {} entries", image.revision, entries.len())
            }
            Self::Committed { revision, proposal, entry, .. } => format!("{revision} {proposal:?} {entry:?}"),
            Self::Installed(image) => format!("installs a snapshot at {}", image.revision),
            Self::ProposalFailed { proposal, reason } => format!("{proposal:?} failed: {reason}"),
            Self::Leadership { term, leader } => format!("in term {term} leads {leader:?}"),
            Self::Administered => "a change was carried out".to_owned(),
            Self::OlderCopy => "is refused as an older copy".to_owned(),
            Self::NoSpace => "finds no space to start".to_owned(),
            Self::Ended(why) => format!("ends: {why}"),
        }
    }
}

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct RaftNodeSetup {
    pub raft: RaftConfig,
    pub election_wait: Duration,
    pub usual: Range<Duration>,
    /// Chance, in thousandths, that the node loses power right after it has
    /// answered a vote request. `ends_after_append` is the same for appends.
    pub ends_after_vote: u32,
    pub ends_after_append: u32,
    pub sabotage: Option<RaftSabotage>,
}

pub fn member(node: NodeId) -> Member {
    Member { disk: DiskId(u128::from(node.0)), cluster_addr: format!("node-{node}:9093") }
}

pub struct RaftSimNode {
    pub id: NodeId,
    pub disk: RaftSimDisk,
    pub incarnations: u64,
    pub incarnation: Option<RunningIncarnation>,
}

/// The current incarnation of a node. Dropping it ends the node immediately.
pub struct RunningIncarnation {
    pub disk: RaftSimDisk,
    pub tasks: LocalSet,
    pub stalled: bool,
    pub commands: mpsc::UnboundedSender<RaftNodeCommand>,
    pub calls: mpsc::UnboundedSender<CallInTransit>,
    pub seen: Rc<RefCell<Vec<RaftNodeReport>>>,
    pub raft: Rc<OnceCell<Raft>>,
    /// Number of proposals whose outcome is not known yet.
    pub proposals: u32,
    /// Revision of the node's metadata image.
    pub revision: Rc<Cell<Revision>>,
    /// Set when fault injection ends. Disables the power losses that are otherwise injected right after the node
    /// replies to a vote or append request.
    pub calm: Rc<Cell<bool>>,
}

impl RaftSimNode {
    pub fn new(id: NodeId, seed: u64) -> Self {
        Self {
            id,
            disk: RaftSimDisk::new(Rng::new(seed, "raft disk", u64::from(id.0))),
            incarnations: 0,
            incarnation: None,
        }
    }

    pub fn start(&mut self, setup: &RaftNodeSetup, hub: &Rc<RefCell<RaftSimNet>>, rng: Rng) {
        self.incarnations += 1;
        let disk = self.disk.power_on();
        disk.set_lies(SkippedSyncs {
            files: false,
            folder: setup.sabotage == Some(RaftSabotage::NoFolderSync),
        });
        let (commands, ordered) = mpsc::unbounded_channel();
        let (calls, called) = mpsc::unbounded_channel();
        let (seen, raft, revision, calm) = (Rc::default(), Rc::default(), Rc::default(), Rc::default());
        let body = RaftNodeLoop {
            id: self.id,
            disk: disk.clone(),
            hub: Rc::clone(hub),
            seen: Rc::clone(&seen),
            raft: Rc::clone(&raft),
            setup: setup.clone(),
            rng: Rc::new(RefCell::new(rng)),
            image: Image::default(),
            revision: Rc::clone(&revision),
            calm: Rc::clone(&calm),
        };
        let tasks = LocalSet::new();
        tasks.spawn_local(body.live(ordered, called));
        self.incarnation = Some(RunningIncarnation {
            disk,
            tasks,
            stalled: false,
            commands,
            calls,
            seen,
            raft,
            proposals: 0,
            revision,
            calm,
        });
    }
}

/// The state of a node's control loop.
struct RaftNodeLoop {
    id: NodeId,
    disk: RaftSimDisk,
    hub: Rc<RefCell<RaftSimNet>>,
    seen: Rc<RefCell<Vec<RaftNodeReport>>>,
    raft: Rc<OnceCell<Raft>>,
    setup: RaftNodeSetup,
    rng: Rc<RefCell<Rng>>,
    image: Image,
    revision: Rc<Cell<Revision>>,
    calm: Rc<Cell<bool>>,
}

impl RaftNodeLoop {
    fn tell(&self, seen: RaftNodeReport) {
        self.revision.set(self.image.revision);
        if self.disk.is_powered() {
            self.seen.borrow_mut().push(seen);
        }
    }

    async fn live(
        mut self,
        mut commands: mpsc::UnboundedReceiver<RaftNodeCommand>,
        mut calls: mpsc::UnboundedReceiver<CallInTransit>,
    ) {
        let begun = self.begin().await;
        let (raft, mut events) = match begun {
            Ok(begun) => begun,
            Err(why) => return self.tell(why),
        };
        assert!(self.raft.set(raft.clone()).is_ok(), "an incarnation begins once");
        loop {
            tokio::select! {
                biased;
                Some(call) = calls.recv() => self.on_call(&raft, call),
                event = events.recv() => match event {
                    Some(event) => self.on_event(event).await,
                    None => return self.tell(RaftNodeReport::Ended("the events have ended".into())),
                },
                Some(order) = commands.recv() => self.obey(&raft, order),
            }
        }
    }

    async fn begin(&mut self) -> Result<(Raft, mpsc::Receiver<Event>), RaftNodeReport> {
        let opened = raft::open_in(Arc::new(self.disk.clone()), member(self.id).disk);
        let RecoveredRaft { storage, image } = opened.map_err(|error| match error {
            StoreError::Full { .. } => RaftNodeReport::NoSpace,
            error => RaftNodeReport::Ended(error.to_string()),
        })?;
        let entries = storage.entries().map_err(|error| RaftNodeReport::Ended(error.to_string()))?;
        self.image = image.clone();
        self.tell(RaftNodeReport::Opened { image, entries });
        let line = SimTransport { me: self.id, disk: self.disk.clone(), hub: Rc::clone(&self.hub) };
        let workers = SimDiskWorkers {
            disk: self.disk.clone(),
            rng: Rc::clone(&self.rng),
            usual: self.setup.usual.clone(),
            sabotage: self.setup.sabotage,
        };
        let wall = WALL + Duration::from_nanos(self.hub.borrow().now().as_nanos());
        let storage = storage.with_election_wait(self.setup.election_wait, wall);
        let started = Raft::start_with(self.setup.raft.clone(), storage, line, Rc::new(workers)).await;
        started.map_err(|error| RaftNodeReport::Ended(error.to_string()))
    }

    fn on_call(&self, raft: &Raft, call: CallInTransit) {
        let (incoming, answered) = Incoming::new(call.from, call.kind, call.body.clone());
        raft.on_call(incoming);
        let (disk, hub, rng) = (self.disk.clone(), Rc::clone(&self.hub), Rc::clone(&self.rng));
        let ends = match call.kind {
            _ if self.calm.get() => 0,
            VOTE => self.setup.ends_after_vote,
            APPEND => self.setup.ends_after_append,
            _ => 0,
        };
        tokio::task::spawn_local(async move {
            let answer = match answered.await {
                Ok(Ok(bytes)) => Ok(bytes),
                Ok(Err(why)) => Err(CallError::Refused(why)),
                Err(_) => Err(CallError::Refused("dropped".into())),
            };
            if disk.is_powered() {
                hub.borrow_mut().send_reply(ReplyInTransit { call, answer });
                if ends > 0 && rng.borrow_mut().chance(ends) {
                    disk.crash();
                }
            }
        });
    }

    async fn on_event(&mut self, event: Event) {
        let pause = {
            let mut rng = self.rng.borrow_mut();
            rng.chance(20).then(|| rng.between(Duration::ZERO, Duration::from_millis(30)))
        };
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        match event {
            Event::Input(Input::Committed { revision, proposal, entry }) => {
                self.image.apply(revision, &entry);
                if self.setup.sabotage == Some(RaftSabotage::AppliedTwice) && self.rng.borrow_mut().chance(5)
                {
                    self.image.apply(revision, &entry);
                }
                self.tell(RaftNodeReport::Committed { revision, proposal, entry, image: self.image.clone() });
            }
            Event::Input(Input::Image(image)) => {
                self.image = *image;
                self.tell(RaftNodeReport::Installed(self.image.clone()));
            }
            Event::Input(Input::ProposalFailed { proposal, reason }) => {
                self.tell(RaftNodeReport::ProposalFailed { proposal, reason });
            }
            Event::Input(Input::Leadership { term, leader }) => {
                self.tell(RaftNodeReport::Leadership { term, leader });
            }
            Event::WantImage { revision, reply } => {
                let mut image = self.image.clone();
                if self.setup.sabotage == Some(RaftSabotage::SnapshotSkips) {
                    // The image reserves a thousand producer ids that no entry of the log reserves.
                    let entry =
                        Entry { commands: vec![Command::ReserveProducerIds { node: self.id, count: 1000 }] };
                    image.apply(revision, &entry);
                }
                // The receiver may be gone.
                let _ = reply.send(Box::new(image));
            }
            Event::Failed(RaftError::OlderCopy { .. }) => self.tell(RaftNodeReport::OlderCopy),
            Event::Failed(error) => self.tell(RaftNodeReport::Ended(error.to_string())),
            other => self.tell(RaftNodeReport::Ended(format!("an unknown event: {other:?}"))),
        }
    }

    fn obey(&self, raft: &Raft, order: RaftNodeCommand) {
        if let RaftNodeCommand::Propose { proposal, entry } = &order {
            return raft.propose(*proposal, entry);
        }
        const TRANSFER: Duration = Duration::from_secs(2);
        let (raft, seen, disk) = (raft.clone(), Rc::clone(&self.seen), self.disk.clone());
        tokio::task::spawn_local(async move {
            let result = match order {
                RaftNodeCommand::Propose { .. } => return,
                RaftNodeCommand::Found(members) => {
                    // This fails if the log has entries, since a cluster then exists already.
                    drop(raft.initialize(&members).await);
                    return;
                }
                RaftNodeCommand::Transfer(to) => raft.transfer_leader(to, TRANSFER).await,
                RaftNodeCommand::Learner(node) => raft.add_learner(node, member(node)).await,
                RaftNodeCommand::Promote(node) => raft.promote(node).await,
                RaftNodeCommand::Demote(node) => raft.demote(node).await,
                RaftNodeCommand::Probe { entries, bytes } => {
                    let probes = (0..entries).map(|n| {
                        let raft = raft.clone();
                        let bytes = vec![u8::try_from(n % 251).expect("below 251"); bytes];
                        // The result does not matter: a probe only makes the log longer.
                        async move { drop(raft.probe(bytes.into()).await) }
                    });
                    for probe in probes {
                        tokio::task::spawn_local(probe);
                    }
                    return;
                }
            };
            if result.is_ok() && disk.is_powered() {
                seen.borrow_mut().push(RaftNodeReport::Administered);
            }
        });
    }
}
