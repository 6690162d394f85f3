//! Finds the host on which the voters' majority depends.
//!
//! Containers have names and addresses of their own, but share their kernel's boot id. Virtual machines do not, so each
//! counts as a host.

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::NodeId;

use super::AdminPage;
use super::query::PageQuery;
use crate::runtime::{Command, Snapshot};

/// Returns the random id that the kernel drew when it started, unless a sandbox hides it.
pub(super) fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().filter(|id| !id.is_empty())
}

impl AdminPage {
    /// Returns the answer to `/cluster/hosts`, or `None` if the node is stopping.
    pub async fn hosts_json(&self) -> Option<String> {
        let snapshot = self.local.command(|reply| Command::Snapshot { reply }).await?;
        Some(serde_json::json!({"critical": self.critical_hosts(&snapshot).await}).to_string())
    }

    /// Returns the voters of each host that has several, and without which the others have no majority.
    pub(super) async fn critical_hosts(&self, snapshot: &Snapshot) -> Vec<Vec<NodeId>> {
        let Some((status, _)) = &snapshot.raft else { return Vec::new() };
        let asked = status.voters.iter().filter(|voter| snapshot.image.serves(**voter));
        let answers = self.ask(asked.map(|voter| (*voter, PageQuery::BootId)).collect()).await;
        critical(&status.voters, &answers.decode().0)
    }
}

/// A voter whose boot id is unknown counts as being on a host of its own.
fn critical(voters: &BTreeSet<NodeId>, boot_ids: &BTreeMap<NodeId, Option<String>>) -> Vec<Vec<NodeId>> {
    let mut hosts: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for voter in voters {
        if let Some(Some(boot_id)) = boot_ids.get(voter) {
            hosts.entry(boot_id).or_default().push(*voter);
        }
    }
    hosts.into_values().filter(|nodes| nodes.len() > 1 && 2 * nodes.len() >= voters.len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_named_if_the_voters_elsewhere_have_no_majority() {
        // Each letter is the host of one voter.
        let cases: [(&str, &[&[u32]]); 7] = [
            ("aaa", &[&[1, 2, 3]]),
            ("aba", &[&[1, 3]]),
            ("aabb", &[&[1, 2], &[3, 4]]),
            ("abc", &[]),
            ("ab", &[]),
            ("aabbc", &[]),
            ("a??", &[]),
        ];
        for (hosts, expected) in cases {
            let known = hosts.chars().map(|host| (host != '?').then(|| host.to_string()));
            let boot_ids = BTreeMap::from_iter((1..).map(NodeId).zip(known));
            let found = critical(&boot_ids.keys().copied().collect(), &boot_ids);
            let found = Vec::from_iter(found.iter().map(|nodes| Vec::from_iter(nodes.iter().map(|id| id.0))));
            assert_eq!(found, expected, "{hosts}");
        }
    }
}
