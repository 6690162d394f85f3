//! Opens the files that hold a node's own metadata: its local database and its copy of the metadata log.
//!
//! This code runs on the node's startup thread. If one of the files is damaged, all of them are moved into a folder
//! `damaged-*`, and the node starts with new ones. It has then forgotten its votes, so the cluster refuses it until an
//! operator runs `highwater cluster replace`. The partition logs stay, and [`DataDirOwner`] keeps them from being taken into
//! another cluster or node. Nothing is moved if no other node can have the metadata.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use highwater_shards::ids::{NodeId, ProducerId};
use highwater_shards::reactor::clock::wall_ms;

use super::diverged::set_logs_aside;
use super::shards::entropy;
use crate::config::{Config, Mode};
use crate::control::forming::wire::JoinRefusal;
use crate::control::forming::{ClusterId, Fatal};
use crate::control::membership::{VACANT, disk_beside, share_logs};
use crate::error::ExitStatus;
use crate::metadata::image::{DiskId, Image, Incarnation};
use crate::raft::{self, RaftError};
use crate::runtime::NodeError;
use crate::runtime::data_dir::{DataDir, OLDER_COPY, RESTORED, mounts};
use crate::runtime::owner::{self, DataDirOwner};
use crate::store::{self, FILE_NAME, StoreConfig, StoreError};

const AHEAD: &str = "metadata.redb-ahead";
const RESTORE: &str = "move the data directory away, and restore a backup with `highwater restore node`";

pub(super) struct MetadataFiles {
    pub store: store::UnstartedStore,
    pub raft: raft::RecoveredRaft,
    /// The disk id with which the node registers.
    pub log_dir_id: DiskId,
    /// The cluster of the partition logs, if the metadata is new and in no cluster yet.
    pub cluster_to_rejoin: Option<ClusterId>,
}

/// What an operator can do about damaged metadata.
#[derive(Clone, Debug)]
pub(super) struct MetadataRemedy {
    path: PathBuf,
    node: NodeId,
    is_standalone: bool,
    has_other_seeds: bool,
}

/// Opens the files, or sets them aside and creates new ones.
pub(super) fn open(config: &Config, data_dir: &DataDir) -> Result<MetadataFiles, NodeError> {
    let (remedy, path) = (MetadataRemedy::of(config), data_dir.path());
    let has_logs = data_dir.has_logs().map_err(failed)?;
    if !has_logs && data_dir.journals().map_err(failed)? == 0 {
        // A file that has outlived its logs must not vouch for the empty ones that this start creates.
        let _ = fs::remove_file(path.join(owner::NAME));
    }
    let mut owner = DataDirOwner::read(path);
    if let Some(found) = owner.map(|owner| owner.node).filter(|found| *found != remedy.node) {
        let file = path.join(owner::NAME);
        return Err(StoreError::OtherNode { file, found, configured: remedy.node }.into());
    }
    if data_dir.refusal().is_some_and(|refusal| refusal.is_diverged) {
        set_logs_aside(config, data_dir, &store_config(config)?)?;
        owner = DataDirOwner::read(path);
    }
    if let Some(refusal) = data_dir.refusal().filter(|refusal| !refusal.is_fixed_by_replacing) {
        return Err(NodeError::OlderCopy(refusal.why));
    }
    let files = match try_open(config, data_dir, &mut owner) {
        Err(damage) if is_damage(&damage) => {
            let Some(known) = owner.filter(|_| remedy.has_other_seeds) else {
                return Err(remedy.without_rejoining(&damage));
            };
            known.persist(path);
            let folder = set_aside(path, &format!("{damage}. {}", remedy.replace())).map_err(failed)?;
            highwater_base::warn!("{damage}: moved the node's metadata to {}", folder.display());
            try_open(config, data_dir, &mut owner)?
        }
        files => files?,
    };
    let is_new = files.store.identity.as_ref().is_none_or(|identity| identity.cluster_id.is_empty());
    let is_stranded = if owner.is_some() { !remedy.has_other_seeds } else { has_logs };
    if is_new && is_stranded {
        let error = NodeError::LogsWithoutMetadata { path: path.to_owned() };
        return Err(remedy.without_rejoining(&error));
    }
    if is_new && owner.is_some() {
        highwater_base::warn!("{}", remedy.refused());
    }
    Ok(files)
}

