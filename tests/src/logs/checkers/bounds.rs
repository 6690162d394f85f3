//! Checks that two sizes stay within their configured limits:
//!
//! - the amount of data not yet moved from the journal to segments
//! - the size of the journal

use highwater_shards::log::storage::StorageConfig;
use highwater_shards::stats::StorageStats;

use crate::checkers::{CheckResult, broken};
use crate::logs::world::LogWorldPhase;

pub const NAME: &str = "bounds";

/// Returns the tolerance for the log's memory limits, in bytes.
/// The log can overshoot a limit by one write buffer and a few batches before it notices.
fn turn(config: &StorageConfig) -> u64 {
    (config.journal.chunk_bytes_max + 2 * config.journal.batch_bytes_max) as u64 + 16 * 1024
}

/// Returns the size of the largest journal file.
fn file_bytes(config: &StorageConfig) -> u64 {
    config.journal.file_bytes.max((config.journal.batch_bytes_max as u64 + 8400).next_multiple_of(8192))
}

pub fn check(config: &StorageConfig, stats: &StorageStats, phase: LogWorldPhase) -> CheckResult {
    // Recovery adds what one read of the journal returns. If logs are
    // rebuilt, nothing can be moved to segments before recovery ends.
    let replayed = if phase == LogWorldPhase::Recovering { 2 * file_bytes(config) } else { 0 };
    if stats.unmoved_bytes > config.unmoved_bytes_max + turn(config) + replayed {
        let most = config.unmoved_bytes_max;
        return Err(broken(NAME, format!("{} bytes are not moved; {most} may be", stats.unmoved_bytes)));
    }
    Ok(())
}

/// Checks that the journal's size on disk, `bytes`, is within its limit.
/// The limit can change at each restart, so `most` is the largest limit configured so far.
pub fn check_journal(config: &StorageConfig, most: u64, bytes: u64) -> CheckResult {
    // Three of the files beyond the spares may be ready ahead.
    let spare = file_bytes(config) * (config.journal.spare_files_max as u64 + 6);
    if bytes > most + spare {
        return Err(broken(
            NAME,
            format!("the journal has {bytes} bytes; {most} and {spare} of spares may be"),
        ));
    }
    Ok(())
}

/// Checks that an idle shard stays within its limits for journal size and for data not yet moved to segments.
/// `live_bytes` is the number of journal bytes that recovery would read.
pub fn check_idle(config: &StorageConfig, stats: &StorageStats, logs: u64, live_bytes: u64) -> CheckResult {
    // Only whole files are released, and one is still being filled.
    let most = config.checkpoint_bytes + file_bytes(config) * 5;
    if live_bytes > most {
        return Err(broken(
            NAME,
            format!("{live_bytes} bytes of journal are live with nothing to do; {most} may be"),
        ));
    }
    if stats.unmoved_bytes > config.unmoved_bytes_soft.max(config.move_bytes * logs) + turn(config) {
        return Err(broken(NAME, format!("{} bytes are not moved with nothing to do", stats.unmoved_bytes)));
    }
    Ok(())
}
