//! The `tls-cost` command measures the latency that TLS adds, with one record in flight.
//!
//! On a shared machine, the TLS overhead is smaller than the latency noise, so separate runs cannot show the overhead.
//! The command therefore alternates quickly between a TLS connection and a plain connection.
//!
//! The output has two rows per connection:
//! - The first row is the latency that a producer sees.
//! - The second row, "on the wire", excludes the client's own encryption. It measures from sending the encrypted
//!   request to receiving the answer's first byte.

use std::io::{IoSlice, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};

use crate::cli::TlsCostArgs;
use crate::floor::FloorRow;
use crate::kafka::batch;
use crate::kafka::produce::{self, ProduceSpec};
use crate::kafka::{error_name, whole_frame};
use crate::load::recorder::latency_histogram;
use crate::run::{PreparedTopic, prepare};
use crate::socket::BrokerSocket;

const RECORD_BYTES: usize = 1024;
const REQUESTS_PER_TURN: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(30);

pub fn measure(args: &TlsCostArgs) -> Result<Vec<FloorRow>> {
    let PreparedTopic { directory, leaders, .. } = prepare(&args.target)?;
    let (&partition, &leader) = leaders.first_key_value().context("the topic has no partition")?;
    let timestamp_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as i64;
    let spec = ProduceSpec {
        version: directory.connect()?.version(produce::API_KEY, produce::VERSIONS, "Produce")?,
        client_id: directory.client_id,
        topic: directory.topic,
        acks: -1,
        timeout_ms: TIMEOUT.as_millis() as i32,
    };
    let request = spec.request(partition, &batch::random(1, RECORD_BYTES, timestamp_ms));
    let plain = TcpStream::connect(args.plain).with_context(|| format!("--plain {}", args.plain))?;
    plain.set_nodelay(true)?;
    plain.set_read_timeout(Some(TIMEOUT))?;
    let sockets = [("plain", plain.into()), ("TLS", BrokerSocket::connect(leader, TIMEOUT)?)];
    let mut sides = sockets.map(|(name, socket)| (name, socket, [latency_histogram(), latency_histogram()]));
    let began = Instant::now();
    while began.elapsed() < args.duration {
        for (name, socket, latencies) in &mut sides {
            for _ in 0..REQUESTS_PER_TURN {
                let times = call(socket, &request).with_context(|| format!("the {name} connection"))?;
                for (latencies, time) in latencies.iter_mut().zip(times) {
                    latencies.saturating_record(time.as_nanos() as u64);
                }
            }
        }
    }
    let rows = ["", ", on the wire"].into_iter().enumerate().flat_map(|(at, span)| {
        sides.iter().map(move |(name, _, latencies)| {
            let rate = 1e9 / latencies[at].mean();
            FloorRow::new(format!("{name}{span}"), rate, rate * RECORD_BYTES as f64)
                .with_latency(&latencies[at])
        })
    });
    Ok(rows.collect())
}

/// Sends the request and reads its answer. Returns the total time, and the time from sending the encrypted request
/// until the answer's first byte.
fn call(socket: &mut BrokerSocket, request: &[u8]) -> Result<[Duration; 2]> {
    let began = Instant::now();
    socket.encrypt(&[IoSlice::new(request)])?;
    let sent = Instant::now();
    socket.write_all(request)?;
    socket.tcp.peek(&mut [0])?;
    let on_the_wire = sent.elapsed();
    let (mut answer, mut len) = ([0; 1024], 0);
    while whole_frame(&answer[..len])?.is_none() {
        let more = socket.read(&mut answer[len..])?;
        ensure!(more > 0, "the broker gave no whole answer");
        len += more;
    }
    let code = produce::error_code(0, &answer[..len])?;
    ensure!(code == 0, "the record was refused with {}", error_name(code));
    Ok([began.elapsed(), on_the_wire])
}
