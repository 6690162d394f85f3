//! Reads configuration files: ours, and the properties of a Kafka broker.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::output::refused;
use crate::from_kafka::{Property, read_properties};
use highwater_base::error::Failure;
use highwater_config::{ENV_CONFIG, FILE_BYTES_MAX, LoadedConfig, Sources, decode, load};

/// Maximum number of bytes read from a configuration file. This is one more than the size limit, so that an oversized
/// file is detected.
const READ_BYTES_MAX: u64 = FILE_BYTES_MAX as u64 + 1;

/// Reads the configuration file, if any, and adds it to `sources`. The path is `file`, or else `HIGHWATER_CONFIG`.
pub(super) fn with_file(sources: Sources, file: Option<&Path>) -> Result<Sources, Failure> {
    let from_env = std::env::var_os(ENV_CONFIG).filter(|path| !path.is_empty()).map(PathBuf::from);
    let file = file.map(Path::to_owned).or(from_env);
    Ok(Sources { file: file.as_deref().map(read_file).transpose()?, ..sources })
}

pub(super) fn load_or_refuse(sources: &Sources) -> Result<LoadedConfig, Failure> {
    load(sources).map_err(|problems| refused(problems.to_string()))
}

/// Reads a configuration file. Returns the file's name as it was given, and its text.
pub(super) fn read_file(path: &Path) -> Result<(String, String), Failure> {
    let name = path.display().to_string();
    let text = decode(&read_bytes(path)?).map_err(|why| refused(format!("{name}: {why}")))?;
    Ok((name, text))
}

/// Reads the properties file of a Kafka broker.
pub(super) fn read_kafka_file(path: &Path) -> Result<Vec<Property>, Failure> {
    let bytes = read_bytes(path)?;
    // Java reads such a file as Latin-1.
    let text = decode(&bytes).unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect());
    Ok(read_properties(&path.display().to_string(), &text))
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, Failure> {
    let refuse = |why: String| refused(format!("{}: {why}", path.display()));
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|e| refuse(format!("the configuration file cannot be read: {e}")))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(refuse(format!(
            "a configuration has at most {} KiB, and this file is larger",
            FILE_BYTES_MAX >> 10
        )));
    }
    Ok(bytes)
}
