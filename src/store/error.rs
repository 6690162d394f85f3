//! The errors of the node's store and of the Raft log.

use std::io::ErrorKind;
use std::path::PathBuf;

use highwater_shards::ids::NodeId;

use highwater_metadata::envelope::EnvelopeError;

/// Why the node's store or the Raft log cannot be opened, read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The disk is full or the quota is exceeded. The write can succeed once space is freed.
    #[error(
        "{}: no space left for the metadata: enlarge the disk or its quota, or remove files outside the data \
         directory, but none inside it. If the node has ended, start it again", file.display()
    )]
    Full {
        /// The file that could not be written.
        file: PathBuf,
    },
    /// Another process has the database open.
    #[error("{}: another process has it open", file.display())]
    InUse {
        /// The database file that is locked.
        file: PathBuf,
    },
    /// The thread that writes the store cannot be started.
    #[error("{0}")]
    Thread(String),
    /// An I/O or database operation failed for a reason that no other variant covers.
    #[error("{}: {reason}. Check the disk and the permissions of the folder", file.display())]
    Io {
        /// The file or folder on which the operation failed.
        file: PathBuf,
        /// The error message of the operating system or the database.
        reason: String,
    },
    /// A stored file, such as a database or a Raft snapshot, is corrupt or incomplete.
    #[error("{}: damaged: {reason}", file.display())]
    Damaged {
        /// The damaged file.
        file: PathBuf,
        /// What is wrong with the file's content.
        reason: String,
    },
    /// The file has a value whose schema or body this release cannot read. Another release may have written it.
    #[error("{}: {error}", file.display())]
    Undecodable {
        /// The file with that value.
        file: PathBuf,
        /// Why the value cannot be read.
        error: EnvelopeError,
    },
    /// The file has a format version that this release cannot read.
    #[error(
        "{}: written by another version of Highwater (format {found}; this one reads {known})", file.display()
    )]
    Format {
        /// The file with the unsupported format.
        file: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The format version that this release reads.
        known: u32,
    },
    /// The data directory belongs to another node than the configured one.
    #[error(
        "{}: the data directory belongs to node {found}, but the configuration says node {configured}: correct \
         `cluster.node_id` or the data directory; a node that has never joined a cluster may empty it", file.display()
    )]
    OtherNode {
        /// The file of the node's store.
        file: PathBuf,
        /// The node id in the store.
        found: NodeId,
        /// The node id in the configuration.
        configured: NodeId,
    },
    /// The data directory belongs to another cluster than the configured one.
    #[error(
        "{}: the data directory belongs to cluster {found}, not to {configured}: check `storage.data_dir`",
        file.display()
    )]
    OtherCluster {
        /// The file of the node's store.
        file: PathBuf,
        /// The cluster id in the store.
        found: String,
        /// The cluster id in the configuration.
        configured: String,
    },
    /// The store and the Raft log were not created together: one of them was lost or replaced.
    #[error(
        "{} and the folder `raft` beside it do not belong together, one of them was lost", file.display()
    )]
    OtherLog {
        /// The file of the node's store.
        file: PathBuf,
    },
}

/// A store error without a file path. [`StoreErrorCause::at`] adds the path.
#[derive(Debug)]
#[doc(hidden)]
pub enum StoreErrorCause {
    Redb(redb::Error),
    Envelope(EnvelopeError),
    Damaged(String),
}

impl StoreErrorCause {
    pub fn at(self, file: &std::path::Path) -> StoreError {
        let file = file.to_owned();
        match self {
            Self::Redb(redb::Error::DatabaseAlreadyOpen) => StoreError::InUse { file },
            Self::Redb(redb::Error::Io(error))
                if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                StoreError::Full { file }
            }
            // This is redb's error for a file that is not a database of its format, or is too short.
            Self::Redb(redb::Error::Io(error))
                if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
            {
                StoreError::Damaged { file, reason: error.to_string() }
            }
            Self::Redb(redb::Error::Corrupted(reason)) => StoreError::Damaged { file, reason },
            Self::Redb(error) => StoreError::Io { file, reason: error.to_string() },
            Self::Envelope(error @ (EnvelopeError::Newer { .. } | EnvelopeError::Body { .. })) => {
                StoreError::Undecodable { file, error }
            }
            Self::Envelope(error) => StoreError::Damaged { file, reason: error.to_string() },
            Self::Damaged(reason) => StoreError::Damaged { file, reason },
        }
    }
}

impl From<EnvelopeError> for StoreErrorCause {
    fn from(error: EnvelopeError) -> Self {
        Self::Envelope(error)
    }
}

macro_rules! from_redb {
    ($($error:ident),*) => {
        $(impl From<redb::$error> for StoreErrorCause {
            fn from(error: redb::$error) -> Self {
                Self::Redb(error.into())
            }
        })*
    };
}

from_redb!(DatabaseError, TransactionError, TableError, StorageError, CommitError);
