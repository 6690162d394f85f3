//! What clients, programs and operators may do to a service without stopping or starving it.

use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicI32;
use std::task::{Context, Wake};

use highwater::service::Message;

use super::*;
use crate::protocols::{Script, receive};

#[derive(rkyv::Archive, rkyv::Serialize)]
enum Job {
    /// Answers with the number of such calls, and so many bytes.
    Count(u32),
    /// Emits a record with each of these keys and sizes.
    Emit(String, Vec<(String, u32)>),
    PanicInSince,
    /// Tries to send a command of this size to this partition, and answers with 1 if it could.
    Forward(u32, u32),
}

static IS_LOAD_HELD: AtomicBool = AtomicBool::new(false);
static SAVE_NICENESS: AtomicI32 = AtomicI32::new(i32::MIN);

fn niceness() -> i32 {
    rustix::process::getpriority_process(Some(rustix::thread::gettid())).unwrap()
}

#[derive(Default)]
struct Jobs(u64);

impl Service for Jobs {
    type Command = Job;
    type Query = u32;
    type Answer = (u64, String);

    fn apply(&mut self, step: &mut Step<'_, Self>, job: &ArchivedJob) -> (u64, String) {
        if let ArchivedJob::Emit(topic, records) = job {
            records.iter().for_each(|of| step.emit(topic, &*of.0, vec![0; of.1.to_native() as usize]));
        }
        if let ArchivedJob::Forward(bytes, to) = job {
            let command = Job::Emit("x".repeat(bytes.to_native() as usize), Vec::new());
            return (step.try_send(partition(to.to_native()), &command).into(), String::new());
        }
        let ArchivedJob::Count(bytes) = job else { return Default::default() };
        self.0 += 1;
        self.query(bytes)
    }

    fn since(job: &ArchivedJob) -> u32 {
        assert!(!matches!(job, ArchivedJob::PanicInSince), "this is the test's bad command");
        1
    }

    fn query(&self, bytes: &Archived<u32>) -> (u64, String) {
        (self.0, "x".repeat(bytes.to_native() as usize))
    }

    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()> {
        SAVE_NICENESS.fetch_max(niceness(), Ordering::SeqCst);
        Sum::<1>(self.0).save(version, out)
    }

    fn load(version: u32, saved: &mut dyn Read) -> io::Result<Self> {
        wait_for("the release", || (!IS_LOAD_HELD.load(Ordering::SeqCst)).then_some(()));
        Sum::<1>::load(version, saved).map(|sum| Self(sum.0))
    }
}

fn with_jobs(config: Config) -> Serving {
    config.service(Topic::new("sums").partitions(2), Jobs::default)
}

fn start_jobs(home: &Home) -> (Engine, ServiceHandle<Jobs>) {
    let engine = Engine::start(with_jobs(config(home, ""))).unwrap();
    let jobs = engine.service("sums").unwrap();
    (engine, jobs)
}

fn problem(home: &Home, words: &str) -> String {
    wait_for(words, || command(home, "service list").err().filter(|said| said.contains(words)))
}

#[test]
fn a_hundred_large_answers_reach_each_of_sixteen_clients() {
    const BYTES: u32 = 256 << 10;
    let home = Home::new("service-answers");
    let (_engine, jobs) = start_jobs(&home);
    let count = |answer: highwater::service::Answering<(u64, String)>| {
        let (count, text) = answer.wait().unwrap();
        assert_eq!(text.len(), BYTES as usize);
        count
    };
    let client = || {
        let jobs = Remote::connect(&home.client.to_string()).unwrap().service::<Jobs>("sums").unwrap();
        let calls = Vec::from_iter((0..100).map(|_| jobs.call(partition(0), &Job::Count(BYTES))));
        Vec::from_iter(calls.into_iter().map(count))
    };
    let counts =
        std::thread::scope(|scope| [(); 16].map(|()| scope.spawn(client)).map(|of| of.join().unwrap()));
    assert!(counts.iter().all(|of| of.is_sorted()));
    let mut counts = counts.concat();
    counts.sort_unstable();
    assert!(counts.into_iter().eq(1..=1600));

    let queries = Vec::from_iter((0..100).map(|_| jobs.query(partition(0), &BYTES)));
    assert!(queries.into_iter().all(|query| count(query) == 1600));
    let calls = [1, 9 << 20, 1].map(|bytes| jobs.call(partition(0), &Job::Count(bytes)));
    assert_eq!(calls.map(|call| call.wait().ok().map(|(count, _)| count)), [Some(1601), None, Some(1603)]);
}

