//! Each API has its own authorization rule here. The rules form an exhaustive `match`, so adding an API without a rule
//! is a compile error. This module does no I/O.
//!
//! `tests/rights.rs` checks each rule, and `docs/logins.md` lists them.

use super::{Operation, Resource};
use crate::api::ApiKey;
use crate::messages::{configs, controller, log_dirs, quotas, replicas, security};
use crate::request::{Kafka, RequestContext, ResponseParts};
use highwater_metadata::image::Image;

/// Returns the response that refuses a request as a whole, or `None` if the request may go to its handler.
pub(crate) fn refusal(kafka: &mut Kafka, image: &Image, header: &RequestContext) -> Option<ResponseParts> {
    kafka.subject(header)?;
    /// Checks the sender's cluster ACL for the given operation. If access is denied, builds a `$response` with the
    /// error in its `error_code` field.
    macro_rules! cluster {
        ($operation:ident, $response:ty) => {{
            type Response = $response;
            let denied = kafka.authorize(image, header, Operation::$operation, Resource::Cluster).err()?;
            let error_code = kafka.error_code(header, denied.into());
            Some(header.answer(&Response { error_code, ..Response::default() }))
        }};
    }
    match header.api {
        // Every client may use these.
        ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate | ApiKey::DescribeCluster => {
            None
        }

        ApiKey::AlterPartitionReassignments => cluster!(Alter, replicas::AlterPartitionReassignmentsResponse),
        ApiKey::ListPartitionReassignments => {
            cluster!(Describe, replicas::ListPartitionReassignmentsResponse)
        }
        ApiKey::DescribeLogDirs => cluster!(Describe, log_dirs::DescribeLogDirsResponse),
        ApiKey::DescribeQuorum => cluster!(Describe, controller::DescribeQuorumResponse),
        ApiKey::UpdateFeatures => cluster!(Alter, controller::UpdateFeaturesResponse),
        ApiKey::UnregisterBroker => cluster!(Alter, controller::UnregisterBrokerResponse),
        ApiKey::DescribeClientQuotas => cluster!(DescribeConfigs, quotas::DescribeClientQuotasResponse),
        ApiKey::ListConfigResources => cluster!(DescribeConfigs, configs::ListConfigResourcesResponse),
        ApiKey::DescribeAcls => cluster!(Describe, security::DescribeAclsResponse),
        ApiKey::DescribeUserScramCredentials => {
            cluster!(Describe, security::DescribeUserScramCredentialsResponse)
        }

        // The handlers of these call `Kafka::authorize` for each item.
        ApiKey::Produce
        | ApiKey::Fetch
        | ApiKey::ListOffsets
        | ApiKey::Metadata
        | ApiKey::OffsetForLeaderEpoch
        | ApiKey::DeleteRecords
        | ApiKey::InitProducerId
        | ApiKey::AddPartitionsToTxn
        | ApiKey::AddOffsetsToTxn
        | ApiKey::EndTxn
        | ApiKey::WriteTxnMarkers
        | ApiKey::TxnOffsetCommit
        | ApiKey::DescribeProducers
        | ApiKey::DescribeTransactions
        | ApiKey::ListTransactions
        | ApiKey::CreateTopics
        | ApiKey::DeleteTopics
        | ApiKey::CreatePartitions
        | ApiKey::DescribeConfigs
        | ApiKey::AlterConfigs
        | ApiKey::AlterClientQuotas
        | ApiKey::AlterReplicaLogDirs
        | ApiKey::DescribeTopicPartitions
        | ApiKey::IncrementalAlterConfigs
        | ApiKey::ElectLeaders
        | ApiKey::CreateAcls
        | ApiKey::DeleteAcls
        | ApiKey::AlterUserScramCredentials
        | ApiKey::FindCoordinator
        | ApiKey::OffsetCommit
        | ApiKey::OffsetFetch
        | ApiKey::OffsetDelete
        | ApiKey::JoinGroup
        | ApiKey::SyncGroup
        | ApiKey::Heartbeat
        | ApiKey::LeaveGroup
        | ApiKey::ListGroups
        | ApiKey::DescribeGroups
        | ApiKey::DeleteGroups
        | ApiKey::ShareGroupHeartbeat
        | ApiKey::ShareGroupDescribe
        | ApiKey::ShareFetch
        | ApiKey::ShareAcknowledge
        | ApiKey::DescribeShareGroupOffsets
        | ApiKey::AlterShareGroupOffsets
        | ApiKey::DeleteShareGroupOffsets
        | ApiKey::ConsumerGroupHeartbeat
        | ApiKey::ConsumerGroupDescribe => None,
    }
}
