//! Checks that a deposed group coordinator cannot change a group.
//!
//! Its successor loads the group only once, and would miss such a late change. The stored group would then differ from
//! the live group, and the next failover would load the wrong state.

use std::sync::Arc;

use highwater::metadata::command::{Command, Entry};
use highwater::metadata::groups::StoredGroup;
use highwater::metadata::image::Image;

use super::NAME;
use crate::checkers::{CheckResult, broken};

/// A check that a metadata log entry from a deposed coordinator has no effect. Holds the name and prior state of each
/// group that the entry targets.
pub struct FencingCheck(Vec<(String, Option<Arc<StoredGroup>>)>);

impl FencingCheck {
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

    pub fn check(self, after: &Image) -> CheckResult {
        match self.0.into_iter().find(|(group, before)| stored(after, group) != *before) {
            Some((group, _)) => Err(broken(NAME, format!("a deposed coordinator has changed group {group}"))),
            None => Ok(()),
        }
    }
}

fn stored(image: &Image, group: &str) -> Option<Arc<StoredGroup>> {
    image.groups().find(|(name, _)| ***name == *group).map(|(_, stored)| Arc::clone(stored))
}
