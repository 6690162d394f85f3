//! Tests of the control core, with a store and shards that act only when the test says so.

mod elections;
mod fencing;
mod load;
mod memory;
mod replication;
mod requests;
mod restarts;
mod staleness;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use highwater_shards::ids::{ConnId, LeaderEpoch, PartitionId, PartitionIndex, ProducerEpoch, TopicId};
use highwater_shards::mail::{Assignment, FromControl, IsrRefusal, PeerNode, Token};
use highwater_shards::repair::ShardCommand;
use rand_xoshiro::rand_core::RngCore;

use super::*;
use crate::io::{ControlFatal, KeepId, LocalId, Placements, TxnCallId};
use crate::limits::{
    DELTAS_MAX, ENTRY_BYTES_MAX, LEADER_WAIT, LINGER_TIME_MAX, REQUESTS_MAX, RETRY_BACKOFF_MAX,
};
use highwater_metadata::command::{CreateTopic, Stage};
use highwater_metadata::image::{DiskId, FeatureLevel, Incarnation, RegistrationEpoch};
use highwater_metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, MorePartitions, NewTopic, NodeChange, TopicRef,
};
use highwater_metadata::transactions::TxnRequest;

const ME: NodeId = NodeId(1);
const SECOND: Duration = Duration::from_secs(1);

/// The state that survives a restart: the metadata image, including the partition-to-shard mapping.
#[derive(Clone, Default)]
struct Disk {
    image: Image,
    starts: u64,
    clean_stop: Option<RegistrationEpoch>,
}

/// A test harness for one run of a node: the real control core, with a fake disk and fake shards.
struct World {
    control: Control,
    disk: Disk,
    now: Instant,
    proposals: VecDeque<(ProposalId, Entry)>,
    keeps: VecDeque<(KeepId, Placements)>,
    txn_calls: VecDeque<(TxnCallId, TxnRequest)>,
    shards: Vec<FakeShard>,
    local: Vec<(LocalId, Reply)>,
    ready: bool,
    /// Set when the node stops: `(shards that missed the deadline, whether the shutdown was clean)`.
    stopped: Option<(Vec<ShardId>, bool)>,
    fatal: Option<ControlFatal>,
}

#[derive(Default)]
struct FakeShard {
    sent: VecDeque<FromControl<Arc<Image>, Reply>>,
    owned: BTreeMap<PartitionId, Assignment>,
    /// Partitions that the shard was told to drop although they were not in `owned`. This is how leftover logs are
    /// deleted.
    unassigned: Vec<PartitionId>,
    revision: Revision,
    view: Option<Arc<Image>>,
    replies: Vec<(ConnId, Token, Reply)>,
    nodes: Vec<PeerNode>,
    refused: Vec<(PartitionId, IsrRefusal)>,
    /// How long the shard was last told to wait for other replicas when it is elected.
    election_wait: Option<Duration>,
    lease: Option<Instant>,
    stopping: bool,
}

impl World {
    /// Starts a node, but does not yet run shard recovery or commit any proposal.
    fn start(shards: u16, disk: Disk) -> Self {
        Self::start_with(shards, disk, TopicDefaults::default())
    }

    fn start_with(shards: u16, mut disk: Disk, defaults: TopicDefaults) -> Self {
        disk.starts += 1;
        let config = ControlConfig {
            register: RegisterNode {
                node: ME,
                incarnation: Incarnation(disk.starts),
                feature_level: FeatureLevel::HIGHEST,
                clean_stop: disk.clean_stop,
                ..RegisterNode::default()
            },
            shards,
            defaults,
            placement: Placement::default(),
            lease: LeaseDurations::of(SECOND),
            first_rebalance_delay: Duration::from_secs(3),
            seed: [u8::try_from(disk.starts).unwrap(); 32],
        };
        let mut world = Self {
            control: Control::new(config, disk.image.clone()),
            disk,
            now: Instant::ZERO,
            proposals: VecDeque::new(),
            keeps: VecDeque::new(),
            txn_calls: VecDeque::new(),
            shards: (0..shards).map(|_| FakeShard::default()).collect(),
            local: Vec::new(),
            ready: false,
            stopped: None,
            fatal: None,
        };
        world.input(Input::Leadership { term: 1, leader: Some(ME) });
        world
    }

    /// Starts a node and runs it until it serves clients.
    fn serving(shards: u16) -> Self {
        let mut world = Self::start(shards, Disk::default());
        world.recover_empty();
        world.run();
        assert!(world.ready);
        world
    }

