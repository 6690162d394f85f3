//! Pushes, lookups, rich emits and gauges, with a service that keeps a list of subscribers.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use highwater::service::{Address, Emit, Lookup, LookupFn, PushReceiver, Pushing};

use super::*;

#[derive(rkyv::Archive, rkyv::Serialize)]
enum Chat {
    Join(Address),
    Say(u64),
    Emit,
}

#[derive(Default)]
struct Room<const VERSION: u32 = 1, const TIMEOUT_S: u64 = 10>(BTreeSet<Address>);

impl<const VERSION: u32, const TIMEOUT_S: u64> Service for Room<VERSION, TIMEOUT_S> {
    type Command = Chat;
    type Query = ();
    /// The version of a step, or the number of members.
    type Answer = u32;
    const VERSION: u32 = VERSION;
    const ADDRESS_TIMEOUT: Duration = Duration::from_secs(TIMEOUT_S);
    const UPGRADES_ITSELF: bool = false;
    const LOOKUP: Option<LookupFn<Self>> = Some(LookupFn::new());

    fn apply(&mut self, step: &mut Step<'_, Self>, chat: &ArchivedChat) -> u32 {
        match *chat {
            ArchivedChat::Join(address) => self.0.extend(step.is_open(address).then_some(address)),
            ArchivedChat::Say(number) => self.0.iter().for_each(|to| _ = step.push(*to, &number.into())),
            ArchivedChat::Emit => {
                step.emit_record(
                    "out",
                    Emit::new("").key("a").header("one", "1").header("two", "").partition(6),
                );
                step.emit_record("out", Emit::tombstone("b").partition(2));
            }
        }
        step.version()
    }

    fn closed(&mut self, _: &mut Step<'_, Self>, address: Address) {
        assert!(self.0.remove(&address), "it has closed twice, or before its command came");
    }

    fn query(&self, (): &()) -> u32 {
        self.0.len() as u32
    }

    fn gauges(&self) -> Vec<(&'static str, f64)> {
        vec![("members", self.0.len() as f64)]
    }

    fn status_line(&self) -> String {
        "open".into()
    }

    fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, &self.0)?)
    }

    fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
        Ok(Self(serde_json::from_reader(saved)?))
    }
}

impl<const VERSION: u32, const TIMEOUT_S: u64> Pushing for Room<VERSION, TIMEOUT_S> {
    type Push = u64;
}

impl<const VERSION: u32, const TIMEOUT_S: u64> Lookup for Room<VERSION, TIMEOUT_S> {
    type Request = ();
    type Response = Vec<Address>;

    fn look_up(&self, (): &()) -> Vec<Address> {
        self.0.iter().copied().collect()
    }
}

fn with_room<const VERSION: u32>(config: Config) -> Serving {
    config.service(Topic::new("sums").partitions(2), Room::<VERSION>::default)
}

fn join(room: &ServiceHandle<Room>) -> PushReceiver<u64> {
    let receiver = room.receiver(partition(0)).unwrap();
    drop(room.call(partition(0), &Chat::Join(receiver.address())));
    receiver
}

fn members(room: &ServiceHandle<Room>) -> Vec<Address> {
    room.look_up(partition(0), &()).wait().unwrap()
}

/// Counts the client side of the connections to a port.
fn connections(port: u16) -> usize {
    let (table, peer) = (std::fs::read_to_string("/proc/net/tcp").unwrap(), format!(":{port:04X} 01 "));
    table.matches(&peer).count()
}

#[test]
fn ten_thousand_addresses_share_a_connection_and_a_slow_one_is_cut_off() {
    let home = Home::new("service-pushes");
    let engine = Engine::start(with_room::<1>(config(&home, ""))).unwrap();
    let near = engine.service::<Room>("sums").unwrap();
    let room = Remote::connect(&home.client.to_string()).unwrap().service::<Room>("sums").unwrap();
    let mut receivers = Vec::from_iter((0..10_000).map(|_| join(&room)));
    let mut slow = join(&room).bytes_max(50);
    (0..5).for_each(|number| drop(room.call(partition(0), &Chat::Say(number))));
    assert!(receivers.iter_mut().all(|receiver| (0..5).all(|number| receiver.wait() == Ok(number))));
    assert!((1..10).contains(&connections(home.client.port())));
    let got = [(); 3].map(|()| slow.wait().map_err(|error| error.kind()));
    assert_eq!(got, [Ok(0), Ok(1), Err(ErrorKind::Overloaded)]);

    receivers.truncate(1);
    drop(join(&room));
    assert_eq!(members(&room), [receivers[0].address()]);
    assert!(
        command(&home, "service describe sums")
            .unwrap()
            .contains("partition 0: open; members 1; addresses 1")
    );
    let page: Value =
        serde_json::from_str(&http_get(home.admin, "/api/services?name=sums").unwrap().1).unwrap();
    assert_eq!(page["services"][0]["replicas"][0]["details"]["gauges"]["members"], 1.0, "{page}");
    drop((receivers, slow, room));
    wait_for("the last address to close", || members(&near).is_empty().then_some(()));

    drop(join(&near));
    let mut last = join(&near);
    drop(near.call(partition(0), &Chat::Say(7)));
    assert_eq!(last.wait(), Ok(7));
    engine.stop().unwrap();
    assert_eq!(last.wait().unwrap_err().kind(), ErrorKind::Stopped);
}

