//! Handles the messages from leaders: appends their records, applies their high watermarks,
//! and truncates logs that diverge. Also sends acknowledgements and credit to the leaders.

use std::time::Duration;

use super::super::log_lines::LogLineKind;
use super::super::{CATCH_UP_SHARE, ReplicationTimer, ShardReplication, StreamSide};
use super::{InboundStream, LeaderLink, LeaderSubscription, ReplicatedRecords};
use crate::batch::{self, BatchError, BatchHeader};
use crate::ids::{ConnId, LeaderEpoch, Offset};
use crate::log::Slot;
use crate::mail::{Durability, ReadEnds};
use crate::marks::{self, RareBranch};
use crate::partition::Partition;
use crate::partition::follower::{BatchMismatch, Follower, Truncation};
use crate::shard::io::ReplicationOutput;
use crate::shard::replicas::{Replicas, urgency};
use crate::stream::{FromFollower, FromLeader, Handle, Messages, Refusal, StreamError, WithRepair};

/// The delay before retrying an append that the log could not accept.
const APPEND_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The minimum backoff exponent after the leader answers [`Refusal::Unavailable`]. That state tends to last, so even
/// the first retry waits long.
const UNAVAILABLE_TRIES: u32 = 8;

/// The error for a replicated append that must be retried later, because the local log has no room.
struct NoRoomInLog;

/// The reason why a batch from a leader is refused.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(in super::super) enum BatchRejection {
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Misfit(#[from] BatchMismatch),
}

impl ShardReplication {
    /// Handles the frames from a leader until none is left or the log can accept no more records.
    pub fn on_leader_frames(&mut self, replicas: &mut Replicas, conn: ConnId) -> Result<(), StreamError> {
        while let Some(inbox) = self.inbox(conn) {
            if let Some(records) = inbox.stalled.take()
                && self.append_from_leader(replicas, conn, records).is_err()
            {
                self.stall(conn);
                return Ok(());
            }
            let Some((frame, at)) = self.inbox(conn).and_then(|inbox| inbox.frames.pop_front()) else {
                break;
            };
            let mut messages = Messages::<WithRepair<FromLeader>>::from(&frame, at);
            while let Some(message) = messages.next() {
                if self.on_leader_message(replicas, conn, message?)?.is_err() {
                    if let Some(inbox) = self.inbox(conn) {
                        inbox.frames.push_front((frame.clone(), messages.position()));
                    }
                    self.stall(conn);
                    return Ok(());
                }
            }
        }
        self.give_credit(replicas, conn);
        let Some(stream) = self.streams.get_mut(&conn) else { return Ok(()) };
        if !stream.closing && !std::mem::replace(&mut stream.receiving, true) {
            self.outputs.push_back(ReplicationOutput::Receive { conn, on: true });
        }
        Ok(())
    }

    fn inbox(&mut self, conn: ConnId) -> Option<&mut InboundStream> {
        let stream = self.streams.get_mut(&conn).filter(|stream| !stream.closing)?;
        match &mut stream.side {
            StreamSide::In(inbox) => Some(inbox),
            StreamSide::Out(_) => None,
        }
    }

    /// Stops receiving from a leader until the log has accepted the records that have already arrived.
    fn stall(&mut self, conn: ConnId) {
        let Some(stream) = self.streams.get_mut(&conn) else { return };
        if std::mem::replace(&mut stream.receiving, false) {
            self.outputs.push_back(ReplicationOutput::Receive { conn, on: false });
        }
        self.timers.set(ReplicationTimer::Stalled, self.now + APPEND_RETRY_DELAY);
    }

    /// Retries the replicated appends for which the log had no room. Called after a journal flush, which may free room
    /// before the retry timer fires.
    pub fn on_log_progress(&mut self, replicas: &mut Replicas) {
        if self.timers.is_set(ReplicationTimer::Stalled) {
            self.retry_stalled(replicas);
        }
    }

    /// Resumes replication after local storage was overloaded. A connection with a stalled append retries that append.
    /// Any other connection grants its leader the flow-control credit that is due.
    pub fn retry_stalled(&mut self, replicas: &mut Replicas) {
        for conn in self.conns() {
            let Some(inbox) = self.inbox(conn) else { continue };
            if inbox.stalled.is_none() {
                self.give_credit(replicas, conn);
            } else if let Err(error) = self.on_leader_frames(replicas, conn) {
                self.on_bad_peer(conn, error);
            }
        }
    }

