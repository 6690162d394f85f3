//! Metrics of tiered storage. A node without a bucket has none.

use super::{Exposition, Family, counter, gauge};
use crate::runtime::bucket::Status;

const BUCKET: [Family<Status>; 11] = [
    gauge(
        "bucket_has_problem",
        "1 while the bucket fails or refuses this node; the page and the log say how.",
        |s| u64::from(s.problem.is_some()),
    ),
    gauge("bucket_is_behind", "1 while records wait much longer for their upload than they should.", |s| {
        u64::from(s.is_behind)
    }),
    gauge(
        "bucket_backlog_bytes",
        "Bytes that this node's replicas must keep until they are uploaded.",
        |s| s.backlog_bytes,
    ),
    gauge("bucket_lag_seconds", "How long the oldest record of the upload backlog has waited.", |s| {
        s.lag_seconds
    }),
    gauge(
        "bucket_disk_full_in_seconds",
        "Time until the upload backlog fills the disk; absent unless the backlog grows.",
        |s| s.full_in_seconds.unwrap_or(u64::MAX),
    ),
    gauge("bucket_cache_bytes", "Memory that holds what was read from the bucket.", |s| s.cache_bytes),
    counter("bucket_uploaded_bytes_total", "Bytes of objects that this node has uploaded.", |s| {
        s.uploaded_bytes
    }),
    counter("bucket_downloaded_bytes_total", "Bytes that this node has downloaded for readers.", |s| {
        s.downloaded_bytes
    }),
    gauge(
        "bucket_holes",
        "Ranges of offsets that this node has found lost in the bucket, and could not repair.",
        |s| s.holes,
    ),
    counter("bucket_repairs_total", "Lost ranges of offsets that this node has uploaded again.", |s| {
        s.repairs
    }),
    counter(
        "bucket_scrubbed_bytes_total",
        "Bytes of records in the bucket that this node has checked.",
        |s| s.scrubbed_bytes,
    ),
];

pub(crate) fn render(status: &Status) -> String {
    let mut out = Exposition::default();
    for family in BUCKET.iter().filter(|family| (family.value)(status) < u64::MAX) {
        let name = out.head(family);
        out.sample(&name, &[], (family.value)(status));
    }
    out.text
}
