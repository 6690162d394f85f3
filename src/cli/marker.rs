//! The file `from-kafka`, which says that a data directory was first made with Kafka's settings, and by which rules.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use super::output::refused;
use crate::from_kafka::Rules;
use highwater_base::error::{ExitStatus, Failure};
use highwater_runtime::data_dir::LOCK;

/// The text for [`Rules::Second`]. The file is empty for [`Rules::First`].
pub(super) const VERSION: &str = "2";
const READ_BYTES_MAX: u64 = 64;

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("from-kafka")
}

pub(super) fn holds_node(dir: &Path) -> bool {
    [LOCK, highwater_store::FILE_NAME].iter().any(|name| dir.join(name).exists())
}

/// Returns the rules for a node in `dir`, or `None` if it was made without Kafka's settings.
pub(super) fn read(dir: &Path) -> Result<Option<Rules>, Failure> {
    // A marker without a node is left from a start that failed, and is written again.
    if !holds_node(dir) {
        return Ok(Some(Rules::Second));
    }
    let (path, mut text) = (path(dir), String::new());
    match File::open(&path).and_then(|file| file.take(READ_BYTES_MAX).read_to_string(&mut text)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(Failure::new(ExitStatus::Environment, format!("{} cannot be read: {error}", path.display())))
        }
        Ok(_) if text.trim().is_empty() => Ok(Some(Rules::First)),
        Ok(_) if text.trim() == VERSION => Ok(Some(Rules::Second)),
        Ok(_) => Err(refused(format!(
            "{} names rules for Kafka's settings that this release does not know: run the release that made it",
            path.display()
        ))),
    }
}

/// Records that Kafka's settings apply to a new node in `dir`. The mark must be durable before the node's first file.
pub(super) fn write(dir: &Path) -> Result<(), Failure> {
    if holds_node(dir) {
        return Ok(());
    }
    let write = || {
        fs::create_dir_all(dir)?;
        let mut file = File::create(path(dir))?;
        writeln!(file, "{VERSION}")?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|error| {
        let (dir, user) = (dir.display(), rustix::process::getuid().as_raw());
        let advice = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "make room on its volume".into(),
            _ => format!("mount a volume there that user {user} may write"),
        };
        Failure::new(
            ExitStatus::Environment,
            format!("the data directory {dir} cannot be used: {error}; {advice}"),
        )
    })
}
