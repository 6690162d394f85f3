//! Makes a restored data directory that of a *drill*: a cluster with an id of its own, beside the one that was copied.
//!
//! The file `drill` marks it. The first start notes the copied cluster's addresses in the file, one on each line.

use std::path::{Path, PathBuf};
use std::{fs, io};

use highwater_shards::ids::NodeId;

use super::NodeError;
use super::data_dir::replace_file;
use super::owner::DataDirOwner;
use crate::config::HostPort;
use crate::control::forming::{ClusterId, Founders, show};
use crate::control::membership::LogState;
use crate::metadata::image::{Endpoint, Incarnation};
use crate::store::{self, Identity, StoreConfig};

const FILE_NAME: &str = "drill";
pub(super) const MEETING: &str = "a drill meets nodes of the cluster that it was copied from, and they refuse each other. \
    Change only the drill: restore all its nodes with `--drill`, and list only these in its `cluster.seeds`";

/// Any mapping without short cycles will do, so that a drill of a drill differs from both.
fn id_of_drill(copied: ClusterId) -> ClusterId {
    ClusterId(copied.0.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835).wrapping_add(1))
}

/// Whether one of the clusters is a drill of the other.
pub(super) fn are_related(one: ClusterId, other: ClusterId) -> bool {
    id_of_drill(one) == other || id_of_drill(other) == one
}

/// Gives the stopped node in `data_dir` the drill's cluster id, and returns that. All nodes derive the same one.
pub fn convert(data_dir: &Path, node: NodeId) -> Result<ClusterId, NodeError> {
    let failed = |why: &dyn std::fmt::Display| NodeError::Resources(format!("{}: {why}", data_dir.display()));
    let mut config = StoreConfig {
        data_dir: data_dir.into(),
        node,
        cluster_id: None,
        entropy: [0; 16],
        forms: true,
        first_life: Incarnation(0),
    };
    let found = store::open(&config)?;
    let named = found.identity.as_ref().and_then(|identity| DataDirOwner::of(identity, identity.disk));
    let named = named.ok_or_else(|| failed(&"the node of this backup was in no cluster"))?;
    let cluster = id_of_drill(named.cluster);
    let mut opened = found.begin(named.log_dir_id, false, drop)?;
    let (cluster_id, founders) = (cluster.to_string(), Founders::default());
    opened.store.keep_cluster(Identity { cluster_id, founders, ..opened.identity });
    drop(opened.store);
    // This fails unless the store's thread has written the id.
    config.cluster_id = Some(cluster.to_string());
    store::open(&config)?;
    let mark = || {
        DataDirOwner::read(data_dir)
            .map_or(Ok(()), |owner| DataDirOwner { cluster, ..owner }.write(data_dir))?;
        // These keys are bound to the old id.
        match fs::remove_file(data_dir.join("gossip-keys")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => replace_file(&data_dir.join(FILE_NAME), ""),
        }
    };
    mark().map(|()| cluster).map_err(|error| failed(&error))
}

pub(super) struct Drill(PathBuf);

impl Drill {
    pub fn of(data_dir: &Path) -> Option<Self> {
        Some(data_dir.join(FILE_NAME)).filter(|file| file.exists()).map(Self)
    }

    /// Returns the addresses that the drill must not call, because the copied cluster would report a second one.
    pub fn avoided(
        &self,
        log: &LogState,
        own: &Endpoint,
        seeds: &[Endpoint],
    ) -> Result<Vec<Endpoint>, NodeError> {
        let failed = |error: io::Error| NodeError::Resources(format!("{}: {error}", self.0.display()));
        let mut noted = fs::read_to_string(&self.0).map_err(failed)?;
        if noted.is_empty() {
            noted = log.members.values().map(|member| show(&member.at) + "\n").collect();
            replace_file(&self.0, &noted).map_err(failed)?;
        }
        let mut copied =
            Vec::from_iter(noted.lines().filter_map(HostPort::parse).map(|at| Endpoint::from(&at)));
        // On a network of its own, a drill may have the same addresses.
        let is_apart = copied.contains(own);
        copied.retain(|at| !is_apart && !seeds.contains(at));
        Ok(copied)
    }
}