    /// Grants flow-control credit to the leader, once enough has accumulated to be worth a message.
    ///
    /// While local storage is under load, the follower withholds 1/[`CATCH_UP_SHARE`] of the window. The leader
    /// throttles replicas outside the ISR whenever that much credit is missing. In-sync replicas can still use the
    /// rest.
    fn give_credit(&mut self, replicas: &mut Replicas, conn: ConnId) {
        let window = self.config.stream_credit_bytes;
        let worth = window / CATCH_UP_SHARE / 4;
        if self.inbox(conn).is_none_or(|inbox| inbox.consumed <= worth) {
            return;
        }
        let mut kept = 0;
        if !replicas.storage.has_slack() {
            kept = window.div_ceil(CATCH_UP_SHARE);
            self.timers.set(ReplicationTimer::Stalled, self.now + APPEND_RETRY_DELAY);
        }
        let Some(inbox) = self.inbox(conn) else { return };
        let bytes = inbox.consumed.saturating_sub(kept);
        if bytes <= worth {
            return;
        }
        inbox.consumed -= bytes;
        if let Some(encoder) = self.encoder_for(conn) {
            encoder.from_follower(FromFollower::Credit { bytes });
        }
    }

    fn on_leader_message(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        message: WithRepair<FromLeader>,
    ) -> Result<Result<(), NoRoomInLog>, StreamError> {
        if !self.has_received_hello(conn) && !matches!(message, WithRepair::Plain(FromLeader::Hello(_))) {
            return Err(StreamError::NotAStream);
        }
        let message = match message {
            WithRepair::Plain(message) => message,
            WithRepair::Repair(handle, message) => {
                return self.on_leader_repair(replicas, conn, handle, message).map(Ok);
            }
        };
        match message {
            FromLeader::Hello(hello) => self.on_hello(replicas, conn, hello)?,
            FromLeader::Accepted { handle, leader_epoch, ends } => {
                if let Some(slot) = self.subscribed(replicas, conn, handle, leader_epoch) {
                    self.on_accepted(slot, ends.high_watermark);
                    self.send_owed_log_info(replicas, slot);
                    self.request_epochs_if_unconfirmed(replicas, slot);
                    self.apply_leader_watermarks(replicas, slot, leader_epoch, ends);
                    self.wake_repair(replicas, slot);
                }
            }
            FromLeader::Watermark { handle, ends } => {
                let epoch = self.epoch_of_handle(replicas, handle);
                if let Some(slot) = epoch.and_then(|epoch| self.subscribed(replicas, conn, handle, epoch)) {
                    self.apply_leader_watermarks(replicas, slot, epoch.unwrap_or_default(), ends);
                }
            }
            FromLeader::Diverging { handle, epoch, end } => {
                if let Some(slot) = self.asked(conn, handle) {
                    let partition = &replicas.partitions[slot];
                    let truncation = partition.truncation_for_divergence(epoch, end);
                    self.truncation(replicas, slot, truncation);
                }
            }
            FromLeader::Refused { handle, reason } => {
                if let Some(slot) = self.asked(conn, handle) {
                    self.on_refused(replicas, slot, reason);
                }
            }
            FromLeader::Records { handle, leader_epoch, ends, batches } => {
                let bytes = u32::try_from(batches.len()).unwrap_or(u32::MAX);
                if let Some(inbox) = self.inbox(conn) {
                    inbox.consumed = inbox.consumed.saturating_add(bytes);
                }
                return Ok(self.append_from_leader(
                    replicas,
                    conn,
                    ReplicatedRecords { handle, epoch: leader_epoch, ends, batches },
                ));
            }
        }
        Ok(Ok(()))
    }

    /// Returns the partition that `handle` names on the stream `conn`, or `None` if that subscription has ended.
    pub(super) fn asked(&self, conn: ConnId, handle: Handle) -> Option<Slot> {
        let following = &self.following;
        let &slot = following.by_handle.get(&handle)?;
        let link = following.links.get(&following.followed.get(&slot)?.link)?;
        (link.conn() == Some(conn)).then_some(slot)
    }

    fn epoch_of_handle(&self, replicas: &Replicas, handle: Handle) -> Option<LeaderEpoch> {
        let &slot = self.following.by_handle.get(&handle)?;
        Some(replicas.partitions.get(slot)?.follower()?.epoch)
    }

