//! A switch that makes the kernel refuse optional features, so that their fallbacks run on any host.
//!
//! `HIGHWATER_REFUSE=direct-io,hard-links` names the features. The code still asks for each of them, but spoils the
//! request, so the kernel answers with an error as an older kernel or a simpler file system would. The variable is read
//! once and applies to the whole process.

use std::sync::LazyLock;

/// The environment variable that lists the features to refuse, separated by commas.
pub const VARIABLE: &str = "HIGHWATER_REFUSE";

/// Something that a node uses where the host offers it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Feature {
    /// `RWF_DONTCACHE` on reads and writes.
    Dontcache,
    /// `O_DIRECT`.
    DirectIo,
    /// Allocating a file's blocks ahead of its writes.
    Fallocate,
    /// A second name for a file.
    HardLinks,
    /// Writes that io_uring attempts without a worker thread. If refused, all go to a worker.
    InlineWrites,
    /// All that io_uring has gained since Linux 5.15.
    NewRing,
    /// A ring of receive buffers that all connections share.
    BufferRing,
    /// Waking another shard through its io_uring.
    RingWakes,
    /// io_uring as a whole. If refused, its setup fails with `EPERM`, as in a container.
    IoUring,
    /// Pipes that take history from the page cache to a socket.
    Pipes,
}

const NAMES: [(&str, Feature); 10] = [
    ("dontcache", Feature::Dontcache),
    ("direct-io", Feature::DirectIo),
    ("fallocate", Feature::Fallocate),
    ("hard-links", Feature::HardLinks),
    ("inline-writes", Feature::InlineWrites),
    ("new-ring", Feature::NewRing),
    ("buffer-ring", Feature::BufferRing),
    ("ring-wakes", Feature::RingWakes),
    ("io-uring", Feature::IoUring),
    ("pipes", Feature::Pipes),
];

static REFUSED: LazyLock<Result<Vec<Feature>, String>> =
    LazyLock::new(|| parse(&std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy()));

impl Feature {
    /// Whether [`VARIABLE`] names this feature.
    pub fn is_refused(self) -> bool {
        REFUSED.as_ref().is_ok_and(|refused| refused.contains(&self))
    }

    /// Returns the bits to add to the flags of the call that asks for this feature: none, or a flag that the kernel
    /// rejects if the feature is to be refused.
    pub fn spoiler(self) -> u32 {
        match self {
            _ if !self.is_refused() => 0,
            // `open` ignores unknown flags, but answers this half of O_TMPFILE with EINVAL.
            Self::DirectIo => 0o20_000_000,
            // The flags of a buffer ring have 16 bits.
            Self::BufferRing => 1 << 15,
            _ => 1 << 30,
        }
    }
}

/// Returns the features that [`VARIABLE`] names.
///
/// # Errors
/// Returns a message if the variable has an unknown name.
pub fn refused() -> Result<Vec<Feature>, String> {
    REFUSED.clone()
}

fn parse(list: &str) -> Result<Vec<Feature>, String> {
    let feature = |name: &str| {
        NAMES.iter().find(|(known, _)| *known == name).map(|(_, feature)| *feature).ok_or_else(|| {
            let known = NAMES.map(|(known, _)| known).join(", ");
            format!("{VARIABLE} names the unknown feature {name:?}: choose from {known}")
        })
    };
    list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(feature).collect()
}
