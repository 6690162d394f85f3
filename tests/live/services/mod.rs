//! Replicated services and protocols on nodes inside of the test process, through the public API and the command line.
//! `clients/faults/services.py` has nodes as processes, under faults.

mod faults;
mod pushes;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use highwater::config::{Config, NodeId};
use highwater::service::{Archived, Service, ServiceHandle, Step, partition};
use highwater::{
    Caller, Core, Engine, ErrorKind, Outcome, Partition, Protocol, Record, Remote, Resident, Result, Serving,
    Session, Start, Topic,
};
use serde_json::Value;

use crate::cluster::highwater;
use crate::node::{Home, free_port, http_get, wait_for};

#[derive(rkyv::Archive, rkyv::Serialize)]
enum Command {
    Add(u64),
    /// A timer sends this amount to the other partition, and emits it.
    Pass(u64),
    Panic,
    Clock,
    /// Only version 2 knows this.
    Double,
    /// Waits for [`IS_RELEASED`].
    Hold,
}

static IS_RELEASED: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct Sum<const VERSION: u32>(u64);

impl<const VERSION: u32> Service for Sum<VERSION> {
    type Command = Command;
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &ArchivedCommand) -> u64 {
        match command {
            ArchivedCommand::Add(amount) => self.0 += amount.to_native(),
            ArchivedCommand::Pass(amount) => step.schedule(amount.into(), step.time_ms() + 20),
            ArchivedCommand::Panic => panic!("this is the test's bad command"),
            ArchivedCommand::Clock => return SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64,
            ArchivedCommand::Double => self.0 *= u64::from(step.version()),
            ArchivedCommand::Hold => {
                wait_for("the release", || IS_RELEASED.load(Ordering::SeqCst).then_some(()))
            }
        }
        self.0
    }

    fn since(command: &ArchivedCommand) -> u32 {
        1 + u32::from(matches!(command, ArchivedCommand::Double))
    }

    fn timer(&mut self, step: &mut Step<'_, Self>, amount: u64) {
        step.send(partition(1 - step.partition()), &Command::Add(amount));
        step.emit("passed", "", amount.to_string());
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

fn config(home: &Home, more: &str) -> Config {
    let own = format!(
        "profile: dev\nstorage: {{data_dir: {:?}}}\nadmin: {{addr: \"{}\"}}\ncores: {{shard_count: 2, pin: false}}\n{more}",
        home.data, home.admin
    );
    let mut config = Config::from_yaml(&own).unwrap();
    config.cluster.client_addr = home.client;
    config
}

fn with_sums<const VERSION: u32>(config: Config) -> Serving {
    config.service(Topic::new("sums").partitions(2), Sum::<VERSION>::default)
}

fn add(sums: &ServiceHandle<Sum<1>>, index: u32, amount: u64) -> Result<u64> {
    sums.call(partition(index), &Command::Add(amount)).wait()
}

fn command(home: &Home, words: &str) -> Result<String, String> {
    let address = home.client.to_string();
    let (is_ok, said) = highwater(&words.split(' ').chain(["-b", &address]).collect::<Vec<_>>());
    if is_ok { Ok(said) } else { Err(said) }
}

fn snapshot_and_trim(home: &Home, engine: &Engine) {
    wait_for("snapshots", || command(home, "service snapshot sums").ok());
    wait_for("the trimming", || {
        // The snapshot's own entries follow its mark, so the log is never empty.
        let mut first = engine.consumer("sums").partitions(&[0]).from(Start::Earliest).open().unwrap();
        first.next().wait().unwrap().iter().next().filter(|record| record.offset() > 0).map(drop)
    });
}

#[test]
fn a_service_keeps_its_state_over_moves_trimming_and_restarts() {
    let home = Home::new("service-alone");
    let engine = Engine::start(with_sums::<1>(config(&home, ""))).unwrap();
    let sums = engine.service::<Sum<1>>("sums").unwrap();
    let calls = Vec::from_iter((0..20_000).map(|number| {
        if number % 2000 == 0 {
            engine.move_to_core("sums", 0, number / 2000 % 2).wait().unwrap();
        }
        sums.call(partition(0), &Command::Add(1))
    }));
    assert!(calls.into_iter().map(|call| call.wait().unwrap()).eq(1..=20_000));

    sums.call(partition(0), &Command::Pass(7)).wait().unwrap();
    wait_for("the message", || (sums.query(partition(1), &()).wait() == Ok(7)).then_some(()));
    wait_for("the missing topic to be named", || {
        command(&home, "service list").err().filter(|said| said.contains("\"passed\""))
    });
    snapshot_and_trim(&home, &engine);
    engine.stop().unwrap();
    assert_eq!(add(&sums, 0, 1).unwrap_err().kind(), ErrorKind::Stopped);

    let engine = Engine::start(with_sums::<1>(config(&home, ""))).unwrap();
    let sums = engine.service::<Sum<1>>("sums").unwrap();
    assert_eq!((add(&sums, 0, 1), sums.query_stale(partition(1), &()).wait()), (Ok(20_001), Ok(7)));
    engine.create_topic(Topic::new("passed").partitions(1)).wait().unwrap();
    let passed = engine.consumer("passed").from(Start::Earliest).open().unwrap().next().wait().unwrap();
    assert_eq!(Vec::from_iter(passed.iter().map(|record| record.value().unwrap())), [b"7"]);
    assert_eq!(add(&sums, 2, 1).unwrap_err().kind(), ErrorKind::Unknown);
    let absent = Remote::connect(&home.client.to_string()).unwrap().service::<Sum<1>>("none").unwrap_err();
    assert!(absent.to_string().contains("there is no service `none`"), "{absent}");
    let page: Value =
        serde_json::from_str(&http_get(home.admin, "/api/services?name=sums").unwrap().1).unwrap();
    assert_eq!(page["services"][0]["replicas"][0]["status"]["stage"], "running", "{page}");

    // Each group of calls allocates. While none is answered, their number does not depend on the node's speed.
    drop(sums.call(partition(1), &Command::Hold));
    let mut answers = Vec::with_capacity(10_000);
    let allocations = allocation_counter::measure(|| {
        answers.extend((0..10_000).map(|_| sums.call(partition(1), &Command::Add(1))));
        IS_RELEASED.store(true, Ordering::SeqCst);
        answers.drain(..).for_each(|answer| assert!(answer.wait().is_ok()));
    });
    assert!(allocations.count_total < 1000, "{allocations:?}");
}

#[test]
fn only_the_service_changes_its_topics() {
    let home = Home::new("service-topics");
    let engine = Engine::start(with_sums::<1>(config(&home, ""))).unwrap();
    assert_eq!(add(&engine.service("sums").unwrap(), 0, 1), Ok(1));
    let remote = Remote::connect(&home.client.to_string()).unwrap();
    for topic in ["sums", "sums.snapshots"] {
        assert_eq!(engine.producer(topic).open().unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(engine.trim(topic, 0, 1).wait().unwrap_err().kind(), ErrorKind::Invalid);
        let producer = remote.producer(topic).timeout(std::time::Duration::from_millis(200)).open().unwrap();
        assert!(producer.publish(Record::new("x")).wait().is_err());
        for words in [
            "alter NAME --set highwater.service=none",
            "alter NAME --unset highwater.service",
            "add-partitions NAME --total 3",
        ] {
            let said = command(&home, &format!("topic {}", words.replace("NAME", topic))).unwrap_err();
            assert!(said.contains("service"), "{said}");
        }
    }
    assert!(
        engine.delete_topic("sums.snapshots").wait().unwrap_err().to_string().contains("holds the state")
    );
    engine.create_topic(Topic::new("plain")).wait().unwrap();
    for handle in [engine.service("plain"), remote.service("plain")] {
        let handle = handle.and_then(|handle| add(&handle, 0, 1));
        assert!(handle.unwrap_err().to_string().contains("does not belong to a service"));
    }
    let sums = engine.service("sums").unwrap();
    ["sums", "sums.snapshots"].into_iter().for_each(|topic| engine.delete_topic(topic).wait().unwrap());
    assert_eq!(add(&sums, 0, 1).unwrap_err().kind(), ErrorKind::Unknown);
}

struct Three {
    homes: Vec<Home>,
    peers: Vec<String>,
}

impl Three {
    fn new(name: &str) -> Self {
        let peers = (0..3).map(|_| format!("127.0.0.1:{}", free_port())).collect();
        Self { homes: (0..3).map(|_| Home::new(name)).collect(), peers }
    }

    fn launch<const VERSION: u32>(&self, at: usize) -> Engine {
        self.launch_with(at, with_sums::<VERSION>)
    }

    fn launch_with(&self, at: usize, add_service: fn(Config) -> Serving) -> Engine {
        let more = format!(
            "security: {{cluster_secret: a secret of the live tests}}\n\
             cluster: {{mode: cluster, node_id: {}, cluster_addr: \"{}\", seeds: {:?}}}",
            at + 1,
            self.peers[at],
            self.peers
        );
        let mut config = config(&self.homes[at], &more);
        self.homes[at].set_timeouts(&mut config);
        let serving = add_service(config);
        Engine::launch(serving.protocol(([127, 0, 0, 1], 0).into(), || Gateway)).unwrap()
    }

    fn start(&self) -> (Vec<Engine>, ServiceHandle<Sum<1>>) {
        let engines = Vec::from_iter((0..3).map(|at| self.launch::<1>(at)));
        self.settle();
        let servers = Vec::from_iter(self.homes.iter().map(|home| home.client.to_string())).join(",");
        (engines, Remote::connect(&servers).unwrap().service("sums").unwrap())
    }

    fn settle(&self) {
        for home in &self.homes {
            wait_for("the service", || {
                command(home, "service describe sums")
                    .ok()
                    .filter(|said| said.matches("running").count() == 6)
            });
        }
        wait_for("all replicas", || {
            highwater(&["cluster", "wait", "--admin", &self.homes[0].admin.to_string()]).0.then_some(())
        });
    }
}

#[test]
fn a_new_version_applies_once_all_replicas_have_it() {
    let three = Three::new("service-upgrade");
    let (mut engines, sums) = three.start();
    assert_eq!(add(&sums, 0, 1), Ok(1));
    snapshot_and_trim(&three.homes[0], &engines[0]);
    for at in 0..3 {
        let error = sums.call(partition(0), &Command::Double).wait().unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Invalid, Outcome::NotWritten));
        engines.remove(at).stop().unwrap();
        assert_eq!(add(&sums, 0, 1), Ok(2 + at as u64));
        engines.insert(at, three.launch::<2>(at));
        engines[at].started().wait().unwrap();
        wait_for("all replicas", || {
            highwater(&["cluster", "wait", "--admin", &three.homes[at].admin.to_string()]).0.then_some(())
        });
    }
    assert_eq!(wait_for("version 2", || sums.call(partition(0), &Command::Double).wait().ok()), 8);
}

