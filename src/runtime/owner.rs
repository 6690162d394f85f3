//! The file `owner`, which says whose partition logs a data directory holds.
//!
//! The node's metadata says that too, and the file is written anew from it whenever it differs. The file is needed only
//! once the metadata is damaged.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::control::forming::ClusterId;
use crate::metadata::envelope::{self, Schema};
use crate::metadata::image::DiskId;
use crate::store::Identity;

pub const NAME: &str = "owner";
const OWNER: Schema = Schema { name: "owner of the partition logs", kind: 25, schema: 1 };

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataDirOwner {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The disk id with which the node registers. It outlasts new metadata files, which get an id of their own.
    pub log_dir_id: DiskId,
}

impl DataDirOwner {
    /// Returns `None` while the node is in no cluster.
    pub fn of(identity: &Identity, log_dir_id: DiskId) -> Option<Self> {
        Some(Self { cluster: identity.cluster_id.parse().ok()?, node: identity.node, log_dir_id })
    }

    /// Returns `None` if the file is missing or damaged.
    pub fn read(data_dir: &Path) -> Option<Self> {
        envelope::open(OWNER, &fs::read(data_dir.join(NAME)).ok()?).ok()
    }

    pub fn write(self, data_dir: &Path) -> io::Result<()> {
        let mut file = File::create(data_dir.join(NAME))?;
        file.write_all(&envelope::seal(OWNER, &self))?;
        file.sync_all()?;
        File::open(data_dir)?.sync_all()
    }

    /// Makes the file name this owner. A node runs without the file too, so a failure is only logged.
    pub fn persist(self, data_dir: &Path) {
        if Self::read(data_dir) != Some(self)
            && let Err(error) = self.write(data_dir)
        {
            highwater_base::warn!(%error, "cannot write {}", data_dir.join(NAME).display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable() {
        let owner = DataDirOwner { cluster: ClusterId(1), node: NodeId(2), log_dir_id: DiskId(300) };
        let bytes = envelope::seal(OWNER, &owner);
        assert_eq!(bytes[..12], [0x57, 0x48, 25, 0, 1, 0, 0, 0, 4, 0, 0, 0]);
        assert_eq!(bytes[16..], [1, 2, 0xac, 2]);
    }
}
