//! Asks the cluster's nodes, as a Kafka client does, for records and for the offsets of groups.

use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use highwater_shards::ids::{NodeId, Offset, PartitionId, ProducerId};
use highwater_shards::mail::ReadOut;
use highwater_shards::transaction::Aborted;
use highwater_tier::World as _;

use super::NodeTierIo;
use crate::error::Failure;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use crate::kafka::messages::groups::OffsetFetchRequest;
use crate::{Command, NodeClient};

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Followers serve only clients that name a rack. No node is in this one, so a leader does not point elsewhere.
const RACK: &str = "(the bucket)";

impl NodeTierIo {
    /// Runs a call that may be repeated.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        node: NodeId,
        call: impl Fn(&mut NodeClient) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, String> {
        let route =
            self.command(|reply| Command::Connect { node, reply }).await.ok_or("the node is stopping")?;
        let kept = self.clients.borrow_mut().remove(&node);
        let run = move || {
            let on = |mut client| call(&mut client).map(|answer| (client, answer));
            // The node may have closed a connection that was idle.
            kept.and_then(|client| on(client).ok())
                .map_or_else(|| on(route.into_client(node, CALL_TIMEOUT)?), Ok)
        };
        let result = spawn_blocking(run).await.map_err(|error| error.to_string())?;
        let (client, answer) = result.map_err(|failure| failure.to_string())?;
        self.clients.borrow_mut().insert(node, client);
        Ok(answer)
    }

    /// Returns `None` unless the group's coordinator answers.
    pub(super) async fn has_offsets(&self, group: &str) -> Option<bool> {
        let coordinator = self.image().slot_of_group(group)?.coordinator?;
        let request = OffsetFetchRequest { group_id: group.into(), topics: None, ..Default::default() };
        let answer = self.call(coordinator, move |client| client.call(2, &request)).await.ok()?;
        (answer.error_code == 0).then_some(!answer.topics.is_empty())
    }

    pub(super) async fn fetch_from(
        &self,
        node: NodeId,
        partition: PartitionId,
        from: Offset,
        bytes_max: u32,
    ) -> Result<Option<ReadOut>, String> {
        if !self.image().serves(node) {
            return Err("it is down".into());
        }
        let partitions = vec![FetchPartition {
            partition: partition.index.0.cast_signed(),
            fetch_offset: from.wire(),
            partition_max_bytes: bytes_max.cast_signed(),
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic_id: partition.topic, partitions, ..Default::default() }];
        let request = FetchRequest { isolation_level: 1, rack_id: RACK.into(), topics, ..Default::default() };
        let answer = self.call(node, move |client| client.call(13, &request)).await?;
        let data =
            answer.responses.into_iter().flat_map(|topic| topic.partitions).next().ok_or("it is busy")?;
        let lacking = [ErrorCode::CorruptMessage, ErrorCode::KafkaStorageError, ErrorCode::OffsetOutOfRange];
        if lacking.iter().any(|code| code.wire() == data.error_code) {
            return Ok(None);
        }
        let Some(records) = data.records.filter(|records| !records.is_empty()) else {
            return Err(format!("it cannot serve them now (error {})", data.error_code));
        };
        let aborted = data.aborted_transactions.into_iter().flatten().map(|of| Aborted {
            producer: ProducerId(of.producer_id.cast_unsigned()),
            first: Offset(of.first_offset.cast_unsigned()),
        });
        Ok(Some(ReadOut { records: vec![records], aborted: aborted.collect(), ..ReadOut::default() }))
    }
}