#[test]
fn a_panic_stops_one_partition_and_a_clock_is_reported() {
    let three = Three::new("service-faults");
    let ((engines, sums), home) = (three.start(), &three.homes[0]);
    assert_eq!(add(&sums, 0, 5), Ok(5));
    let error = sums.call(partition(0), &Command::Panic).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ServiceStopped, "{error}");
    assert_eq!(add(&engines[1].service("sums").unwrap(), 1, 3), Ok(3));
    assert!(command(home, "service list").unwrap_err().contains("the test's bad command"));
    assert!(command(home, "service skip sums:0 --offset 999").unwrap_err().contains("no replica"));
    let words = error.to_string();
    command(home, words.split('`').nth(1).unwrap().strip_prefix("highwater ").unwrap()).unwrap();
    assert_eq!(wait_for("the partition", || sums.query(partition(0), &()).wait().ok()), 5);
    three.settle();

    sums.call(partition(1), &Command::Clock).wait().unwrap();
    add(&sums, 1, 1).unwrap();
    wait_for("the report", || {
        command(home, "service list").err().filter(|said| said.contains("sums:1 is not deterministic"))
    });

    let leads = |at: &usize| engines[0].leader("sums", 0) == Some(NodeId(*at as u32 + 1));
    wait_for("the leader's address", || {
        let (leader, other) = ((0..3).find(leads)?, (0..3).find(|at| !leads(at))?);
        let [leader, other] = [leader, other].map(|at| engines[at].addresses().protocols[0]);
        let [here, there] = [leader, other].map(|at| ask(&mut TcpStream::connect(at).unwrap(), "leader"));
        assert_eq!(ask(&mut TcpStream::connect(other).unwrap(), "add 0"), "5");
        (here == "here" && there == leader.to_string()).then_some(())
    });
}