    /// Returns the partition of the subscription `handle` on the stream `conn`. The subscription must still be active,
    /// and this shard must follow the partition in leader epoch `epoch`. Otherwise returns `None`.
    fn subscribed(
        &self,
        replicas: &Replicas,
        conn: ConnId,
        handle: Handle,
        epoch: LeaderEpoch,
    ) -> Option<Slot> {
        let slot = self.asked(conn, handle)?;
        let follower = replicas.partitions.get(slot)?.follower()?;
        (follower.epoch == epoch).then_some(slot)
    }

    fn on_accepted(&mut self, slot: Slot, committed: Offset) {
        let following = &mut self.following;
        let Some(followed) = following.followed.get_mut(&slot) else { return };
        (followed.is_accepted, followed.committed) = (true, committed);
        if let Some(link) = following.links.get_mut(&followed.link) {
            link.tries = 0;
        }
        self.schedule_ack(slot);
    }

    fn on_refused(&mut self, replicas: &mut Replicas, slot: Slot, reason: Refusal) {
        match reason {
            Refusal::Moved { shard } => {
                let Some(followed) = self.following.followed.get_mut(&slot) else { return };
                // The leader has changed shards, which is no failure.
                if std::mem::take(&mut followed.is_accepted) {
                    followed.tries = 0;
                }
                let followed = *followed;
                if followed.link.1 == shard {
                    return self.resubscribe(slot, false);
                }
                self.resubscribe(slot, true);
                let following = &mut self.following;
                if let Some(link) = following.links.get_mut(&followed.link) {
                    link.to_subscribe.remove(&slot);
                    link.later.retain(|&(_, later)| later != slot);
                }
                let next = (followed.link.0, shard);
                following.followed.insert(
                    slot,
                    LeaderSubscription { link: next, handle: None, tries: followed.tries + 1, ..followed },
                );
                let link = following.links.entry(next).or_default();
                // If two shards redirect the follower to each other, it subscribes with a growing delay.
                if followed.tries == 0 {
                    link.to_subscribe.insert(slot);
                } else {
                    let wait = self.backoff(followed.tries);
                    let due = self.now + wait;
                    if let Some(link) = self.following.links.get_mut(&next) {
                        link.later.insert((due, slot));
                    }
                }
                self.following.busy.insert(next);
            }
            Refusal::OutOfRange { start, end } => {
                let partition = &replicas.partitions[slot];
                let truncation = partition.truncation_for_range(start, end);
                self.truncation(replicas, slot, truncation);
            }
            Refusal::Unavailable => {
                // The leader cannot serve the follower at present, although it may subscribe. This
                // is not expected to change within moments, so the next subscription is delayed.
                if let Some(followed) = self.following.followed.get_mut(&slot) {
                    followed.tries = followed.tries.max(UNAVAILABLE_TRIES);
                }
                self.resubscribe(slot, false);
            }
            Refusal::NotLeader | Refusal::FencedEpoch | Refusal::UnknownEpoch | Refusal::NotReplica => {
                self.resubscribe(slot, false)
            }
        }
    }

    /// Truncates or empties the follower's log so that it agrees with the leader's. Then requests records from the
    /// leader again.
    fn truncation(&mut self, replicas: &mut Replicas, slot: Slot, truncation: Truncation) {
        let partition = &replicas.partitions[slot];
        let (end, high_watermark) = (partition.log_end(), partition.high_watermark());
        let Some(&Follower { epoch, in_sync: is_in_sync, .. }) = partition.follower() else { return };
        let name = replicas.named(partition.id).to_string();
        let (Truncation::Cut { end: kept } | Truncation::Anew { start: kept }) = truncation;
        if self.try_veto(replicas, slot, kept) || !self.may_truncate(replicas, slot, kept, epoch) {
            return self.resubscribe(slot, false);
        }
        match truncation {
            Truncation::Cut { end: cut } => self.log_event(
                LogLineKind::Truncated,
                format_args!(
                    "{name}: truncating from {end} to {cut}, where the leader's log diverges; the high watermark is \
                     {high_watermark}"
                ),
            ),
            Truncation::Anew { start } => self.log_event(
                LogLineKind::Emptied,
                format_args!(
                    "{name}: emptying the log and restarting it at {start}, where the leader's log begins; it ended at \
                     {end}, with the high watermark at {high_watermark}"
                ),
            ),
        }
        let done = match truncation {
            Truncation::Cut { end: cut } if cut < end => {
                marks::reach(RareBranch::FollowerTruncates);
                self.counters.truncations += 1;
                if cut < high_watermark {
                    marks::reach(RareBranch::CommittedTruncated);
                    self.counters.truncations_below_high_watermark += 1;
                    tracing::error!(
                        %high_watermark, is_in_sync,
                        "{name}: committed records from {cut} on are truncated, because the leader does not have them"
                    );
                }
                self.cut(replicas, slot, cut)
            }
            // The log does not change, so the leader would give the same
            // answer if the follower subscribed again without delay.
            Truncation::Cut { .. } => false,
            Truncation::Anew { start } => {
                marks::reach(RareBranch::LogRestarts);
                self.reset_log(replicas, slot, start)
            }
        };
        self.resubscribe(slot, done);
    }

