//! A follower copies its leader's entries, and truncates its log where the two have diverged.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use highwater_net::Network;

use crate::link::LeaderLink;
use crate::log::Log;
use crate::partition::ManagedReplica;
use crate::replica_state::{Fault, StandaloneReplicaState};
use crate::wire::{EntriesRequest, EntriesResponse};

const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(800);

/// Copies the leader's entries, until `epoch` has ended.
pub(crate) async fn follow<L: Log, N: Network>(
    replica: Rc<ManagedReplica<L>>,
    link: Rc<LeaderLink<N>>,
    epoch: u32,
) {
    let (id, leader) = (replica.id, link.leader);
    let follows =
        |of: &StandaloneReplicaState| of.epoch() == epoch && of.progress.assignment.leader == leader;
    let mut pause = Duration::ZERO;
    while let Some(outcome) = fetch_once(&replica, &link, follows).await.transpose() {
        let Err(error) = outcome else {
            pause = Duration::ZERO;
            continue;
        };
        // The first failures are usual while an assignment is on its way.
        if pause == RETRY_MAX / 2 {
            highwater_base::warn!("partition {id} cannot follow node {leader}, and keeps trying: {error}");
        }
        pause = (pause * 2).clamp(RETRY_FIRST, RETRY_MAX);
        replica.as_long_as(follows, tokio::time::sleep(pause)).await;
    }
}

/// Returns `None` once the replica no longer `follows`.
async fn fetch_once<L: Log, N: Network>(
    replica: &ManagedReplica<L>,
    link: &LeaderLink<N>,
    follows: impl Fn(&StandaloneReplicaState) -> bool + Copy,
) -> io::Result<Option<()>> {
    let Some(mut log) = replica.as_long_as(follows, replica.lock()).await.transpose()? else {
        return Ok(None);
    };
    let (epoch, high_watermark) = replica.look(|of| (of.epoch(), of.progress.high_watermark));
    let end = log.end();
    let last_epoch = log.epoch_before(end).await?;
    drop(log);
    let fetched = async {
        let fetch = EntriesRequest { partition: replica.id, epoch, end, last_epoch, high_watermark };
        io::Result::Ok((link.fetch(fetch).await?, replica.lock().await?))
    };
    // What an earlier leader has sent may lie beyond what the new one has compared.
    let Some(((response, _memory), mut log)) = replica.as_long_as(follows, fetched).await.transpose()? else {
        return Ok(None);
    };
    let (end, keeps_older) = match response {
        EntriesResponse::Entries { entries, high_watermark } => {
            if !entries.is_empty() {
                log.append(&entries).await?;
            }
            replica.change(|of, _| {
                of.advance_high_watermark(high_watermark);
                of.progress.fault = None;
            });
            return Ok(Some(()));
        }
        EntriesResponse::Diverged(Some(common), end) => (end.min(log.end_of_epoch(common).await?), true),
        EntriesResponse::Diverged(None, start) => (start, start <= log.start()),
        EntriesResponse::Behind(start) => (start, false),
    };
    if !replica.look(follows) {
        return Ok(None);
    }
    if replica.look(|of| of.has_committed_from(end)) {
        replica.set_fault(Fault::LeaderLacks(end));
        return Err(io::Error::other(Fault::LeaderLacks(end)));
    }
    if keeps_older {
        let end = end.max(log.start());
        highwater_base::info!("partition {}: truncating to the leader's epoch end, offset {end}", replica.id);
        log.truncate(end).await.map(Some)
    } else {
        highwater_base::info!(
            "partition {}: starting again at the leader's log start, offset {end}",
            replica.id
        );
        log.start_at(end).await.map(Some)
    }
}
