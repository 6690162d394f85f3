//! Makes the reports that [`Request::Operation`](crate::metadata::request::Request::Operation) asks for. Control core.

use std::path::PathBuf;
use std::time::Duration;

use highwater_shards::reactor::clock;
use tokio::sync::oneshot;

use super::Snapshot;
use crate::control::membership::change::Changed;
use crate::metadata::operation::{LogDir, Quorum, QuorumMember, Report};
use crate::metadata::request::{Refusal, Why};

/// Maximum number of operations in progress. Further ones are refused.
pub(super) const OPERATIONS_MAX: usize = 64;

pub(super) fn busy() -> Refusal {
    Refusal::new(Why::TimedOut, "the node is busy or stopping: try again")
}

pub(super) async fn log_dir(snapshot: oneshot::Receiver<Snapshot>, path: PathBuf) -> Result<Report, Refusal> {
    let shards = snapshot.await.map_err(|_| busy())?.shards;
    let shards: Vec<_> =
        shards.into_iter().map(|(_, stats)| stats.ok_or_else(busy)).collect::<Result<_, _>>()?;
    let look = move || {
        let disk = rustix::fs::statvfs(&path)?;
        std::io::Result::Ok(LogDir {
            path: std::path::absolute(&path)?.display().to_string(),
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            usable_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            log_bytes: shards.into_iter().flat_map(|stats| stats.log_bytes).collect(),
        })
    };
    let dir = tokio::task::spawn_blocking(look).await.map_err(|_| busy())?;
    dir.map(Report::LogDir).map_err(|error| Refusal::new(Why::StorageFailed, error.to_string()))
}

pub(super) fn quorum(status: Option<crate::raft::Status>) -> Result<Report, Refusal> {
    let status = status.ok_or_else(busy)?;
    let member = |&node| {
        let (last, silent) = if node == status.node {
            (status.last_log, Some(&Duration::ZERO))
        } else {
            (status.progress.get(&node).and_then(|progress| progress.matched), status.silent.get(&node))
        };
        QuorumMember {
            node,
            is_voter: status.voters.contains(&node),
            log_end: last.map(|index| index + 1),
            heard_ms: silent
                .and_then(|time| i64::try_from(time.as_millis()).ok())
                .map(|ms| clock::wall_ms() - ms),
        }
    };
    Ok(Report::Quorum(Quorum {
        leader: status.leader,
        term: status.term,
        committed: status.committed.map_or(0, |index| index + 1),
        members: status.members.keys().map(member).collect(),
    }))
}

pub(super) async fn removal(changed: oneshot::Receiver<Changed>) -> Result<Report, Refusal> {
    match changed.await.map_err(|_| busy())? {
        Ok(_) => Ok(Report::Done),
        Err(no) if no.try_again => Err(Refusal::new(Why::TimedOut, no.why)),
        Err(no) => Err(Refusal::new(Why::InvalidRequest, no.why)),
    }
}
