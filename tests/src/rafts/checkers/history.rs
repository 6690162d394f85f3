//! Checks that committed Raft entries stay committed:
//! - All nodes apply the same entries, each exactly once.
//! - All nodes have identical metadata after each entry.
//! - The result reported for a proposal matches what was committed.

use std::collections::{BTreeMap, BTreeSet};

use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::Image;
use highwater_shards::ids::{NodeId, Revision};

use crate::checkers::{CheckResult, broken};

/// The number of a proposal. The proposed entry contains it.
pub type ProposalNumber = u32;

#[derive(Debug, Default)]
pub struct RaftHistoryChecker {
    /// The entry at each revision, recorded from whichever node applied that revision first.
    entries: BTreeMap<Revision, Entry>,
    images: BTreeMap<Revision, Image>,
    numbers: BTreeMap<ProposalNumber, Revision>,
    failed: BTreeSet<ProposalNumber>,
}

/// Returns the entry that a node proposes as proposal `number`.
pub fn entry_of(node: NodeId, number: ProposalNumber) -> Entry {
    Entry { commands: vec![Command::ReserveProducerIds { node, count: number }] }
}

fn number_of(entry: &Entry) -> Option<ProposalNumber> {
    match &entry.commands[..] {
        [Command::ReserveProducerIds { count, .. }] => Some(*count),
        _ => None,
    }
}

impl RaftHistoryChecker {
    /// Checks an entry that a node has applied, and the node's metadata image after it.
    pub fn applied(&mut self, node: NodeId, revision: Revision, entry: &Entry, image: &Image) -> CheckResult {
        match self.entries.get(&revision) {
            Some(first) if first == entry => {}
            Some(first) => {
                let what = format!("at {revision} node {node} applies {entry:?} where {first:?} was applied");
                return Err(broken("committed", what));
            }
            None => {
                self.entries.insert(revision, entry.clone());
                if let Some(number) = number_of(entry) {
                    self.on_number(number, revision)?;
                }
            }
        }
        self.image(node, image)
    }

    fn on_number(&mut self, number: ProposalNumber, revision: Revision) -> CheckResult {
        if let Some(first) = self.numbers.insert(number, revision) {
            let what = format!("proposal {number} is applied at {first} and at {revision}");
            return Err(broken("proposals", what));
        }
        match self.failed.contains(&number) {
            true => {
                Err(broken("proposals", format!("proposal {number} is applied and was told to have failed")))
            }
            false => Ok(()),
        }
    }

    /// Checks that a node's metadata image is the same as on other nodes at that revision.
    pub fn image(&mut self, node: NodeId, image: &Image) -> CheckResult {
        let first = self.images.entry(image.revision).or_insert_with(|| image.clone());
        match first == image {
            true => Ok(()),
            false => {
                let what = format!("node {node} has another image at {} than others", image.revision);
                Err(broken("images", what))
            }
        }
    }

    /// Checks that some node has applied proposal `number`. Called when the proposer is told that
    /// the proposal succeeded.
    pub fn done(&self, number: ProposalNumber) -> CheckResult {
        match self.numbers.contains_key(&number) {
            true => Ok(()),
            false => Err(broken("proposals", format!("proposal {number} is told as applied and is not"))),
        }
    }

    /// Records that proposal `number` was reported as failed, and checks that no node has applied the proposal.
    pub fn failed(&mut self, number: ProposalNumber) -> CheckResult {
        self.failed.insert(number);
        match self.numbers.contains_key(&number) {
            true => Err(broken("proposals", format!("proposal {number} has failed and is applied"))),
            false => Ok(()),
        }
    }

    /// Returns the last revision that any node has reached.
    pub fn newest(&self) -> Revision {
        let last = |key: Option<&Revision>| key.copied().unwrap_or(Revision(0));
        last(self.entries.keys().next_back()).max(last(self.images.keys().next_back()))
    }

    pub fn count(&self) -> u64 {
        self.entries.len() as u64
    }
}
