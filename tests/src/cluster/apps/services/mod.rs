//! Clients of a replicated service. They check that each call, timer, message and emitted record has one effect, that
//! queries are linearizable, and that a log is trimmed only behind a stored snapshot.

mod drills;
mod receivers;
mod relay;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{join, join_all, join3};
use futures_util::stream::FuturesUnordered;
use highwater::metadata::services::snapshots_of;
use highwater::service::{Address, Message as _, Reply as _};
use highwater_services::caller::{CallMode, PartitionCaller};
use highwater_services::pushes::AddressChange;
use highwater_services::wire::{
    ItemIter, ServiceDetails, ServiceRequest, ServiceResponse, ServiceStage, TypeSizes,
};
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::Instant;
use rkyv::util::AlignedVec;

pub use self::relay::OUTPUT;
use self::relay::{BATCH_BYTES_MAX, REFUSED_EVERY, RelayCommand, RelayService, STEPS};
use super::env::{MS, TaskEnv};
use super::handles::Program;
use crate::checkers::batches::{number, records};
use crate::net::index_of;

pub const SERVICE: &str = "relay";
const NAME: &str = "services";

pub struct ServiceLoad {
    env: Rc<TaskEnv>,
    calls: Cell<u64>,
    addresses: Cell<u64>,
    /// The nodes with the new program, once the upgrade has begun.
    upgraded: RefCell<Option<BTreeSet<usize>>>,
    /// The nodes that have had no replica since the service was last seen at its old version. The balancer can give them
    /// one after the switch.
    not_awaited: RefCell<BTreeSet<usize>>,
    /// The node whose snapshot jobs stand still, and the one whose clock is far ahead.
    held_node: Cell<Option<usize>>,
    jumped_node: Cell<Option<usize>>,
    /// The marks of the snapshots that were stored.
    stored: RefCell<BTreeSet<(PartitionId, u64)>>,
}

/// A client calls one partition, and queries it on another connection.
struct SimServiceClient {
    id: u64,
    partition: PartitionId,
    made: Cell<u64>,
    answered: Cell<u64>,
    calls_max: u64,
    is_done: Cell<bool>,
    born: Instant,
    address: Option<Address>,
    /// What it sends in place of calls, and the offset that this has got.
    change: Cell<Option<AddressChange>>,
    changed_at: Cell<u64>,
}

impl SimServiceClient {
    fn new(env: &TaskEnv, partition: PartitionId, calls_max: u64) -> Self {
        let (made, answered, is_done, address, change, changed_at) = Default::default();
        let (id, born) = (env.executor.number(), env.now());
        Self { id, partition, made, answered, calls_max, is_done, born, address, change, changed_at }
    }
}

impl ServiceLoad {
    pub fn new(env: &Rc<TaskEnv>) -> Self {
        let (calls, addresses, upgraded, not_awaited, held_node, jumped_node, stored) = Default::default();
        Self { env: Rc::clone(env), calls, addresses, upgraded, not_awaited, held_node, jumped_node, stored }
    }

    pub async fn create(&self) {
        let env = &self.env;
        let (partitions, commit) =
            (1 + env.below(2), ("highwater.commit", env.pick(&["quorum", "quorum", "isr"])));
        env.create(&snapshots_of(SERVICE), partitions, &[("highwater.service", "snapshots"), commit]).await;
        env.create(SERVICE, partitions, &[("highwater.service", "log"), commit]).await;
        env.create(OUTPUT, 1, &[("max.message.bytes", &BATCH_BYTES_MAX.to_string())]).await;
    }

    pub fn on_stored(&self, partition: PartitionId, mark: u64) {
        self.stored.borrow_mut().insert((partition, mark));
    }

    /// Sees each operation of a host.
    pub fn on_op(&self, topic: &str, partition: PartitionId, op: &Op) {
        if topic == SERVICE && self.upgraded.borrow().is_some() {
            let hosts = self.hosts();
            self.not_awaited
                .borrow_mut()
                .extend((0..self.env.config.nodes).filter(|node| !hosts.contains(node)));
        }
        if let (Op::DeleteRecords { before: Some(before), .. }, SERVICE) = (op, topic) {
            let is_stored = self.stored.borrow().contains(&(partition, before.0));
            self.env
                .check(is_stored, NAME, || format!("{partition} is trimmed to {before} without a snapshot"));
        }
    }

