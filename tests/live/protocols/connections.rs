//! What a protocol can rely on with `frame` and `send` alone.

use std::cell::RefCell;
use std::net::Shutdown;
use std::time::Duration;

use highwater::api::ProtocolLimits;
use highwater::{Protocol, Record, Result, Session, Start};

use super::{Script, Served, receive, send};

async fn append(session: Session) -> Result<()> {
    let producer = session.producer("t")?.open()?;
    loop {
        let at = producer.publish(Record::new(&session.frame().await).partition(0)).await?;
        session.send(at.offset.to_string().as_bytes());
    }
}

#[test]
fn every_frame_before_a_half_close_is_answered() {
    let served = Served::start("half-close", "", Script(append));
    let client = served.connect();
    (0..50).for_each(|_| send(&client, "x"));
    client.shutdown(Shutdown::Write).unwrap();
    let answers = Vec::from_iter(std::iter::from_fn(|| receive(&client)));
    assert_eq!(answers, Vec::from_iter((0..50).map(|offset| offset.to_string())));
}

#[test]
fn every_frame_of_a_client_that_has_gone_is_handled() {
    let served = Served::start("hang-up", "", Script(append));
    let mut client = served.connect();
    std::io::Write::write_all(&mut client, &b"\0\0\0\x01x".repeat(50)).unwrap();
    drop(client);
    let mut consumer = served.engine.consumer("t").from(Start::Earliest).open().unwrap();
    while consumer.next().wait_for(crate::node::PATIENCE).unwrap().unwrap().next_offset() < 50 {}
}

#[test]
fn a_send_to_another_connection_of_the_core_goes_out_at_once() {
    thread_local!(static ALL: RefCell<Vec<Session>> = RefCell::default());
    let chat = async |session: Session| {
        ALL.with_borrow_mut(|all| all.push(session.clone()));
        loop {
            let frame = session.frame().await;
            ALL.with_borrow(|all| all.iter().for_each(|other| other.send(&frame)));
        }
    };
    let served = Served::start("neighbour", "", Script(chat));
    let silent = served.connect();
    send(&silent, "here");
    assert_eq!(receive(&silent).unwrap(), "here");
    let speaker = served.connect();
    send(&speaker, "news");
    assert_eq!(receive(&silent).unwrap(), "news");
}

#[test]
fn blocking_on_a_core_is_refused_by_name() {
    let block = async |session: Session| {
        let refusal = session.producer("t")?.open()?.publish(Record::new("x")).wait().unwrap_err();
        session.send(refusal.to_string().as_bytes());
        Ok(())
    };
    let served = Served::start("blocking", "", Script(block));
    assert!(receive(&served.connect()).unwrap().contains("use `.await`"));
}

#[test]
fn a_farewell_lets_a_session_finish_before_its_node_stops() {
    #[derive(Clone)]
    struct Parting;

    impl Protocol for Parting {
        fn connection_limits(&self) -> ProtocolLimits {
            ProtocolLimits::default().farewell(Duration::from_secs(120))
        }

        async fn serve(&self, session: Session) -> Result<()> {
            session.send(b"hello");
            while session.next_frame().await.is_some() {}
            let placed = session.producer("t")?.open()?.publish(Record::new("last")).await?;
            session.send(format!("stored at {}", placed.offset).as_bytes());
            Ok(())
        }
    }

    let Served { engine, home: _home } = Served::start("farewell", "", Parting);
    let client = std::net::TcpStream::connect(engine.addresses().protocols[0]).unwrap();
    assert_eq!(receive(&client).unwrap(), "hello");
    engine.stop().unwrap();
    assert_eq!([receive(&client), receive(&client)], [Some("stored at 0".into()), None]);
}
