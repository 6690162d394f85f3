//! Checks that a node's metadata at each revision is what a replay of the metadata log gives, and that each proposed
//! entry fits the log.

use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::Image;
use highwater_shards::ids::{NodeId, Revision};
use highwater_shards::repair::HandoverReason;

use super::{CheckResult, broken};

pub const NAME: &str = "images";

/// Largest size of a proposed entry with its envelope, in bytes.
const ENTRY_BYTES_MAX: usize = 64 * 1024 + 16;

/// The checker of one node.
#[derive(Debug, Default)]
pub struct ImageChecker {
    /// The node's latest image that has passed. The next check skips the topics that have not changed since.
    passed: Image,
}

impl ImageChecker {
    /// `of_log` returns the image that the log has at a revision.
    pub fn check<'a>(
        &mut self,
        node: NodeId,
        image: &Image,
        of_log: impl Fn(Revision) -> &'a Image,
    ) -> CheckResult {
        let before = std::mem::replace(&mut self.passed, image.clone());
        if image.still_agrees_with(of_log(image.revision), (&before, of_log(before.revision))) {
            return Ok(());
        }
        Err(broken(NAME, format!("node {node} has another image at {} than the log makes", image.revision)))
    }
}

pub fn check_proposed(entry: &Entry) -> CheckResult {
    let bytes = entry.encode();
    if bytes.len() > ENTRY_BYTES_MAX {
        return Err(broken(NAME, format!("an entry has {} bytes", bytes.len())));
    }
    if Entry::decode(&bytes) != Ok(as_stored(entry.clone())) {
        return Err(broken(NAME, "an entry does not survive its encoding"));
    }
    Ok(())
}

/// The log does not store the reason of a handover, because each reason has its own command.
fn as_stored(mut entry: Entry) -> Entry {
    for command in &mut entry.commands {
        if let Command::RaiseVeto(all) | Command::UpholdVeto(all) | Command::PassLead(all) = command {
            all.iter_mut().for_each(|handover| handover.reason = HandoverReason::default());
        }
    }
    entry
}
