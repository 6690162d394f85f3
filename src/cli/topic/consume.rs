//! `highwater topic consume`: prints records. It joins no group and commits nothing.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write};
use std::ops::Range;

use clap::Args;
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::Offset;

use super::format::{JsonRecord, Template};
use super::router::LeaderRouter;
use super::{EARLIEST, LATEST};
use crate::NodeArgs;
use crate::connect::KafkaConnection;
use crate::output::{refused, write};
use crate::progress::step;
use crate::values::{OffsetSpec, TopicOrPartition, position, target};
use highwater_base::error::{ExitStatus, Failure};
use highwater_kafka::errors::ErrorCode;
use highwater_kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use highwater_kafka::messages::offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use highwater_node::api::{Records, fetched};

/// Total long-poll time for one round of fetches when there are no new records. The leaders are polled in turn, and
/// each gets an equal share of this time.
const ROUND_WAIT_MS: usize = 200;
const PARTITION_BYTES_MAX: i32 = 1 << 20;
const FETCH_BYTES_MAX: i32 = 16 << 20;

/// The arguments of `highwater topic consume`.
#[derive(Debug, Args)]
pub struct ConsumeArgs {
    /// The topic, or one partition of it
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = target)]
    target: TopicOrPartition,
    /// Where to start: earliest, latest, an offset, an age (15min), a time (2026-03-01T12:00:00Z), or @MS (Unix ms)
    #[arg(long, value_name = "POSITION", default_value = "earliest", value_parser = position)]
    from: OffsetSpec,
    /// Start this many offsets before the end of each partition
    #[arg(long, value_name = "N", conflicts_with = "from")]
    last: Option<u32>,
    /// Wait for new records instead of stopping at the end
    #[arg(long, short)]
    follow: bool,
    /// Also print the records of open and aborted transactions
    #[arg(long)]
    uncommitted: bool,
    /// Stop after this many records
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    /// How to print a record: %k key, %v value, %h headers, %p partition, %o offset, %T time in ms
    #[arg(long, value_name = "TEMPLATE", default_value = r"%v\n", conflicts_with = "json", value_parser = Template::parse)]
    format: Template,
    #[command(flatten)]
    pub(super) node: NodeArgs,
}

/// The offsets that are still to be read, by partition.
type UnreadOffsets = BTreeMap<i32, Range<i64>>;

impl ConsumeArgs {
    pub(super) fn run(&self, client: &mut KafkaConnection, out: &mut dyn Write) -> Result<(), Failure> {
        let mut router = LeaderRouter::new(client, &self.node, &self.target)?;
        let mut unread = router.retry(|router| self.ranges(router))?;
        let (mut left, mut is_idle) = (self.count.unwrap_or(u64::MAX), false);
        loop {
            unread.retain(|_, range| !range.is_empty());
            if unread.is_empty() || left == 0 {
                return Ok(());
            }
            let before = unread.clone();
            router.retry(|router| {
                let groups = router.by_leader(unread.keys().copied());
                let wait_ms = if is_idle { ROUND_WAIT_MS.div_ceil(groups.len()) as i32 } else { 0 };
                for group in groups {
                    let request = self.request(&group, &unread, wait_ms);
                    let answer = router.call(group[0], 5, request)?;
                    router.check(group[0], answer.error_code, None)?;
                    for data in answer.responses.iter().flat_map(|topic| &topic.partitions) {
                        let index = data.partition_index;
                        let Some(range) = unread.get_mut(&index) else { continue };
                        if data.error_code == ErrorCode::OffsetOutOfRange.wire()
                            && data.log_start_offset > range.start
                        {
                            range.start = data.log_start_offset;
                            step(&format!(
                                "partition {index}: the records before {} were deleted",
                                range.start
                            ));
                            continue;
                        }
                        self.check_damage(data, range.start)?;
                        router.check(index, data.error_code, None)?;
                        if !write(out, &self.render(data, range, &mut left)?)? {
                            left = 0;
                        }
                    }
                }
                Ok(())
            })?;
            is_idle = unread == before;
        }
    }

    /// Fails if the read at `offset` has met damage. While a repair may help, the failure is one that is retried.
    fn check_damage(&self, data: &PartitionData, offset: i64) -> Result<(), Failure> {
        let (status, why) = match data.damaged.error() {
            Some(lost) => (ExitStatus::Refused, lost.to_string()),
            None if data.error_code == ErrorCode::KafkaStorageError.wire() => {
                (ExitStatus::Unreachable, "it waits for a repair; see `highwater cluster status`".into())
            }
            None => return Ok(()),
        };
        let (topic, index) = (&self.target.topic, data.partition_index);
        Err(Failure::new(status, format!("{topic}:{index} cannot be read at offset {offset}: {why}")))
    }

