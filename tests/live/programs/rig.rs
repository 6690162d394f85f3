//! Engines in the test's own process, and bounded waits for their handles.

#![expect(clippy::disallowed_types, reason = "a test: any thread may call a waker")]

use std::future::ready;
use std::io::{self, Read, Write};
use std::pin::{Pin, pin};
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{Stream, StreamExt as _};
use highwater::api::{ConsumerBuilder, GroupBuilder, ProducerBuilder};
use highwater::config::Profile;
use highwater::service::{Archived, Service, Step};
use highwater::{
    Caller, Config, Consumer, Core, Engine, Error, Group, GroupEvent, Partition, Pending, Queue, Record,
    Records, Remote, Resident, Result, Serving, Topic, Transaction,
};

use crate::node::Home;
pub use crate::node::PATIENCE;

/// A linger or timeout that never ends during a test.
pub const HOUR: Duration = Duration::from_secs(3600);
pub const COMPACTED: (&str, &str) = ("cleanup.policy", "compact");
pub const SMALL_BATCHES: (&str, &str) = ("max.message.bytes", "16384");

/// Awaits a future on tokio.
#[track_caller]
pub fn done<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let outcome = runtime.block_on(async {
        let (limit, future) = (pin!(tokio::time::sleep(PATIENCE)), pin!(future));
        // The limit is polled first, so that its wake does not make up for a lost one.
        match select(limit, future).await {
            Either::Left(_) => None,
            Either::Right((outcome, _)) => Some(outcome),
        }
    });
    outcome.expect("the future completes")
}

/// Returns the errors of a stream, until it ends or has had 10 items.
pub fn errors<T>(stream: impl Stream<Item = Result<T>>) -> Vec<Error> {
    done(stream.take(10).filter_map(|item| ready(item.err())).collect::<Vec<_>>())
}

struct OnWake<F>(Mutex<Option<F>>);

impl<F: FnOnce()> Wake for OnWake<F> {
    fn wake(self: Arc<Self>) {
        let job = self.0.lock().unwrap().take();
        if let Some(job) = job {
            job();
        }
    }
}

/// Polls a future that is not ready, with a waker that runs `job`.
pub fn on_wake(future: &mut (impl Future + Unpin), job: impl FnOnce() + Send + 'static) {
    let waker = Waker::from(Arc::new(OnWake(Mutex::new(Some(job)))));
    assert!(Pin::new(future).poll(&mut Context::from_waker(&waker)).is_pending());
}

/// Runs each call on its core.
pub struct Runner;

impl Resident for Runner {
    type Call = Box<dyn FnOnce() + Send>;
    type Answer = ();

    fn call(&mut self, _: &mut Core<'_>, _: &Partition, call: Self::Call, caller: Caller<()>) {
        call();
        caller.answer(Ok(()));
    }
}

/// Adds up the amounts of its calls.
#[derive(Default)]
pub struct Counter(u64);

impl Service for Counter {
    type Command = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &mut Step<'_, Self>, amount: &Archived<u64>) -> u64 {
        self.0 += amount.to_native();
        self.0
    }

    fn query(&self, (): &Archived<()>) -> u64 {
        self.0
    }

    fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = [0; 8];
        saved.read_exact(&mut bytes).map(|()| Self(u64::from_le_bytes(bytes)))
    }
}

/// Returns the settings of a node with one core. No member's session expires during a test, so only a member that has
/// left frees its partitions.
pub fn config(home: &Home) -> Config {
    let mut config = Config::new(&home.data);
    config.profile = Some(Profile::Dev);
    config.cluster.client_addr = home.client;
    config.cluster.groups.consumer_session_timeout = HOUR / 3;
    config.storage.journal_file_bytes = 5 << 20;
    config
}

pub fn serving(home: &Home) -> Serving {
    config(home).resident(|_| Runner)
}

pub fn start(home: &Home) -> Engine {
    Engine::start(serving(home)).unwrap()
}

/// Starts an engine with the service "counter".
pub fn start_with_counter(home: &Home) -> Engine {
    Engine::start(serving(home).service(Topic::new("counter").partitions(1), Counter::default)).unwrap()
}

pub fn connect(home: &Home) -> Remote {
    Remote::connect(&home.client.to_string()).unwrap()
}

