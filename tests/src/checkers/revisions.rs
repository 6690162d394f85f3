//! Checks that metadata revisions never go backward while a node runs (invariant I7).
//!
//! Each shard must apply revisions in increasing order. A client connection must never see an older revision than
//! before.

use std::collections::BTreeMap;

use highwater_shards::ids::{ConnId, Revision, ShardId};

use super::{CheckResult, broken};

pub const NAME: &str = "I7 revisions";

#[derive(Debug, Default)]
pub struct RevisionChecker {
    applied: BTreeMap<ShardId, Revision>,
    shown: BTreeMap<ConnId, Revision>,
}

impl RevisionChecker {
    pub fn boot(&mut self) {
        self.applied.clear();
        self.shown.clear();
    }

    pub fn on_applied(&mut self, shard: ShardId, revision: Revision) -> CheckResult {
        let before = self.applied.insert(shard, revision);
        match before.filter(|&b| b >= revision) {
            Some(b) => Err(broken(NAME, format!("shard {shard} applied {revision} after {b}"))),
            None => Ok(()),
        }
    }

    pub fn on_shown(&mut self, conn: ConnId, revision: Revision) -> CheckResult {
        let before = self.shown.insert(conn, revision);
        match before.filter(|&b| b > revision) {
            Some(b) => Err(broken(NAME, format!("connection {conn} was shown {revision} after {b}"))),
            None => Ok(()),
        }
    }
}
