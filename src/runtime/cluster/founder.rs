//! Remembers across restarts that this node has founded a cluster whose balancer is still to be switched on.
//!
//! That happens only once all founders have registered, and each of them may restart before.

use std::fs;
use std::path::{Path, PathBuf};

use crate::control::forming::ClusterId;
use crate::data_dir::replace_file;
use crate::metadata::image::{FeatureLevel, Image};

const FILE_NAME: &str = "founder";

pub(super) struct FounderMark {
    file: PathBuf,
    /// The id of the cluster, which is the file's text.
    cluster: Option<String>,
}

impl FounderMark {
    pub fn read(data_dir: &Path) -> Self {
        let file = data_dir.join(FILE_NAME);
        Self { cluster: fs::read_to_string(&file).ok(), file }
    }

    pub fn set(&mut self, cluster: ClusterId) {
        if let Err(error) = replace_file(&self.file, self.cluster.insert(cluster.to_string())) {
            highwater_base::warn!(
                "cannot write {}: {error}. If the balancer only advises after a restart, set `cluster.balance: on`",
                self.file.display()
            );
        }
    }

    pub fn is_of(&self, cluster: ClusterId) -> bool {
        self.cluster == Some(cluster.to_string())
    }

    /// A cluster with an older release counts as upgraded, so no later start may switch its balancer on.
    pub fn clear_if_decided(&mut self, image: &Image) {
        let has_older = || image.nodes.values().any(|node| node.feature_level < FeatureLevel::BALANCE);
        if self.cluster.take_if(|_| image.balance.is_on_by_default || has_older()).is_some() {
            // If it stays, the next start tries again.
            _ = fs::remove_file(&self.file);
        }
    }
}
