//! Detects and refuses a node whose data directory is an outdated copy, for example a restored backup.
//!
//! Such a node has forgotten log entries, votes and partition records that it acknowledged. The cluster could lose data
//! if the node rejoined. Either of two signs reveals an outdated copy:
//!
//! - The node lacks a log entry that it has acknowledged to the leader.
//! - The Raft log holds a proposal from a run of this node that started after the copy was taken.
//!
//! For the second sign, each proposal carries the node's incarnation, a start counter stored in the data directory.
//! Restoring a backup rewinds this counter. For example, a node restarts as incarnation 5, and then finds its own
//! proposal from incarnation 7 in the log.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use tokio::time::Instant;

use super::RaftError;
use super::applied_state::AppliedState;
use super::types::{DiskId, LogId, Tag, Vote};

/// Minimum interval between two "your log has lost entries" notices to the same member. A notified member stops, unless
/// its software is too old to understand the notice.
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a member by node id and disk id. A node with a replacement disk starts with an empty log, so the old
/// disk's acknowledgements must not count for it.
pub(super) type MemberDisk = (NodeId, DiskId);

/// The leader's record of the last log entry that each member has acknowledged. A member's record starts afresh in each
/// term.
#[derive(Debug, Default)]
pub(super) struct MemberAcks(RefCell<BTreeMap<MemberDisk, LastAck>>);

#[derive(Debug)]
struct LastAck {
    vote: Vote,
    last: LogId,
    notified_at: Option<Instant>,
}

impl MemberAcks {
    pub fn note(&self, by: MemberDisk, vote: Vote, last: LogId) {
        let mut members = self.0.borrow_mut();
        let stored = members.entry(by).or_insert(LastAck { vote, last, notified_at: None });
        if stored.vote != vote {
            *stored = LastAck { vote, last, notified_at: None };
        }
        stored.last = stored.last.max(last);
    }

    pub fn forget(&self, member: MemberDisk) {
        self.0.borrow_mut().remove(&member);
    }

    /// Returns the last entry that a member has acknowledged, or `None` if the member has not acknowledged `entry`.
    /// `vote` identifies the leader's term. Acknowledgements from other terms are ignored.
    pub fn covering(&self, by: MemberDisk, vote: Vote, entry: LogId) -> Option<LogId> {
        let members = self.0.borrow();
        let stored = members.get(&by).filter(|stored| stored.vote == vote && stored.last >= entry)?;
        Some(stored.last)
    }

    /// Rate-limits "your log has lost entries" notices. Returns true at most once per [`NOTICE_INTERVAL`] for each member.
    pub fn is_notice_due(&self, member: MemberDisk) -> bool {
        let mut members = self.0.borrow_mut();
        let Some(stored) = members.get_mut(&member) else { return false };
        let is_due = stored.notified_at.is_none_or(|notified_at| notified_at.elapsed() >= NOTICE_INTERVAL);
        if is_due {
            stored.notified_at = Some(Instant::now());
        }
        is_due
    }
}

/// Tags this node's proposals with its current incarnation and a sequence number.
#[derive(Debug)]
pub(super) struct ProposalTagger {
    pub node: NodeId,
    pub incarnation: u64,
    /// The random base from which this process numbers its proposals. It distinguishes two processes that were started
    /// from copies of the same data directory.
    first: u64,
    last: Cell<u64>,
}

impl ProposalTagger {
    pub fn new(node: NodeId, incarnation: u64, seed: u64) -> Self {
        let first = seed >> 32;
        Self { node, incarnation, first, last: Cell::new(first) }
    }

    /// Returns a unique id for this node's next proposal: the node id, its start count and a new sequence number.
    pub fn next(&self) -> Tag {
        self.last.set(self.last.get() + 1);
        Tag { node: self.node, incarnation: self.incarnation, sequence: self.last.get() }
    }

    /// Whether this proposal proves that the data directory is outdated. That is so if another process made it under
    /// this node's id, with the same or a higher start count (incarnation).
    fn proves_older_copy(&self, tag: Tag) -> bool {
        let is_own = tag.sequence > self.first && tag.sequence <= self.last.get();
        tag.node == self.node
            && (tag.incarnation > self.incarnation || (tag.incarnation == self.incarnation && !is_own))
    }

    /// Checks a proposal from the log for evidence that the data directory is outdated, such as a restored backup.
    ///
    /// # Errors
    /// Fails if another process made the proposal under this node's id, with the same or a higher incarnation.
    pub fn check(&self, tag: Option<Tag>) -> Result<(), RaftError> {
        match tag {
            Some(tag) if self.proves_older_copy(tag) => {
                Err(self
                    .older("the metadata log has changes by this node that its data directory does not have"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the state machine for evidence that the data directory is outdated, such as a restored backup.
    ///
    /// # Errors
    /// Fails if [`Self::check`] rejects the last applied proposal that has this node's id.
    pub fn check_all(&self, machine: &AppliedState) -> Result<(), RaftError> {
        let session = machine.sessions.get(&self.node);
        self.check(session.map(|last| Tag {
            node: self.node,
            incarnation: last.incarnation,
            sequence: last.sequence,
        }))
    }

    pub fn older(&self, evidence: &str) -> RaftError {
        RaftError::OlderCopy { node: self.node, evidence: evidence.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_of_incarnations_that_the_data_directory_lacks_are_known() {
        let incarnation = ProposalTagger::new(NodeId(1), 7, 5 << 32);
        let own = incarnation.next();
        let tag = |node, incarnation, sequence| Some(Tag { node: NodeId(node), incarnation, sequence });
        assert_eq!(own.sequence, 6);
        for known in [None, Some(own), tag(1, 6, 900), tag(2, 8, 1)] {
            assert!(incarnation.check(known).is_ok(), "{known:?}");
        }
        for missing in [tag(1, 7, 5), tag(1, 7, 7), tag(1, 8, 6)] {
            assert!(incarnation.check(missing).is_err(), "{missing:?}");
        }
    }

    #[test]
    fn what_a_member_has_stored_counts_for_one_leadership() {
        let (id, vote) = (|index| LogId::new_term_index(3, index), Vote::new_committed);
        let stored = MemberAcks::default();
        let member = (NodeId(2), DiskId(2));
        stored.note(member, vote(3, 1), id(9));
        stored.note(member, vote(3, 1), id(8));
        assert_eq!(stored.covering(member, vote(3, 1), id(9)), Some(id(9)));
        assert_eq!(stored.covering(member, vote(3, 1), id(10)), None, "it may lack that");
        assert_eq!(stored.covering((NodeId(3), DiskId(3)), vote(3, 1), id(9)), None);
        assert_eq!(stored.covering((NodeId(2), DiskId(9)), vote(3, 1), id(9)), None, "its disk was lost");
        assert_eq!(stored.covering(member, vote(4, 1), id(9)), None, "others may have led in between");
    }
}
