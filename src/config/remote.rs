//! The section `storage.remote`: the bucket of tiered topics.

use std::path::PathBuf;
use std::time::Duration;

use super::shape::{RawSetting, TextShape, ValueShape};

/// The `storage.remote` section. It needs the feature `remote`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Remote {
    /// `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix` or `file:///path`.
    pub url: Option<String>,
    /// The address of the server, if it is not the provider's own.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// A file with the credentials. Without it they come from the provider's usual variables.
    pub credentials_file: Option<PathBuf>,
    /// Whether the node may ask the cloud's metadata service for credentials.
    pub host_identity: bool,
    /// How long records wait for an object to fill, and the period of retention and of the manifest.
    pub interval: Duration,
    /// The size at which an object is uploaded without waiting.
    pub object_bytes: u64,
    /// The memory for uploads and for the cache of reads. They get half each.
    pub memory_bytes: u64,
    /// A file with CA certificates to trust for the endpoint, beside those of the system.
    pub ca_file: Option<PathBuf>,
    /// How long an object stays in the bucket after its records were deleted.
    pub delete_delay: Duration,
    /// How fast the controller downloads the bucket to check it. With 0 it only looks for missing objects.
    pub scrub_bytes_per_second: u64,
}

impl Default for Remote {
    fn default() -> Self {
        Self {
            url: None,
            endpoint: None,
            region: None,
            credentials_file: None,
            host_identity: false,
            interval: Duration::from_secs(60),
            object_bytes: 16 << 20,
            memory_bytes: 256 << 20,
            ca_file: None,
            delete_delay: Duration::from_secs(3600),
            scrub_bytes_per_second: 1 << 20,
        }
    }
}

/// A URL with one of these beginnings. It can hold no credentials, because it is shown in logs.
pub(super) struct Url(pub &'static [&'static str]);

const TEXT: TextShape = TextShape { what: "a URL", len_max: 1024 };

impl ValueShape for Url {
    type Value = String;

    fn expected(&self) -> String {
        format!("a URL without credentials or a query that begins with {}", self.0.join(" or "))
    }

    fn found(&self, _: &RawSetting) -> String {
        "something else".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<String> {
        let is_rest =
            |rest: &str| !rest.is_empty() && !rest.starts_with('/') && !rest.contains(['@', '?', '#']);
        TEXT.read(raw).filter(|url| self.0.iter().filter_map(|start| url.strip_prefix(start)).any(is_rest))
    }

    fn show(&self, value: &String) -> String {
        TEXT.show(value)
    }
}