    /// Makes calls while there is load, and returns when all that follows from them has happened.
    pub async fn run(&self) {
        let client = async |partition| {
            let client = SimServiceClient::new(&self.env, partition, u64::MAX);
            let [calls, queries] =
                [CallMode::Calls, CallMode::Queries].map(|mode| self.converse(&client, mode));
            join3(calls, queries, self.subscribe(partition)).await;
        };
        join(join_all(self.env.partitions(SERVICE).into_iter().map(client)), self.disturb()).await;
        self.env.eventually(async || self.check_output().await).await;
    }

    /// Makes calls with a `ServiceHandle`. They take effect in their order, whether or not they are awaited.
    pub async fn call_through(&self, program: Rc<Program>) {
        let env = &self.env;
        env.eventually(async || program.find(SERVICE).await.ok_or(format!("{program} finds no service")))
            .await;
        let handle = program.handles.service::<RelayService<1>>(SERVICE).expect("it is known");
        let (client, mut made) = (env.executor.number(), 0);
        while env.is_loading() {
            let call = |_| {
                let id = self.calls.replace(self.calls.get() + 1);
                handle.call(client, &RelayCommand::Call { client, id, delay_ms: 0, address: None })
            };
            let mut calls = Vec::from_iter((0..=env.below(3)).map(call));
            made += calls.len() as u64;
            let last = calls.pop().expect("there is one at least");
            drop(calls);
            let answer = program.wait("a service's answer", last).await;
            env.check(answer == Ok(made), NAME, || format!("call {made} of a handle gets {answer:?}"));
            env.sleep(env.pace(15)).await;
        }
    }

    async fn ask(&self, to: (usize, PartitionId), request: Bytes) -> (ServiceResponse, Bytes) {
        match self.env.send(None, to, Op::Call(request)).await {
            Answer::Called(Ok(response)) => ServiceResponse::decode(&response),
            other => (ServiceResponse::Again(format!("{other:?}")), Bytes::new()),
        }
    }

    async fn ask_leader(&self, partition: PartitionId, request: ServiceRequest) -> (ServiceResponse, Bytes) {
        self.ask((self.env.leader(partition).unwrap_or(0), partition), request.encode(&[])).await
    }

    /// Returns a command or query, and the lowest answer that it may get.
    fn next_item(&self, client: &SimServiceClient, mode: CallMode) -> (AlignedVec, u64) {
        let mut item = AlignedVec::new();
        if mode != CallMode::Calls {
            client.id.encode(&mut item);
            return (item, client.answered.get());
        }
        let id = self.calls.replace(self.calls.get() + 1);
        RelayCommand::Call {
            client: client.id,
            id,
            delay_ms: self.env.below(500) as i64,
            address: client.address,
        }
        .encode(&mut item);
        client.made.set(client.made.get() + 1);
        (item, client.made.get())
    }

    async fn converse(&self, client: &SimServiceClient, mode: CallMode) {
        let (env, partition) = (&self.env, client.partition);
        let mut caller = PartitionCaller::new(mode, env.below(u64::MAX), Duration::from_secs(3600));
        let (mut expected, mut in_flight) = (VecDeque::new(), FuturesUnordered::new());
        let (mut node, mut next, mut since, mut obstacle) = (0, env.now(), env.now(), String::new());
        let change = client.change.take();
        // The others stand for clients of older releases.
        if change.is_some() || env.chance(700) {
            caller = caller.typed(TypeSizes::of::<RelayService<1>>());
        }
        if let Some(change) = change {
            caller.push_with((&change.encode(), true), |()| true, || (env.now(), ()));
        }
        let has_more = || env.is_loading() && client.made.get() < client.calls_max;
        while has_more() || !caller.is_idle() {
            if env.now() >= next {
                next = env.now() + if env.chance(300) { MS / 10 } else { env.pace(30) };
                if has_more() {
                    let (item, least) = self.next_item(client, mode);
                    caller.push(&item, || (env.now(), ()));
                    expected.push_back(least);
                }
            }
            while let Some((token, request)) = caller.poll_request() {
                in_flight.push(async move { (token, self.ask((node, partition), request).await) });
            }
            let wait = caller.poll_timeout().map_or(next, |due| due.min(next)).since(env.now());
            if in_flight.is_empty() {
                env.sleep(wait).await;
            } else if let Some((token, response)) = env.within(wait, in_flight.next()).await.flatten() {
                // A client stays with a deposed leader for as long as that answers.
                if let ServiceResponse::Again(why) = &response.0 {
                    (node, obstacle) = (env.leader(partition).unwrap_or(node), why.clone());
                }
                caller.on_response(env.now(), token, response);
            }
            caller.on_timeout(env.now());
            while let Some(((), answers)) = caller.poll_ended() {
                env.check(answers.is_ok(), NAME, || format!("{partition}: {answers:?}"));
                for answer in ItemIter(&answers.unwrap_or_default()) {
                    let answer = answer.ok().and_then(|bytes| u64::decode(bytes, &mut AlignedVec::new()));
                    match change.and(answer) {
                        Some(offset) => client.changed_at.set(offset),
                        None => self.check_answer(client, mode, answer, expected.pop_front()),
                    }
                }
            }
            env.check_progress(&mut since, || format!("{mode:?} to {partition} get no answer: {obstacle}"));
        }
    }

