//! Runs a service on three nodes in one thread, in virtual time, under faults that follow from a seed.

mod log;
mod receivers;
#[cfg(test)]
mod tests;
mod world;

use std::any::Any;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::parse_header;
use highwater_shards::time::Instant;
use rkyv::util::AlignedVec;

use self::log::SimulatedLog;
use self::receivers::{POLLS, SimulatedReceiver};
use self::world::{NODES, ReturnAddress, SimulatedCluster};
use crate::caller::{CallGroupError, CallMode, PartitionCaller};
use crate::keys::Key;
use crate::message::{Message, Reply};
use crate::service::{Lookup, Service, ServiceProgram, StepContext};
use crate::wire::{
    ItemIter, RequestItems, ServiceRequest, ServiceResponse, ServiceStage, TypeSizes, records,
};

const TIMEOUT: Duration = Duration::from_secs(120);
/// How often the client looks at its timers and at who leads.
const TICK: Duration = Duration::from_millis(10);
/// One thing goes wrong in so many ticks.
const TICKS_PER_FAULT: u64 = 25;
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// Identifies a call or query of a [`Simulation`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CallId(usize);

struct SimulatedCallQueue {
    /// A group's ticket is its index in `groups`.
    caller: PartitionCaller<usize>,
    /// Where the client believes the leader to be.
    node: usize,
}

/// A cluster of three nodes that run one service, and a client.
///
/// While it runs, nodes crash, are cut off and change their clocks, leaders change, messages are late or lost, and
/// snapshots are taken and loaded. The same seed and calls give the same run.
#[non_exhaustive]
pub struct Simulation<S> {
    world: SimulatedCluster,
    /// For each partition the queue of its calls, and then that of its queries.
    queues: Vec<SimulatedCallQueue>,
    /// The group of each call, and its position there.
    calls: Vec<(usize, usize)>,
    groups: Vec<Option<Result<Bytes, CallGroupError>>>,
    /// All queries of each partition, as items. Their answers show state that `save` leaves out.
    queries: Vec<Vec<u8>>,
    receivers: Vec<SimulatedReceiver>,
    next_tick: Instant,
    service: PhantomData<S>,
}

impl<S: Service> Simulation<S> {
    /// Starts the cluster. `make` returns the first state of a partition.
    ///
    /// # Panics
    /// If `partitions` is 0.
    pub fn new(seed: u64, partitions: u32, make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        assert!(partitions > 0, "a service needs a partition");
        let queue = |mode| SimulatedCallQueue {
            caller: PartitionCaller::new(mode, seed, TIMEOUT).typed(TypeSizes::of::<S>()),
            node: 0,
        };
        Self {
            world: SimulatedCluster::new(ServiceProgram::new("simulated", make), partitions as usize, seed),
            queues: (0..partitions).flat_map(|_| [CallMode::Calls, CallMode::Queries].map(queue)).collect(),
            calls: Vec::new(),
            groups: Vec::new(),
            queries: vec![Vec::new(); partitions as usize],
            receivers: Vec::new(),
            next_tick: Instant::ZERO,
            service: PhantomData,
        }
    }

    /// Creates a topic to which the service emits, or gives it more partitions.
    pub fn create_topic(&mut self, name: &str, partitions: u32) {
        let logs = self.world.topics.entry(name.to_owned()).or_default();
        logs.resize_with(logs.len().max(partitions.max(1) as usize), SimulatedLog::default);
    }

    /// Returns a number below `bound` that follows from the seed, for a test's own choices.
    pub fn random(&mut self, bound: u64) -> u64 {
        self.world.below(bound)
    }

    /// Begins a call. Calls to one partition are applied in their order.
    pub fn call(&mut self, key: impl Key, command: &S::Command) -> CallId {
        self.push(&key, 0, command, false)
    }

    /// Begins a linearizable query.
    pub fn query(&mut self, key: impl Key, query: &S::Query) -> CallId {
        self.push(&key, 1, query, false)
    }

