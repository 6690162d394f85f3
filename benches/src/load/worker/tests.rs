//! Tests the worker against servers that stall, hang up or never answer.

use super::*;
use crate::floor::echo::EchoWire;
use crate::load::SECOND;
use crate::load::recorder::{IntervalStats, LatencyKind, RunPhase, WorkerReport};
use crate::load::schedule::OpenLoopSchedule;
use crate::load::steering::{RunSteering, SteeredPartition};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

const MESSAGE_BYTES: usize = 16;
const STALL: Duration = Duration::from_millis(300);

/// Starts an echo server that injects two faults:
/// - Every connection stalls once, after `stall_after` messages.
/// - The first connection to reach `hang_up_after` messages is closed. This happens only once per server.
fn server(stall_after: u64, hang_up_after: u64) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let hung_up = Arc::new(AtomicBool::new(false));
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let hung_up = hung_up.clone();
            std::thread::spawn(move || {
                let mut message = [0; MESSAGE_BYTES];
                let mut count = 0;
                while stream.read_exact(&mut message).is_ok() && stream.write_all(&message).is_ok() {
                    count += 1;
                    if count == stall_after {
                        std::thread::sleep(STALL);
                    }
                    if count == hang_up_after && !hung_up.swap(true, Ordering::Relaxed) {
                        return;
                    }
                }
            });
        }
    });
    address
}

struct Case {
    pace: LoadPacing,
    connections: usize,
    in_flight: usize,
    duration_ms: u64,
    quota: Option<u64>,
}

fn run(address: std::net::SocketAddr, case: &Case) -> IntervalStats {
    run_steered(address, case, None)
}

fn run_steered(
    address: std::net::SocketAddr,
    case: &Case,
    steering: Option<&Arc<RunSteering>>,
) -> IntervalStats {
    let end_ns = if case.quota.is_some() { u64::MAX } else { case.duration_ms * 1_000_000 };
    let window = MeasuredWindow { start_ns: 0, end_ns };
    let plan = WorkerPlan {
        clock: RunClock::start(),
        window,
        drain_ns: 20 * SECOND,
        timeout_ns: 30 * SECOND,
        pace: case.pace,
        quota: case.quota,
        records_max: None,
        records_per_request: 1,
        bytes_per_request: MESSAGE_BYTES as u64,
        consume_target: None,
        abort: Arc::default(),
        spin_ns: 0,
    };
    let conn = |index| {
        let wire = EchoWire { address, message: vec![1; MESSAGE_BYTES].into() };
        let stream = TcpStream::connect(address).unwrap();
        let mut conn = LoadConnection::new(index, wire, stream, case.in_flight, 4096);
        conn.steered = steering.cloned().map(|run| SteeredPartition { run, partition: index, reader: None });
        conn
    };
    let conns = (0..case.connections).map(conn).collect();
    let (notes, seen) = channel();
    LoadWorker::new(plan, conns, IntervalRecorder::new(0, LatencyKind::Answers, window, notes))
        .run(case.in_flight);
    let mut total = IntervalStats::empty(LatencyKind::Answers, RunPhase::Measured, 0, 0);
    for note in seen.iter() {
        match note {
            WorkerReport::Interval { interval, .. } => total.add(&interval),
            WorkerReport::Finished { result, .. } => result.unwrap(),
        }
    }
    total
}

fn slower_than(interval: &IntervalStats, limit: Duration) -> u64 {
    let all = interval.latencies.len();
    all - interval.latencies.count_between(0, limit.as_nanos() as u64)
}

#[test]
fn a_stalled_server_shows_in_every_request_that_was_due_meanwhile() {
    // At 1000 requests a second, a stall of 300 ms delays all requests that are due in its first 250 ms by
    // at least 50 ms, whether or not they could be sent. A slow machine does not fail this test, because it
    // only makes requests later.
    let address = server(200, u64::MAX);
    let pace = LoadPacing::Open(OpenLoopSchedule::new(1000.0, 1, 1, 0));
    let case = Case { pace, connections: 1, in_flight: 1, duration_ms: 1000, quota: None };
    let total = run(address, &case);
    assert_eq!(total.latencies.len(), 1000, "every request of the schedule has a latency");
    assert_eq!(total.requests, 1000);
    let slow = slower_than(&total, Duration::from_millis(50));
    assert!(slow >= 240, "only {slow} requests felt the stall");
    assert!(total.latencies.max() >= STALL.as_nanos() as u64 * 95 / 100);
}

#[test]
fn a_steered_open_loop_gives_up_its_backlog() {
    let pace = LoadPacing::Open(OpenLoopSchedule::new(1000.0, 1, 1, 0));
    let case = Case { pace, connections: 1, in_flight: 1, duration_ms: 100, quota: None };
    // The second answer comes after the stall, when it is too late for a third request.
    let steering = RunSteering::new(1, 1, 100, STALL.as_nanos() as u64 / 2);
    let total = run_steered(server(1, u64::MAX), &case, Some(&steering));
    assert!(total.troubles.unanswered >= 98, "{}", total.troubles.unanswered);
}

#[test]
fn a_closed_loop_sees_the_stall_once_per_request_in_flight() {
    let total = run(
        server(50, u64::MAX),
        &Case { pace: LoadPacing::Closed, connections: 1, in_flight: 1, duration_ms: 0, quota: Some(200) },
    );
    assert_eq!((total.requests, total.latencies.len()), (200, 200));
    assert!(slower_than(&total, STALL * 9 / 10) >= 1);
}

#[test]
fn requests_on_a_lost_connection_are_sent_again_and_none_is_lost() {
    // However the connections share the 500 requests, one of them answers at least 100, so the server hangs up once.
    for (connections, in_flight) in [(1, 1), (1, 8), (3, 4)] {
        let case =
            Case { pace: LoadPacing::Closed, connections, in_flight, duration_ms: 0, quota: Some(500) };
        let total = run(server(u64::MAX, 100), &case);
        assert_eq!(total.requests, 500, "{connections} connections");
        assert_eq!(total.troubles.connections_lost, 1);
        assert!(total.troubles.failed == 0 && total.troubles.unanswered == 0);
    }
}

#[test]
fn what_is_never_answered_is_counted_with_its_age() {
    // The kernel accepts connections to this listener, but nothing answers on them.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let window = MeasuredWindow { start_ns: 0, end_ns: 100_000_000 };
    let (notes, seen) = channel();
    let plan = WorkerPlan {
        clock: RunClock::start(),
        window,
        drain_ns: 100_000_000,
        timeout_ns: 30 * SECOND,
        pace: LoadPacing::Open(OpenLoopSchedule::new(1000.0, 1, 1, 0)),
        quota: None,
        records_max: None,
        records_per_request: 1,
        bytes_per_request: 1,
        consume_target: None,
        abort: Arc::default(),
        spin_ns: 0,
    };
    let wire = EchoWire { address, message: vec![1; MESSAGE_BYTES].into() };
    let conn = LoadConnection::new(0, wire, TcpStream::connect(address).unwrap(), 4, 4096);
    LoadWorker::new(plan, vec![conn], IntervalRecorder::new(0, LatencyKind::Answers, window, notes)).run(4);
    let mut total = IntervalStats::empty(LatencyKind::Answers, RunPhase::Measured, 0, 0);
    for note in seen.iter() {
        if let WorkerReport::Interval { interval, .. } = note {
            total.add(&interval);
        }
    }
    assert_eq!((total.requests, total.troubles.unanswered, total.latencies.len()), (0, 100, 100));
    assert!(total.latencies.min() >= 99_000_000, "each waited for at least the drain time");
}