#[test]
fn a_query_sees_the_earlier_calls_of_its_handle() {
    let home = Home::new("service-own-calls");
    let (_engine, jobs) = start_jobs(&home);
    let queries = Vec::from_iter((0..3000).map(|_| {
        drop(jobs.call(partition(0), &Job::Count(0)));
        jobs.query(partition(0), &0)
    }));
    assert!(queries.into_iter().zip(1..).all(|(query, calls)| query.wait().unwrap().0 >= calls));
}

#[test]
fn a_panic_in_since_refuses_one_command() {
    let home = Home::new("service-since");
    let (_engine, jobs) = start_jobs(&home);
    assert_eq!(jobs.call(0, &Job::PanicInSince).wait().unwrap_err().outcome(), Outcome::NotWritten);
    assert_eq!(jobs.call(0, &Job::Count(0)).wait().unwrap().0, 1);
}

#[test]
fn a_command_that_cannot_be_sent_need_not_stop_its_partition() {
    let home = Home::new("service-try-send");
    let (_engine, jobs) = start_jobs(&home);
    let forward = |(bytes, to)| jobs.call(partition(0), &Job::Forward(bytes, to)).wait().unwrap().0;
    assert_eq!([(1 << 20, 1), (10, 2), (10, 1)].map(forward), [0, 0, 1]);
}

#[test]
fn a_command_may_have_half_of_what_its_topic_takes() {
    let home = Home::new("service-large");
    let declared = |name, bytes| Topic::new(name).partitions(1).setting("max.message.bytes", bytes);
    let node = with_jobs(config(&home, "")).service(declared("large", "4194304"), Jobs::default);
    // No node takes so much, and the service must come to be all the same.
    let engine = Engine::start(node.service(declared("largest", "2000000000"), Jobs::default)).unwrap();
    let call = |name, kib: usize| {
        let job = Job::Emit("x".repeat(kib << 10), Vec::new());
        engine.service::<Jobs>(name).unwrap().call(0, &job).wait().map(drop).map_err(|error| error.kind())
    };
    for (name, kib) in [("sums", 512), ("large", 2048), ("largest", 8160)] {
        assert_eq!([call(name, kib), call(name, kib - 1)], [Err(ErrorKind::Invalid), Ok(())], "{name}");
    }
}

#[test]
fn emits_are_split_and_refused_records_go_aside() {
    let home = Home::new("service-refused");
    let (engine, jobs) = start_jobs(&home);
    let topic = Topic::new("out").partitions(1).setting("cleanup.policy", "compact");
    engine.create_topic(topic.setting("max.message.bytes", "2000")).wait().unwrap();
    let emit =
        |topic: &str, records| jobs.call(partition(0), &Job::Emit(topic.into(), records)).wait().unwrap();
    let mut records = Vec::from_iter((0..100).map(|key| (key.to_string(), 500)));
    records.insert(20, (String::new(), 1));
    records.insert(70, ("large".into(), 3000));
    emit("out", records);
    let said = problem(&home, "aside: 2,");
    assert!(said.contains("key \"large\" with 3000 bytes for \"out\""), "{said}");
    let (mut consumer, mut keys) = (engine.consumer("out").from(Start::Earliest).open().unwrap(), Vec::new());
    while keys.len() < 100 {
        keys.extend(consumer.next().wait().unwrap().iter().map(|record| record.key().unwrap().to_vec()));
    }
    assert!(keys.into_iter().eq((0..100).map(|key| key.to_string().into_bytes())));

    emit("no name", vec![("key".into(), 1)]);
    emit("out", vec![("huge".into(), 2 << 20)]);
    problem(&home, "aside: 4,");
    command(&home, "topic alter out --set max.message.bytes=9000").unwrap();
    command(&home, "service retry sums").unwrap();
    assert_eq!(consumer.next().wait().unwrap().iter().next().unwrap().key().unwrap(), b"large");
    problem(&home, "aside: 3,");
    command(&home, "service discard sums").unwrap();
    wait_for("the end of the problem", || command(&home, "service list").ok());
}

/// Appends a record with the call as its key.
struct Intruder;

impl Resident for Intruder {
    type Call = Vec<u8>;
    type Answer = ();

    fn call(&mut self, core: &mut Core<'_>, to: &Partition, key: Vec<u8>, caller: Caller<()>) {
        core.append(to, &[Record::new("foreign").key(&key)]);
        caller.answer(Ok(()));
    }
}