    fn check_answer(
        &self,
        client: &SimServiceClient,
        mode: CallMode,
        answer: Option<u64>,
        least: Option<u64>,
    ) {
        let most = if mode == CallMode::Calls { least } else { Some(client.made.get()) };
        self.env.check((least..=most).contains(&answer), NAME, || {
            format!("{mode:?} to {} count {answer:?} calls, where {least:?} were due", client.partition)
        });
        client.answered.set(client.answered.get().max(answer.unwrap_or(0)));
        self.env.counts().service_answers += 1;
    }

    async fn check_output(&self) -> Result<(), String> {
        let (batches, mut seen) = (self.env.read_topic(OUTPUT).await?, BTreeSet::new());
        for record in batches.iter().flat_map(|batch| records(batch)) {
            let step = (record.key.map(String::from_utf8_lossy), number(&record));
            self.env.check(seen.insert(step.clone()), NAME, || format!("{step:?} is emitted twice"));
        }
        let due = STEPS.len() * self.calls.get() as usize + self.addresses.get() as usize;
        if seen.len() == due {
            return Ok(());
        }
        Err(format!(
            "{} of {due} records are emitted; the replicas: {:?}",
            seen.len(),
            self.check_replicas().await
        ))
    }

    async fn check_replicas(&self) -> Result<(), String> {
        let image = self.env.image();
        for partition in self.env.partitions(SERVICE) {
            let end = self.env.high_watermark(partition).await?;
            for node in image.partition(partition).iter().flat_map(|state| &state.replicas) {
                match self.ask((index_of(*node), partition), ServiceRequest::Describe.encode(&[])).await.0 {
                    ServiceResponse::Status(of)
                        if of.stage == ServiceStage::Running
                            && of.applied >= end.0
                            && of.problem.is_none() => {}
                    other => {
                        return Err(format!("{partition} ends at {end}, and node {node} says {other:?}"));
                    }
                }
            }
        }
        Ok(())
    }

    async fn check_refused(&self) -> Result<(), String> {
        let (mut refused, due) = (0, self.calls.get().div_ceil(REFUSED_EVERY));
        for partition in self.env.partitions(SERVICE) {
            let (_, details) = self.ask_leader(partition, ServiceRequest::Describe).await;
            refused += ServiceDetails::decode(&details).refused_records;
        }
        self.env.counts().service_refusals = refused;
        (refused == due)
            .then_some(())
            .ok_or_else(|| format!("{refused} records are set aside, and not {due}"))
    }

    /// Checks that every replica has the whole state, and has found no other replica's to differ.
    pub async fn audit(&self) {
        self.finish_upgrade().await;
        self.env.eventually(async || self.check_refused().await).await;
        for partition in self.env.partitions(SERVICE) {
            let discard = async || match self
                .ask_leader(partition, ServiceRequest::Release { is_retry: false })
                .await
                .0
            {
                ServiceResponse::Marked(_) => Ok(()),
                other => Err(format!("{partition} does not discard its refused records: {other:?}")),
            };
            self.env.eventually(discard).await;
        }
        self.elect_unready().await;
        self.env.eventually(async || self.check_replicas().await).await;
    }
}