    /// Begins a linearizable lookup, whose answer [`Self::response`] returns.
    pub fn look_up(&mut self, key: impl Key, request: &S::Request) -> CallId
    where
        S: Lookup,
    {
        const { assert!(S::LOOKUP.is_some(), "set `Service::LOOKUP` to `Some(LookupFn::new())`") };
        self.push(&key, 1, request, true)
    }

    fn push(&mut self, key: &dyn Key, mode: usize, message: &impl Message, is_marked: bool) -> CallId {
        let queue = 2 * key.partition(self.world.logs.len() as u32) as usize + mode;
        let mut encoded = AlignedVec::new();
        message.encode(&mut encoded);
        if mode == 1 {
            RequestItems::put(&mut self.queries[queue / 2], &encoded, is_marked);
        }
        self.push_item(queue, (&encoded, is_marked))
    }

    fn push_item(&mut self, queue: usize, item: (&[u8], bool)) -> CallId {
        let (group, position) = self.queues[queue].caller.push_with(
            item,
            |_| true,
            || {
                self.groups.push(None);
                (self.world.now, self.groups.len() - 1)
            },
        );
        self.calls.push((*group, position));
        self.serve(queue);
        CallId(self.calls.len() - 1)
    }

    /// Returns the answer, or why there will be none. Returns `None` while the call is under way.
    pub fn answer(&self, call: CallId) -> Option<Result<S::Answer, String>> {
        self.decode(call)
    }

    /// Like [`Self::answer`], for a lookup.
    pub fn response(&self, call: CallId) -> Option<Result<S::Response, String>>
    where
        S: Lookup,
    {
        self.decode(call)
    }

    fn decode<T: Reply>(&self, call: CallId) -> Option<Result<T, String>> {
        let (group, position) = self.calls[call.0];
        let outcome = self.groups[group].as_ref()?;
        let items = outcome.as_ref().unwrap_or_else(|failed| &failed.answered);
        Some(match ItemIter(items).nth(position) {
            Some(Ok(item)) => {
                T::decode(item, &mut AlignedVec::new()).ok_or("the answer cannot be read".into())
            }
            Some(Err(void)) => Err(void.failed().words),
            None => Err(outcome.clone().expect_err("each call has an answer").words),
        })
    }

    /// Lets virtual time pass, with faults.
    pub fn run_for(&mut self, time: Duration) {
        let until = self.world.now + time;
        while self.world.now < until {
            self.world.run(until.min(self.next_tick));
            for (queue, token, response) in std::mem::take(&mut self.world.responses) {
                let response = ServiceResponse::decode(&response);
                if queue == POLLS {
                    self.on_polled(token, response.0);
                    continue;
                }
                if matches!(response.0, ServiceResponse::Again(_)) {
                    self.queues[queue].node = self.world.leaders[queue / 2];
                }
                self.queues[queue].caller.on_response(self.world.now, token, response);
                self.serve(queue);
            }
            if self.next_tick <= self.world.now {
                self.tick();
            }
        }
    }

    fn tick(&mut self) {
        let now = self.world.now;
        self.next_tick = now + TICK;
        if self.world.injects_faults && self.world.below(TICKS_PER_FAULT) == 0 {
            self.world.inject_fault();
        }
        self.poll_receivers();
        for index in 0..self.queues.len() {
            let (queue, leader) = (&mut self.queues[index], self.world.leaders[index / 2]);
            if queue.node != leader
                && queue.caller.silent_since().is_some_and(|since| since + SILENCE_MAX < now)
            {
                queue.node = leader;
                queue.caller.begin_round();
            }
            queue.caller.on_timeout(now);
            self.serve(index);
        }
    }

