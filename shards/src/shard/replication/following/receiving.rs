//! Handles the messages from leaders: appends their records, applies their high watermarks,
//! and truncates logs that diverge. Also sends acknowledgements to the leaders.

use super::super::append::{BatchRejection, append_batch};
use super::super::core::ReplicationCore;
use super::super::log_lines::LogLineKind;
use super::super::relinquish::{cut, reset_log};
use super::super::repair::Repairs;
use super::super::veto::try_veto;
use super::{Following, LeaderSubscription, ReplicatedRecords, unsubscribe};
use crate::ids::{ConnId, LeaderEpoch, Offset};
use crate::log::Slot;
use crate::mail::{Durability, ReadEnds};
use crate::marks::{self, RareBranch};
use crate::partition::Partition;
use crate::partition::follower::{BatchMismatch, Follower, Truncation};
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::{FromFollower, Handle, Refusal};
use crate::trust::Privilege;

/// The minimum backoff exponent after the leader answers [`Refusal::Unavailable`]. That state tends to last, so even
/// the first retry waits long.
const UNAVAILABLE_TRIES: u32 = 8;

/// Returns where the leader's batch begins, if a log that is not sound ends within it (rule R63i).
fn overlap(partition: &Partition, rejection: BatchRejection) -> Option<Offset> {
    let BatchRejection::Misfit(BatchMismatch::Offset { found, end }) = rejection else { return None };
    let base = Offset(found.try_into().ok()?);
    (!partition.trust.may(Privilege::Vouch) && (partition.log_start()..end).contains(&base)).then_some(base)
}

impl Following {
    /// Returns the partition that `handle` names on the stream `conn`, or `None` if that subscription has ended.
    pub fn asked(&self, conn: ConnId, handle: Handle) -> Option<Slot> {
        let &slot = self.by_handle.get(&handle)?;
        let link = self.followed.get(&slot)?.link;
        (self.links.conn(link) == Some(conn)).then_some(slot)
    }

    /// Handles the offsets that a leader has sent without records.
    pub fn on_watermark(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        conn: ConnId,
        handle: Handle,
        ends: ReadEnds,
    ) {
        if let Some(slot) = self.asked(conn, handle)
            && let Some(&Follower { epoch, .. }) = replicas.partitions.get(slot).and_then(|it| it.follower())
        {
            self.apply_leader_watermarks(core, replicas, slot, epoch, ends);
        }
    }

    /// Returns the partition of the subscription `handle` on the stream `conn`. The subscription must still be active,
    /// and this shard must follow the partition in leader epoch `epoch`. Otherwise returns `None`.
    pub fn subscribed(
        &self,
        replicas: &ReplicaCore,
        conn: ConnId,
        handle: Handle,
        epoch: LeaderEpoch,
    ) -> Option<Slot> {
        let slot = self.asked(conn, handle)?;
        let follower = replicas.partitions.get(slot)?.follower()?;
        (follower.epoch == epoch).then_some(slot)
    }

    pub fn on_accepted(&mut self, slot: Slot, committed: Offset) {
        let Some(followed) = self.followed.get_mut(&slot) else { return };
        (followed.is_accepted, followed.committed) = (true, committed);
        self.links.on_accepted(followed.link);
        self.schedule_ack(slot);
    }

    pub fn on_refused(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &mut ReplicaCore,
        slot: Slot,
        reason: Refusal,
    ) {
        match reason {
            Refusal::Moved { shard } => {
                let Some(followed) = self.followed.get_mut(&slot) else { return };
                // The leader has changed shards, which is no failure.
                if std::mem::take(&mut followed.is_accepted) {
                    followed.tries = 0;
                }
                let followed = *followed;
                if followed.link.1 == shard {
                    return self.resubscribe(core, slot, false);
                }
                self.resubscribe(core, slot, true);
                self.links.remove(followed.link, slot);
                let next = (followed.link.0, shard);
                self.followed.insert(
                    slot,
                    LeaderSubscription { link: next, handle: None, tries: followed.tries + 1, ..followed },
                );
                // If two shards redirect the follower to each other, it subscribes with a growing delay.
                let wait = (followed.tries > 0).then(|| self.links.backoff(core, followed.tries));
                self.links.add(next, slot, wait.map(|wait| core.now + wait));
            }
            Refusal::OutOfRange { start, end } => {
                let partition = &replicas.partitions[slot];
                let truncation = partition.truncation_for_range(start, end);
                self.truncate(core, repairs, replicas, slot, truncation);
            }
            Refusal::Unavailable => {
                // The leader cannot serve the follower at present, although it may subscribe. This
                // is not expected to change within moments, so the next subscription is delayed.
                if let Some(followed) = self.followed.get_mut(&slot) {
                    followed.tries = followed.tries.max(UNAVAILABLE_TRIES);
                }
                self.resubscribe(core, slot, false);
            }
            Refusal::NotLeader | Refusal::FencedEpoch | Refusal::UnknownEpoch | Refusal::NotReplica => {
                self.resubscribe(core, slot, false)
            }
        }
    }

