//! Counts what one record costs the driver, the encoder and the journal on three replicas with TLS between them.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::super::driver::{ShardDriver, ShardDriverParts};
use super::super::files::{DescriptorBudget, DeviceHandle, JournalDir, PartitionsDir, SharedDevice};
use super::super::mail_router::{MailRouter, Mailboxes};
use super::super::ring::{KernelUse, Ring, RingWait, SleepMode};
use super::super::spin::{Spin, Spinner};
use super::echo::{NoFront, TempDir};
use super::peers::{adopted, pair};
use crate::ids::{ConnId, LeaderEpoch, Offset, PartitionId, PartitionIndex, ShardId, TopicId};
use crate::log::journal::{Journal, JournalConfig, JournalEvent, JournalStart, Urgency};
use crate::mail::ReadEnds;
use crate::reactor::clock;
use crate::reactor::handover::ToDriver;
use crate::reactor::lifecycle::ShardExit;
use crate::reactor::mailbox::{Doorbell, mailbox};
use crate::reactor::outside::Gate;
use crate::reactor::permits::{DescriptorPermits, DescriptorShares};
use crate::reactor::tls::{Tls, provider};
use crate::reactor::uring::LinkConfig;
use crate::shard::{ClientInput, Input, Machine, Output, PeerInput};
use crate::spares;
use crate::stream::{Ack, Encoder, FromFollower, FromLeader, Handle, Messages};
use crate::time::Instant;

const PARTITION: PartitionId = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };
const RECORD: [u8; 1024] = [7; 1024];
const ANSWER: &[u8] = b"done";

/// The path of a record without the rules of replication. The replica that has a client leads.
struct Replica {
    now: Instant,
    journal: Journal,
    is_recovered: bool,
    urgency: Urgency,
    client: Option<ConnId>,
    /// A record that waits until the journal is recovered, and the leader has both followers.
    record: Option<Bytes>,
    peers: Vec<(ConnId, Encoder)>,
    /// The flushes and acknowledgements that the record still needs.
    awaited: usize,
    outputs: VecDeque<Output<NoFront>>,
}

impl Replica {
    fn new(urgency: Urgency) -> Self {
        let config = JournalConfig { file_bytes: 8 << 20, ..JournalConfig::new(ShardId(0), 1) };
        Self {
            now: Instant::ZERO,
            journal: Journal::new(config, JournalStart::Begin),
            is_recovered: false,
            urgency,
            client: None,
            record: None,
            peers: Vec::new(),
            awaited: 0,
            outputs: VecDeque::new(),
        }
    }

    fn append(&mut self, batch: &[u8]) {
        assert!(batch[16..] == RECORD[16..], "only the offset and the epoch change");
        let appended =
            self.journal.append(self.now, PARTITION, Offset::ZERO, LeaderEpoch(0), batch, self.urgency);
        let batch = appended.unwrap().bytes;
        self.awaited = 1;
        for (conn, encoder) in self.peers.iter_mut().filter(|_| self.client.is_some()) {
            let ends = ReadEnds { high_watermark: Offset::ZERO, log_start: Offset::ZERO };
            let (handle, leader_epoch, batches) = (Handle(1), LeaderEpoch(0), batch.clone());
            encoder.from_leader(FromLeader::Records { handle, leader_epoch, ends, batches });
            self.outputs.push_back(Output::Send { conn: *conn, parts: encoder.take().unwrap() });
            self.awaited += 1;
        }
        if self.urgency == Urgency::Lazy {
            self.on_stored();
        }
    }

    fn on_stored(&mut self) {
        self.awaited -= 1;
        if self.awaited > 0 {
            return;
        }
        let (conn, parts) = if let Some(client) = self.client {
            (client, spares::list_of(Bytes::from_static(ANSWER)))
        } else {
            let ((leader, encoder), at) = (&mut self.peers[0], Offset::ZERO);
            let ack = Ack { handle: Handle(1), log_start: at, log_end: at, flushed_end: at };
            encoder.from_follower(FromFollower::Ack(ack));
            (*leader, encoder.take().unwrap())
        };
        self.outputs.push_back(Output::Send { conn, parts });
    }
}

impl Machine for Replica {
    type Front = NoFront;

    fn handle(&mut self, now: Instant, input: Input<NoFront>) {
        self.now = now;
        match input {
            Input::Client(ClientInput::Opened { conn, .. }) => self.client = Some(conn),
            Input::Client(ClientInput::Frame { frame, .. }) => self.record = Some(frame),
            Input::Peer(PeerInput::Opened { conn, .. }) => self.peers.push((conn, Encoder::default())),
            Input::Peer(PeerInput::Frame { .. }) if self.client.is_some() => self.on_stored(),
            Input::Peer(PeerInput::Frame { frame, .. }) => match Messages::new(&frame).next() {
                Some(Ok(FromLeader::Records { batches, .. })) => self.record = Some(batches),
                other => panic!("{other:?}"),
            },
            Input::Disk(event) => self.journal.handle(now, event),
            Input::Timeout => self.journal.handle_timeout(now),
            _ => {}
        }
        while let Some(event) = self.journal.poll_event() {
            match event {
                JournalEvent::Recovered(_) => self.is_recovered = true,
                // The barrier is flushed ahead of the first record.
                JournalEvent::Flushed { .. }
                    if self.urgency == Urgency::Sync && self.journal.stats().unflushed_bytes == 0 =>
                {
                    self.on_stored();
                }
                JournalEvent::Fatal(reason) => panic!("{reason}"),
                _ => {}
            }
        }
        let is_ready = self.is_recovered && (self.client.is_none() || self.peers.len() == 2);
        if let Some(record) = self.record.take_if(|_| is_ready) {
            self.append(&record);
        }
    }

