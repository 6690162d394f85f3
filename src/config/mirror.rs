//! The section `mirror`: what a node needs to copy topics from other clusters.

use std::path::PathBuf;

/// The `mirror` section. It needs the feature `mirror`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mirror {
    /// The folder in which `NAME.yaml` says how to reach the source of the mirror `NAME`.
    pub sources_dir: Option<PathBuf>,
    /// The memory for records on their way from the sources.
    pub memory_bytes: u64,
}

impl Default for Mirror {
    fn default() -> Self {
        Self { sources_dir: None, memory_bytes: 64 << 20 }
    }
}