    fn serve(&mut self, index: usize) {
        let queue = &mut self.queues[index];
        while let Some((token, frame)) = queue.caller.poll_request() {
            self.world.request(queue.node, index / 2, frame, ReturnAddress::Client(index, token));
        }
        while let Some((group, outcome)) = queue.caller.poll_ended() {
            self.groups[group] = Some(outcome);
        }
    }

    /// Stops the faults until all calls are answered and all messages and records have arrived. Then takes snapshots,
    /// restarts two nodes, and compares what all three save and answer to the earlier queries. Timers that are not due by
    /// then stay set.
    ///
    /// # Errors
    /// When the service has panicked, is not deterministic, does not load what it has saved, or never comes to rest.
    pub fn settle(&mut self) -> Result<(), String> {
        self.world.injects_faults = false;
        let outcome = self.check();
        self.world.injects_faults = true;
        outcome
    }

    fn check(&mut self) -> Result<(), String> {
        self.rest()?;
        (0..self.world.logs.len())
            .for_each(|partition| self.world.order(partition, ServiceRequest::Snapshot, &[]));
        self.rest()?;
        // One node keeps its state, so that later calls show what a snapshot has left out.
        for node in 0..NODES - 1 {
            self.world.crash(node);
            self.rest()?;
            for partition in 0..self.world.logs.len() {
                let saved = self.world.nodes.each_ref().map(|node| {
                    let (state, mut bytes) = (node.replicas[partition].replica.state()?, Vec::new());
                    state.save(&mut bytes).ok()?;
                    Some((bytes, state.query(&mut StepContext::default(), &self.queries[partition], false)))
                });
                if saved.iter().any(|other| other.is_none() || *other != saved[0]) {
                    return Err(format!(
                        "the replicas of partition {partition} have different states after one has restarted: `save` \
                         or `load` fails or leaves something out, or the service is not deterministic"
                    ));
                }
            }
        }
        Ok(())
    }

    fn rest(&mut self) -> Result<(), String> {
        let until = self.world.now + 2 * TIMEOUT;
        (0..NODES).for_each(|node| self.world.heal(node));
        self.run_for(4 * SILENCE_MAX);
        loop {
            self.world.look_for_problems();
            self.world.problem.take().map_or(Ok(()), Err)?;
            let replicas =
                self.world.nodes.iter().flat_map(|node| node.replicas.iter().zip(&self.world.logs));
            let mut states = replicas.map(|(hosted, log)| (hosted.replica.status(), log.end));
            let restless = states.find(|(of, end)| {
                of.stage != ServiceStage::Running || of.applied < *end || of.unshipped_bytes > 0
            });
            if restless.is_none() && self.queues.iter().all(|queue| queue.caller.is_idle()) {
                return Ok(());
            }
            if self.world.now > until {
                // Only a leader knows why its output waits.
                let why = restless.into_iter().chain(states).find_map(|(status, _)| status.problem);
                return Err(format!(
                    "the service does not come to rest: {}",
                    why.as_deref().unwrap_or("it keeps sending")
                ));
            }
            self.run_for(TICK);
        }
    }

    /// Returns the state of a partition, on a node that has loaded it from a snapshot.
    ///
    /// # Panics
    /// Unless [`Self::settle`] has just succeeded.
    pub fn state(&self, partition: u32) -> &S {
        let state =
            self.world.nodes[0].replicas.get(partition as usize).and_then(|hosted| hosted.replica.state());
        let machine: &dyn Any = &*state.expect("the simulation is settled, and has this partition").machine;
        machine.downcast_ref().expect("the world runs this service")
    }

    /// Returns the key and value of each record in a topic, partition by partition.
    pub fn emitted(&self, topic: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        let batches = self.world.topics.get(topic).into_iter().flatten().flat_map(|log| log.batches.values());
        let all = batches.flat_map(|batch| records(&parse_header(batch).expect("it was appended"), batch));
        all.map(|record| (record.key.unwrap_or_default().to_vec(), record.value.unwrap_or_default().to_vec()))
            .collect()
    }
}
