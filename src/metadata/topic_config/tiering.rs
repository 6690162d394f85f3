//! The settings of tiered storage.

use std::collections::BTreeMap;

use highwater_shards::mail::LogConfig;

use super::table::*;
use super::{InvalidSetting, TopicDefaults, items_of, log_config, setting, value};
use crate::image::{Image, Topic};
use crate::slots::is_internal;

/// A local log has about so many segments, so that it can shrink to its limit.
const LOCAL_SEGMENTS: u32 = 4;
const LOCAL_SEGMENT_BYTES_MIN: u64 = 1 << 20;
const LOCAL_SEGMENT_MS_MIN: i64 = 60_000;

fn is_on(config: &BTreeMap<String, String>, name: &str) -> bool {
    config.get(name).is_some_and(|word| word == "true")
}

/// Whether a topic with these settings of its own has its history in the bucket.
pub fn is_tiered(config: &BTreeMap<String, String>) -> bool {
    is_on(config, REMOTE)
}

/// Whether the new records of a tiered topic are uploaded.
pub fn is_copied(topic: &Topic) -> bool {
    !is_on(&topic.config, COPY_DISABLE)
}

/// Returns the settings of a topic's whole log, on disk and in the bucket.
pub fn whole_log(topic: &Topic, image: &Image, defaults: &TopicDefaults) -> LogConfig {
    log_config(|name| value(setting(name).expect("it is in the table"), Some(topic), image, defaults).0)
}

/// Checks a topic's own settings when they change from `old` to `new`.
pub(crate) fn check_tiering(
    name: &str,
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Result<(), InvalidSetting> {
    let refuse = |name, value: &str, rule: &str| {
        Err(InvalidSetting::Value { name, value: value.into(), rule: rule.into() })
    };
    if !is_tiered(new) {
        if is_tiered(old) && !is_on(new, DELETE_ON_DISABLE) {
            let rule = format!(
                "that deletes the records that are only in the bucket. Set {COPY_DISABLE}=true to keep them and upload no \
                 more, or {DELETE_ON_DISABLE}=true to delete them"
            );
            return refuse(REMOTE, "false", &rule);
        }
        return Ok(());
    }
    if is_internal(name) || new.get(SERVICE).is_some_and(|word| word != "none") {
        return refuse(REMOTE, "true", "internal topics and those of services trim themselves");
    }
    if new.get(CLEANUP_POLICY).is_some_and(|policy| items_of(policy).any(|word| word == "compact")) {
        let rule = "a compacted topic cannot be tiered, because old values and deleted keys would stay in the bucket";
        return refuse(REMOTE, "true", rule);
    }
    let number = |name| new.get(name).and_then(|text| text.parse::<i64>().ok());
    for (local, whole) in [(LOCAL_MS, RETENTION_MS), (LOCAL_BYTES, RETENTION_BYTES)] {
        if let (Some(kept), Some(limit @ 0..)) = (number(local), number(whole))
            && (kept == -1 || kept > limit)
        {
            return refuse(
                local,
                &kept.to_string(),
                &format!("it must not exceed {whole}, which is {limit}"),
            );
        }
    }
    Ok(())
}

/// Returns the settings of the local part of a tiered log. `value` looks up a setting by name.
pub(super) fn local_log<'a>(
    topic: &Topic,
    whole: LogConfig,
    value: impl Fn(&'static str) -> &'a str,
) -> LogConfig {
    // A default of the cluster may have changed to `compact` since.
    let mut log = LogConfig { delete: true, compact: false, compaction_lag_ms_max: None, ..whole };
    // What is not uploaded stays as long as in any other topic.
    let local = |name| value(name).parse::<i64>().ok().filter(|limit| *limit >= 0 && is_copied(topic));
    if let Some(ms) = local(LOCAL_MS) {
        log.retention_ms = Some(whole.retention_ms.map_or(ms, |most| ms.min(most)));
        log.segment_ms = log.segment_ms.min((ms / i64::from(LOCAL_SEGMENTS)).max(LOCAL_SEGMENT_MS_MIN));
    }
    if let Some(bytes) = local(LOCAL_BYTES).map(i64::cast_unsigned) {
        log.retention_bytes = Some(whole.retention_bytes.map_or(bytes, |most| bytes.min(most)));
        let share = (bytes / u64::from(LOCAL_SEGMENTS)).max(LOCAL_SEGMENT_BYTES_MIN);
        log.segment_bytes = log.segment_bytes.min(share.try_into().unwrap_or(u32::MAX));
    }
    log
}
