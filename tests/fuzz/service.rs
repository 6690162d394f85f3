//! Fuzzes a replica of a service with the entries of its log, its snapshot and requests, and a client with its responses.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater::service::{Address, Archived, Emit, Message as _, Pushing, Service, Step};
use highwater_services::caller::{CallMode, PartitionCaller};
use highwater_services::pushes::AddressChange;
use highwater_services::replica::{
    Output, ServiceContext, ServiceOpTarget, ServiceReplica, ServiceRole, SnapshotJobResult,
};
use highwater_services::service::ServiceProgram;
use highwater_services::snapshot::SnapshotPartition;
use highwater_services::wire::{
    ItemIter, PushPoll, ServiceDetails, ServiceRequest, ServiceResponse, TypeSizes,
};
use highwater_shards::ids::{NodeId, Offset};
use highwater_shards::mail::{Answer, Op, ReadOut};
use highwater_shards::time::Instant;
use highwater_sim::checkers::batches::records;
use highwater_sim::rng::Rng;
use rkyv::util::AlignedVec;

use crate::frames::{self, FuzzLog};
use crate::target::{FuzzTarget, hold};

/// The first byte of a frame says what it is. An entry goes on with the length of its key, and a snapshot with its mark.
const ENTRY: u8 = 0;
const SNAPSHOT: u8 = 1;
const REQUEST: u8 = 2;
const RESPONSE: u8 = 3;

pub struct ServiceTarget;

/// Has timers and all kinds of output, and accepts any command.
struct EchoService;

impl Pushing for EchoService {
    type Push = u64;
}

impl Service for EchoService {
    type Command = Vec<u8>;
    type Query = Vec<u8>;
    type Answer = u64;

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<Vec<u8>>) -> u64 {
        step.emit("out", "key", &command[..]);
        if step.push(Address::new(0, 1, 0), &step.offset()) {
            step.emit_record("no name", Emit::tombstone("key").header("name", "value").partition(3));
        }
        step.send(0, &Vec::new());
        step.schedule(step.offset(), 100 * command.len() as i64);
        step.offset()
    }

    fn query(&self, query: &Archived<Vec<u8>>) -> u64 {
        query.len() as u64
    }

    fn save(&self, _: u32, _: &mut dyn io::Write) -> io::Result<()> {
        Ok(())
    }

    fn load(_: u32, _: &mut dyn io::Read) -> io::Result<Self> {
        Ok(Self)
    }
}

struct ServiceHarness {
    replica: ServiceReplica<usize>,
    cx: ServiceContext<'static>,
    log: FuzzLog,
    snapshots: FuzzLog,
    /// The ticket of the read that waits for records.
    watch: Option<u32>,
    requests: Vec<Bytes>,
    responses: Vec<(usize, Bytes)>,
    saved: Vec<u8>,
}

impl SnapshotPartition for FuzzLog {
    fn append(&mut self, _: Bytes) -> io::Result<u64> {
        unreachable!("snapshots are only loaded")
    }

    fn read(&mut self, offset: Offset) -> io::Result<ReadOut> {
        Ok(ReadOut { records: self.batches[offset.0 as usize..].to_vec(), ..ReadOut::default() })
    }
}

impl ServiceHarness {
    fn new() -> Self {
        let program = Arc::new(ServiceProgram::new("echo", || EchoService));
        let mut replica = ServiceReplica::new(&program, NodeId(1), 0, 1);
        replica.set_role(ServiceRole { leads: true, ..ServiceRole::default() });
        let cx = ServiceContext {
            now: Instant::ZERO,
            wall_ms: 0,
            partitions_of: &|name| (name == "out").then_some(2),
        };
        let (log, snapshots, watch, requests, responses, saved) = Default::default();
        Self { replica, cx, log, snapshots, watch, requests, responses, saved }
    }

    fn ask(&mut self, request: Bytes) {
        (0..3).for_each(|_| self.step());
        self.replica.on_request(self.cx, self.requests.len(), &request, &[]);
        self.requests.push(request);
        (0..3).for_each(|_| self.step());
    }

    fn step(&mut self) {
        (self.cx.now, self.cx.wall_ms) = (self.cx.now + Duration::from_millis(10), self.cx.wall_ms + 10);
        let (cx, replica) = (self.cx, &mut self.replica);
        self.watch.take().into_iter().for_each(|ticket| replica.on_answer(cx, ticket, Answer::Readable));
        replica.drive(cx);
        while let Some(output) = replica.poll_output() {
            match output {
                Output::Respond(caller, response) => self.responses.push((caller, response)),
                Output::Run(ticket, ServiceOpTarget::Own, op) => {
                    self.watch = self.watch.or(matches!(op, Op::Read { .. }).then_some(ticket));
                    replica.on_answer(cx, ticket, self.log.run(op));
                }
                Output::Run(ticket, _, op) => replica.on_answer(cx, ticket, FuzzLog::default().run(op)),
                Output::NewProducer(ticket) => replica.on_producer(cx, ticket, Ok(1)),
                Output::Save(save) => {
                    self.saved = vec![SNAPSHOT, replica.status().applied as u8];
                    replica.on_done(cx.now, SnapshotJobResult::Returned(save.write(&mut self.saved).0));
                }
                Output::Load(load) => replica.on_done(
                    cx.now,
                    SnapshotJobResult::Loaded(
                        load.read(&mut self.snapshots).map_err(|error| error.to_string()),
                    ),
                ),
                Output::Free(_) | Output::RaiseLevel(_) | Output::HandOver(..) => {}
            }
        }
    }

