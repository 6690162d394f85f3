//! Raft's own bookkeeping in the replicated state machine, kept apart from the cluster metadata:
//! - the position of the last applied log entry
//! - the Raft membership
//! - the last applied proposal of each node
//!
//! This module does no I/O. At the same log index, the state is the same on every node.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_shards::ids::{NodeId, Revision};
use serde::{Deserialize, Serialize};

use super::types::{EntryPayload, LogEntry, LogId, Payload, SnapshotMeta, StoredMembership, Tag};

/// Deduplication state for one node's proposals. It identifies the last proposal that was applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct LastProposal {
    pub incarnation: u64,
    pub sequence: u64,
}

/// Raft's bookkeeping in the replicated state: log position, membership and applied proposals. Snapshots contain this
/// struct, so its encoding is a file format.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct AppliedState {
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
    /// The metadata revision: the number of applied metadata changes. It is lower than the log index, because blank
    /// entries, membership changes and duplicate proposals do not count.
    pub revision: Revision,
    pub sessions: BTreeMap<NodeId, LastProposal>,
}

/// The effect of applying a log entry.
#[derive(Debug)]
pub(super) enum ApplyEffect {
    Nothing,
    /// The entry repeats a proposal that was applied before.
    Duplicate,
    Change {
        revision: Revision,
        tag: Option<Tag>,
        entry: Bytes,
    },
}

impl AppliedState {
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }

    /// Applies the next entry of the log.
    pub fn apply(&mut self, entry: &LogEntry) -> ApplyEffect {
        let applied = match &entry.payload {
            EntryPayload::Blank | EntryPayload::Normal(Payload::Probe(_)) => ApplyEffect::Nothing,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                ApplyEffect::Nothing
            }
            EntryPayload::Normal(Payload::Entry { tag: Some(tag), .. }) if self.has_applied(*tag) => {
                ApplyEffect::Duplicate
            }
            EntryPayload::Normal(Payload::Entry { tag, body }) => {
                if let Some(tag) = tag {
                    let session = LastProposal { incarnation: tag.incarnation, sequence: tag.sequence };
                    self.sessions.insert(tag.node, session);
                }
                self.revision.0 += 1;
                ApplyEffect::Change { revision: self.revision, tag: *tag, entry: body.clone() }
            }
        };
        self.applied = Some(entry.log_id);
        applied
    }

    /// Whether the proposal that `tag` identifies, or a newer one from the same node, was applied. A node has one
    /// proposal in flight at a time, so its proposals are applied in order. A proposal is therefore a duplicate unless
    /// it is newer than the node's last applied one.
    pub fn has_applied(&self, tag: Tag) -> bool {
        self.sessions
            .get(&tag.node)
            .is_some_and(|last| (last.incarnation, last.sequence) >= (tag.incarnation, tag.sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, incarnation: u64, sequence: u64) -> LogEntry {
        let tag = Some(Tag { node: NodeId(1), incarnation, sequence });
        let payload = Payload::Entry { tag, body: Bytes::new() };
        LogEntry { log_id: LogId::new_term_index(1, index), payload: EntryPayload::Normal(payload) }
    }

    #[test]
    fn the_state_in_a_snapshot_keeps_its_bytes() {
        let mut machine = AppliedState::default();
        let founders = BTreeMap::from([(2, crate::Member::default())]);
        let payload = EntryPayload::Membership(founders.into());
        machine.apply(&LogEntry { log_id: LogId::new_term_index(0, 0), payload });
        machine.apply(&entry(1, 7, 8));
        let bytes = [&[1, 1, 1][..], &[1, 0, 0, 1, 1, 2, 1, 2, 0, 0], &[1], &[1, 1, 7, 8]].concat();
        assert_eq!(postcard::to_stdvec(&machine).unwrap(), bytes);
    }

    #[test]
    fn a_repeated_proposal_and_one_of_an_earlier_incarnation_have_no_effect() {
        let mut machine = AppliedState::default();
        let tags = [(1, 1), (1, 1), (1, 2), (1, 1), (2, 1), (1, 3), (2, 2)];
        let effects: Vec<bool> = (0..)
            .zip(tags)
            .map(|(index, (incarnation, sequence))| {
                matches!(machine.apply(&entry(index, incarnation, sequence)), ApplyEffect::Change { .. })
            })
            .collect();
        assert_eq!(effects, [true, false, true, false, true, false, true]);
        assert_eq!(machine.revision, Revision(4));
        assert_eq!(machine.applied, Some(LogId::new_term_index(1, 6)));
    }
}
