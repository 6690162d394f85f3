//! Opens and closes streams, and passes each message of a peer to the job that it is for.

use bytes::Bytes;

use super::super::floor_reports;
use super::super::following::ReplicatedRecords;
use super::super::streams::StreamPeer;
use super::super::supplying::{send_epochs, supply, supply_tail};
use super::super::timer::ReplicationTimer;
use super::ShardReplication;
use crate::front::CloseReason;
use crate::ids::ConnId;
use crate::shard::PeerInput;
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::{
    Ack, FromFollower, FromLeader, Handle, Hello, Messages, RangeResponse, RepairMessage, ReplicaLogInfo,
    StreamError, Subscribe, VERSION, WithRepair,
};

impl ShardReplication {
    pub fn on_peer(&mut self, replicas: &mut Replicas, input: PeerInput) {
        match input {
            PeerInput::Opened { conn, node, remote_shard, epoch, dialed } => {
                self.on_stream(
                    replicas,
                    conn,
                    StreamPeer { node, shard: remote_shard, epoch, leads: dialed },
                );
            }
            PeerInput::Frame { conn, frame } => self.on_peer_frame(replicas, conn, frame),
            PeerInput::Sent { conn, bytes } => {
                self.core.streams.on_sent(conn, bytes);
                self.following.on_sent(conn);
            }
            PeerInput::Closed { conn, .. } => {
                if let Some(peer) = self.core.streams.on_closed(conn) {
                    self.core.counters.streams_broken += u64::from(peer.leads);
                    self.leave_stream(conn, peer);
                }
                self.leading.forget_stream(conn);
                // A candidate may wait for a fenced node that has answered. No metadata says that it is gone again.
                self.decide_all(replicas);
            }
            PeerInput::DialFailed { node, shard } => {
                self.following.on_dial_failed(&mut self.core, &mut self.repairs, (node, shard));
            }
        }
    }

    fn on_stream(&mut self, replicas: &ReplicaCore, conn: ConnId, peer: StreamPeer) {
        let older = self.core.streams.open(conn, peer);
        if peer.leads {
            self.inbound.on_stream_opened(conn);
        } else {
            self.leading.on_stream_opened(self.core.now, conn, peer);
        }
        if replicas.is_stopping {
            return self.close_stream(conn, CloseReason::Stopping);
        }
        let link = (peer.node, peer.shard);
        let is_newest = older.iter().all(|(_, older)| older.epoch <= peer.epoch);
        if self.core.peers.has_restarted(peer.node, peer.epoch) || !is_newest {
            self.close_stream(conn, CloseReason::StalePeer);
            if peer.leads {
                self.following.on_dial_failed(&mut self.core, &mut self.repairs, link);
            }
            return;
        }
        for (older, _) in older {
            self.close_stream(older, CloseReason::Superseded);
        }
        let hello = Hello { version: VERSION, batch_bytes_max: replicas.batch_bytes_max };
        if peer.leads {
            if !self.following.on_link_open(&mut self.core, link, conn, hello) {
                self.close_stream(conn, CloseReason::Superseded);
            }
            self.floor_reports.repeat(&mut self.core, conn);
        } else if let Some(encoder) = self.core.streams.encoder_for(conn) {
            encoder.from_leader(FromLeader::Hello(hello));
        }
    }

    /// Closes a stream and ends its subscriptions. The offsets that the follower has acknowledged remain valid. To
    /// continue, the follower must resubscribe on a new stream.
    pub(super) fn close_stream(&mut self, conn: ConnId, reason: CloseReason) {
        if let Some(peer) = self.core.streams.close(&mut self.core.outputs, conn, reason) {
            self.leave_stream(conn, peer);
        }
    }

    /// Ends the subscriptions of a stream that is no longer used.
    fn leave_stream(&mut self, conn: ConnId, peer: StreamPeer) {
        if peer.leads {
            self.inbound.leave_stream(conn);
            self.following.on_link_lost(&mut self.core, (peer.node, peer.shard), conn);
        } else {
            self.leading.leave_stream(conn);
        }
    }