#[test]
fn the_waker_of_a_dropped_receiver_may_open_another() {
    struct Opener(ServiceHandle<Room>, mpsc::Sender<PushReceiver<u64>>);

    impl Wake for Opener {
        fn wake(self: Arc<Self>) {
            self.1.send(join(&self.0)).unwrap();
        }
    }

    let home = Home::new("service-waker");
    let engine = Engine::start(with_room::<1>(config(&home, ""))).unwrap();
    let room = engine.service::<Room>("sums").unwrap();
    let (mut first, (sender, opened)) = (join(&room), mpsc::channel());
    let waker = Waker::from(Arc::new(Opener(room.clone(), sender)));
    assert!(pin!(first.next()).poll(&mut Context::from_waker(&waker)).is_pending());
    std::thread::spawn(move || drop(first));
    let second = opened.recv_timeout(crate::node::PATIENCE).unwrap();
    assert_eq!(members(&room), [second.address()]);
}

#[test]
fn pushes_outlast_their_leader_and_the_addresses_of_its_node_die() {
    let three = Three::new("service-push-failover");
    let mut engines = Vec::from_iter((0..3).map(|at| three.launch_with(at, with_room::<1>)));
    three.settle();
    let leader = engines.remove(wait_for("a leader", || engines[0].leader("sums", 0)).0 as usize - 1);
    let [doomed, room] = [&leader, &engines[0]].map(|engine| engine.service::<Room>("sums").unwrap());
    let (_doomed, mut receiver) = (join(&doomed), join(&room));
    wait_for("both members", || (members(&room).len() == 2).then_some(()));
    let (stopping, mut said) = (std::thread::spawn(|| leader.stop().unwrap()), 0);
    while !stopping.is_finished() || said < 10 {
        drop(room.call(partition(0), &Chat::Say(said)));
        said += 1;
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!((0..said).all(|number| receiver.wait() == Ok(number)));
    wait_for("the dead address", || (members(&room) == [receiver.address()]).then_some(()));
}

/// Adds a room whose addresses never time out within a test.
fn with_patient_room(config: Config) -> Serving {
    config.service(Topic::new("sums").partitions(2), Room::<1, 3600>::default)
}

#[test]
fn a_restart_ends_the_addresses_in_a_snapshot_before_the_first_call_but_not_those_of_a_remote() {
    let home = Home::new("service-push-restart");
    let engine = Engine::start(with_patient_room(config(&home, ""))).unwrap();
    let room = engine.service::<Room>("sums").unwrap();
    let far = Remote::connect(&home.client.to_string()).unwrap().service::<Room>("sums").unwrap();
    let (_doomed, survivor) = (join(&room), join(&far));
    wait_for("both members", || (members(&room).len() == 2).then_some(()));
    snapshot_and_trim(&home, &engine);
    engine.stop().unwrap();

    let engine = Engine::start(with_patient_room(config(&home, ""))).unwrap();
    let room = engine.service::<Room>("sums").unwrap();
    let newcomer = join(&room);
    assert_eq!(BTreeSet::from_iter(members(&room)), [survivor.address(), newcomer.address()].into());
}

#[test]
fn the_addresses_of_a_restarted_node_die_without_a_call_from_it() {
    let three = Three::new("service-push-incarnation");
    let mut engines = Vec::from_iter((0..3).map(|at| three.launch_with(at, with_patient_room)));
    three.settle();
    for home in &three.homes {
        wait_for("feature level 13", || {
            let status: Value = serde_json::from_str(&http_get(home.admin, "/cluster").ok()?.1).ok()?;
            status["feature_level"].as_u64().filter(|level| *level >= 13)
        });
    }
    let [room, doomed] = [0, 2].map(|at| engines[at].service::<Room>("sums").unwrap());
    let (survivor, _doomed) = (join(&room), join(&doomed));
    wait_for("both members", || (members(&room).len() == 2).then_some(()));
    engines.remove(2).stop().unwrap();
    engines.push(three.launch_with(2, with_patient_room));
    wait_for("the dead address", || (members(&room) == [survivor.address()]).then_some(()));
}

#[test]
fn headers_and_tombstones_wait_in_a_snapshot_and_a_version_for_its_command() {
    let home = Home::new("service-emits");
    let engine = Engine::start(with_room::<1>(config(&home, ""))).unwrap();
    engine.service::<Room>("sums").unwrap().call(partition(0), &Chat::Emit).wait().unwrap();
    snapshot_and_trim(&home, &engine);
    engine.stop().unwrap();

    let engine = Engine::start(with_room::<2>(config(&home, ""))).unwrap();
    engine.create_topic(Topic::new("out").partitions(4)).wait().unwrap();
    let records = engine.consumer("out").from(Start::Earliest).open().unwrap().next().wait().unwrap();
    let read =
        Vec::from_iter(records.iter().map(|of| (of.partition(), of.value(), Vec::from_iter(of.headers()))));
    let headers = vec![(&b"one"[..], Some(&b"1"[..])), (b"two", Some(b""))];
    assert_eq!(read, [(2, Some(&b""[..]), headers), (2, None, Vec::new())]);

    let room = engine.service::<Room>("sums").unwrap();
    assert_eq!(room.call(partition(0), &Chat::Say(0)).wait(), Ok(1));
    wait_for("the upgrade", || command(&home, "service upgrade sums").ok());
    assert_eq!(room.call(partition(0), &Chat::Say(0)).wait(), Ok(2));
}