    /// Empties the log, so that the next record gets offset `start`. That offset must not precede the log's current
    /// first offset. Returns whether the log changed.
    pub(in super::super) fn reset_log(&mut self, replicas: &mut Replicas, slot: Slot, start: Offset) -> bool {
        let partition = &replicas.partitions[slot];
        // The leader may have had other records at these offsets. If these counted as deleted, their producers' retries
        // would be acknowledged as duplicates (rule R38).
        let committed = partition.high_watermark();
        if committed < start && start <= partition.log_end() && !self.cut(replicas, slot, committed) {
            return false;
        }
        let partition = &replicas.partitions[slot];
        let (log_start, end) = (partition.log_start(), partition.log_end());
        if start > log_start {
            if replicas.storage.advance_start(self.now, slot, start).is_err() {
                return false;
            }
            replicas.partitions[slot].start_at(start);
        }
        if end > start {
            return self.cut(replicas, slot, start);
        }
        // The log is empty now, so the leader epochs of its former records are forgotten.
        replicas.partitions[slot].cut(start);
        start > log_start || end < start
    }

    /// Applies the leader's high watermark and log start offset (rules R17 and R24 in the crate's README).
    fn apply_leader_watermarks(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        epoch: LeaderEpoch,
        ends: ReadEnds,
    ) {
        let Some(partition) = replicas.partitions.get_mut(slot) else { return };
        let learnt = partition.learn(epoch, ends);
        if let Some(start) = learnt.start
            && replicas.storage.advance_start(self.now, slot, start).is_ok()
        {
            replicas.partitions[slot].start_at(start);
            self.schedule_ack(slot);
        }
        if learnt.moved {
            replicas.settle(slot);
        }
    }

    /// Appends the batches that a leader has sent. If the log cannot accept all of
    /// them, the rest is kept in the stream's [`InboundStream`] and the result is an error.
    fn append_from_leader(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        records: ReplicatedRecords,
    ) -> Result<(), NoRoomInLog> {
        let ReplicatedRecords { handle, epoch, ends, batches } = records;
        let Some(slot) = self.subscribed(replicas, conn, handle, epoch) else { return Ok(()) };
        let mut at = 0;
        while at < batches.len() {
            match self.append_batch(replicas, slot, &batches[at..], |own, header| own.fits(epoch, header)) {
                Ok(Some(len)) => at += len,
                Ok(None) => {
                    if let Some(inbox) = self.inbox(conn) {
                        inbox.stalled =
                            Some(ReplicatedRecords { handle, epoch, ends, batches: batches.slice(at..) });
                    }
                    return Err(NoRoomInLog);
                }
                Err(error) => {
                    self.counters.misfits += 1;
                    let partition = replicas.partitions.get(slot).map(|p| p.id).unwrap_or_default();
                    let name = replicas.named(partition);
                    tracing::warn!(
                        "{name}: refusing records from the leader and fetching them again: {error}"
                    );
                    self.unsubscribe(conn, handle);
                    self.resubscribe(slot, false);
                    return Ok(());
                }
            }
        }
        // The number of tries is reset when records arrive and not when a leader accepts a subscription.
        // Otherwise a leader whose records never fit would be asked again without a delay.
        if let Some(followed) = self.following.followed.get_mut(&slot) {
            followed.tries = 0;
        }
        self.apply_leader_watermarks(replicas, slot, epoch, ends);
        if replicas.partitions.get(slot).is_some_and(|p| p.durability() == Durability::Replicated) {
            if replicas.must_throttle_leader(slot) {
                self.after_flush.insert((replicas.storage.last_marker(), slot));
            } else {
                self.schedule_ack(slot);
            }
        }
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, conn: ConnId, handle: Handle) {
        if let Some(encoder) = self.encoder_for(conn) {
            encoder.from_follower(FromFollower::Unsubscribe { handle });
        }
    }

