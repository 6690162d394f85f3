//! Slow clients, framing, and the limits of connections.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use highwater::api::ProtocolLimits;
use highwater::{Error, ErrorKind, Protocol, Result, Session};

use super::{Script, Served, receive};
use crate::node::wait_for;

#[test]
fn a_session_that_waits_for_room_keeps_its_slow_client() {
    let push = async |session: Session| {
        let body = Bytes::from(vec![b' '; 256 << 10]);
        for number in 0..256 {
            session.room().await?;
            session.send_shared(number.to_string().as_bytes(), &body);
        }
        Ok(())
    };
    let served = Served::start("room", "kafka: {unsent_bytes_max: 1MiB}", Script(push));
    let client = served.connect();
    for number in 0..256 {
        if number < 20 {
            let unsent =
                wait_for("a full socket", || Some(served.metric("unsent_bytes")).filter(|bytes| *bytes > 0));
            assert!(unsent < 330 << 10, "{unsent}");
        }
        assert!(receive(&client).unwrap().starts_with(&format!("{number} ")));
    }
    assert_eq!(receive(&client), None);
}

#[test]
fn another_thread_sends_waits_and_hears_of_the_end() {
    let (sender, handles) = mpsc::channel();
    let hand_out = async move |session: Session| {
        sender.send(session.handle()).unwrap();
        session.next_frame().await;
        Ok(())
    };
    let served = Served::start("handle", "", Script(hand_out));
    let (client, handle) = (served.connect(), handles.recv().unwrap());
    handle.try_send("unasked".into()).unwrap();
    assert_eq!(receive(&client).unwrap(), "unasked");

    let large = Bytes::from(vec![b'x'; 1 << 20]);
    let taken = (0..1000).take_while(|_| handle.try_send(large.clone()).is_ok()).count();
    assert!(taken < 1000);
    let last = handle.send("last".into());
    (0..taken).for_each(|_| assert_eq!(receive(&client).unwrap().len(), large.len()));
    last.wait().unwrap();
    assert_eq!(receive(&client).unwrap(), "last");

    drop(client);
    wait_for("the end", || handle.is_closed().then_some(()));
    assert_eq!(handle.send(large).wait().unwrap_err().kind(), ErrorKind::Disconnected);
    let client = served.connect();
    handles.recv().unwrap().disconnect();
    assert_eq!(receive(&client), None);
}

/// Answers each line with its length.
#[derive(Clone)]
struct Lines(ProtocolLimits);

impl Protocol for Lines {
    const IS_RAW: bool = true;

    fn frame_len(bytes: &[u8]) -> Result<Option<usize>> {
        match bytes[0] {
            b'!' => Err(Error::other("no line begins so")),
            b'M' => Ok(Some(1 << 20)),
            _ => Ok(bytes.iter().position(|byte| *byte == b'\n').map(|at| at + 1)),
        }
    }

    fn connection_limits(&self) -> ProtocolLimits {
        self.0
    }

    async fn serve(&self, session: Session) -> Result<()> {
        while let Some(line) = session.next_frame().await {
            match &line[..] {
                b"fail\n" => return Err(Error::other("as asked")),
                b"hang\n" => std::future::pending().await,
                b"hurry\n" => session.keep_alive(Some(Duration::from_millis(20))),
                _ => session.send(format!("{} ", line.len()).as_bytes()),
            }
        }
        Ok(())
    }
}

fn rest(mut client: &TcpStream, sent: &str) -> String {
    client.write_all(sent.as_bytes()).unwrap();
    std::io::read_to_string(client).unwrap()
}

#[test]
fn frames_are_the_authors_and_each_limit_ends_its_connection() {
    let limits =
        ProtocolLimits::default().frame_bytes(20_000).connections(1).linger(Duration::from_millis(20));
    let served = Served::start("framing", "", Lines(limits));
    let mut client = served.connect();
    client.write_all(b"a\nb").unwrap();
    client.read_exact(&mut [0; 2]).unwrap();
    assert_eq!(rest(&served.connect(), ""), "", "it is one too many");
    assert_eq!(rest(&client, &format!("c\n{}\n\n!", "x".repeat(19_999))), "3 20000 1 ");
    for last in [&"x".repeat(20_000), "M", "fail\n", "hurry\n"] {
        assert_eq!(rest(&served.connect(), last), "");
    }
    let mut client = served.connect();
    client.write_all(b"hang\n").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(rest(&client, ""), "");
    let events = ["opened", "refused", "malformed", "failed", "timed_out", "connections"];
    assert_eq!(events.map(|event| served.metric(event)), [6, 1, 3, 1, 1, 0]);

    let served = Served::start("idle-protocol", "", Lines(limits.idle(Duration::from_millis(20))));
    assert_eq!(rest(&served.connect(), ""), "");
}

#[test]
fn large_frames_take_turns_for_the_memory() {
    let served = Served::start("large-frames", "memory_bytes: 64MiB", Lines(ProtocolLimits::default()));
    let frames = "M".repeat(3 << 20) + "!";
    std::thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| assert_eq!(rest(&served.connect(), &frames), "1048576 ".repeat(3)));
        }
    });
}
