//! The folders `partitions/*.set-aside` of a cluster, as the admin port reports them, and the requests for their files.
//! They hold committed records that no log has. The admin page and the commands share these types. This code does no I/O.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::log::disk::FolderName;
use serde::{Deserialize, Serialize};

use super::no_report::NoReportReason;
use crate::metadata::image::Image;

/// The end of a folder's name. A partition's own folder name precedes it.
pub const SUFFIX: &str = ".set-aside";
/// The bit of a partition index in the name of a segment that a follower wrote to such a folder.
pub const INDEX_BIT: u32 = 1 << 31;
/// The most folders that one node lists.
pub const LISTED_MAX: usize = 1024;

/// What the nodes have set aside.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SetAsideInventory {
    /// Ordered by topic, partition and node.
    pub folders: Vec<SetAsideFolder>,
    /// The number of folders beyond [`LISTED_MAX`].
    pub unlisted: u64,
    /// The nodes whose folders are not known.
    pub unknown: BTreeMap<NodeId, NoReportReason>,
}

/// What one node has set aside of one partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetAsideFolder {
    /// `None` if the cluster has no topic with this id.
    pub topic: Option<String>,
    pub topic_id: String,
    pub partition: u32,
    pub node: NodeId,
    /// The folder's name within `partitions/`.
    pub folder: String,
    pub bytes: u64,
}

/// One node's answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetAsideListing {
    /// The first folders, each with the size of its files.
    pub folders: Vec<(PartitionId, u64)>,
    pub total: u64,
}

/// A segment or an index in a folder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAsideFile {
    pub name: String,
    pub bytes: u64,
    /// The time of the last change, in ns since 1970.
    pub modified_ns: i64,
}

/// A request for the files of one folder. Nodes send it to each other, so new variants come last.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SetAsideRequest {
    /// The answer is a list of [`SetAsideFile`], ordered by name.
    List,
    /// The answer is the next part of the file in Base64. It fails if the file has changed.
    Read { file: SetAsideFile, position: u64 },
    /// Deletes the files unless one has changed, and the folder once it is empty.
    Remove(Vec<SetAsideFile>),
}

/// Returns the partition whose records a folder of this name holds.
pub fn partition_of(folder: &str) -> Option<PartitionId> {
    Some(FolderName::parse(folder.strip_suffix(SUFFIX)?)?.0)
}

pub fn folder_of(partition: PartitionId) -> String {
    format!("{}{SUFFIX}", FolderName(partition))
}

impl SetAsideInventory {
    pub fn of(image: &Image, answers: BTreeMap<NodeId, Result<SetAsideListing, NoReportReason>>) -> Self {
        let mut all = Self::default();
        for (node, answer) in answers {
            match answer {
                Ok(SetAsideListing { folders, total }) => {
                    all.unlisted += total.saturating_sub(folders.len() as u64);
                    all.folders.extend(folders.into_iter().map(|(id, bytes)| SetAsideFolder {
                        topic: image.topic_by_id(id.topic).map(|topic| topic.name.to_string()),
                        topic_id: id.topic.to_string(),
                        partition: id.index.0,
                        node,
                        folder: folder_of(id),
                        bytes,
                    }));
                }
                Err(silence) => drop(all.unknown.insert(node, silence)),
            }
        }
        all.folders.sort_by_cached_key(|it| (it.topic_name().to_owned(), it.partition, it.node));
        all
    }
}

impl SetAsideFolder {
    /// Returns the topic's name, or its id if the cluster does not know it.
    pub fn topic_name(&self) -> &str {
        self.topic.as_deref().unwrap_or(&self.topic_id)
    }

    pub fn name(&self) -> String {
        format!("{}:{}", self.topic_name(), self.partition)
    }

    /// Describes the folder in one line.
    pub fn summary(&self) -> String {
        format!("node {} has set aside committed records of {}", self.node, self.name())
    }
}
