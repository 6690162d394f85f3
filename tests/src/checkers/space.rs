//! Checks the laws of disk space, on disks that have a size:
//!
//! - A node's own writes leave room for internal topics and for the work that frees space.
//! - An evacuation copies at most one journal file's worth before it frees what it has copied.
//! - A node whose disk keeps refusing writes counts as full and names the cause, whatever free space is reported.
//! - One node's full disk does not stop the producers while the other replicas are in sync and have room.
//! - After a deletion the space returns, and producers go on.
//! - At rest, a node's dead bytes are at most a quarter of its live ones, and the node knows them.

use std::collections::BTreeSet;
use std::time::Duration;

use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::log::disk::SegmentName;
use highwater_shards::log::room::Shortage;

use super::{CheckResult, broken};
use crate::disk::SegmentFile;
use crate::records;
use crate::sent_batches::SentBatches;

pub const ROOM: &str = "room";
pub const BUDGET: &str = "budget";
pub const REFUSAL: &str = "refusal";
pub const OUTAGE: &str = "outage";
pub const FREEING: &str = "freeing";
pub const DEAD_BYTES: &str = "dead bytes";

/// The time after the faults by which no log waits to adopt a file any more.
pub const REST_MIN: Duration = Duration::from_secs(12);
/// The time after the faults within which the space returns. Replaced files may wait 60 s for a checkpoint.
pub const REST_MAX: Duration = Duration::from_secs(100);
/// An internal topic may be refused this often in a row, while a checkpoint releases a journal file.
const INTERNAL_REFUSALS_MAX: u32 = 10;
/// A node may take this many seconds of refusals to name their cause.
const UNNAMED_SECONDS_MAX: u32 = 2;
/// Each partition refuses a record before its lead passes on, and some get their next record later than others.
const NEEDLESS_SECONDS_MAX: u32 = 3;

/// The bytes in the files of a node's segments.
#[derive(Clone, Copy, Debug, Default)]
pub struct SegmentBytes {
    /// The batches that a log has in these files.
    live: u64,
    dead: u64,
}

impl SegmentBytes {
    /// Searches the files for the batches of their segments. `log_start` gives `None` if the node has no such log.
    pub fn count(
        files: &[SegmentFile],
        sent_batches: &SentBatches,
        log_start: impl Fn(PartitionId) -> Option<Offset>,
    ) -> Self {
        let names = files.iter().flat_map(|file| &file.names);
        let bases: BTreeSet<_> = names.map(|name| (name.partition, name.base.0)).collect();
        let mut bytes = Self::default();
        for file in files {
            let mut segments = Vec::new();
            for name in &file.names {
                let (id, base) = (name.partition, name.base.0);
                let next = bases.range((id, base + 1)..=(id, u64::MAX)).next();
                let end = next.map_or(u64::MAX, |&(_, next_base)| next_base);
                if log_start(id).is_some_and(|start| start.0 < end) {
                    segments.push((id, base..end));
                }
            }
            let (mut at, mut live) = (0, 0);
            while at < file.content.len() {
                let Ok(batch) = records::parse(&file.content[at..]) else {
                    at += 1;
                    continue;
                };
                let partition = sent_batches.of(batch.uid).partition;
                if segments
                    .iter()
                    .any(|(id, offsets)| *id == partition && offsets.contains(&batch.base_offset))
                {
                    live += batch.len;
                }
                at += batch.len;
            }
            bytes.live += live as u64;
            bytes.dead += (file.content.len() - live) as u64;
        }
        bytes
    }

    /// Checks a node at rest. `reported` is its own figure of its dead bytes.
    pub fn check(self, node: NodeId, reported: u64) -> CheckResult {
        let Self { live, dead } = self;
        // Headers count as dead here, and a node may count them as live.
        let headers = (live + dead) / 25;
        let what = if dead > live / 4 + headers {
            format!(
                "node {node} keeps {dead} dead bytes at rest, more than a quarter of its {live} live ones"
            )
        } else if dead.abs_diff(reported) > headers {
            format!(
                "node {node} reports {reported} dead bytes at rest, but has {dead} beside {live} live ones"
            )
        } else {
            return Ok(());
        };
        Err(broken(DEAD_BYTES, what))
    }
}

/// Checks a node whose disk no other program uses.
pub fn check_room(node: NodeId, has_run_out: bool) -> CheckResult {
    if has_run_out {
        let what =
            format!("node {node} has filled its own disk, so that a segment or a checkpoint found no room");
        return Err(broken(ROOM, what));
    }
    Ok(())
}

/// Checks the copies of adopted segments that still exist. `segments` ascend by name, so a copy precedes its original.
pub fn check_budget(
    node: NodeId,
    segments: impl Iterator<Item = (SegmentName, u64)>,
    shards: usize,
    file_bytes: u64,
) -> CheckResult {
    let (mut copied, mut previous) = (0, None);
    for (name, bytes) in segments {
        let place = (name.partition, name.base);
        if !name.is_adopted() {
            previous = Some((place, bytes));
        } else if let Some((_, copy_bytes)) = previous.take_if(|(of_copy, _)| *of_copy == place) {
            copied += copy_bytes;
        }
    }
    // A log that changes shards takes its copies along, and its former shard can make new ones.
    let budget = file_bytes * if shards > 1 { 2 * shards as u64 } else { 1 };
    if copied > budget {
        let what =
            format!("node {node} has evacuated {copied} bytes and not freed them, with a budget of {budget}");
        return Err(broken(BUDGET, what));
    }
    Ok(())
}

/// Checks how often in a row an internal topic was refused for lack of space, on disks that no other program uses.
pub fn check_internal(partition: PartitionId, refusals: u32) -> CheckResult {
    if refusals > INTERNAL_REFUSALS_MAX {
        return Err(broken(ROOM, format!("the internal {partition} had no space {refusals} times in a row")));
    }
    Ok(())
}

/// Checks for how many seconds in a row a hidden limit has refused a node that did not count as full because of it.
pub fn check_refusal(node: NodeId, limit: Shortage, unnamed_seconds: u32) -> CheckResult {
    if unnamed_seconds > UNNAMED_SECONDS_MAX {
        return Err(broken(
            REFUSAL,
            format!("node {node} has not said for {unnamed_seconds} s that {limit}"),
        ));
    }
    Ok(())
}

/// Checks for how many seconds in a row the full disk of `node` has stopped producers, although the others had room.
pub fn check_outage(node: NodeId, needless_seconds: u32) -> CheckResult {
    if needless_seconds > NEEDLESS_SECONDS_MAX {
        let what =
            format!("producers are refused for {needless_seconds} s, although only node {node} is full");
        return Err(broken(OUTAGE, what));
    }
    Ok(())
}

/// Checks a node at rest, after the deletion.
pub fn check_freed(
    node: NodeId,
    free_bytes: u64,
    floor_bytes: u64,
    describe_disk: impl FnOnce() -> String,
) -> CheckResult {
    if free_bytes < floor_bytes {
        let what = format!(
            "node {node} has {free_bytes} bytes free after the deletion, and a floor of {floor_bytes}; {}",
            describe_disk()
        );
        return Err(broken(FREEING, what));
    }
    Ok(())
}

/// Checks the producers at rest, after the deletion. `waiting` is a client that has a batch without an acknowledgement.
pub fn check_resumed(waiting: Option<usize>) -> CheckResult {
    waiting.map_or(Ok(()), |id| Err(broken(FREEING, format!("client {id} cannot append after the deletion"))))
}