    /// Sends an item of so many bytes, as a client does.
    fn converse(&mut self, caller: &mut PartitionCaller<()>, len: usize) {
        let mut item = AlignedVec::new();
        vec![7_u8; len].encode(&mut item);
        caller.push(&item, || (self.cx.now, ()));
        while let Some((token, request)) = caller.poll_request() {
            self.ask(request);
            caller.on_response(
                self.cx.now,
                token,
                ServiceResponse::decode(&self.responses[self.requests.len() - 1].1),
            );
        }
        assert!(matches!(caller.poll_ended(), Some(((), Ok(_)))), "a sound request is answered");
    }
}

/// Returns the log, snapshot, responses and requests of a short run. A typed client also has an address.
fn files(is_typed: bool) -> [Vec<u8>; 4] {
    let mut partition = ServiceHarness::new();
    let [mut calls, mut queries] =
        [CallMode::Calls, CallMode::Queries].map(|mode| PartitionCaller::new(mode, 1, Duration::MAX));
    if is_typed {
        calls = calls.typed(TypeSizes::of::<EchoService>());
        calls.push_with(
            (&AddressChange::Open(Address::new(0, 1, 0)).encode(), true),
            |()| true,
            || (Instant::ZERO, ()),
        );
    }
    partition.converse(&mut calls, 1);
    partition.converse(&mut calls, 5);
    partition.ask(ServiceRequest::Snapshot.encode(&[]));
    partition.converse(&mut calls, 2);
    partition.converse(&mut queries, 3);
    if is_typed {
        partition.ask(ServiceRequest::Poll(PushPoll { channel: 1, opened_at: 0, next: 1 }).encode(&[]));
        partition.ask(ServiceRequest::Release { is_retry: true }.encode(&[]));
    }
    partition.ask(ServiceRequest::Describe.encode(&[]));
    let entries = partition.log.batches.iter().filter_map(|batch| {
        let record = records(batch).next()?;
        Some([&[ENTRY, record.key?.len() as u8], record.key?, record.value.unwrap_or_default()].concat())
    });
    let requests = frames::join(partition.requests.iter().map(|request| [&[REQUEST], &request[..]].concat()));
    [
        [&frames::join(entries)[..], &requests].concat(),
        [&frames::join([&partition.saved])[..], &requests].concat(),
        frames::join(partition.responses.iter().map(|(_, response)| [&[RESPONSE], &response[..]].concat())),
        requests,
    ]
}

impl FuzzTarget for ServiceTarget {
    fn name(&self) -> &'static str {
        "service"
    }

    fn has_checksums(&self) -> bool {
        false
    }

    fn generate(&self) -> Vec<(&'static str, Vec<u8>)> {
        let plain = ["log", "snapshot", "responses", "requests"].into_iter().zip(files(false));
        plain
            .chain(
                ["typed-log", "typed-snapshot", "typed-responses", "typed-requests"]
                    .into_iter()
                    .zip(files(true)),
            )
            .collect()
    }

    fn hostile(&self, _: &mut Rng, bytes: &[u8]) -> Result<(), String> {
        let (mut partition, mut caller) =
            (ServiceHarness::new(), PartitionCaller::new(CallMode::Calls, 1, Duration::MAX));
        for frame in frames::split(bytes) {
            match frame {
                [ENTRY, len, rest @ ..] => {
                    let (key, value) = rest.split_at(rest.len().min(usize::from(*len)));
                    partition.log.push(key, value);
                }
                [SNAPSHOT, mark, state @ ..] if partition.log.batches.is_empty() => {
                    partition.log.start = Offset(u64::from(*mark));
                    // The key of a snapshot's only piece.
                    partition.snapshots.push(&[*mark, 0, 0, 1], state);
                }
                [REQUEST, request @ ..] => partition.ask(Bytes::copy_from_slice(request)),
                [RESPONSE, response @ ..] => {
                    ServiceDetails::decode(&ServiceResponse::decode(&Bytes::copy_from_slice(response)).1);
                    caller.push(&[], || (Instant::ZERO, ()));
                    let token = caller.poll_request().map_or(0, |(token, _)| token);
                    caller.on_response(
                        Instant::ZERO,
                        token,
                        ServiceResponse::decode(&Bytes::copy_from_slice(response)),
                    );
                    caller
                        .poll_ended()
                        .and_then(|((), answers)| answers.ok())
                        .inspect(|answers| ItemIter(answers).for_each(drop));
                }
                _ => {}
            }
        }
        partition.replica.let_go("the file ends");
        partition.step();
        let (mut answered, made) =
            (Vec::from_iter(partition.responses.iter().map(|(caller, _)| *caller)), partition.requests.len());
        answered.sort_unstable();
        hold(answered.iter().copied().eq(0..made), || {
            format!("of {made} requests, {answered:?} are answered")
        })
    }
}
