//! Measures the least that replication can cost: processes that receive a message, check its CRC, forward it, and write
//! it with direct I/O. They have blocking sockets and no protocol, and one message is in flight.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::disk::{ALIGNMENT, write_whole};
use super::{FloorRow, PeerProcess, listen};
use crate::cli::ReplicaShape;
use crate::cpu::CpuReading;
use crate::load::recorder::latency_histogram;
use crate::units::size;

const WARMUP: Duration = Duration::from_millis(300);
const FILE_BYTES: usize = 64 << 20;
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Unflushed messages are written once they add up to this, and flushed once for each file's worth.
const WRITE_BYTES: usize = 256 << 10;
const RECORD_BYTES: usize = 16 << 10;
const TAG_BYTES: usize = 16;

impl ReplicaShape {
    fn start(&self, followers: &[PeerProcess], is_follower: bool) -> Result<PeerProcess> {
        let dir = self.dir.to_str().context("--dir is not UTF-8")?;
        let mut words = vec!["replica".to_owned(), format!("--dir={dir}"), format!("--size={}", self.size)];
        let flags = [(self.cipher, "--cipher"), (self.fsync, "--fsync"), (is_follower, "--follows")];
        words.extend(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| (*flag).to_owned()));
        words.extend(followers.iter().map(|follower| follower.address.to_string()));
        PeerProcess::start(&words)
    }
}

pub fn measure(shape: &ReplicaShape, replicas: u8, duration: Duration) -> Result<FloorRow> {
    ensure!((4..=MESSAGE_BYTES_MAX).contains(&shape.size), "--size must be 4 to {MESSAGE_BYTES_MAX} bytes");
    ensure!(replicas > 1 || !shape.cipher, "--cipher needs two replicas or more");
    ensure!(shape.dir.is_dir(), "{} is no folder", shape.dir.display());
    let mut peers = (1..replicas).map(|_| shape.start(&[], true)).collect::<Result<Vec<_>>>()?;
    let leader = shape.start(&peers, false)?;
    let mut stream = leader.connect()?;
    peers.push(leader);
    let mut message = vec![0x5A; shape.size - 4];
    message.extend(crc_fast::crc32_iscsi(&message).to_be_bytes());
    let mut run = |length: Duration| -> Result<_> {
        let (mut latencies, begin) = (latency_histogram(), Instant::now());
        while latencies.is_empty() || begin.elapsed() < length {
            let start = Instant::now();
            stream
                .write_all(&message)
                .and_then(|()| stream.read_exact(&mut [0]))
                .context("a replica went away")?;
            latencies.saturating_record(start.elapsed().as_nanos() as u64);
        }
        Ok((latencies, begin.elapsed()))
    };
    let cpu = || peers.iter().map(|peer| CpuReading::of(peer.pid())).collect::<Result<Vec<_>, _>>();
    run(WARMUP)?;
    let before = cpu()?;
    let (latencies, elapsed) = run(duration)?;
    let cpu_ns: u64 = cpu()?.iter().zip(&before).map(|(after, before)| after.since(before)).sum();
    let rate = latencies.len() as f64 / elapsed.as_secs_f64();
    let ways = [(shape.cipher, ", encrypted"), (shape.fsync, ", flushed")];
    let how: String = ways.iter().filter(|(is_set, _)| *is_set).map(|(_, words)| *words).collect();
    let name = format!("{replicas} x {}{how}", size(shape.size as u64));
    let mut row = FloorRow::new(name, rate, rate * shape.size as f64).with_latency(&latencies);
    row.server_cpu_us = Some(cpu_ns as f64 / 1e3 / latencies.len() as f64);
    Ok(row)
}

/// Seals and opens messages. Both ends count their records for the nonce, and the key protects nothing.
struct RecordCipher {
    key: LessSafeKey,
    records: u128,
}

impl RecordCipher {
    fn new() -> Self {
        let key = UnboundKey::new(&AES_128_GCM, &[0; 16]).expect("the key has the cipher's length");
        Self { key: LessSafeKey::new(key), records: 0 }
    }