/// Opens the files as they are. Fills in `owner` if that is missing and the local database can be read.
fn try_open(
    config: &Config,
    data_dir: &DataDir,
    owner: &mut Option<DataDirOwner>,
) -> Result<MetadataFiles, NodeError> {
    let (path, stored) = (data_dir.path(), *owner);
    let (file, log) = (path.join(FILE_NAME), path.join(raft::FOLDER).join(raft::LOG_FILE));
    let missing = |file: &Path| StoreError::Damaged { file: file.to_owned(), reason: "it is missing".into() };
    // Opening a database that is missing creates a new one, and overwrites the files that belonged to it.
    if !file.exists() && (log.exists() || path.join(AHEAD).exists()) {
        return Err(missing(&file).into());
    }
    let store = store::open(&store_config(config)?)?;
    let identity = store.identity.as_ref();
    let named = identity.and_then(|identity| DataDirOwner::of(identity, identity.disk));
    if let Some((stored, named)) = stored.zip(named).filter(|(stored, named)| stored.cluster != named.cluster)
    {
        let (found, configured) = (named.cluster.to_string(), stored.cluster.to_string());
        return Err(StoreError::OtherCluster { file, found, configured }.into());
    }
    *owner = stored.or(named);
    if let Some(refusal) = data_dir.refusal() {
        return Err(NodeError::OlderCopy(refusal.why));
    }
    if identity.is_some() && !log.exists() {
        return Err(missing(&log).into());
    }
    let new = match stored {
        Some(stored) => disk_beside(stored.log_dir_id, u64::from_ne_bytes(entropy()?)),
        None => DiskId(u128::from_ne_bytes(entropy()?)),
    };
    let raft = raft::open(&path.join(raft::FOLDER), new)?;
    let disk = raft.storage.disk();
    if !identity.map_or(raft.storage.is_new(), |identity| identity.disk == disk) {
        return Err(StoreError::OtherLog { file }.into());
    }
    if identity
        .and_then(|identity| identity.clean_stop)
        .is_some_and(|at| at.0 > raft.storage.revision_max().0)
    {
        let reason = "it is an older copy, which ends before the node's last clean stop".into();
        return Err(StoreError::Damaged { file: log, reason }.into());
    }
    let registered = raft.image.nodes.get(&config.cluster.node_id).map(|info| info.disk);
    let mut known = stored.map(|stored| stored.log_dir_id).into_iter().chain(registered);
    let log_dir_id = known.find(|id| share_logs(*id, disk)).unwrap_or(disk);
    Ok(MetadataFiles {
        store,
        raft,
        log_dir_id,
        cluster_to_rejoin: stored.filter(|_| named.is_none()).map(|stored| stored.cluster),
    })
}

/// Whether the error shows that the node's metadata is damaged. Intact files of another release are not.
fn is_damage(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::Store(StoreError::Damaged { .. } | StoreError::OtherLog { .. }) | NodeError::OlderCopy(_)
    )
}

/// Moves the metadata files into a new folder, and returns that.
fn set_aside(path: &Path, why: &str) -> io::Result<PathBuf> {
    let folder = path.join(format!("damaged-{}", wall_ms()));
    // After a crash in between, the marker makes the next start move the rest.
    if !path.join(OLDER_COPY).exists() {
        DataDir::try_refuse(path, why)?;
    }
    fs::create_dir(&folder)?;
    for name in [raft::FOLDER, AHEAD, FILE_NAME, OLDER_COPY] {
        match mounts::rename(&path.join(name), &folder.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => [&folder, path].into_iter().try_for_each(|at| File::open(at)?.sync_all())?,
        }
    }
    Ok(folder)
}

/// Returns the first producer id that was free when the node was last restored from a backup, or 0 if it never was.
/// `highwater restore node` leaves an empty file, and the first start after that notes the id in it.
pub(super) fn first_producer_id_after_restore(path: &Path, image: &Image) -> ProducerId {
    let file = path.join(RESTORED);
    let Ok(noted) = fs::read(&file) else { return ProducerId(0) };
    String::from_utf8_lossy(&noted).parse().map(ProducerId).unwrap_or_else(|_| {
        // If this fails, the next start notes a higher id, which only renews more producer ids than it must.
        let _ = fs::write(&file, image.producer_id_next.0.to_string());
        image.producer_id_next
    })
}

impl MetadataRemedy {
    pub fn of(config: &Config) -> Self {
        let (cluster, is_standalone) = (&config.cluster, config.cluster.mode == Mode::Standalone);
        Self {
            path: config.storage.data_dir.clone(),
            node: cluster.node_id,
            is_standalone,
            has_other_seeds: !is_standalone
                && cluster.seeds.iter().any(|at| *at != cluster.cluster_advertised()),
        }
    }

