//! Followers fetch from their leader. A fetch names the follower's last entry, which acknowledges all up to there, and
//! shows the leader whether the two logs have diverged (KIP-595).

use std::io;
use std::rc::Rc;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::log::{Entry, Log, end_of_epoch, epoch_before};
use super::partition::{ManagedReplica, now};
use highwater_net::body::Schema;
use highwater_net::{Class, Network};

/// The kind of the calls between managers.
pub const KIND: u16 = 0x03f0;
pub(super) const SCHEMA: Schema = Schema { name: "replication fetch", kind: KIND, schema: 1 };
/// The largest payload, and about the size of a response.
pub(super) const BYTES_MAX: usize = 4 << 20;
const ENTRIES_MAX: usize = 65_536;
/// How long the leader holds a fetch for which it has nothing.
const FETCH_WAIT_MAX: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize)]
pub(super) struct EntriesRequest {
    pub partition: u64,
    epoch: u32,
    end: u64,
    last_epoch: Option<u32>,
    high_watermark: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum EntriesResponse {
    Entries {
        entries: Vec<Entry>,
        high_watermark: u64,
    },
    /// The leader's entries of this epoch and earlier ones end at this offset.
    Diverged(Option<u32>, u64),
    /// The leader has deleted what the follower needs, and begins at this offset.
    Behind(u64),
}

pub(super) async fn serve<L: Log>(
    partition: &ManagedReplica<L>,
    follower: NodeId,
    fetch: &EntriesRequest,
) -> io::Result<EntriesResponse> {
    let not_leader = || io::Error::other(format!("this node does not lead in epoch {}", fetch.epoch));
    let mut log = partition.log.lock().await;
    partition.look(|of| of.leads_in(fetch.epoch)).then_some(()).ok_or_else(not_leader)?;
    let start = log.start();
    if fetch.end < start || (fetch.end == start && fetch.last_epoch.is_some()) {
        return Ok(EntriesResponse::Behind(start));
    }
    let own = epoch_before(&mut *log, fetch.end).await?;
    match fetch.last_epoch {
        Some(last) if own != Some(last) => {
            let end = end_of_epoch(&mut *log, last).await?;
            return Ok(EntriesResponse::Diverged(epoch_before(&mut *log, end).await?, end));
        }
        // An empty log has nothing to compare, so it begins where the leader's does.
        None if fetch.end != start => return Ok(EntriesResponse::Behind(start)),
        _ => {}
    }
    partition.change(|of| of.on_fetch(now(), follower, fetch.end));
    drop(log);
    let has_news = partition.until(|of| {
        of.end > fetch.end || of.high_watermark > fetch.high_watermark || of.assignment.epoch != fetch.epoch
    });
    // Without news the response is empty.
    let _ = tokio::time::timeout(FETCH_WAIT_MAX, has_news).await;
    let mut log = partition.log.lock().await;
    let high_watermark = partition
        .look(|of| of.leads_in(fetch.epoch).then_some(of.progress.high_watermark))
        .ok_or_else(not_leader)?;
    let mut entries = if (log.start()..log.end()).contains(&fetch.end) {
        log.read(fetch.end, BYTES_MAX).await?
    } else {
        Vec::new()
    };
    entries.truncate(ENTRIES_MAX);
    Ok(EntriesResponse::Entries { entries, high_watermark })
}

/// Copies the leader's entries, until `epoch` has ended.
pub(super) async fn follow<L: Log>(
    network: impl Network,
    id: u64,
    partition: Rc<ManagedReplica<L>>,
    leader: NodeId,
    epoch: u32,
) {
    let mut has_warned = false;
    while partition.is_in(epoch) {
        match fetch_once(&network, id, &partition, leader, epoch).await {
            Ok(()) => has_warned = false,
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    highwater_base::warn!(
                        "partition {id} cannot follow node {leader}, and keeps trying: {error}"
                    );
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

async fn fetch_once<L: Log>(
    network: &impl Network,
    id: u64,
    partition: &ManagedReplica<L>,
    leader: NodeId,
    epoch: u32,
) -> io::Result<()> {
    let mut log = partition.log.lock().await;
    let (end, high_watermark) = (log.end(), partition.look(|of| of.progress.high_watermark));
    let fetch = EntriesRequest {
        partition: id,
        epoch,
        end,
        last_epoch: epoch_before(&mut *log, end).await?,
        high_watermark,
    };
    drop(log);
    let call = network.call(
        leader,
        Class::Append,
        KIND,
        highwater_net::body::seal(SCHEMA, &fetch).into(),
        CALL_TIMEOUT,
    );
    let fetched = highwater_net::body::open(SCHEMA, &call.await.map_err(io::Error::other)?)
        .map_err(io::Error::other)?;
    let mut log = partition.log.lock().await;
    // What an earlier leader has sent may lie beyond what the new one has compared.
    if !partition.is_in(epoch) {
        return Ok(());
    }
    let (outcome, committed) = match fetched {
        EntriesResponse::Entries { entries, high_watermark } if entries.is_empty() => {
            (Ok(()), high_watermark)
        }
        EntriesResponse::Entries { entries, high_watermark } => (log.append(&entries).await, high_watermark),
        EntriesResponse::Diverged(common, end) => {
            let own =
                if let Some(common) = common { end_of_epoch(&mut *log, common).await? } else { log.start() };
            let end = end.min(own).max(log.start());
            highwater_base::info!("partition {id}: truncating to the leader's epoch end, offset {end}");
            (log.truncate(end).await, 0)
        }
        EntriesResponse::Behind(start) => (log.start_at(start).await, 0),
    };
    partition.change(|of| {
        of.on_end(now(), log.end());
        of.advance_high_watermark(committed);
    });
    outcome
}