    fn ranges(&self, router: &mut LeaderRouter<'_>) -> Result<UnreadOffsets, Failure> {
        let time = if let OffsetSpec::Time(time) = self.from { time } else { EARLIEST };
        let (firsts, ends) = (self.offsets(router, time)?, self.offsets(router, LATEST)?);
        if let OffsetSpec::Offset(offset) = self.from
            && let Some(end) = ends.values().max().filter(|end| **end < offset)
        {
            return Err(refused(format!(
                "{} ends at {end}, and {offset} is beyond it; a time in ms begins with @",
                self.target
            )));
        }
        let range = |(index, end): (i32, i64)| {
            // A partition without a record as late as `time` answers -1.
            let first = firsts.get(&index).copied().filter(|first| *first >= 0).unwrap_or(end);
            let start = match (self.last, self.from) {
                (Some(last), _) => end.saturating_sub(last.into()),
                (None, OffsetSpec::Offset(offset)) => offset.min(end),
                (None, OffsetSpec::Latest) => end,
                (None, OffsetSpec::Earliest | OffsetSpec::Time(_)) => first,
            };
            (index, start.max(first)..if self.follow { i64::MAX } else { end })
        };
        Ok(ends.into_iter().map(range).collect_tree())
    }

    fn offsets(&self, router: &mut LeaderRouter<'_>, timestamp: i64) -> Result<BTreeMap<i32, i64>, Failure> {
        let mut found = BTreeMap::new();
        for group in router.by_leader(router.partitions.keys().copied()) {
            let asked =
                |&partition_index| ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
            let topic = ListOffsetsTopic {
                name: self.target.topic.clone(),
                partitions: group.iter().map(asked).collect(),
            };
            let request = ListOffsetsRequest {
                replica_id: -1,
                isolation_level: i8::from(!self.uncommitted),
                topics: vec![topic],
                ..Default::default()
            };
            let answer = router.call(group[0], 1, request)?;
            for partition in answer.topics.iter().flat_map(|topic| &topic.partitions) {
                router.check(partition.partition_index, partition.error_code, None)?;
                found.insert(partition.partition_index, partition.offset);
            }
        }
        Ok(found)
    }

    fn request(&self, partitions: &[i32], unread: &UnreadOffsets, max_wait_ms: i32) -> FetchRequest {
        let asked = |&partition| FetchPartition {
            partition,
            fetch_offset: unread[&partition].start,
            partition_max_bytes: PARTITION_BYTES_MAX,
            ..FetchPartition::default()
        };
        let topic = FetchTopic {
            topic: self.target.topic.as_str().into(),
            partitions: partitions.iter().map(asked).collect(),
            ..FetchTopic::default()
        };
        FetchRequest {
            max_wait_ms,
            min_bytes: 1,
            isolation_level: i8::from(!self.uncommitted),
            max_bytes: FETCH_BYTES_MAX,
            topics: vec![topic],
            ..FetchRequest::default()
        }
    }

    /// Formats the fetched records whose offsets are in `range`, but at most `left` records. Moves the start of `range`
    /// past the fetched data, and subtracts the number of formatted records from `left`.
    fn render(
        &self,
        data: &PartitionData,
        range: &mut Range<i64>,
        left: &mut u64,
    ) -> Result<Vec<u8>, Failure> {
        let batches = fetched(data);
        let records = Records::new(
            &"".into(),
            data.partition_index.cast_unsigned(),
            Offset(range.start.cast_unsigned()),
            batches,
        );
        let records = records.map_err(|error| refused(error.to_string()))?;
        let (mut text, for_terminal) = (Vec::new(), std::io::stdout().is_terminal());
        for record in records.iter() {
            if *left == 0 || record.offset().cast_signed() >= range.end {
                break;
            }
            *left -= 1;
            if self.node.json {
                serde_json::to_writer(&mut text, &JsonRecord::from(&record))
                    .expect("a vector takes any line");
                text.push(b'\n');
            } else {
                self.format.write(&record, for_terminal, &mut text);
            }
        }
        range.start = records.next_offset().cast_signed();
        Ok(text)
    }
}