    /// Truncates or empties the follower's log so that it agrees with the leader's. Then requests records from the
    /// leader again.
    pub fn truncate(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &mut ReplicaCore,
        slot: Slot,
        truncation: Truncation,
    ) {
        let partition = &replicas.partitions[slot];
        let (end, high_watermark) = (partition.log_end(), partition.high_watermark());
        let Some(&Follower { epoch, in_sync: is_in_sync, .. }) = partition.follower() else { return };
        let name = replicas.named(partition.id).to_string();
        let (Truncation::Cut { end: kept } | Truncation::Anew { start: kept }) = truncation;
        if try_veto(core, replicas, slot, kept) || !repairs.may_truncate(core, replicas, slot, kept, epoch) {
            return self.resubscribe(core, slot, false);
        }
        match truncation {
            Truncation::Cut { .. } => core.log_event(
                LogLineKind::Truncated,
                format_args!(
                    "{name}: truncating from {end} to {kept}, where the leader's log diverges; the high watermark is \
                     {high_watermark}"
                ),
            ),
            Truncation::Anew { start } => core.log_event(
                LogLineKind::Emptied,
                format_args!(
                    "{name}: emptying the log and restarting it at {start}, where the leader's log begins; it ended at \
                     {end}, with the high watermark at {high_watermark}"
                ),
            ),
        }
        let done = match truncation {
            Truncation::Cut { .. } if kept < end => {
                marks::reach(RareBranch::FollowerTruncates);
                core.counters.truncations += 1;
                if kept < high_watermark {
                    marks::reach(RareBranch::CommittedTruncated);
                    core.counters.truncations_below_high_watermark += 1;
                    tracing::error!(
                        %high_watermark, is_in_sync,
                        "{name}: committed records from {kept} on are truncated, because the leader does not have them"
                    );
                }
                cut(core, replicas, slot, kept)
            }
            // The log does not change, so the leader would give the same
            // answer if the follower subscribed again without delay.
            Truncation::Cut { .. } => false,
            Truncation::Anew { start } => {
                marks::reach(RareBranch::LogRestarts);
                reset_log(core, replicas, slot, start)
            }
        };
        self.resubscribe(core, slot, done);
    }

    /// Applies the leader's high watermark and log start offset (rules R17 and R24 in the crate's README).
    pub fn apply_leader_watermarks(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        slot: Slot,
        epoch: LeaderEpoch,
        ends: ReadEnds,
    ) {
        let Some(partition) = replicas.partitions.get_mut(slot) else { return };
        let learnt = partition.learn(epoch, ends);
        if let Some(start) = learnt.start {
            if replicas.storage.advance_start(core.now, slot, start).is_ok() {
                replicas.partitions[slot].start_at(start);
                self.schedule_ack(slot);
            } else if let Some((conn, handle)) = self.accepted(slot) {
                // An idle leader names its start only once for each subscription.
                unsubscribe(core, conn, handle);
                self.resubscribe(core, slot, false);
            }
        }
        if learnt.moved {
            replicas.answer_committed(slot);
        }
    }

