//! Builds the replies for two kinds of [`Request::Operation`](crate::metadata::request::Request::Operation): describing
//! the log directory, and removing a node.

use std::path::PathBuf;

use highwater_base::blocking::spawn_blocking;
use tokio::sync::oneshot;

use super::Snapshot;
use super::data_dir::PARTITIONS;
use crate::control::membership::change::MembershipChangeResult;
use crate::metadata::collect::Collect as _;
use crate::metadata::operation::{LogDir, Report};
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
        let disk = rustix::fs::statvfs(path.join(PARTITIONS))?;
        std::io::Result::Ok(LogDir {
            path: std::path::absolute(&path)?.display().to_string(),
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            usable_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            log_bytes: shards.into_iter().flat_map(|stats| stats.log_bytes).collect_tree(),
        })
    };
    let dir = spawn_blocking(look).await.map_err(|_| busy())?;
    dir.map(Report::LogDir).map_err(|error| Refusal::new(Why::StorageFailed, error.to_string()))
}

pub(super) async fn removal(changed: oneshot::Receiver<MembershipChangeResult>) -> Result<Report, Refusal> {
    match changed.await.map_err(|_| busy())? {
        Ok(_) => Ok(Report::Done),
        Err(no) if no.try_again => Err(Refusal::new(Why::TimedOut, no.why)),
        Err(no) => Err(Refusal::new(Why::InvalidRequest, no.why)),
    }
}