    fn poll_output(&mut self) -> Option<Output<NoFront>> {
        self.outputs.pop_front().or_else(|| self.journal.poll_op(self.now).map(Output::Disk))
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.journal.poll_timeout()
    }
}

/// Returns the driver of a replica that has these connections.
fn driver(dir: &TempDir, urgency: Urgency, connections: Vec<ToDriver<NoFront>>) -> ShardDriver<Replica> {
    let doorbell = Arc::new(Doorbell::new().unwrap());
    let ring = Ring::uring(KernelUse::Newest, SleepMode::InRing, None, Arc::clone(&doorbell))
        .or_else(|_| Ring::epoll(KernelUse::Newest, None))
        .unwrap();
    let (to_shard, from_control) = mailbox(4, &doorbell);
    assert!(connections.into_iter().all(|connection| to_shard.push(connection).is_ok()));
    let mail = Mailboxes {
        to_shards: vec![None],
        from_shards: Vec::new(),
        to_control: mailbox(4, &doorbell).0,
        from_control,
        gate: Gate::new(&doorbell),
        doorbell: Arc::clone(&doorbell),
    };
    let permits = Arc::new(DescriptorPermits::new(DescriptorShares::of(1024, 1, 64), 1024));
    let parts = ShardDriverParts {
        shard: ShardId(0),
        mail_router: MailRouter::new(mail, vec![ring.fd()]),
        ring,
        link: LinkConfig::default(),
        descriptors: DescriptorBudget::new(64, Arc::clone(&permits)),
        permits,
        listeners: Vec::new(),
        journal: JournalDir::open(&dir.0.join("journal")).unwrap(),
        partitions: PartitionsDir::open(&dir.0.join("partitions"), 64).unwrap(),
        device_handle: DeviceHandle { device: Arc::new(SharedDevice::new(1)), doorbells: [doorbell].into() },
        spinner: Spinner::new(Spin::Micros(0), false),
    };
    ShardDriver::new(parts, Replica::new(urgency))
}

/// Returns a client's socket, and the connections of the leader and of its two followers.
fn connections() -> (UnixStream, [Vec<ToDriver<NoFront>>; 3]) {
    let own = rcgen::generate_simple_self_signed(["0.0.0.0".into()]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(own.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let mut client = client.unwrap().with_root_certificates(roots).with_no_client_auth();
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
    let server = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let mut server =
        server.unwrap().with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    (client.enable_secret_extraction, server.enable_secret_extraction) = (true, true);
    server.send_tls13_tickets = 0;
    let (client, server) = (Tls::Client(client.into()), Tls::Server(server.into()));

    let (ours, its) = UnixStream::pair().unwrap();
    let mut leader = vec![ToDriver::AdoptClient { socket: its.into(), tls: None }];
    let [first, second] = [pair(), pair()].map(|(dialed, accepted)| {
        leader.push(ToDriver::AdoptTls(adopted(accepted, false), server.clone()));
        vec![ToDriver::AdoptTls(adopted(dialed, true), client.clone())]
    });
    (ours, [leader, first, second])
}

fn send_record(mut client: &UnixStream) {
    let mut frame = [0; 4 + RECORD.len()];
    frame[..4].copy_from_slice(&(RECORD.len() as u32).to_be_bytes());
    frame[4..].copy_from_slice(&RECORD);
    client.write_all(&frame).unwrap();
}

/// Runs all three drivers on this thread, and lets their time stand still, so that nothing is done by the clock.
fn allocations_of(records: u64, urgency: Urgency) -> u64 {
    let (dirs, (mut client, all)) = ([(); 3].map(|()| TempDir::new()), connections());
    client.set_nonblocking(true).unwrap();
    // A failed test leaks the drivers, since the kernel may still use their memory.
    let drivers = Vec::from_iter(dirs.iter().zip(all).map(|(dir, its)| driver(dir, urgency, its)));
    let (mut drivers, now) = (std::mem::ManuallyDrop::new(drivers), clock::now());
    let mut replicate = || {
        send_record(&client);
        let deadline = clock::now() + Duration::from_secs(120);
        while client.read(&mut [0; ANSWER.len()]).is_err() {
            assert!(clock::now() < deadline, "no answer came");
            for driver in drivers.iter_mut() {
                assert_eq!(driver.turn(now), None);
                let is_idle = driver.wait(now) != RingWait::No;
                let pause = RingWait::AtMost(Duration::from_micros(50));
                driver.ring.enter(if is_idle { pause } else { RingWait::No });
            }
        }
    };
    (0..100).for_each(|_| replicate());
    let allocated = allocation_counter::measure(|| (0..records).for_each(|_| replicate()));
    for mut driver in std::mem::ManuallyDrop::into_inner(drivers) {
        if !driver.finish(ShardExit::Stopped, drop) {
            std::mem::forget(driver);
        }
    }
    allocated.count_total
}

#[test]
fn a_record_allocates_nothing() {
    const RECORDS: u64 = 500;
    for urgency in [Urgency::Sync, Urgency::Lazy] {
        // New blocks and files of the journals take some dozens. One allocation on one replica would add `RECORDS`.
        let allocations = allocations_of(RECORDS, urgency);
        println!("{urgency:?}: {allocations} allocations for {RECORDS} records");
        assert!(allocations < RECORDS);
    }
}