    /// Adds the remedy to the error with which a node has ended. Marks the data directory if its metadata must not be
    /// used again, because the next start might not find that out.
    pub fn explain(&self, error: NodeError, cluster_to_rejoin: bool) -> NodeError {
        let (node, status) = (self.node, error.exit_status());
        let marked = |error: NodeError| {
            DataDir::refuse(&self.path, &error.to_string());
            error
        };
        match error {
            NodeError::Raft(RaftError::OlderCopy { evidence, .. }) if !self.has_other_seeds => {
                let error = NodeError::OlderCopy(format!("the node's metadata is an older copy: {evidence}"));
                marked(self.without_rejoining(&error))
            }
            NodeError::Raft(RaftError::OlderCopy { .. }) => marked(error),
            // Only the marker makes a replaced node keep the records that the leader does not know.
            NodeError::Raft(RaftError::Diverged { .. }) => {
                match DataDir::try_refuse(&self.path, &error.to_string()) {
                    Ok(()) => error,
                    Err(cause) => {
                        let message = format!(
                            "{}, which cannot be noted in {}: {cause}. Do not replace this node yet, or it deletes \
                         records: correct that, and start it again",
                            raft::DIVERGED,
                            self.path.display()
                        );
                        damaged(message, status)
                    }
                }
            }
            NodeError::Forming(
                Fatal::UnderOldIdentity { .. } | Fatal::Refused { why: JoinRefusal::DiskReplaced { .. }, .. },
            ) if cluster_to_rejoin => damaged(self.refused(), status),
            NodeError::Forming(Fatal::Refused {
                why: JoinRefusal::DiskReplaced { known: VACANT, .. },
                ..
            }) if DataDirOwner::read(&self.path).is_some() => {
                let message = format!(
                    "`highwater cluster replace {node}` has taken this node's metadata out of the cluster. Start it \
                     again: it sets that aside, and rejoins with its partition logs"
                );
                marked(damaged(message, status))
            }
            NodeError::Raft(RaftError::Fatal(_)) | NodeError::Store(StoreError::Damaged { .. }) => {
                highwater_base::error!(
                    "start the node again: it checks its metadata, and says how to repair any damage"
                );
                error
            }
            error => error,
        }
    }

    fn replace(&self) -> String {
        format!("Run `highwater cluster replace {}` on a running node, then start this node again", self.node)
    }

    fn refused(&self) -> String {
        format!(
            "this node has lost its metadata; what was left of it is in {}. {}: it keeps its partition logs",
            self.path.join("damaged-*").display(),
            self.replace()
        )
    }

    /// Returns the error of a node that cannot take its partition logs back into a cluster as it is.
    fn without_rejoining(&self, damage: &NodeError) -> NodeError {
        let advice = if self.is_standalone {
            format!("No other node has this metadata: {RESTORE}")
        } else if self.has_other_seeds {
            format!(
                "Nothing says whose partition logs these are, so they cannot be kept. Move the data directory away. {}",
                self.replace()
            )
        } else {
            format!(
                "If its cluster has other nodes, add them to `cluster.seeds`. {}. If not, {RESTORE}",
                self.replace()
            )
        };
        damaged(format!("{damage}. {advice}"), damage.exit_status())
    }
}

fn damaged(message: String, status: ExitStatus) -> NodeError {
    NodeError::metadata_damaged(message, status)
}

fn failed(error: io::Error) -> NodeError {
    NodeError::Resources(error.to_string())
}

fn store_config(config: &Config) -> Result<StoreConfig, NodeError> {
    Ok(StoreConfig {
        data_dir: config.storage.data_dir.clone(),
        node: config.cluster.node_id,
        cluster_id: None,
        entropy: entropy()?,
        forms: config.cluster.mode == Mode::Cluster,
        // Seconds since 1970 are always higher than the incarnations in a
        // lost store, because no node starts more often than once a second.
        first_life: Incarnation(u64::try_from(wall_ms() / 1000).unwrap_or_default().max(1)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::envelope::EnvelopeError;

    #[test]
    fn intact_files_of_another_release_are_not_set_aside() {
        let what = "snapshot";
        for (error, expected) in [
            (EnvelopeError::Damaged { what }, true),
            (EnvelopeError::Newer { what, found: 9, known: 1 }, false),
            (EnvelopeError::Body { what, error: "unknown variant".into() }, false),
        ] {
            let error = highwater_store::error::StoreErrorCause::from(error).at(Path::new(what));
            assert_eq!(is_damage(&error.into()), expected);
        }
    }
}