    fn on_peer_frame(&mut self, replicas: &mut Replicas, conn: ConnId, frame: Bytes) {
        let Some(peer) = self.core.streams.open_peer(conn) else { return };
        let result = if peer.leads {
            self.inbound.push_frame(conn, frame);
            self.on_leader_frames(replicas, conn)
        } else {
            self.on_follower_frame(replicas, conn, &frame)
        };
        if let Err(error) = result {
            self.on_bad_peer(conn, error);
        }
    }

    pub(super) fn on_bad_peer(&mut self, conn: ConnId, error: StreamError) {
        let Some(peer) = self.core.streams.peer(conn) else { return };
        tracing::error!(
            node = %peer.node, shard = %peer.shard, %error,
            "closing the replication stream of a peer after a protocol error"
        );
        self.close_stream(conn, CloseReason::Malformed);
    }

    fn on_follower_frame(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        frame: &Bytes,
    ) -> Result<(), StreamError> {
        for message in Messages::<WithRepair<FromFollower>>::new(frame) {
            let message = message?;
            if !self.core.streams.has_received_hello(conn)
                && !matches!(message, WithRepair::Plain(FromFollower::Hello(_)))
            {
                return Err(StreamError::NotAStream);
            }
            let message = match message {
                WithRepair::Plain(message) => message,
                WithRepair::Repair(handle, message) => {
                    self.on_follower_repair(replicas, conn, handle, message)?;
                    continue;
                }
            };
            match message {
                FromFollower::Hello(_) => self.core.streams.on_hello(conn),
                FromFollower::Subscribe(asked) => {
                    let log_info = self.leading.take_announced_log_info(conn, asked.handle);
                    self.on_subscribe(replicas, conn, &asked, log_info)?;
                }
                FromFollower::Unsubscribe { handle } => {
                    self.candidacies.unsubscribe(conn, handle);
                    self.leading.end_subscription(conn, handle);
                }
                FromFollower::Ack(ack) => self.on_ack(replicas, conn, ack)?,
                FromFollower::Credit { bytes } => self.leading.on_credit(&mut self.core, conn, bytes),
            }
        }
        Ok(())
    }

    fn on_ack(&mut self, replicas: &mut Replicas, conn: ConnId, ack: Ack) -> Result<(), StreamError> {
        let Some(progress) = self.leading.on_ack(&mut self.core, replicas, conn, ack)? else { return Ok(()) };
        if progress.may_change_isr {
            self.maybe_expand_isr(replicas, progress.slot);
        }
        replicas.answer_committed(progress.slot);
        replicas.finish_deletions();
        Ok(())
    }

    /// Gives a subscription to the candidate that it answers, or else to the leader.
    pub(super) fn on_subscribe(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        asked: &Subscribe,
        log_info: Option<ReplicaLogInfo>,
    ) -> Result<(), StreamError> {
        let Some(slot) = self.leading.admit(&mut self.core, replicas, conn, asked)? else { return Ok(()) };
        if let Some(answer) = self.candidacies.as_answer(&self.core, slot, conn, asked, log_info) {
            if !self.candidacies.is_candidate(slot)
                && let Some(assignment) = self.candidacies.step_back(&self.core, replicas, slot, &answer)
            {
                self.go_offline(replicas, slot, assignment);
            }
            if self.candidacies.is_candidate(slot) {
                self.candidacies.hold(&mut self.core, replicas, slot, answer);
                self.decide(replicas, slot);
                return Ok(());
            }
        }
        let is_accepted = self.leading.subscribe(&mut self.core, replicas, slot, conn, asked, log_info);
        if is_accepted && log_info.is_some() {
            self.repairs.wake(&mut self.core, replicas, slot);
        }
        Ok(())
    }