#[test]
fn foreign_records_are_passed_over_and_an_unreadable_entry_can_be_skipped() {
    let home = Home::new("service-foreign");
    let engine = Engine::start(with_sums::<1>(config(&home, "")).resident(|_| Intruder)).unwrap();
    let sums = engine.service("sums").unwrap();
    let intrude =
        |key: &[u8]| engine.resident::<Intruder>().unwrap().call("sums", 0, key.into()).wait().unwrap();
    for (key, sum) in [&b"customer"[..], &[1, 1, 1], &[2, 4, 0], &[]].into_iter().zip(1..) {
        assert_eq!(add(&sums, 0, 1), Ok(sum));
        intrude(key);
    }
    intrude(&[1, 4, 0xff]);
    let said = problem(&home, "has stopped");
    command(&home, said.split('`').nth(1).unwrap().strip_prefix("highwater ").unwrap()).unwrap();
    assert_eq!(wait_for("the partition", || sums.query(partition(0), &()).wait().ok()), 4);
}

/// Counts commands of any type.
struct Tally<C, const VERSION: u32>(u64, PhantomData<C>);

impl<C: Message + Send + 'static, const VERSION: u32> Service for Tally<C, VERSION> {
    type Command = C;
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, _: &mut Step<'_, Self>, _: &Archived<C>) -> u64 {
        self.0 += 1;
        self.0
    }
    fn query(&self, (): &()) -> u64 {
        self.0
    }
    fn save(&self, version: u32, out: &mut dyn Write) -> io::Result<()> {
        Sum::<1>(self.0).save(version, out)
    }
    fn load(version: u32, saved: &mut dyn Read) -> io::Result<Self> {
        Sum::<1>::load(version, saved).map(|sum| Self(sum.0, PhantomData))
    }
}

#[test]
fn a_command_type_of_another_layout_is_refused_by_name() {
    type Grown = [u64; 2];
    fn start<C: Message + Send + 'static, const VERSION: u32>(home: &Home) -> Engine {
        let make = || Tally::<C, VERSION>(0, PhantomData);
        Engine::start(config(home, "").service(Topic::new("sums").partitions(1), make)).unwrap()
    }
    let call_grown =
        |engine: &Engine| engine.service::<Tally<Grown, 1>>("sums").unwrap().call(0, &[5, 0]).wait();
    let home = Home::new("service-layout");
    let engine = start::<u64, 1>(&home);
    let error = call_grown(&engine).unwrap_err();
    assert!(error.to_string().contains("`Command` has 16 bytes in the caller, and 8"), "{error}");
    assert_eq!(error.outcome(), Outcome::NotWritten);
    assert_eq!(engine.service::<Tally<u64, 1>>("sums").unwrap().call(0, &5).wait(), Ok(1));
    engine.stop().unwrap();

    // First the log says so, and then the snapshot.
    for _ in 0..2 {
        let engine = start::<Grown, 1>(&home);
        problem(&home, "`Command` has changed from 8 bytes to 16");
        engine.stop().unwrap();
        let engine = start::<u64, 1>(&home);
        snapshot_and_trim(&home, &engine);
        engine.stop().unwrap();
    }
    assert_eq!(call_grown(&start::<Grown, 2>(&home)), Ok(2));
}

#[test]
fn a_call_keeps_only_the_last_waker_of_its_waiter() {
    #[derive(Default)]
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    let home = Home::new("service-wakers");
    let (engine, _) = start_jobs(&home);
    let far = Remote::connect(&home.client.to_string()).unwrap().service::<Jobs>("sums").unwrap();
    engine.stop().unwrap();
    let (mut call, wakers) =
        (pin!(far.call(partition(0), &Job::Count(0))), [(); 3].map(|()| Arc::<Woken>::default()));
    for waker in &wakers {
        assert!(call.as_mut().poll(&mut Context::from_waker(&Arc::clone(waker).into())).is_pending());
    }
    assert_eq!(wakers.each_ref().map(Arc::strong_count), [1, 1, 2]);
}

/// Sends what opening the service logs, and then the number of its partitions.
async fn open_and_tell(session: Session) -> Result<()> {
    let (mut logged, writer) = io::pipe().unwrap();
    let log = tracing_subscriber::fmt().with_writer(Arc::new(writer)).finish();
    let jobs = tracing::subscriber::with_default(log, || session.service::<Jobs>("sums"))?;
    jobs.call(partition(1), &Job::Count(0)).await?;
    session.send(io::read_to_string(&mut logged).unwrap().as_bytes());
    session.send(jobs.partitions().to_string().as_bytes());
    Ok(())
}

