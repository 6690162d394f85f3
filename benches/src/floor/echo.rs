//! Benchmarks a bare tokio `current_thread` echo server, as a baseline for a broker's cost per message.
//!
//! The server runs in its own process. The client is the same as for brokers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{FloorRow, PeerProcess, listen};
use crate::cli::EchoShape;
use crate::cpu::CpuReading;
use crate::load::connection::LoadConnection;
use crate::load::recorder::{
    IntervalRecorder, IntervalStats, LatencyKind, MeasuredWindow, RunPhase, WorkerReport,
};
use crate::load::schedule::LoadPacing;
use crate::load::worker::{LoadWorker, WorkerPlan};
use crate::load::{
    BatchArrival, LoadWire, LoadWireError, ParsedReply, ReplyStatus, RequestBuffer, RequestTicket, RunClock,
};
use crate::units::size;

const WARMUP: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The protocol of the echo server: an answer is as long as its request.
pub struct EchoWire {
    pub address: SocketAddr,
    pub message: Arc<[u8]>,
}

impl LoadWire for EchoWire {
    fn encode(&mut self, _: &mut RequestTicket, out: &mut RequestBuffer) {
        out.push(&[], &self.message);
    }

    fn decode(
        &mut self,
        _: &RequestTicket,
        bytes: &[u8],
        _: &mut Vec<BatchArrival>,
    ) -> Result<Option<ParsedReply>, LoadWireError> {
        let consumed = self.message.len();
        let reply = ParsedReply { consumed, records: 1, bytes: consumed as u64, answer: ReplyStatus::Done };
        Ok((bytes.len() >= consumed).then_some(reply))
    }

    fn locate(&mut self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

struct EchoFloorCase {
    name: String,
    bytes: usize,
    connections: usize,
    in_flight: usize,
}

fn shape_of(shape: EchoShape, window: usize, bytes: Option<usize>) -> EchoFloorCase {
    let (default_bytes, connections, in_flight) = match shape {
        EchoShape::PingPong => (100, 1, 1),
        EchoShape::Pipelined => (100, 1, window),
        EchoShape::Pipelined1k => (1024, 1, window),
        EchoShape::Conns64 => (100, 64, 1),
    };
    let bytes = bytes.unwrap_or(default_bytes);
    let what = match (connections, in_flight) {
        (1, 1) => "ping-pong".to_owned(),
        (1, n) => format!("{n} in flight"),
        (n, _) => format!("{n} connections"),
    };
    EchoFloorCase {
        name: format!("tokio echo, {what}, {}", size(bytes as u64)),
        bytes,
        connections,
        in_flight,
    }
}

pub fn measure(
    shape: EchoShape,
    window: usize,
    bytes: Option<usize>,
    duration: Duration,
) -> Result<FloorRow> {
    let shape = shape_of(shape, window, bytes);
    if !(1..=MESSAGE_BYTES_MAX).contains(&shape.bytes) || shape.in_flight == 0 {
        bail!("messages must be 1 to {MESSAGE_BYTES_MAX} bytes, and --window at least 1");
    }
    let peer = PeerProcess::start(&["echo".into()])?;
    let message: Arc<[u8]> = vec![0x5A; shape.bytes].into();
    let mut conns = Vec::new();
    for index in 0..shape.connections {
        let wire = EchoWire { address: peer.address, message: Arc::clone(&message) };
        conns.push(LoadConnection::new(
            index,
            wire,
            peer.connect()?,
            shape.in_flight,
            READ_BYTES.max(shape.bytes * 2),
        ));
    }
    let start_ns = WARMUP.as_nanos() as u64;
    let window = MeasuredWindow { start_ns, end_ns: start_ns + duration.as_nanos() as u64 };
    let plan = WorkerPlan {
        clock: RunClock::start(),
        window,
        drain_ns: 1_000_000_000,
        timeout_ns: 30_000_000_000,
        pace: LoadPacing::Closed,
        quota: None,
        records_max: None,
        records_per_request: 1,
        bytes_per_request: shape.bytes as u64,
        consume_target: None,
        abort: Arc::default(),
        spin_ns: 0,
    };
    let clock = plan.clock;
    let (notes, seen) = channel();
    let worker = LoadWorker::new(plan, conns, IntervalRecorder::new(0, LatencyKind::Answers, window, notes));
    let thread = std::thread::spawn(move || worker.run(shape.in_flight));
    std::thread::sleep(Duration::from_nanos(start_ns.saturating_sub(clock.now())));
    let before = CpuReading::of(peer.pid())?;
    let begin_ns = clock.now();
    std::thread::sleep(Duration::from_nanos(window.end_ns.saturating_sub(clock.now())));
    let after = CpuReading::of(peer.pid())?;
    let end_ns = clock.now();
    let mut total = IntervalStats::empty(LatencyKind::Answers, RunPhase::Measured, 0, 0);
    for note in seen.iter() {
        match note {
            WorkerReport::Interval { interval, .. } if interval.phase == RunPhase::Measured => {
                total.add(&interval)
            }
            WorkerReport::Finished { result: Err(reason), .. } => bail!("the echo run stopped: {reason}"),
            _ => {}
        }
    }
    thread.join().expect("the worker thread panicked");
    let rate = total.requests as f64 / duration.as_secs_f64();
    let watched_seconds = (end_ns - begin_ns) as f64 / 1e9;
    let mut row = FloorRow::new(shape.name, rate, rate * shape.bytes as f64).with_latency(&total.latencies);
    row.server_cpu_us = Some(after.since(&before) as f64 / 1e3 / (rate * watched_seconds).max(1.0));
    Ok(row)
}

/// Runs the echo server in the peer process until it is killed.
pub fn serve() -> Result<()> {
    let listener = listen()?;
    listener.set_nonblocking(true)?;
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().context("the tokio runtime")?;
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        loop {
            let (stream, _) = listener.accept().await?;
            stream.set_nodelay(true)?;
            tokio::spawn(echo(stream));
        }
    })
}

async fn echo(mut stream: tokio::net::TcpStream) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let read = stream.read(&mut buffer).await?;
        if read == 0 {
            return Ok(());
        }
        stream.write_all(&buffer[..read]).await?;
    }
}