    fn recover_empty(&mut self) {
        for shard in 0..self.shards.len() {
            self.shard_says(shard, ToControl::Recovered { partitions: Vec::new() });
        }
    }

    fn input(&mut self, input: Input) {
        self.control.handle(self.now, input);
        self.drain();
    }

    fn shard_says(&mut self, shard: usize, message: ToControl<Request>) {
        self.input(Input::FromShard { shard: ShardId(shard as u16), message });
    }

    fn drain(&mut self) {
        while let Some(output) = self.control.poll_output() {
            match output {
                Output::Propose { proposal, entry } => self.proposals.push_back((proposal, entry)),
                Output::Keep { id, changes } => self.keeps.push_back((id, changes)),
                Output::ToShard { shard, message } => {
                    if let FromControl::Delta { assign, .. } = &message {
                        let kept = |a: &Assignment| self.disk.image.local_shard(a.partition);
                        assert!(assign.iter().all(|a| kept(a) == Some(shard)), "told after it is kept");
                    }
                    self.shards[usize::from(shard.0)].sent.push_back(message);
                }
                Output::LocalReply { id, reply } => self.local.push((id, reply)),
                Output::CallTxn { id, request, .. } => self.txn_calls.push_back((id, request)),
                Output::AskForLease { .. } | Output::AnswerLease { .. } => {}
                Output::KeepWithArrivals { .. } | Output::Moved { .. } => {
                    unreachable!("nothing changes shards")
                }
                Output::Ready => assert!(!std::mem::replace(&mut self.ready, true), "ready once"),
                Output::Stopped { late, clean } => self.stopped = Some((late, clean.is_some())),
                Output::Fatal(reason) => self.fatal = Some(reason),
            }
        }
    }

    fn commit(&mut self) -> bool {
        let Some((proposal, entry)) = self.proposals.pop_front() else { return false };
        let revision = Revision(self.disk.image.revision.0 + 1);
        self.disk.image.apply(revision, &entry);
        self.input(Input::Committed { revision, proposal: Some(proposal), entry });
        true
    }

    /// Commits an entry that another node proposed.
    fn commit_of_another(&mut self, commands: Vec<Command>) {
        let revision = Revision(self.disk.image.revision.0 + 1);
        let entry = Entry { commands };
        self.disk.image.apply(revision, &entry);
        self.input(Input::Committed { revision, proposal: None, entry });
    }

    fn keep(&mut self) -> bool {
        let Some((id, changes)) = self.keeps.pop_front() else { return false };
        for (partition, shard) in changes {
            match shard {
                Some(shard) => self.disk.image.put_local_shard(partition, shard),
                None => self.disk.image.remove_local_shard(partition),
            }
        }
        self.input(Input::Kept { id });
        true
    }

    /// Makes a shard handle its next queued message. Returns `false` if it has none.
    fn step(&mut self, shard: usize) -> bool {
        let state = &mut self.shards[shard];
        let Some(message) = state.sent.pop_front() else { return false };
        match message {
            FromControl::Delta { revision, view, assign, unassign } => {
                assert!(revision > state.revision, "revisions only grow");
                assert_eq!(view.revision, revision);
                let members = assign.iter().flat_map(|a| a.isr.iter().chain(a.leader.as_ref()));
                let known =
                    |node: &NodeId| state.nodes.iter().any(|peer| peer.node == *node && peer.eligible);
                let mut active = members.filter(|node| view.is_active(**node));
                assert!(active.all(known), "nodes are told before what names them");
                state.revision = revision;
                for partition in unassign {
                    if state.owned.remove(&partition).is_none() {
                        state.unassigned.push(partition);
                    }
                }
                for assignment in assign {
                    state.owned.insert(assignment.partition, assignment);
                }
                state.view = Some(view);
                self.shard_says(shard, ToControl::Applied { revision });
            }
            FromControl::Reply { conn, token, reply } => state.replies.push((conn, token, reply)),
            FromControl::Stop { .. } => state.stopping = true,
            FromControl::Nodes(nodes) => {
                assert_ne!(state.nodes, *nodes, "told only when something changed");
                state.nodes = nodes.to_vec();
            }
            FromControl::IsrRefused { partition, refusal, .. } => state.refused.push((partition, refusal)),
            FromControl::Repair(ShardCommand::Elected(all)) => state.election_wait = Some(all[0].wait),
            FromControl::CatchUpLimit(_) | FromControl::FoundedByMistake(_) | FromControl::Repair(_) => {}
            FromControl::Handoff(..) | FromControl::Placed(..) => unreachable!("nothing changes shards"),
            FromControl::Lease { until } => state.lease = Some(until),
            FromControl::Stats { .. } | FromControl::Op { .. } | FromControl::Verified { .. } => {}
        }
        true
    }