    fn on_follower_repair(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        handle: Handle,
        message: RepairMessage,
    ) -> Result<(), StreamError> {
        let from = (conn, handle);
        match (message, self.leading.subscribed(conn, handle)) {
            (RepairMessage::LogInfo(log_info), _) => {
                if let Some(slot) = self.leading.on_log_info(conn, handle, log_info) {
                    self.leading.advance_tombstone_removal(&mut self.core, replicas, slot);
                    self.maybe_expand_isr(replicas, slot);
                    self.repairs.wake(&mut self.core, replicas, slot);
                }
            }
            (RepairMessage::RangeRequest(want), Some(slot)) => supply(replicas, slot, from, want, true),
            (RepairMessage::EpochsRequest, Some(slot)) => {
                // The epochs begin where the log does, so the follower must hear of that first (rule R63b).
                if let Some(encoder) = self.core.streams.encoder_for(conn) {
                    let ends = replicas.partitions[slot].read_ends();
                    encoder.from_leader(FromLeader::Watermark { handle, ends });
                }
                send_epochs(&mut self.core, replicas, slot, from);
            }
            (RepairMessage::EpochsResponse(epochs), _) => {
                if let Some(slot) = self.candidacies.answered_by(from) {
                    self.decide_with(replicas, slot, Some((from, &epochs)));
                }
            }
            (RepairMessage::RangeRequest(_) | RepairMessage::EpochsRequest, None) => {}
            (RepairMessage::RangeResponse(supply), _) => {
                match self.candidacies.on_tail(&mut self.core, replicas, from, &supply) {
                    Some(slot) => self.decide(replicas, slot),
                    None => self.on_range_response(replicas, from, supply),
                }
            }
            (RepairMessage::Diverges(known), _) => {
                if let Some(slot) = self.candidacies.on_tail_diverges(&mut self.core, replicas, from, known) {
                    self.decide(replicas, slot);
                }
            }
            (RepairMessage::Stalled, _) => self.stalls.on_stalled(&mut self.core, conn),
            (RepairMessage::BelowFloor(is_below), _) => {
                floor_reports::on_report(&mut self.core, replicas, conn, is_below)
            }
            (
                RepairMessage::LeaderOffsets(_)
                | RepairMessage::Tail { .. }
                | RepairMessage::OfferLeadership
                | RepairMessage::ResetLog,
                _,
            ) => {
                return Err(StreamError::Impossible("a leader's message from a follower"));
            }
        }
        Ok(())
    }

    fn on_range_response(&mut self, replicas: &mut Replicas, from: (ConnId, Handle), supply: RangeResponse) {
        let missing = self.repairs.on_range_response(&mut self.core, replicas, from, supply);
        self.on_missing(replicas, missing);
    }

    /// Handles the frames from a leader until none is left or the log can accept no more records.
    fn on_leader_frames(&mut self, replicas: &mut Replicas, conn: ConnId) -> Result<(), StreamError> {
        if let Some(records) = self.inbound.take_stalled(conn)
            && let Err(rest) =
                self.following.append(&mut self.core, &mut self.repairs, replicas, conn, records)
        {
            self.inbound.stall(&mut self.core, conn, rest);
            return Ok(());
        }
        while let Some((frame, at)) = self.inbound.pop_frame(conn) {
            let mut messages = Messages::<WithRepair<FromLeader>>::from(&frame, at);
            while let Some(message) = messages.next() {
                if let Some(rest) = self.on_leader_message(replicas, conn, message?)? {
                    self.inbound.put_back(conn, frame.clone(), messages.position());
                    self.inbound.stall(&mut self.core, conn, rest);
                    return Ok(());
                }
            }
        }
        self.inbound.give_credit(&mut self.core, replicas, conn);
        self.core.streams.set_receiving(&mut self.core.outputs, conn, true);
        Ok(())
    }

    /// Retries the replicated appends for which the log had no room. Called after a journal flush, which may free room
    /// before the retry timer fires.
    pub fn on_log_progress(&mut self, replicas: &mut Replicas) {
        if self.core.timers.is_set(ReplicationTimer::Stalled) {
            self.retry_stalled(replicas);
        }
    }

    /// Resumes replication after local storage was overloaded. A connection with a stalled append retries that append.
    /// Any other connection grants its leader the flow-control credit that is due.
    pub(super) fn retry_stalled(&mut self, replicas: &mut Replicas) {
        for conn in self.core.streams.conns() {
            if !self.inbound.is_stalled(conn) {
                self.inbound.give_credit(&mut self.core, replicas, conn);
            } else if let Err(error) = self.on_leader_frames(replicas, conn) {
                self.on_bad_peer(conn, error);
            }
        }
    }

