//! A replica whose leader epochs were read from its segments compares their boundaries with another replica's (rule
//! R63): a follower with its leader's, and a candidate with those of a replica that has answered.
//!
//! Only the side that was rebuilt gives way. It takes the other's epochs and reads its log again, so that each batch that
//! contradicts them becomes a hole. Differences alone prove nothing, because compaction hides where an epoch began.

use std::time::Duration;

use super::log_lines::LogLineKind;
use super::{ReplicationTimer, ShardReplication};
use crate::ids::ConnId;
use crate::log::Slot;
use crate::log::storage::RepairEvent;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::Replicas;
use crate::stream::{EpochsResponse, Handle, RepairMessage};

/// The time after which a candidate asks again, since the stream may have ended.
const REQUEST_RETRY: Duration = Duration::from_millis(500);

impl ShardReplication {
    fn serves_epochs(&self, conn: ConnId) -> bool {
        self.peer_supports(conn, |peer| peer.supports_veto)
    }

    /// Asks for another replica's epochs if this one's are unconfirmed. Returns whether it waits for them.
    pub(super) fn request_epochs_if_unconfirmed(&mut self, replicas: &mut Replicas, slot: Slot) -> bool {
        if !replicas.storage.has_unconfirmed_epochs(slot) {
            return false;
        }
        let answers = self.candidacies.all.get(&slot).into_iter().flat_map(|candidate| &candidate.answers);
        let best = answers
            .filter(|answer| self.serves_epochs(answer.conn))
            .filter_map(|answer| Some((answer, answer.log_info?)))
            .max_by_key(|(_, log)| (!log.lacks_producer_state, log.joined, log.log_end));
        let of_candidate = best.map(|(answer, _)| (answer.conn, answer.asked.handle));
        let source = of_candidate.or(self.subscription(slot).filter(|&(conn, _)| self.serves_epochs(conn)));
        let Some((conn, handle)) = source else {
            replicas.storage.confirm_epochs(slot);
            return false;
        };
        self.encoder_for(conn)
            .into_iter()
            .for_each(|encoder| encoder.repair(handle, RepairMessage::EpochsRequest));
        if of_candidate.is_some() {
            self.timers.set(ReplicationTimer::Candidate(slot), self.now + REQUEST_RETRY);
        }
        true
    }

    pub(super) fn send_epochs(&mut self, replicas: &Replicas, slot: Slot, (conn, handle): (ConnId, Handle)) {
        let epochs = match replicas.storage.has_unconfirmed_epochs(slot) {
            true => EpochsResponse::default(),
            false => replicas.partitions[slot].exact_epochs(),
        };
        self.encoder_for(conn)
            .into_iter()
            .for_each(|encoder| encoder.repair(handle, RepairMessage::EpochsResponse(epochs.clone())));
    }

    /// Handles the epochs of a replica that has answered a candidate.
    pub(super) fn on_voter_epochs(
        &mut self,
        replicas: &mut Replicas,
        from: (ConnId, Handle),
        epochs: &EpochsResponse,
    ) {
        let mut candidates = self.candidacies.all.iter();
        let asker = candidates.find(|(_, of)| of.answers.iter().any(|to| (to.conn, to.asked.handle) == from));
        if let Some((&slot, _)) = asker {
            self.on_epochs(replicas, slot, epochs);
            self.decide(replicas, slot);
        }
    }

    pub(super) fn on_epochs(&mut self, replicas: &mut Replicas, slot: Slot, epochs: &EpochsResponse) {
        if !replicas.storage.has_unconfirmed_epochs(slot) {
            return;
        }
        let partition = &mut replicas.partitions[slot];
        assert!(!partition.is_leader(), "a leader's epochs are confirmed");
        marks::reach(RareBranch::EpochsCompared);
        if let Some(offset) = partition.adopt_epochs(epochs) {
            marks::reach(RareBranch::EpochsAdopted);
            let (id, start) = (partition.id, partition.log_start());
            self.log_event(LogLineKind::Reread, format_args!(
                "{}: the leader epochs in the segments differ from another replica's, from offset {offset} on; checking \
                 the log against those", replicas.named(id)
            ));
            // Producers and transactions came from the same batches.
            self.on_repair_event(replicas, slot, RepairEvent::Underived(start));
            replicas.storage.on_replica_changed(slot);
            self.on_repair_event(replicas, slot, RepairEvent::Changed);
        }
        replicas.storage.confirm_epochs(slot);
        self.wake_repair(replicas, slot);
    }
}