/// Answers with the length of a call.
struct Ruler;

impl Resident for Ruler {
    type Call = String;
    type Answer = usize;

    fn call(&mut self, _: &mut Core<'_>, _: &Partition, call: String, caller: Caller<usize>) {
        caller.answer(Ok(call.len()));
    }
}

struct Gateway;

async fn carry_out(session: &Session, words: &[&str]) -> Result<String> {
    Ok(match *words {
        ["login", user, password] => session.log_in(user, password).await.map(|()| session.user())?,
        ["add", amount] => session
            .service::<Sum<1>>("sums")?
            .call(partition(0), &Command::Add(amount.parse().unwrap()))
            .await?
            .to_string(),
        ["measure", text] => {
            session.resident::<Ruler>().unwrap().call("sums", 1, text.into()).await?.to_string()
        }
        ["leader"] => session.leader_address("sums", partition(0)).await?.unwrap_or("here".into()),
        ["flood"] => loop {
            session.send(&[0; 1 << 20]);
            session.sleep(std::time::Duration::from_millis(1)).await;
        },
        _ => "unknown".into(),
    })
}

impl Protocol for Gateway {
    async fn serve(&self, session: Session) -> Result<()> {
        loop {
            let line = String::from_utf8(session.frame().await.into()).unwrap();
            let answer = carry_out(&session, &Vec::from_iter(line.split(' '))).await;
            session.send(answer.unwrap_or_else(|error| format!("{:?}", error.kind())).as_bytes());
        }
    }
}