/// Runs a `highwater` command, which must succeed.
pub fn command(words: &str) {
    let output = Command::new(env!("CARGO_BIN_EXE_highwater")).args(words.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Makes the members of a group hear of a rebalance soon.
pub fn hurry(home: &Home, group: &str) {
    command(&format!("group alter {group} --set consumer.heartbeat.interval.ms=100 -b {}", home.client));
}

/// Blocks the core of the topic's first partition until the result is dropped.
pub fn hold_core(engine: &Engine, topic: &str) -> Sender<()> {
    let ((has_begun, begun), (held, released)) = (channel(), channel::<()>());
    let hold = move || {
        has_begun.send(()).unwrap();
        released.recv().unwrap_err();
    };
    drop(engine.resident::<Runner>().unwrap().call(topic, 0, Box::new(hold)));
    begun.recv_timeout(PATIENCE).unwrap();
    held
}

pub fn values(records: &Records) -> Vec<String> {
    records.iter().map(|record| String::from_utf8_lossy(record.value().unwrap()).into_owned()).collect()
}

/// Returns the values of at least `count` next records.
pub fn read(consumer: &mut Consumer, count: usize) -> Vec<String> {
    let mut all = Vec::new();
    while all.len() < count {
        all.extend(values(&done(consumer.next()).unwrap()));
    }
    all
}

/// Returns the member's next records, and passes over other events.
pub fn records(group: &mut Group) -> Records {
    loop {
        if let GroupEvent::Records(records) = done(group.next()).unwrap() {
            return records;
        }
    }
}

/// Returns the partitions of the member's next event, which must be an assignment.
#[track_caller]
pub fn assigned(group: &mut Group) -> Vec<u32> {
    match done(group.next()).unwrap() {
        GroupEvent::Assigned(partitions) => partitions,
        other => panic!("{other:?} is no assignment"),
    }
}

/// Waits until one partition is revoked from the member, releases it, and returns it.
pub fn give_up_one(group: &mut Group) -> u32 {
    let GroupEvent::Revoked(revoked) = done(group.next()).unwrap() else { panic!("it has read everything") };
    assert_eq!(revoked.len(), 1);
    drop(group.next());
    revoked[0]
}

/// Returns the member's next error, and passes over events.
pub fn failure(group: &mut Group) -> Error {
    loop {
        if let Err(error) = done(group.next()) {
            return error;
        }
    }
}

/// One topic, and the way to it: the engine's own handles, or those of a `Remote`. The group and the transactional id
/// have the topic's name.
pub struct Way<'a> {
    pub home: &'a Home,
    pub engine: &'a Engine,
    pub remote: Option<&'a Remote>,
    pub name: String,
}

/// Starts an engine, and runs `test` with its handles and with those of a `Remote`, each time on a new topic.
pub fn each_way(partitions: u32, test: impl Fn(&Way<'_>)) {
    let home = Home::new("programs");
    let engine = start(&home);
    let remote = connect(&home);
    for (name, remote) in [("near", None), ("far", Some(&remote))] {
        println!("the handles for `{name}`");
        test(&Way::new(&home, &engine, remote, name, partitions));
    }
}

impl<'a> Way<'a> {
    /// Creates the topic.
    pub fn new(
        home: &'a Home,
        engine: &'a Engine,
        remote: Option<&'a Remote>,
        name: &str,
        partitions: u32,
    ) -> Self {
        let way = Self { home, engine, remote, name: name.to_owned() };
        way.create(partitions, &[]);
        way
    }

    /// Creates another topic that is reached in the same way.
    pub fn other(&self, suffix: &str, partitions: u32, settings: &[(&str, &str)]) -> Self {
        let other = Self { name: format!("{}-{suffix}", self.name), ..*self };
        other.create(partitions, settings);
        other
    }

    fn create(&self, partitions: u32, settings: &[(&str, &str)]) {
        let topic = Topic::new(&self.name).partitions(partitions);
        let topic = settings.iter().fold(topic, |topic, (name, value)| topic.setting(*name, *value));
        done(self.engine.create_topic(topic)).unwrap();
    }

    /// Deletes the topic. A `Remote` takes seconds to trust that a topic is missing, so it is shown a new one of that name.
    pub fn replace_topic(&self) {
        done(self.engine.delete_topic(&self.name)).unwrap();
        self.create(1, &[]);
        drop(self.producer().open());
    }

    pub fn producer(&self) -> ProducerBuilder {
        self.remote.map_or_else(|| self.engine.producer(&self.name), |remote| remote.producer(&self.name))
    }

    pub fn consumer(&self) -> ConsumerBuilder {
        self.remote.map_or_else(|| self.engine.consumer(&self.name), |remote| remote.consumer(&self.name))
    }

    pub fn group(&self) -> GroupBuilder {
        let name = &self.name;
        self.remote.map_or_else(|| self.engine.group(name, name), |remote| remote.group(name, name))
    }

    pub fn transaction(&self) -> Pending<Transaction> {
        let name = &self.name;
        self.remote.map_or_else(|| self.engine.transaction(name), |remote| remote.transaction(name))
    }

    /// Opens a worker that begins at the first record, and whose locks do not expire.
    pub fn queue(&self) -> Queue {
        let (group, name) = (&format!("{}-workers", self.name), &self.name);
        let builder = match self.remote {
            Some(remote) => remote.queue(group, name).unwrap(),
            None => self.engine.queue(group, name),
        };
        let builder = builder.setting("share.auto.offset.reset", "earliest");
        done(builder.setting("share.record.lock.duration.ms", HOUR.as_millis()).open()).unwrap()
    }

    /// Stores a record through the engine.
    pub fn publish(&self, partition: u32, value: &str) {
        let producer = self.engine.producer(&self.name).open().unwrap();
        done(producer.publish(Record::new(value).partition(partition))).unwrap();
    }

    pub fn hold_core(&self) -> Sender<()> {
        hold_core(self.engine, &self.name)
    }

    pub fn on_core<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, outcome) = channel();
        let job = move || sender.send(job()).unwrap();
        done(self.engine.resident::<Runner>().unwrap().call(&self.name, 0, Box::new(job))).unwrap();
        outcome.recv().unwrap()
    }

    /// Has a member read both of two partitions, and give one up. Returns the member, its records of that partition, and
    /// the member that has caused the rebalance.
    pub fn rebalance(&self) -> (Group, Records, Group) {
        hurry(self.home, &self.name);
        (0..2).for_each(|partition| self.publish(partition, "x"));
        let mut first = self.group().join().unwrap();
        let read = [(); 2].map(|()| records(&mut first));
        let second = self.group().join().unwrap();
        let given_up = give_up_one(&mut first);
        (first, read.into_iter().find(|records| records.partition() == given_up).unwrap(), second)
    }
}
