//! Tests of a protocol that a program writes as a `Front`.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::front::{Cx, Front};
use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Acks, Answer, Op, Token};
use highwater_shards::reactor::clock::wall_ms;

use super::*;
use crate::metadata::image::Image;

/// Appends each line to the topic "lines", and answers with its offset.
struct Lines;

#[derive(Default)]
struct Session {
    /// The bytes received after the last complete line.
    rest: Vec<u8>,
    open: usize,
    offsets: VecDeque<u64>,
}

impl Front for Lines {
    type Session = Session;
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;

    fn is_raw(&self, _: u8) -> bool {
        true
    }

    fn open(&mut self, cx: &mut Cx<'_, Self>, _: SocketAddr) -> Session {
        cx.send(vec![Bytes::from_static(b"welcome\n")]);
        Session::default()
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, received: Bytes) {
        session.rest.extend_from_slice(&received);
        while let Some(end) = session.rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = session.rest.drain(..=end).collect();
            let mut batch = BatchWriter::default();
            batch.push(wall_ms(), None, Some(&line[..end]), &[]);
            let partition = cx.view.topic("lines").expect("it was created").partition_id(PartitionIndex(0));
            let shard = cx.view.local_shard(partition).expect("this node leads it");
            let records = batch.finish(Attributes::default(), None);
            let deadline = cx.now + Duration::from_secs(60);
            session.open += 1;
            cx.submit(shard, partition, Token(0), Op::Append { acks: Acks::All, deadline, records });
        }
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, _: Token, answer: Answer) {
        let Answer::Appended(Ok(at)) = answer else { panic!("{answer:?}") };
        session.open -= 1;
        session.offsets.push_back(at.base_offset.0);
        cx.send(vec![format!("{}\n", at.base_offset.0).into()]);
    }

    fn on_reply(&mut self, _: &mut Cx<'_, Self>, _: &mut Session, _: Token, _: Reply) {}
    fn on_timeout(&mut self, _: &mut Cx<'_, Self>, _: &mut Session, _: Token) {}
    fn on_closed(&mut self, _: &mut Cx<'_, Self>, _: &mut Session) {}

    fn in_flight(&self, session: &Session) -> usize {
        session.open
    }
}

#[test]
fn a_whole_node_serves_protocols_of_the_program_beside_kafka() {
    let folder = std::env::temp_dir().join(format!("highwater-serving-{}", std::process::id()));
    let mut config = Config::new(&folder);
    config.cores.shard_count = Some(2);
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let engine = Engine::start(config.serve(any, |_| Lines).serve(any, |_| Lines)).expect("the node starts");
    engine.create_topic(Topic::new("lines").partitions(1)).wait().expect("a new topic");
    let addresses = engine.addresses();
    let ports: std::collections::BTreeSet<u16> =
        addresses.protocols.iter().chain(&addresses.clients).map(SocketAddr::port).collect();
    assert_eq!(ports.len(), 3, "{addresses:?}");
    for (at, first) in engine.addresses().protocols.iter().zip([0, 100]) {
        let mut client = TcpStream::connect(at).expect("the protocol is served");
        let mut answers = BufReader::new(client.try_clone().unwrap()).lines().map(Result::unwrap);
        assert_eq!(answers.next().as_deref(), Some("welcome"));
        // Lines come in pieces of any size.
        let lines: String = (first..first + 100).map(|n| format!("line {n}\n")).collect();
        for piece in lines.as_bytes().chunks(37) {
            client.write_all(piece).unwrap();
        }
        for n in first..first + 100 {
            assert_eq!(answers.next(), Some(n.to_string()));
        }
    }
    let mut consumer = engine.consumer("lines").from(Start::Earliest).open().unwrap();
    let mut seen = Vec::new();
    while seen.len() < 200 {
        let records = consumer.next().wait().unwrap();
        seen.extend(
            records.iter().map(|record| String::from_utf8(record.value().unwrap().to_vec()).unwrap()),
        );
    }
    assert!(seen.iter().enumerate().all(|(n, value)| *value == format!("line {n}")), "{seen:?}");
    engine.stop().expect("a clean end");
    std::fs::remove_dir_all(&folder).unwrap();
}