fn send(client: &mut TcpStream, line: &str) -> io::Result<()> {
    client.write_all(&[&(line.len() as u32).to_be_bytes(), line.as_bytes()].concat())
}

fn ask(client: &mut TcpStream, line: &str) -> String {
    send(client, line).unwrap();
    let (mut len, mut answer) = ([0; 4], String::new());
    client.read_exact(&mut len).unwrap();
    client.take(u32::from_be_bytes(len).into()).read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn calls_pass_the_logins_and_acls_of_the_node() {
    let home = Home::new("service-acls");
    let (first, password) = (home.root.join("first-user"), home.root.join("password"));
    std::fs::write(&first, "admin:first").unwrap();
    std::fs::write(&password, "first").unwrap();
    let more = format!(
        "kafka: {{listeners: {{IN: {{addr: \"{}\", protocol: SASL_PLAINTEXT}}}}}}\n\
         security: {{first_user_file: {first:?}, superusers: [admin], acl: {{enabled: true}}}}",
        home.client
    );
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let engine = Engine::start(
        with_sums::<1>(config(&home, &more)).resident(|_| Ruler).protocol(any_port, || Gateway),
    )
    .unwrap();
    engine.service::<Sum<1>>("sums").unwrap();
    let admin = |words: &str| {
        wait_for(words, || {
            command(&home, &format!("{words} --user admin --password-file {}", password.display())).ok()
        })
    };
    let ann: Value = serde_json::from_str(&admin("user create ann --json")).unwrap();
    let secret = ann["password"].as_str().unwrap();
    let connect = |password| {
        Remote::builder(&home.client.to_string()).login("SCRAM-SHA-256", "ann", password).connect()
    };
    assert!(connect("wrong").unwrap_err().to_string().contains("password is wrong"));
    let remote = connect(secret).unwrap();
    assert_eq!(remote.service::<Sum<1>>("sums").unwrap_err().kind(), ErrorKind::Denied);

    admin("acl create --principal ann --operation read --topic sums. --prefixed");
    let own_password = home.root.join("ann");
    std::fs::write(&own_password, secret).unwrap();
    let as_ann = |words: &str| {
        command(&home, &format!("{words} --user ann --password-file {}", own_password.display()))
    };
    assert!(!as_ann("topic list").unwrap().contains("sums"), "the service's ACLs cover its snapshots");
    admin("acl create --principal ann --operation all --topic sums.snapshots --deny");

    admin("acl create --principal ann --operation read --topic sums");
    let sums = remote.service::<Sum<1>>("sums").unwrap();
    assert_eq!(sums.query(partition(0), &()).wait(), Ok(0));
    assert!(wait_for("the list", || as_ann("service list").ok()).contains("sums"));
    assert!(add(&sums, 0, 1).unwrap_err().to_string().contains("no ACL allows"));
    let mut client = TcpStream::connect(engine.addresses().protocols[0]).unwrap();
    let lines = ["add 1", "login ann wrong", &format!("login ann {secret}"), "add 1", "measure four"];
    assert_eq!(lines.map(|line| ask(&mut client, line)), ["Denied", "Denied", "ann", "Denied", "4"]);

    admin("acl create --principal ann --operation write --topic sums");
    assert_eq!((add(&sums, 0, 1), ask(&mut client, "add 2")), (Ok(1), "3".into()));
    send(&mut client, "flood").unwrap();
    wait_for("a client that reads nothing to be disconnected", || send(&mut client, "leader").err());
}