    fn next_nonce(&mut self) -> Nonce {
        self.records += 1;
        Nonce::assume_unique_for_key(*self.records.to_le_bytes().first_chunk().expect("it has 16 bytes"))
    }

    fn seal(&mut self, message: &[u8], sealed: &mut Vec<u8>) {
        sealed.clear();
        for plain in message.chunks(RECORD_BYTES) {
            let (start, nonce) = (sealed.len(), self.next_nonce());
            sealed.extend_from_slice(plain);
            let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut sealed[start..]);
            sealed.extend_from_slice(tag.expect("a record is short").as_ref());
        }
    }

    /// Leaves the message at the start of `sealed`.
    fn open(&mut self, sealed: &mut [u8]) -> Result<()> {
        for (number, start) in (0..sealed.len()).step_by(RECORD_BYTES + TAG_BYTES).enumerate() {
            let (end, nonce) = (sealed.len().min(start + RECORD_BYTES + TAG_BYTES), self.next_nonce());
            let opened = self.key.open_within(
                nonce,
                Aad::empty(),
                &mut sealed[number * RECORD_BYTES..end],
                number * TAG_BYTES..,
            );
            opened.map_err(|_| anyhow!("a record is damaged"))?;
        }
        Ok(())
    }
}

/// Opens a written file that has no name, so that it goes with the process.
fn open_log(dir: &Path) -> std::io::Result<File> {
    let path = dir.join(format!("highwater-bench-floor-{}", std::process::id()));
    let open = |flags: i32| OpenOptions::new().write(true).custom_flags(flags).open(&path);
    let direct = rustix::fs::OFlags::DIRECT.bits().cast_signed();
    let file = write_whole(&path, FILE_BYTES).and_then(|()| open(direct).or_else(|_| open(0)));
    let _ = std::fs::remove_file(&path);
    file
}

/// Runs one replica until its connection ends. Messages are received into the memory that the disk writes.
pub fn serve(shape: &ReplicaShape, is_follower: bool, followers: &[SocketAddr]) -> Result<()> {
    let file = open_log(&shape.dir).with_context(|| shape.dir.display().to_string())?;
    let connect = |address: &SocketAddr| -> Result<_> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok((stream, RecordCipher::new()))
    };
    let mut followers = followers.iter().map(connect).collect::<Result<Vec<_>>>()?;
    let (mut stream, _) = listen()?.accept()?;
    stream.set_nodelay(true)?;
    let mut cipher = (shape.cipher && is_follower).then(RecordCipher::new);
    let wire_bytes =
        shape.size + cipher.as_ref().map_or(0, |_| shape.size.div_ceil(RECORD_BYTES) * TAG_BYTES);
    let mut memory = vec![0; WRITE_BYTES + wire_bytes + 2 * ALIGNMENT];
    let shift = memory.as_ptr().align_offset(ALIGNMENT);
    let (block, mut sealed) = (&mut memory[shift..], Vec::new());
    let (mut filled, mut position) = (0, 0);
    while stream.read_exact(&mut block[filled..filled + wire_bytes]).is_ok() {
        cipher.iter_mut().try_for_each(|cipher| cipher.open(&mut block[filled..filled + wire_bytes]))?;
        let message = &block[filled..filled + shape.size];
        let (body, crc) = message.split_at(shape.size - 4);
        ensure!(crc == crc_fast::crc32_iscsi(body).to_be_bytes(), "a message is damaged");
        for (follower, cipher) in &mut followers {
            if shape.cipher {
                cipher.seal(message, &mut sealed);
            }
            follower.write_all(if shape.cipher { &sealed } else { message })?;
        }
        filled += shape.size;
        if shape.fsync || filled >= WRITE_BYTES {
            let len = std::mem::take(&mut filled).next_multiple_of(ALIGNMENT);
            position = if position + len > FILE_BYTES { 0 } else { position };
            file.write_all_at(&block[..len], position as u64)?;
            if shape.fsync || position == 0 {
                file.sync_data()?;
            }
            position += len;
        }
        followers.iter_mut().try_for_each(|(follower, _)| follower.read_exact(&mut [0]))?;
        stream.write_all(&[0])?;
    }
    Ok(())
}