    /// Appends the batches that a leader has sent. If the log has no room for all of them, the error has the rest.
    pub fn append(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &mut Replicas,
        conn: ConnId,
        records: ReplicatedRecords,
    ) -> Result<(), ReplicatedRecords> {
        let ReplicatedRecords { handle, epoch, ends, batches } = records;
        let Some(slot) = self.subscribed(replicas, conn, handle, epoch) else { return Ok(()) };
        // All streams together can have more in flight than the floor holds. An older leader would send it again.
        if replicas.lacks_room_to_catch_up(slot, ends.high_watermark)
            && core.peer_supports(conn, |peer| peer.supports_space)
        {
            unsubscribe(core, conn, handle);
            self.resubscribe(core, slot, false);
            return Ok(());
        }
        let mut at = 0;
        while at < batches.len() {
            match append_batch(core, replicas, slot, &batches[at..], |own, header| own.fits(epoch, header)) {
                Ok(Some(len)) => at += len,
                Ok(None) => {
                    return Err(ReplicatedRecords { handle, epoch, ends, batches: batches.slice(at..) });
                }
                Err(error) => {
                    core.counters.misfits += 1;
                    let partition = replicas.partitions.get(slot).map(|p| p.id).unwrap_or_default();
                    let name = replicas.named(partition);
                    tracing::warn!(
                        "{name}: refusing records from the leader and fetching them again: {error}"
                    );
                    unsubscribe(core, conn, handle);
                    match overlap(&replicas.partitions[slot], error) {
                        Some(end) => self.truncate(core, repairs, replicas, slot, Truncation::Cut { end }),
                        None => self.resubscribe(core, slot, false),
                    }
                    return Ok(());
                }
            }
        }
        // The number of tries is reset when records arrive and not when a leader accepts a subscription.
        // Otherwise a leader whose records never fit would be asked again without a delay.
        if let Some(followed) = self.followed.get_mut(&slot) {
            followed.tries = 0;
        }
        self.apply_leader_watermarks(core, replicas, slot, epoch, ends);
        if replicas.partitions.get(slot).is_some_and(|p| p.durability() == Durability::Replicated) {
            if replicas.pacing.must_throttle_leader(replicas, slot) {
                core.after_flush.insert((replicas.storage.last_marker(), slot));
            } else {
                self.schedule_ack(slot);
            }
        }
        Ok(())
    }

    /// Schedules an acknowledgement of the partition's progress, which is sent with the next frame to the leader.
    pub fn schedule_ack(&mut self, slot: Slot) {
        if let Some(followed) = self.followed.get_mut(&slot)
            && followed.is_accepted
            && !std::mem::replace(&mut followed.owes_ack, true)
        {
            self.acks.push(slot);
        }
    }

    /// Sends the acknowledgements that waited because the journal was behind.
    pub fn release_acks(&mut self, core: &ReplicationCore) {
        for &(marker, slot) in core.after_flush.range((self.released, Slot(0))..) {
            self.released = marker;
            self.schedule_ack(slot);
        }
    }

    /// Schedules the acknowledgements again that waited for a stream to send.
    pub fn on_sent(&mut self, conn: ConnId) {
        if !self.deferred_acks.is_empty() {
            self.acks.extend(self.deferred_acks.remove(&conn).unwrap_or_default());
        }
    }

    pub fn send_acks(&mut self, core: &mut ReplicationCore, replicas: &mut ReplicaCore) {
        let mut acks = std::mem::take(&mut self.acks);
        for slot in acks.drain(..) {
            let Some(followed) = self.followed.get_mut(&slot) else { continue };
            let conn = self.links.conn(followed.link);
            let (Some(conn), Some(handle), true) = (conn, followed.handle, followed.is_accepted) else {
                followed.owes_ack = false;
                continue;
            };
            if core.streams.unsent_bytes(conn) > core.config.unsent_bytes_max {
                self.deferred_acks.entry(conn).or_default().push(slot);
                continue;
            }
            followed.owes_ack = false;
            let Some(ack) = self.progress(core, replicas, slot, handle) else { continue };
            if let Some(encoder) = core.streams.encoder_for(conn) {
                encoder.from_follower(FromFollower::Ack(ack));
            }
            core.flush_when_full(conn);
        }
        // The emptied vector is kept, so that none is allocated next time.
        acks.append(&mut self.acks);
        self.acks = acks;
    }
}
