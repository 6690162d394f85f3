//! Restores a cluster from its bucket: the histories, then the metadata as from a backup, then the offsets of groups.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use highwater_tier::{Consent, Restore, Tier, World as _};
use serde::{Deserialize, Serialize};

use super::NodeTierIo;
use super::calls::CALL_TIMEOUT;
use crate::Command;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::groups::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use crate::metadata::collect::Collect as _;
use crate::metadata::request::Request;
use crate::metadata::services::Purpose;
use crate::metadata::slots::{is_internal, new_offsets_topic};
use crate::restore::{MetadataRestoreReport, restore};

/// How often a commit is tried while its coordinator is not ready, and the pause in between.
const TRIES: u32 = 150;
const PAUSE: Duration = Duration::from_millis(200);
/// The most lines on what is missing, so that the report fits into an answer.
const MISSING_MAX: usize = 100_000;

#[derive(Clone, Copy, PartialEq, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreOptions {
    /// Without it the report only says what would be done.
    pub apply: bool,
    /// Whether to go on although the old cluster may still run.
    pub force: bool,
    pub accept_loss: bool,
    pub read_only: bool,
    /// Take the metadata and the offsets as they were at this time, in milliseconds since 1970.
    pub until_ms: Option<i64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BucketRestoreReport {
    pub cluster_id: String,
    pub silent_seconds: i64,
    pub may_live: bool,
    pub tiered: Vec<TieredTopicSummary>,
    /// The topics that come back without records.
    pub empty: Vec<String>,
    pub users: usize,
    pub acls: usize,
    pub groups: usize,
    pub missing: Vec<String>,
    /// Whether some of that has to be accepted.
    #[serde(default)]
    pub has_losses: bool,
    pub manifest: Option<String>,
    pub manifest_age_seconds: Option<i64>,
    pub offsets_age_seconds: Option<i64>,
    pub done: Option<MetadataRestoreReport>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TieredTopicSummary {
    pub name: String,
    pub partitions: usize,
    pub offsets: u64,
    pub bytes: u64,
    /// The offsets of each partition that has a history.
    #[serde(default)]
    pub ranges: BTreeMap<u32, Range<u64>>,
}

pub(super) async fn run(
    tier: &Rc<Tier<NodeTierIo>>,
    options: RestoreOptions,
) -> Result<BucketRestoreReport, String> {
    let mut plan = tier
        .plan_restore_until(options.until_ms.unwrap_or(i64::MAX))
        .await
        .map_err(|fault| fault.to_string())?;
    let image = &plan.image;
    let is_empty = |topic: &&std::sync::Arc<_>| {
        Purpose::of(topic).is_none()
            && !is_internal(&topic.name)
            && plan.topics.binary_search_by(|of| of.name.as_str().cmp(&topic.name)).is_err()
    };
    let tiered = plan.topics.iter().map(|of| TieredTopicSummary {
        name: of.name.clone(),
        partitions: of.partitions,
        offsets: of.offsets,
        bytes: of.bytes,
        ranges: of.ranges().collect_tree(),
    });
    let mut report = BucketRestoreReport {
        cluster_id: image.cluster_id.to_string(),
        silent_seconds: plan.silent_ms / 1000,
        may_live: plan.may_live,
        tiered: tiered.collect(),
        empty: image.topics().filter(is_empty).map(|topic| topic.name.to_string()).collect(),
        users: image.security.users.len(),
        acls: image.security.acls.len(),
        groups: plan.offsets.len(),
        missing: plan.missing.iter().take(MISSING_MAX).cloned().collect(),
        has_losses: plan.has_losses,
        manifest: plan.manifest.as_ref().map(|(name, _)| name.clone()),
        manifest_age_seconds: plan.manifest.as_ref().map(|(_, ms)| ms / 1000),
        offsets_age_seconds: plan.offsets_age_ms.map(|ms| ms / 1000),
        done: None,
    };
    if plan.missing.len() > MISSING_MAX {
        report.missing.push(format!("{} more", plan.missing.len() - MISSING_MAX));
    }
    if options.apply {
        let mut consent = Consent::default();
        (consent.force, consent.accept_loss, consent.read_only) =
            (options.force, options.accept_loss, options.read_only);
        plan.confirm(consent).map_err(|fault| fault.to_string())?;
        report.done = Some(apply(tier, &plan).await?);
    }
    Ok(report)
}

async fn apply(tier: &Tier<NodeTierIo>, plan: &Restore) -> Result<MetadataRestoreReport, String> {
    let (node, stopping) = (&tier.world, "the node is stopping");
    tier.await_topics(plan).await.map_err(|fault| fault.to_string())?;
    let mut done = restore(&plan.image, &node.commands.upgrade().ok_or(stopping)?).await.ok_or(stopping)?;
    let mut is_whole = true;
    for (group, offsets) in &plan.offsets {
        let of_topic = |((name, index), offset): (&(String, u32), &u64)| OffsetCommitRequestTopic {
            name: name.clone(),
            partitions: vec![OffsetCommitRequestPartition {
                partition_index: index.cast_signed(),
                committed_offset: offset.cast_signed(),
                ..Default::default()
            }],
        };
        let mut topics: Vec<OffsetCommitRequestTopic> = offsets.iter().map(of_topic).collect();
        topics.dedup_by(|later, first| {
            later.name == first.name && (first.partitions.append(&mut later.partitions), true).1
        });
        match commit(node, OffsetCommitRequest { group_id: group.clone(), topics, ..Default::default() })
            .await
        {
            Ok(()) => done.restored.entry("group".into()).or_default().push(group.clone()),
            Err(why) => {
                done.failures.push(format!("group {group}: {why}"));
                is_whole = false;
                break;
            }
        }
    }
    // After the takeover, a second attempt would find nothing to restore.
    let image = node.image();
    is_whole &= plan.image.security.users.keys().all(|name| image.security.users.contains_key(name))
        && image.security.acls.len() >= plan.image.security.acls.len();
    match is_whole {
        true => done.failures.extend(tier.take_over(plan).await.err().map(|fault| fault.to_string())),
        false => done.failures.push("the bucket is not taken over yet: run this again".into()),
    }
    Ok(done)
}

async fn commit(node: &NodeTierIo, request: OffsetCommitRequest) -> Result<(), String> {
    let mut why = String::from("it has no coordinator");
    for tried in 0..TRIES {
        if tried > 0 {
            node.sleep(PAUSE).await;
        }
        let image = node.image();
        let Some(coordinator) = image.slot_of_group(&request.group_id).and_then(|slot| slot.coordinator)
        else {
            let create = Request::CreateTopics {
                topics: vec![new_offsets_topic(&image)],
                validate_only: false,
                timeout: CALL_TIMEOUT,
            };
            node.command(|reply| Command::Request { request: create, reply }).await;
            continue;
        };
        let request = request.clone();
        match node.call(coordinator, move |client| client.call(2, &request)).await {
            Ok(answer) => {
                match answer
                    .topics
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .map(|of| of.error_code)
                    .find(|code| *code != 0)
                {
                    None => return Ok(()),
                    Some(code) if code == ErrorCode::UnknownMemberId.wire() => {
                        return Err("it has members: stop them".into());
                    }
                    Some(code) => why = format!("its coordinator answers with error {code}"),
                }
            }
            Err(failure) => why = failure,
        }
    }
    Err(why)
}
