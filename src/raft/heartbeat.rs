//! Answers heartbeats while the log is being flushed.
//!
//! This code runs on the control core. openraft holds every answer back until all earlier entries are durable, so one
//! slow flush would silence a follower and cost it its lease. A heartbeat only asks for the vote and for entries that
//! the follower has acknowledged before, so it need not wait. This module never acknowledges anything new.

use std::cell::Cell;
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::RaftGroup;
use super::log::LogReader;
use super::types::{LogId, TypeConfig, Vote};

/// How long heartbeats overtake one flush. A node whose disk hangs for longer falls silent, so that it is fenced.
const FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct HeartbeatResponder {
    /// The leader's vote, and the last entry that openraft has acknowledged to that leader as durable.
    acknowledged: Cell<Option<(Vote, Option<LogId>)>>,
    /// When a heartbeat first overtook the flush that is under way.
    stalled_since: Cell<Option<Instant>>,
}

impl HeartbeatResponder {
    /// Passes an append to openraft, and returns the answer as soon as it is certain.
    pub async fn append(
        &self,
        group: &RaftGroup,
        log: &LogReader,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RaftError<TypeConfig>> {
        let (vote, last) = (rpc.vote, rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id));
        let may_overtake = rpc.entries.is_empty()
            && log.is_writing()
            && self.acknowledged_to(vote).is_some_and(|acknowledged| last <= acknowledged)
            && self.stalled_since.get().is_none_or(|since| since.elapsed() < FLUSH_STALL_TIMEOUT);
        // openraft handles its messages in order, so the heartbeat has renewed the leader's lease by the time that the
        // vote is looked at.
        let answer = tokio::select! {
            biased;
            answer = group.append_entries(rpc) => answer?,
            true = still_follows(group, vote), if may_overtake => {
                self.stalled_since.set(self.stalled_since.get().or(Some(Instant::now())));
                return Ok(AppendEntriesResponse::Success);
            }
        };
        if answer.is_success() {
            self.acknowledged.set(Some((vote, last.max(self.acknowledged_to(vote).flatten()))));
            self.stalled_since.set(None);
        }
        Ok(answer)
    }

    fn acknowledged_to(&self, vote: Vote) -> Option<Option<LogId>> {
        self.acknowledged.get().filter(|(to, _)| *to == vote).map(|(_, last)| last)
    }
}

/// Whether openraft's vote, which may be newer than the stored one, is `vote`.
async fn still_follows(group: &RaftGroup, vote: Vote) -> bool {
    let (reply, follows) = oneshot::channel();
    // `with_raft_state` would log an error whenever the regular answer wins.
    let asked = group.external_request(move |state| {
        let _ = reply.send(*state.vote_ref() == vote);
    });
    asked.await.is_ok() && follows.await == Ok(true)
}