    /// Returns the records for which the log has no room yet, if there are any.
    fn on_leader_message(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        message: WithRepair<FromLeader>,
    ) -> Result<Option<ReplicatedRecords>, StreamError> {
        if !self.core.streams.has_received_hello(conn)
            && !matches!(message, WithRepair::Plain(FromLeader::Hello(_)))
        {
            return Err(StreamError::NotAStream);
        }
        let message = match message {
            WithRepair::Plain(message) => message,
            WithRepair::Repair(handle, message) => {
                return self.on_leader_repair(replicas, conn, handle, message).map(|()| None);
            }
        };
        let Self { core, following, repairs, .. } = self;
        match message {
            FromLeader::Hello(_) => core.streams.on_hello(conn),
            FromLeader::Accepted { handle, leader_epoch, ends } => {
                if let Some(slot) = following.subscribed(replicas, conn, handle, leader_epoch) {
                    following.on_accepted(slot, ends.high_watermark);
                    following.send_owed_log_info(core, repairs, replicas, slot);
                    self.ask_leader_for_epochs(replicas, slot);
                    self.following.apply_leader_watermarks(
                        &mut self.core,
                        replicas,
                        slot,
                        leader_epoch,
                        ends,
                    );
                    self.repairs.wake(&mut self.core, replicas, slot);
                }
            }
            FromLeader::Watermark { handle, ends } => {
                following.on_watermark(core, replicas, conn, handle, ends)
            }
            FromLeader::Diverging { handle, epoch, end } => {
                if let Some(slot) = following.asked(conn, handle) {
                    let truncation = replicas.partitions[slot].truncation_for_divergence(epoch, end);
                    following.truncate(core, repairs, replicas, slot, truncation);
                }
            }
            FromLeader::Refused { handle, reason } => {
                if let Some(slot) = following.asked(conn, handle) {
                    following.on_refused(core, repairs, replicas, slot, reason);
                }
            }
            FromLeader::Records { handle, leader_epoch, ends, batches } => {
                self.inbound.on_records(conn, batches.len());
                let records = ReplicatedRecords { handle, epoch: leader_epoch, ends, batches };
                return Ok(following.append(core, repairs, replicas, conn, records).err());
            }
        }
        Ok(None)
    }

    fn on_leader_repair(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        handle: Handle,
        message: RepairMessage,
    ) -> Result<(), StreamError> {
        let Self { core, following, repairs, stalls, .. } = self;
        let leader = (conn, handle);
        match (message, following.asked(conn, handle)) {
            (RepairMessage::LogInfo(_), _) => {
                return Err(StreamError::Impossible("a follower's log info from a leader"));
            }
            (RepairMessage::Diverges(_), _) => {
                return Err(StreamError::Impossible("an answer to a candidate from a leader"));
            }
            (RepairMessage::Stalled, _) => stalls.on_stalled(core, conn),
            (RepairMessage::OfferLeadership, Some(slot)) => {
                stalls.request_offered_leadership(core, replicas, slot, conn)
            }
            (RepairMessage::Tail { from, last_epoch }, Some(slot)) => {
                supply_tail(core, replicas, slot, leader, (from, last_epoch))
            }
            (RepairMessage::RangeResponse(supply), _) => self.on_range_response(replicas, leader, supply),
            (RepairMessage::RangeRequest(want), Some(slot)) => {
                let agrees = following.subscription(slot).is_some();
                supply(replicas, slot, leader, want, agrees);
            }
            (RepairMessage::LeaderOffsets(offsets), Some(slot)) => {
                following.on_leader_offsets(core, repairs, replicas, slot, leader, offsets)
            }
            (RepairMessage::EpochsRequest, Some(slot)) => send_epochs(core, replicas, slot, leader),
            (RepairMessage::EpochsResponse(epochs), Some(slot)) => {
                self.on_leader_epochs(replicas, slot, &epochs)
            }
            (RepairMessage::ResetLog | RepairMessage::BelowFloor(_), _) | (_, None) => {}
        }
        Ok(())
    }
}
