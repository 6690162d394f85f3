//! What leaders have sent and this shard has not handled yet, and the credit that it owes them.
//!
//! The follower applies backpressure through flow-control credit:
//! - If its log cannot accept records, the leader gets no new credit.
//! - If its log is merely under load, the follower withholds part of the credit. The leader reserves scarce credit for
//!   in-sync replicas, so catch-up slows down but producers are not delayed.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::CATCH_UP_SHARE;
use super::core::ReplicationCore;
use super::following::ReplicatedRecords;
use super::timer::ReplicationTimer;
use crate::ids::{ConnId, Map};
use crate::shard::replicas::ReplicaCore;
use crate::stream::FromFollower;

/// The delay before retrying an append that the log could not accept.
const APPEND_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The streams that this shard has dialed, while they are open.
#[derive(Debug, Default)]
pub(super) struct InboundStreams {
    all: Map<ConnId, InboundStream>,
}

/// Unprocessed data received from a leader on one stream.
#[derive(Debug, Default)]
struct InboundStream {
    /// Received frames that are not handled yet, each with the position of its next message.
    frames: VecDeque<(Bytes, usize)>,
    /// The records that the log could not accept yet. They must be appended before `frames` are handled.
    stalled: Option<ReplicatedRecords>,
    /// Bytes of records that were received and not yet returned to the leader as flow-control credit.
    consumed: u32,
}

impl InboundStreams {
    pub fn on_stream_opened(&mut self, conn: ConnId) {
        let before = self.all.insert(conn, InboundStream::default());
        assert!(before.is_none(), "a stream opens once");
    }

    pub fn leave_stream(&mut self, conn: ConnId) {
        assert!(self.all.remove(&conn).is_some(), "a stream is left once");
    }

    pub fn push_frame(&mut self, conn: ConnId, frame: Bytes) {
        self.all.get_mut(&conn).expect("only an open stream receives").frames.push_back((frame, 0));
    }

    /// Returns the oldest frame, and the position of its next message.
    pub fn pop_frame(&mut self, conn: ConnId) -> Option<(Bytes, usize)> {
        let inbox = self.all.get_mut(&conn)?;
        assert!(inbox.stalled.is_none(), "no message overtakes records");
        inbox.frames.pop_front()
    }

    /// Keeps a frame whose messages from `at` on have to wait.
    pub fn put_back(&mut self, conn: ConnId, frame: Bytes, at: usize) {
        if let Some(inbox) = self.all.get_mut(&conn) {
            inbox.frames.push_front((frame, at));
        }
    }

    pub fn on_records(&mut self, conn: ConnId, bytes: usize) {
        if let Some(inbox) = self.all.get_mut(&conn) {
            inbox.consumed = inbox.consumed.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        }
    }

    /// Stops receiving from a leader until the log has accepted the records that have already arrived.
    pub fn stall(&mut self, core: &mut ReplicationCore, conn: ConnId, records: ReplicatedRecords) {
        let Some(inbox) = self.all.get_mut(&conn) else { return };
        assert!(inbox.stalled.replace(records).is_none(), "a stream stops at its first stalled records");
        core.streams.set_receiving(&mut core.outputs, conn, false);
        core.timers.set(ReplicationTimer::Stalled, core.now + APPEND_RETRY_DELAY);
    }

    pub fn is_stalled(&self, conn: ConnId) -> bool {
        self.all.get(&conn).is_some_and(|inbox| inbox.stalled.is_some())
    }

    pub fn take_stalled(&mut self, conn: ConnId) -> Option<ReplicatedRecords> {
        self.all.get_mut(&conn)?.stalled.take()
    }

    /// Grants flow-control credit to the leader, once enough has accumulated to be worth a message.
    ///
    /// While local storage is under load, the follower withholds 1/[`CATCH_UP_SHARE`] of the window. The leader
    /// throttles replicas outside the ISR whenever that much credit is missing. In-sync replicas can still use the
    /// rest.
    pub fn give_credit(&mut self, core: &mut ReplicationCore, replicas: &ReplicaCore, conn: ConnId) {
        let window = core.config.stream_credit_bytes;
        let worth = window / CATCH_UP_SHARE / 4;
        let Some(inbox) = self.all.get_mut(&conn).filter(|inbox| inbox.consumed > worth) else { return };
        let mut kept = 0;
        if !replicas.storage.has_slack() {
            kept = window.div_ceil(CATCH_UP_SHARE);
            core.timers.set(ReplicationTimer::Stalled, core.now + APPEND_RETRY_DELAY);
        }
        let bytes = inbox.consumed.saturating_sub(kept);
        if bytes <= worth {
            return;
        }
        inbox.consumed -= bytes;
        if let Some(encoder) = core.streams.encoder_for(conn) {
            encoder.from_follower(FromFollower::Credit { bytes });
        }
    }
}
