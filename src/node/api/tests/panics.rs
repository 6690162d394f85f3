//! Tests that a panic in the program's code on a shard ends the node, and leaves nothing of it behind.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::channel;

use bytes::Bytes;
use highwater_shards::front::{Cx, Front};
use highwater_shards::mail::{Answer, Token};

use super::*;
use crate::config::{HostPort, Mode, Secret};
use crate::metadata::image::Image;

/// Runs each call on its core, and never answers.
#[derive(Default)]
pub(super) struct Runner(Vec<Caller<()>>);

impl Resident for Runner {
    type Call = Box<dyn FnOnce() + Send>;
    type Answer = ();

    fn call(&mut self, _: &mut Core<'_>, _: &Partition, call: Self::Call, caller: Caller<()>) {
        self.0.push(caller);
        call();
    }
}

/// Panics when a client connects, or else at the client's first bytes.
struct Fragile {
    at_connect: bool,
}

impl Front for Fragile {
    type Session = ();
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;

    fn is_raw(&self, _: u8) -> bool {
        assert!(!self.at_connect, "planted");
        true
    }
    fn open(&mut self, _: &mut Cx<'_, Self>, _: SocketAddr) {}
    fn on_frame(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Bytes) {
        panic!("planted");
    }
    fn on_answer(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, _: Answer) {}
    fn on_reply(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, _: Reply) {}
    fn on_timeout(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token) {}
    fn on_closed(&mut self, _: &mut Cx<'_, Self>, (): &mut ()) {}
    fn in_flight(&self, (): &()) -> usize {
        0
    }
}

/// Returns the settings of a cluster of one node, all of whose ports are fixed.
fn with_fixed_ports(name: &str) -> Config {
    let folder = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
    let mut config = builder(&folder).load().unwrap().config;
    let peers = free_address();
    config.admin.addr = Some(free_address().parse().unwrap());
    config.cluster.mode = Mode::Cluster;
    config.cluster.cluster_addr = peers.parse().unwrap();
    config.cluster.seeds = vec![HostPort::parse(&peers).unwrap()];
    config.security.cluster_secret = Secret::new(b"a secret of the unit tests");
    config
}

#[test]
fn a_panic_of_a_resident_fails_all_calls_and_the_node_can_start_again() {
    let config = with_fixed_ports("resident-panics");
    let refused = Engine::start(config.clone().resident(|_| -> Runner { panic!("planted") })).unwrap_err();
    assert!(refused.message.contains("panicked"), "{refused}");

    let engine = Engine::start(config.clone().resident(|_| Runner::default())).expect("the node starts");
    engine.create_topic(Topic::new("t").partitions(1)).wait().expect("a new topic");
    engine.producer("t").open().unwrap().publish(Record::new("kept")).wait().unwrap();
    let calls = engine.resident::<Runner>().unwrap();
    let ((has_begun, begun), (release, released)) = (channel(), channel());
    let kept = calls.call("t", 0, Box::new(|| ()));
    let fatal = move || {
        has_begun.send(()).unwrap();
        released.recv().unwrap();
        panic!("planted");
    };
    let fatal = calls.call("t", 0, Box::new(fatal));
    begun.recv().unwrap();
    let queued = calls.call("t", 0, Box::new(|| ()));
    release.send(()).unwrap();
    let errors =
        [kept, fatal, queued].map(|mut call| call.wait_for(CHANGE_TIMEOUT).expect("it ends").unwrap_err());
    assert_eq!(
        errors.each_ref().map(Error::outcome),
        [Outcome::Unknown, Outcome::Unknown, Outcome::NotWritten]
    );
    assert_eq!(errors[2].kind(), ErrorKind::Stopped);

    // The program still has the engine that has ended.
    block_on(engine.ended());
    let again = Engine::start(config.clone()).expect("ports and files are free");
    assert!(matches!(engine.stop(), Err(NodeError::ShardPanicked { .. })));
    let mut consumer = again.consumer("t").from(Start::Earliest).open().unwrap();
    assert_eq!(consumer.next().wait().unwrap().iter().next().unwrap().value(), Some(&b"kept"[..]));
    drop(again);
    std::fs::remove_dir_all(&config.storage.data_dir).expect("the folder is free");
}

#[test]
fn a_panic_of_a_front_closes_its_connections_and_the_node_can_start_again() {
    let (config, address) = (with_fixed_ports("front-panics"), free_address().parse().unwrap());
    for at_connect in [false, true, false] {
        let serving = config.clone().serve(address, move |_| Fragile { at_connect });
        let engine = Engine::start(serving).expect("ports and files are free");
        // The node may reset the connection before either call returns.
        let client =
            TcpStream::connect(address).and_then(|mut client| client.write_all(b"x").map(|()| client));
        block_on(engine.ended());
        assert!(matches!(engine.stop(), Err(NodeError::ShardPanicked { .. })));
        assert!(TcpStream::connect(address).is_err(), "nobody listens");
        assert_eq!(client.and_then(|mut client| client.read(&mut [0])).unwrap_or(0), 0, "it is closed");
    }
    std::fs::remove_dir_all(&config.storage.data_dir).expect("the folder is free");
}
