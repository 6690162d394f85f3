//! A replica whose leader epochs were read from its segments compares their boundaries with another replica's (rule
//! R63): a follower with its leader's, and a candidate with those of a replica that has answered.
//!
//! Only the side that was rebuilt gives way. It takes the other's epochs and reads its log again, so that each batch that
//! contradicts them becomes a hole. Differences alone prove nothing, because compaction hides where an epoch began.

use std::time::Duration;

use super::core::ReplicationCore;
use super::held_subscription::HeldSubscription;
use super::log_lines::LogLineKind;
use super::timer::ReplicationTimer;
use crate::ids::{ConnId, Offset};
use crate::log::Slot;

use crate::marks::{self, RareBranch};
use crate::shard::replicas::ReplicaCore;
use crate::stream::{EpochsResponse, Handle, RepairMessage};

/// The time after which a candidate asks again, since the stream may have ended.
const REQUEST_RETRY: Duration = Duration::from_millis(500);

/// Asks for another replica's epochs if this one's are unconfirmed: one of a candidate's `answers`, or else the `leader`.
/// Returns whether it waits for them.
pub(super) fn request_epochs_if_unconfirmed(
    core: &mut ReplicationCore,
    replicas: &mut ReplicaCore,
    slot: Slot,
    answers: &[HeldSubscription],
    leader: Option<(ConnId, Handle)>,
) -> bool {
    if !replicas.storage.has_unconfirmed_epochs(slot) {
        return false;
    }
    let serves_epochs = |conn| core.peer_supports(conn, |peer| peer.supports_veto);
    let best = answers
        .iter()
        .filter(|answer| serves_epochs(answer.conn))
        .filter_map(|answer| Some((answer, answer.log_info?)))
        .max_by_key(|(_, log)| (!log.lacks_producer_state, log.joined, log.log_end));
    let of_candidate = best.map(|(answer, _)| answer.id());
    let source = of_candidate.or(leader.filter(|&(conn, _)| serves_epochs(conn)));
    let Some((conn, handle)) = source else {
        replicas.storage.confirm_epochs(slot);
        return false;
    };
    core.streams
        .encoder_for(conn)
        .into_iter()
        .for_each(|encoder| encoder.repair(handle, RepairMessage::EpochsRequest));
    if of_candidate.is_some() {
        core.timers.set(ReplicationTimer::Candidate(slot), core.now + REQUEST_RETRY);
    }
    true
}

pub(super) fn send_epochs(
    core: &mut ReplicationCore,
    replicas: &ReplicaCore,
    slot: Slot,
    (conn, handle): (ConnId, Handle),
) {
    let epochs = match replicas.storage.has_unconfirmed_epochs(slot) {
        true => EpochsResponse::default(),
        false => replicas.partitions[slot].exact_epochs(),
    };
    core.streams
        .encoder_for(conn)
        .into_iter()
        .for_each(|encoder| encoder.repair(handle, RepairMessage::EpochsResponse(epochs.clone())));
}

/// Takes another replica's epochs where they contradict this one's. Returns the log start if the log must be read again.
pub(super) fn adopt_epochs(
    core: &mut ReplicationCore,
    replicas: &mut ReplicaCore,
    slot: Slot,
    epochs: &EpochsResponse,
) -> Option<Offset> {
    let partition = &mut replicas.partitions[slot];
    assert!(!partition.is_leader(), "a leader's epochs are confirmed");
    marks::reach(RareBranch::EpochsCompared);
    let offset = partition.adopt_epochs(epochs)?;
    marks::reach(RareBranch::EpochsAdopted);
    let (id, start) = (partition.id, partition.log_start());
    core.log_event(LogLineKind::Reread, format_args!(
        "{}: the leader epochs in the segments differ from another replica's, from offset {offset} on; checking \
         the log against those", replicas.named(id)
    ));
    Some(start)
}