#[test]
fn a_changed_count_of_partitions_is_refused_by_name_and_a_session_is_warned() {
    let home = Home::new("service-count");
    start_jobs(&home).0.stop().unwrap();
    let serving = config(&home, "").service(Topic::new("sums").partitions(3), Jobs::default);
    let engine =
        Engine::start(serving.protocol(([127, 0, 0, 1], 0).into(), || Script(open_and_tell))).unwrap();
    let error = engine.service::<Jobs>("sums").unwrap_err();
    assert!(error.to_string().contains("has 2 partitions, and this program asks for 3"), "{error}");
    let client = TcpStream::connect(engine.addresses().protocols[0]).unwrap();
    let logged = receive(&client).unwrap();
    assert!(logged.contains("WARN") && logged.contains(&error.to_string()), "{logged}");
    assert_eq!(receive(&client).unwrap(), "2");
}

#[test]
fn a_deleted_service_is_named_and_does_not_return_beside_its_old_snapshots() {
    let home = Home::new("service-deleted");
    let (engine, jobs) = start_jobs(&home);
    let far = Remote::connect(&home.client.to_string()).unwrap().service::<Jobs>("sums").unwrap();
    engine.delete_topic("sums").wait().unwrap();
    let mut errors = Vec::from([jobs, far].map(|jobs| jobs.call(0, &Job::Count(0)).wait().unwrap_err()));
    errors.push(engine.service::<Jobs>("sums").unwrap_err());
    engine.stop().unwrap();
    let engine = Engine::start(with_jobs(config(&home, ""))).unwrap();
    errors.push(engine.service::<Jobs>("sums").unwrap_err());
    assert!(
        errors.iter().all(|error| error.to_string().contains("the service `sums` was deleted")),
        "{errors:?}"
    );
    engine.delete_topic("sums.snapshots").wait().unwrap();
    wait_for("the new service", || engine.service::<Jobs>("sums").ok());
}

#[test]
fn topics_that_only_have_the_names_of_a_service_are_none() {
    let home = Home::new("service-names");
    let (engine, jobs) = start_jobs(&home);
    (0..2).for_each(|index| drop(jobs.query(partition(index), &0).wait()));
    for name in ["tenant", "tenant.snapshots"] {
        engine.create_topic(Topic::new(name)).wait().unwrap();
    }
    let said = wait_for("the list", || command(&home, "service list").ok());
    assert!(said.contains("sums") && !said.contains("tenant"), "{said}");
}

#[test]
fn an_empty_partition_begins_with_the_oldest_program_of_the_service() {
    let three = Three::new("service-first-version");
    let engines = [three.launch::<2>(0), three.launch::<2>(1), three.launch::<1>(2)];
    engines[0].started().wait().unwrap();
    let sums = wait_for("the service", || engines[0].service::<Sum<1>>("sums").ok());
    for index in 0..2 {
        assert_eq!(add(&sums, index, 1), Ok(1));
        assert_eq!(
            sums.call(partition(index), &Command::Double).wait().unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }
    wait_for("the refusal", || {
        command(&three.homes[0], "service describe sums").err().filter(|said| said.contains("1 of 1"))
    });
    let [_first, _second, old] = engines;
    old.stop().unwrap();
    wait_for("the upgrade", || command(&three.homes[0], "service upgrade sums").ok());
    assert_eq!(wait_for("version 2", || sums.call(partition(0), &Command::Double).wait().ok()), 2);
}

#[test]
fn a_replica_that_loads_holds_up_cluster_wait_and_passes_its_lead_on() {
    let three = Three::new("service-standby");
    let mut engines = Vec::from_iter((0..3).map(|at| three.launch_with(at, with_jobs)));
    three.settle();
    let jobs = engines[0].service::<Jobs>("sums").unwrap();
    jobs.call(partition(0), &Job::Count(0)).wait().unwrap();
    let admin = three.homes[0].admin.to_string();
    let admin = |words: &str| highwater(&Vec::from_iter(words.split(' ').chain(["--admin", &admin])));
    engines.pop().unwrap().stop().unwrap();
    snapshot_and_trim(&three.homes[0], &engines[0]);
    assert!(SAVE_NICENESS.load(Ordering::SeqCst) <= niceness(), "a new leader would wait for this thread");

    IS_LOAD_HELD.store(true, Ordering::SeqCst);
    engines.push(three.launch_with(2, with_jobs));
    wait_for("the loading replica to be named", || {
        admin("cluster wait --timeout 1")
            .1
            .contains("node 3 still builds the state of service sums:0")
            .then_some(())
    });
    wait_for("the order", || admin("partition move sums:0 --to 3,1,2").0.then_some(()));
    wait_for("the election", || admin("partition elect sums:0").0.then_some(()));
    assert_eq!(jobs.call(partition(0), &Job::Count(0)).wait().unwrap().0, 2);
    IS_LOAD_HELD.store(false, Ordering::SeqCst);
    three.settle();
}
