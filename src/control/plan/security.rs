//! Turns each requested change to a user or an ACL into one command for the metadata log. This module does no I/O. It
//! runs on the control core, which handles the cluster's metadata.

use super::{RequestPlan, check_level};
use crate::limits::{ENTRY_PARTITIONS_MAX, ITEMS_MAX};
use highwater_metadata::command::Command;
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::request::{Refusal, Why};
use highwater_metadata::security::SecurityChange;

/// Number of ACLs scanned by DeleteAcls that count as one partition change.
///
/// The work in a metadata log entry is capped, and the cap is measured in partition changes. Scanning this many ACLs
/// takes about as long as one such change.
const ACLS_PER_PARTITION: usize = 100;

pub(super) fn changes(plan: &mut RequestPlan, changes: &[SecurityChange], image: &Image) {
    if changes.len() > ITEMS_MAX {
        let words = format!("more than {ITEMS_MAX} items in one request: split it");
        return plan.give_up(&Refusal::new(Why::LimitReached, words));
    }
    if let Err(refusal) = check_level(FeatureLevel::SECURITY, "users and ACLs", image) {
        return plan.give_up(&refusal);
    }
    for (slot, change) in changes.iter().enumerate() {
        let cost = match change {
            SecurityChange::DeleteAcls(_) => image.security.acls.len() / ACLS_PER_PARTITION,
            _ => 1,
        };
        match change.check() {
            Ok(()) => {
                plan.push(Command::Security(change.clone()), vec![slot], cost.min(ENTRY_PARTITIONS_MAX))
            }
            Err(refusal) => plan.refuse(slot, refusal),
        }
    }
    plan.raise_level(changes.iter().map(|_| FeatureLevel::SECURITY), image);
}