    /// Appends the first batch of `bytes` and returns its length, or `None` if the log can take no more for the moment.
    /// `fits` returns the batch's base offset and leader epoch if it continues the log.
    pub(in super::super) fn append_batch(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        bytes: &[u8],
        fits: impl FnOnce(&Partition, &BatchHeader) -> Result<(Offset, LeaderEpoch), BatchMismatch>,
    ) -> Result<Option<usize>, BatchRejection> {
        let header = batch::parse_header(bytes)?;
        let len = header.len as usize;
        let batch = bytes.get(..len).ok_or(BatchError::Corrupt)?;
        if !batch::check_crc(batch) {
            return Err(BatchError::Corrupt.into());
        }
        if header.len > replicas.batch_bytes_max {
            let limit = replicas.batch_bytes_max;
            return Err(BatchError::TooLarge { len: header.len, limit }.into());
        }
        let partition = &replicas.partitions[slot];
        let (base, batch_epoch) = fits(partition, &header)?;
        if base < partition.log_end() && !self.cut(replicas, slot, base) {
            return Ok(None);
        }
        let partition = &mut replicas.partitions[slot];
        let urgency = urgency(partition.durability());
        if partition.compares {
            replicas.storage.mark_committed(self.now, slot, partition.high_watermark(), len);
        }
        let Ok(marker) = replicas.storage.append(self.now, slot, base, batch_epoch, &header, batch, urgency)
        else {
            return Ok(None);
        };
        partition.replicated(self.now, &header, base, batch_epoch);
        let end = partition.log_end();
        if header.producer.is_some() {
            replicas.arm_producers(slot);
            replicas.note_transactional(slot, &header, base, batch);
            replicas.count_producers(slot);
        }
        replicas.partitions.note_flushing(marker, slot, end);
        replicas.on_replicated(slot, len);
        self.counters.bytes_in += len as u64;
        Ok(Some(len))
    }

    /// Schedules an acknowledgement of the partition's progress, which is sent with the next frame to the leader.
    pub fn schedule_ack(&mut self, slot: Slot) {
        let following = &mut self.following;
        if let Some(followed) = following.followed.get_mut(&slot)
            && followed.is_accepted
            && !std::mem::replace(&mut followed.owes_ack, true)
        {
            following.acks.push(slot);
        }
    }

    /// Sends the acknowledgements that waited because the journal was behind.
    pub fn release_acks(&mut self) {
        for (_, slot) in self.after_flush.clone() {
            self.schedule_ack(slot);
        }
    }

    pub fn send_acks(&mut self, replicas: &mut Replicas) {
        let mut acks = std::mem::take(&mut self.following.acks);
        for slot in acks.drain(..) {
            let following = &mut self.following;
            let Some(followed) = following.followed.get_mut(&slot) else { continue };
            let conn = following.links.get(&followed.link).and_then(LeaderLink::conn);
            let (Some(conn), Some(handle), true) = (conn, followed.handle, followed.is_accepted) else {
                followed.owes_ack = false;
                continue;
            };
            let unsent_bytes_max = self.config.unsent_bytes_max;
            if let Some(stream) = self.streams.get_mut(&conn)
                && stream.unsent_bytes > unsent_bytes_max
                && let StreamSide::In(inbox) = &mut stream.side
            {
                inbox.deferred_acks.push(slot);
                continue;
            }
            followed.owes_ack = false;
            let Some(ack) = self.progress(replicas, slot, handle) else { continue };
            if let Some(encoder) = self.encoder_for(conn) {
                encoder.from_follower(FromFollower::Ack(ack));
            }
            self.flush_when_full(conn);
        }
        // The emptied vector is kept, so that none is allocated next time.
        acks.append(&mut self.following.acks);
        self.following.acks = acks;
    }
}
