//! The responses to DescribeLogDirs and AlterReplicaLogDirs (KIP-113). A node has one log directory.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::BTreeMap;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::Image;
use highwater_metadata::operation::LogDir;
use highwater_shards::ids::{PartitionId, PartitionIndex};

use super::errors::ErrorCode;
use super::messages::log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

fn partition_id(image: &Image, topic: &str, index: i32) -> Option<PartitionId> {
    Some(image.topic(topic)?.partition_id(PartitionIndex(index.try_into().ok()?)))
}

/// Answers DescribeLogDirs by listing the requested replicas in `dir`. If `dir` is `Err`, the response has only that
/// error code.
pub(super) fn describe(
    image: &Image,
    request: &DescribeLogDirsRequest,
    dir: Result<&LogDir, i16>,
) -> DescribeLogDirsResponse {
    let dir = match dir {
        Ok(dir) => dir,
        Err(error_code) => return DescribeLogDirsResponse { error_code, ..Default::default() },
    };
    let named = request
        .topics
        .iter()
        .flatten()
        .flat_map(|t| t.partitions.iter().filter_map(|&index| partition_id(image, &t.topic, index)))
        .collect_sorted();
    let mut topics: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (id, bytes) in
        dir.log_bytes.iter().filter(|(id, _)| request.topics.is_none() || named.binary_search(id).is_ok())
    {
        let Some(topic) = image.topic_by_id(id.topic) else { continue };
        topics.entry(&topic.name).or_default().push(DescribeLogDirsPartition {
            partition_index: id.index.0.cast_signed(),
            partition_size: bytes.cast_signed(),
            ..Default::default()
        });
    }
    let topic = |(name, partitions): (&str, _)| DescribeLogDirsTopic { name: name.to_owned(), partitions };
    let result = DescribeLogDirsResult {
        error_code: ErrorCode::None.wire(),
        log_dir: dir.path.clone(),
        topics: topics.into_iter().map(topic).collect(),
        total_bytes: dir.total_bytes.try_into().unwrap_or(i64::MAX),
        usable_bytes: dir.usable_bytes.try_into().unwrap_or(i64::MAX),
    };
    DescribeLogDirsResponse { results: vec![result], ..Default::default() }
}

/// Answers AlterReplicaLogDirs. A move to `dir` succeeds without any work, because all local replicas are already
/// there. A move to any other directory is refused.
pub(super) fn alter(
    image: &Image,
    request: AlterReplicaLogDirsRequest,
    dir: Result<&LogDir, i16>,
) -> AlterReplicaLogDirsResponse {
    let mut topics: BTreeMap<String, BTreeMap<i32, i16>> = BTreeMap::new();
    for target in request.dirs {
        for topic in target.topics.into_iter().filter(|topic| !topic.partitions.is_empty()) {
            let code = |index| match (dir, partition_id(image, &topic.name, index)) {
                (Err(code), _) => code,
                (Ok(dir), _) if dir.path != target.path => ErrorCode::LogDirNotFound.wire(),
                (_, Some(id)) if image.local_shard(id).is_some() => ErrorCode::None.wire(),
                (_, Some(id)) if image.partition(id).is_some() => ErrorCode::ReplicaNotAvailable.wire(),
                _ => ErrorCode::UnknownTopicOrPartition.wire(),
            };
            topics
                .entry(topic.name.clone())
                .or_default()
                .extend(topic.partitions.iter().map(|&index| (index, code(index))));
        }
    }
    let partition =
        |(partition_index, error_code)| AlterReplicaLogDirPartitionResult { partition_index, error_code };
    let results = topics.into_iter().map(|(topic_name, codes)| AlterReplicaLogDirTopicResult {
        topic_name,
        partitions: codes.into_iter().map(partition).collect(),
    });
    AlterReplicaLogDirsResponse { throttle_time_ms: 0, results: results.collect() }
}
