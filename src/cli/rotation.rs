//! Implements the node's side of `highwater cluster rotate-secret`. The node updates two files: one holds the current
//! cluster secret, and the other holds the next.
//!
//! Each step is atomic, durable and idempotent. A node may therefore restart at any point, and several nodes may share
//! the same files.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use highwater_config::{Encryption, Secret, Security};

/// A truncated hash that identifies a secret.
pub(super) type SecretFingerprint = [u8; 8];

/// One step of a secret rotation. Every node must complete a step before any node starts the next step. This ensures
/// that no node uses a secret that another node would reject.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RotationStep {
    /// Checks that the node can rotate its secret, without changing a file.
    Check,
    /// Accepts the given secret in addition to the one in use.
    Accept(String),
    /// Switches to the secret with this fingerprint, and still accepts the other secret.
    Use(SecretFingerprint),
    /// Ends the rotation: from now on, only the secret in use is accepted.
    Retire,
}

pub(super) fn fingerprint(secret: &[u8]) -> SecretFingerprint {
    let hash = Sha256::new_with_prefix("highwater secret fingerprint").chain_update(secret).finalize();
    std::array::from_fn(|at| hash[at])
}

impl RotationStep {
    /// Applies this step to the secret files. Returns the fingerprint of the secret that the node should now use.
    pub fn take(&self, security: &Security) -> Result<SecretFingerprint, String> {
        let (Some(current), Some(next)) = (&security.cluster_secret_file, &security.next_secret_file())
        else {
            return Err("its secret is not in a file: set `security.cluster_secret_file`".into());
        };
        if security.peer.encryption == Encryption::Off || cfg!(not(feature = "tls")) {
            return Err("a new secret would reach it unencrypted: set `security.peer_encryption: on`".into());
        }
        let of = |path| Secret::read(path).map(|secret| fingerprint(secret.bytes()));
        let changed = match self {
            Self::Accept(secret) => write(next, secret),
            Self::Use(wanted) if of(current)? != *wanted => match of(next)? == *wanted {
                true => {
                    renameat_with(CWD, current, CWD, next, RenameFlags::EXCHANGE).map_err(io::Error::from)
                }
                false => return Err(format!("{} does not hold the new secret", next.display())),
            },
            Self::Retire if next.exists() => fs::remove_file(next),
            Self::Check | Self::Use(_) | Self::Retire => return of(current),
        };
        let sync = |path: &Path| File::open(path.with_file_name("."))?.sync_all();
        changed.and_then(|()| sync(current)).and_then(|()| sync(next)).map_err(|error| {
            format!(
                "cannot change {}: {error}; the node has to be able to write to that folder",
                next.display()
            )
        })?;
        of(current)
    }
}

fn write(path: &Path, secret: &str) -> io::Result<()> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".draft");
    // An interrupted write may have left the file.
    let _ = fs::remove_file(&draft);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
    writeln!(file, "{secret}")?;
    file.sync_all()?;
    fs::rename(draft, path)
}
