//! Tests of the coordinator against a simulated metadata image and partition log. The group protocol's rules are
//! numbered, and a test whose name starts with `g27` checks rule 27.

mod classic;
mod consumer;
mod limits;
mod memory;
mod offsets;
mod sessions;
mod transactional_offsets;
mod transactions;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use highwater_shards::batch::{parse_header, put_patched};
use highwater_shards::ids::{LeaderEpoch, Offset, TopicId};
use highwater_shards::mail::{Acks, Appended, Locate, Located, Op, PartitionError, ReadOut};
use highwater_shards::transaction::marker::TxnMarker;
use highwater_shards::transaction::{EndTransactionRequest, Write};

use super::coordinator::Coordinator;
use super::*;
use highwater_metadata::command::{Command, Entry};
use highwater_metadata::groups::request::*;
use highwater_metadata::groups::{GroupChange, GroupUpdate};
use highwater_metadata::image::{FeatureLevel, Image, PartitionState, Topic};
use highwater_metadata::slots::OFFSETS_TOPIC;
use highwater_shards::ids::{NodeId, PartitionId, Revision};
use highwater_shards::mail::Answer;
use highwater_shards::time::Instant;
use std::time::Duration;

/// A topic of four partitions.
const ORDERS: TopicId = TopicId(1);
const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);
/// The leadership lease duration of both nodes.
const LEASE: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Count(u128);

impl MemberIdEntropy for Count {
    fn draw(&mut self) -> u128 {
        self.0 += 1;
        self.0
    }
}

/// The test fixture. It runs a coordinator for one offsets partition, and simulates the metadata and the partition's
/// log.
struct World {
    groups: Coordinator,
    image: Image,
    now: Instant,
    wall_ms: i64,
    log: Vec<Bytes>,
    end: u64,
    draw: Count,
    last: u64,
    replies: VecDeque<(AskId, GroupReply)>,
    /// Whether the simulated shards and metadata log respond to the coordinator.
    answers: bool,
    refuse_append: Option<PartitionError>,
    /// Whether the node may act as a coordinator.
    leads: bool,
}

fn image(leader: NodeId, epoch: u32) -> Image {
    let mut image = Image::default();
    image.feature_level = FeatureLevel::GROUPS;
    let state = PartitionState {
        leader: Some(leader),
        leader_epoch: LeaderEpoch(epoch),
        replicas: vec![ME, OTHER],
        isr: vec![ME, OTHER],
        ..PartitionState::default()
    };
    put_topic(&mut image, TopicId(9), OFFSETS_TOPIC, std::iter::once(state));
    put_topic(&mut image, ORDERS, "orders", std::iter::repeat_n(PartitionState::default(), 4));
    image
}

