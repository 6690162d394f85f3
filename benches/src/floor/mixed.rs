//! Measures small durable writes between durable bulk writes. One thread appends both to a file that is allocated but
//! was never written, as a journal does under bulk.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, OFlags};

use super::FloorRow;
use super::disk::ALIGNMENT;
use crate::load::SECOND;
use crate::load::recorder::latency_histogram;

const SMALL_BYTES: usize = ALIGNMENT;
const BULK_BYTES: usize = 1 << 20;

/// Returns the rate and the latencies of the small writes, and the bytes per second of the bulk.
///
/// Latency counts from when a write was due. Small writes that are due together share one block and one flush.
pub fn measure(dir: &Path, rate: u64, bulk_bytes_per_s: usize, duration: Duration) -> Result<FloorRow> {
    ensure!(bulk_bytes_per_s > 0 && !duration.is_zero(), "--bulk and --duration must be above 0");
    let bytes_per_s = bulk_bytes_per_s as f64 + rate as f64 * SMALL_BYTES as f64;
    let file_bytes = bytes_per_s * duration.as_secs_f64() + (BULK_BYTES + SMALL_BYTES) as f64;
    let mut file = allocate(dir, file_bytes as u64)
        .with_context(|| format!("allocating {file_bytes:.0} bytes for direct I/O in {}", dir.display()))?;
    let memory = vec![0xA5u8; BULK_BYTES + ALIGNMENT];
    let aligned = &memory[memory.as_ptr().align_offset(ALIGNMENT)..];
    let mut append = |bytes: usize| -> Result<()> {
        file.write_all(&aligned[..bytes]).context("a write failed")?;
        file.sync_data().context("fdatasync failed")
    };

    let small_step = Duration::from_nanos(SECOND / rate);
    let bulk_step = Duration::from_secs_f64(BULK_BYTES as f64 / bulk_bytes_per_s as f64);
    let (mut small_due, mut bulk_due) = (Duration::ZERO, Duration::ZERO);
    let (mut latencies, mut bulk_written) = (latency_histogram(), 0);
    let begin = Instant::now();
    while small_due < duration {
        std::thread::sleep(small_due.min(bulk_due).saturating_sub(begin.elapsed()));
        let now = begin.elapsed();
        if small_due <= now {
            append(SMALL_BYTES)?;
            let flushed = begin.elapsed();
            while small_due <= now {
                latencies.saturating_record(flushed.saturating_sub(small_due).as_nanos() as u64);
                small_due += small_step;
            }
        }
        if bulk_due <= now {
            append(BULK_BYTES)?;
            bulk_written += BULK_BYTES;
            bulk_due += bulk_step;
        }
    }
    let seconds = begin.elapsed().max(duration).as_secs_f64();
    let name = "4 KiB write + fdatasync beside bulk".to_owned();
    Ok(FloorRow::new(name, latencies.len() as f64 / seconds, bulk_written as f64 / seconds)
        .with_latency(&latencies))
}

/// Returns a file without a name, so that an interrupted run leaves nothing behind.
fn allocate(dir: &Path, bytes: u64) -> std::io::Result<File> {
    let flags = (OFlags::DIRECT | OFlags::TMPFILE).bits() as i32;
    let file = OpenOptions::new().write(true).custom_flags(flags).open(dir)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    file.sync_all()?;
    Ok(file)
}
