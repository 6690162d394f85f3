//! Checks that a deposed coordinator changes no group. The new coordinator has already read the groups from the
//! metadata, so it would miss the change. The next takeover would then restore an outdated state of the group.

use std::sync::Arc;

use highwater::metadata::command::{Command, Entry};
use highwater::metadata::groups::StoredGroup;
use highwater::metadata::image::Image;

use super::NAME;
use crate::checkers::{Verdict, broken};

/// The groups that an entry must not change, each with its state before the entry.
pub struct Fenced(Vec<(String, Option<Arc<StoredGroup>>)>);

impl Fenced {
    pub fn of(entry: &Entry, before: &Image) -> Self {
        let changes = entry.commands.iter().flat_map(|command| match command {
            Command::ChangeGroups { changes, .. } => &changes[..],
            _ => &[],
        });
        let late = changes.filter(|change| {
            before.slot_of_group(&change.group).is_some_and(|slot| slot.epoch > change.leader_epoch)
        });
        Self(late.map(|change| (change.group.clone(), stored(before, &change.group))).collect())
    }

    pub fn check(self, after: &Image) -> Verdict {
        match self.0.into_iter().find(|(group, before)| stored(after, group) != *before) {
            Some((group, _)) => Err(broken(NAME, format!("a deposed coordinator has changed group {group}"))),
            None => Ok(()),
        }
    }
}

fn stored(image: &Image, group: &str) -> Option<Arc<StoredGroup>> {
    image.groups().find(|(name, _)| ***name == *group).map(|(_, stored)| Arc::clone(stored))
}