fn put_topic(image: &mut Image, id: TopicId, name: &str, partitions: impl Iterator<Item = PartitionState>) {
    image.put_topic(Topic {
        id,
        name: name.into(),
        partitions: partitions.collect(),
        config: Arc::default(),
    });
    image.revision.0 += 1;
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            groups: Coordinator::new(ME, LEASE, 3 * SECOND),
            image: image(ME, 1),
            now: Instant::ZERO,
            wall_ms: 1_000_000_000_000,
            log: Vec::new(),
            end: 0,
            draw: Count(0),
            last: 0,
            replies: VecDeque::new(),
            leads: true,
            answers: true,
            refuse_append: None,
        };
        world.look();
        world.work();
        world
    }

    fn wind(&mut self) {
        self.groups.set_time(self.now, self.wall_ms);
    }

    fn look(&mut self) {
        self.wind();
        self.groups.on_image(&mut self.draw, &self.image);
    }

    /// Sets the leader and leader epoch of the offsets partition.
    fn elect(&mut self, leader: NodeId, epoch: u32) {
        let groups: Vec<_> = self.image.groups().map(|(n, g)| (n.clone(), g.clone())).collect();
        self.image = image(leader, epoch);
        for (name, group) in groups {
            self.image.put_group(&name, Some((*group).clone()));
        }
        self.look();
        self.work();
    }

    fn answer(&mut self, op: Op) -> Answer {
        match op {
            Op::Locate { at, .. } => {
                let offset = Offset(if at == Locate::Earliest { 0 } else { self.end });
                Answer::Located(Ok(Some(Located { offset, timestamp_ms: None, leader_epoch: None })))
            }
            Op::WriteTransactional { deadline, writes, .. } => {
                let batch = |write| match write {
                    Write::Records(_, batch) => batch,
                    Write::End(EndTransactionRequest::Decided(producer, outcome, _)) => {
                        TxnMarker { outcome, coordinator_epoch: LeaderEpoch(0) }.batch(producer, 0)
                    }
                    Write::End(other) => panic!("{other:?}"),
                };
                self.answer(Op::Append {
                    acks: Acks::All,
                    deadline,
                    records: writes.into_iter().flat_map(batch).collect(),
                })
            }
            Op::Read { offset, .. } => {
                let is_wanted = |batch: &&Bytes| parse_header(batch).unwrap().base() >= Some(offset);
                let records = self.log.iter().filter(is_wanted).cloned().collect();
                Answer::Read(Ok(ReadOut { high_watermark: Offset(self.end), records, ..ReadOut::default() }))
            }
            Op::Append { mut records, .. } => {
                if let Some(error) = self.refuse_append {
                    return Answer::Appended(Err(error));
                }
                let base_offset = Offset(self.end);
                while let Ok(header) = parse_header(&records) {
                    let mut stored = BytesMut::new();
                    put_patched(
                        &mut stored,
                        &records.split_to(header.len as usize),
                        Offset(self.end),
                        LeaderEpoch(1),
                    );
                    self.log.push(stored.freeze());
                    self.end += header.offsets();
                }
                let throttle = Duration::ZERO;
                Answer::Appended(Ok(Appended {
                    base_offset,
                    log_start: Offset(0),
                    throttle,
                    log_append_ms: None,
                }))
            }
            other => panic!("{other:?}"),
        }
    }

    /// Runs the coordinator's pending reads, appends and metadata proposals against the fakes, until none is left.
    fn work(&mut self) {
        self.wind();
        while self.answers {
            let mut ops: Vec<(u64, PartitionId, Op)> = Vec::new();
            while let Some(op) = self.groups.poll_op() {
                ops.push(op);
            }
            let changes = self.groups.changes(&mut self.draw, 1 << 20, true);
            if ops.is_empty() && changes.is_empty() {
                break;
            }
            for (number, _, op) in ops {
                let answer = self.answer(op);
                self.groups.on_answer(number, answer);
            }
            if !changes.is_empty() {
                let results = self.store(ME, changes);
                self.groups.on_stored(&mut self.draw, results);
                self.groups.on_image(&mut self.draw, &self.image);
            }
        }
        self.replies.extend(self.groups.take_replies());
    }

    fn store(&mut self, node: NodeId, changes: Vec<GroupChange>) -> Vec<Result<(), GroupError>> {
        let entry = Entry { commands: vec![Command::ChangeGroups { node, changes }] };
        let revision = Revision(self.image.revision.0 + 1);
        let (_, mut outcomes) = self.image.apply(revision, &entry);
        let Some(highwater_metadata::apply::Outcome::GroupsChanged(results)) = outcomes.pop() else {
            panic!()
        };
        results.into_iter().map(|result| result.map_err(|_| GroupError::NotCoordinator)).collect()
    }

    fn ask(&mut self, request: GroupRequest) -> AskId {
        self.last += 1;
        let ask = AskId(self.last);
        self.wind();
        self.groups.handle(&mut self.draw, ask, request, self.leads);
        self.work();
        ask
    }

    fn reply(&mut self, ask: AskId) -> Option<GroupReply> {
        let at = self.replies.iter().position(|(to, _)| *to == ask)?;
        self.replies.remove(at).map(|(_, reply)| reply)
    }

    /// Advances the clock by `seconds`, one second at a time.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now + SECOND;
            self.wall_ms += 1000;
            self.wind();
            self.groups.on_timeout(&mut self.draw);
            self.work();
        }
    }

    fn join(&mut self, join: Join) -> AskId {
        self.ask(GroupRequest::Join(Box::new(join)))
    }

    fn joined(&mut self, ask: AskId) -> Option<Result<Joined, (GroupError, String)>> {
        match self.reply(ask)? {
            GroupReply::Join(Ok(joined)) => Some(Ok(*joined)),
            GroupReply::Join(Err(refused)) => Some(Err((refused.error, refused.member))),
            other => panic!("{other:?}"),
        }
    }

    fn sync(&mut self, joined: &Joined, assignments: &[(&str, &'static str)]) -> AskId {
        let assignments =
            assignments.iter().map(|(id, text)| ((*id).to_owned(), Bytes::from_static(text.as_bytes())));
        let caller = caller(joined.generation, &joined.member);
        self.ask(GroupRequest::Sync(Box::new(Sync {
            caller,
            assignments: assignments.collect(),
            ..Sync::default()
        })))
    }

    fn synced(&mut self, ask: AskId) -> Option<Result<Bytes, GroupError>> {
        match self.reply(ask)? {
            GroupReply::Sync(result) => Some(result.map(|synced| synced.assignment)),
            other => panic!("{other:?}"),
        }
    }

    fn heartbeat(&mut self, generation: i32, member: &str) -> Result<(), GroupError> {
        let ask = self.ask(GroupRequest::Heartbeat(caller(generation, member)));
        match self.reply(ask) {
            Some(GroupReply::Heartbeat(result)) => result,
            other => panic!("{other:?}"),
        }
    }

    fn ask_commit(&mut self, generation: i32, member: &str, offset: i64) -> AskId {
        let committed = Committed { offset, leader_epoch: 3, metadata: "m".into() };
        let topics = vec![("orders".to_owned(), vec![(0, committed)])];
        let commit =
            CommitOffsets { caller: caller(generation, member), topics, knows_missing_groups: false };
        self.ask(GroupRequest::CommitOffsets(commit))
    }

    fn commit(&mut self, generation: i32, member: &str, offset: i64) -> Result<(), GroupError> {
        let ask = self.ask_commit(generation, member, offset);
        match self.reply(ask) {
            Some(GroupReply::CommitOffsets(result)) => result,
            other => panic!("{other:?}"),
        }
    }

    fn ask_committed(&mut self) -> AskId {
        let topics = Some(vec![("orders".to_owned(), vec![0])]);
        self.ask(GroupRequest::FetchOffsets(FetchOffsets { group: "g".into(), topics, member: None }))
    }

    fn fetched(&mut self, ask: AskId) -> Option<Result<Option<i64>, GroupError>> {
        match self.reply(ask)? {
            GroupReply::FetchOffsets(result) => {
                Some(result.map(|topics| topics[0].1[0].1.as_ref().map(|committed| committed.offset)))
            }
            other => panic!("{other:?}"),
        }
    }

    fn committed(&mut self) -> Result<Option<i64>, GroupError> {
        let ask = self.ask_committed();
        self.fetched(ask).unwrap()
    }

    fn state(&mut self) -> &'static str {
        let ask = self.ask(GroupRequest::Describe { groups: vec!["g".into()] });
        match self.reply(ask) {
            Some(GroupReply::Describe(all)) => all[0].as_ref().unwrap().state,
            other => panic!("{other:?}"),
        }
    }

    /// Brings the group to a stable generation with `count` members. The first one leads it.
    fn stable(&mut self, count: usize) -> Vec<Joined> {
        let asks: Vec<AskId> = (0..count).map(|_| self.join(member(""))).collect();
        self.pass(3 + 3);
        let all: Vec<Joined> = asks.into_iter().map(|ask| self.joined(ask).unwrap().unwrap()).collect();
        let leader = all.iter().find(|joined| joined.member == joined.leader).unwrap().clone();
        let assignments: Vec<(&str, &'static str)> =
            leader.members.iter().map(|member| (member.id.as_str(), "share")).collect();
        let asks: Vec<AskId> = all
            .iter()
            .map(|joined| self.sync(joined, if joined.member == leader.member { &assignments } else { &[] }))
            .collect();
        for ask in asks {
            assert_eq!(self.synced(ask), Some(Ok(Bytes::from_static(b"share"))));
        }
        assert_eq!(self.state(), "Stable");
        all
    }
}

fn caller(generation: i32, member: &str) -> Caller {
    Caller { group: "g".into(), generation, member: member.into(), instance: None }
}

fn member(id: &str) -> Join {
    Join {
        group: "g".into(),
        member: id.into(),
        client_id: "app".into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        protocol_type: "consumer".into(),
        protocols: vec![("range".into(), Bytes::from_static(b"topics"))],
        ..Join::default()
    }
}

fn instance(id: &str, name: &str) -> Join {
    Join { instance: Some(name.into()), ..member(id) }
}
