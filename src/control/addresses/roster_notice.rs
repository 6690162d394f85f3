//! Tells a cluster that it was founded by mistake (A7 of `docs/internals/addresses.md`). This module is pure.

use highwater_metadata::envelope::{EnvelopeError, Schema, open, seal};
use highwater_metadata::image::{DiskId, Image};
use serde::{Deserialize, Serialize};

use crate::forming::{ClusterId, Member};
use crate::membership::LogState;

/// A controller sends this to a node of another cluster, so its handshake names no cluster.
pub const CALL_ROSTER: u16 = 0x0206;
const NOTICE: Schema = Schema { name: "nodes of another cluster", kind: CALL_ROSTER, schema: 1 };

/// The nodes of a cluster, as its controller lists them.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RosterNotice {
    pub cluster: ClusterId,
    pub members: Vec<Member>,
}

impl RosterNotice {
    pub fn new(cluster: ClusterId, log: &LogState, image: &Image) -> Self {
        let members =
            log.members.iter().map(|(node, of)| Member { node: *node, disk: of.disk, at: of.at.clone() });
        // `cluster replace` has taken these out of the log, and they are expected back.
        let replaced = image.nodes.values().filter(|info| info.disk == DiskId::ANY);
        let replaced =
            replaced.map(|info| Member { node: info.id, disk: info.disk, at: info.cluster.clone() });
        Self { cluster, members: members.chain(replaced).collect() }
    }

    /// Whether this lists all members of `own`, at their addresses, with other disks.
    pub fn shows_mistake_of(&self, own: &LogState) -> bool {
        let mut listed = own.members.iter().map(|(node, of)| {
            self.members
                .iter()
                .any(|theirs| theirs.node == *node && theirs.at == of.at && theirs.disk != of.disk)
        });
        !own.members.is_empty() && listed.all(|is_listed| is_listed)
    }

    pub fn encode(&self) -> Vec<u8> {
        seal(NOTICE, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        open(NOTICE, bytes)
    }
}

#[cfg(test)]
mod tests {
    use highwater_metadata::image::Endpoint;
    use highwater_shards::ids::NodeId;

    use super::*;
    use crate::membership::LogMember;

    fn log(members: &[(u32, u16, u128)]) -> LogState {
        let members = members.iter().map(|&(node, port, disk)| {
            let at = Endpoint { host: "h".into(), port };
            (NodeId(node), LogMember { disk: DiskId(disk), at, votes: true, behind: None, silent: None })
        });
        LogState { members: members.collect(), ..LogState::default() }
    }

    #[test]
    fn a_cluster_is_mistaken_only_if_another_lists_all_its_nodes_at_their_addresses_with_other_disks() {
        let notice =
            RosterNotice::new(ClusterId(1), &log(&[(1, 1, 1), (2, 2, 2), (3, 3, 3)]), &Image::default());
        assert!(notice.shows_mistake_of(&log(&[(1, 1, 9)])));
        for own in [&[(1, 1, 1)][..], &[(1, 9, 9)], &[(9, 1, 9)], &[(1, 1, 9), (4, 4, 4)], &[]] {
            assert!(!notice.shows_mistake_of(&log(own)), "{own:?}");
        }
    }
}