    /// Runs the store and the shards until nothing is left to do.
    fn run(&mut self) {
        loop {
            let mut moved = self.commit() | self.keep();
            for shard in 0..self.shards.len() {
                moved |= self.step(shard);
            }
            if !moved {
                return;
            }
        }
    }

    fn ask(&mut self, id: u64, request: Request) {
        self.input(Input::Local { id: LocalId(id), request });
    }

    fn reply(&mut self, id: u64) -> Option<Reply> {
        let at = self.local.iter().position(|(local, _)| *local == LocalId(id))?;
        Some(self.local.remove(at).1)
    }

    fn pass(&mut self, time: Duration) {
        self.now = self.now + time;
        while self.control.poll_timeout().is_some_and(|at| at <= self.now) {
            self.input(Input::Timeout);
        }
    }

    fn owned(&self) -> Vec<usize> {
        self.shards.iter().map(|s| s.owned.len()).collect()
    }

    /// Checks that every shard owns exactly the partitions that the image places on it.
    fn check_shards(&self) {
        let image = self.control.image();
        let defaults = TopicDefaults::default();
        let mut maker = replicas::assignments::AssignmentMaker::new(image, &defaults);
        let mut owned = BTreeMap::new();
        for (shard, state) in (0..).map(ShardId).zip(&self.shards) {
            for (partition, assignment) in &state.owned {
                assert_eq!(image.local_shard(*partition), Some(shard));
                assert_eq!(owned.insert(*partition, ()), None, "one owner");
                assert_eq!(*assignment, maker.make(*partition));
            }
            assert_eq!(state.view.as_deref(), Some(image));
        }
        assert_eq!(owned.len(), image.partition_count());
        assert_eq!(*image, self.disk.image);
    }
}

fn create(names: &[&str], partitions: u32) -> Request {
    let topic =
        |name: &&str| NewTopic { name: (*name).into(), partitions: Some(partitions), ..NewTopic::default() };
    Request::CreateTopics {
        topics: names.iter().map(topic).collect(),
        validate_only: false,
        timeout: 10 * SECOND,
    }
}

fn delete(name: &str) -> Request {
    Request::DeleteTopics { topics: vec![TopicRef::Name(name.into())], timeout: 10 * SECOND }
}

fn alter(resource: ConfigResource, key: &str, op: ConfigOp) -> Request {
    let changes = vec![ConfigChange { key: key.into(), op }];
    Request::AlterConfigs { resources: vec![AlterConfig { resource, changes }], validate_only: false }
}

fn refusals(reply: &Reply) -> Vec<Option<Why>> {
    fn all<T>(slots: &[Result<T, Refusal>]) -> Vec<Option<Why>> {
        slots.iter().map(|slot| slot.as_ref().err().map(|r| r.why)).collect()
    }
    match reply {
        Reply::CreateTopics(slots) => all(slots),
        Reply::Security(slots) => all(slots),
        Reply::Login(verdict) => panic!("{verdict:?}"),
        Reply::DeleteTopics(slots) => all(slots),
        Reply::CreatePartitions(slots)
        | Reply::AlterConfigs(slots)
        | Reply::AlterQuotas(slots)
        | Reply::Reassign(slots) => all(slots),
        Reply::ElectLeaders(slots) => match slots {
            Ok(slots) => all(&slots.iter().map(|(_, slot)| slot.clone()).collect::<Vec<_>>()),
            Err(refusal) => vec![Some(refusal.why)],
        },
        Reply::NewProducerId(slot) => all(std::slice::from_ref(slot)),
        Reply::ChangeNode(slot) | Reply::SetFeatureLevel(slot) | Reply::Store(slot) => {
            all(std::slice::from_ref(slot))
        }
        Reply::Operation(result) => vec![result.as_ref().err().map(|refusal| refusal.why)],
        Reply::Group(_) | Reply::Transaction(_) => panic!("{reply:?}"),
    }
}
