//! Tests of the rights that each API needs, and of what responses hide from unauthorized clients.

use std::fmt::Debug;

use super::*;
use crate::messages::shares;
use crate::messages::{
    admin, api_versions, cluster, configs, consumer_describe, consumer_heartbeat, controller, coordinator,
    groups, log_dirs, metadata, offsets, quotas, replicas, security, topic_partitions, transactions as txn,
};
use crate::security::Operation::{self, *};
use crate::security::{Resource, SecurityConfig};
use highwater_metadata::groups::request::{GroupListEntry, GroupReply, GroupRequest};
use highwater_metadata::security::acl::{Acl, Pattern, Permission};
use highwater_metadata::security::authorizer::Subject;
use highwater_metadata::transactions::{TxnReply, TxnState};

type Right = (Operation, Resource<'static>);

const EVENTS: Resource<'_> = Resource::Topic("events");
const GROUP: Resource<'_> = Resource::Group("g");
const TXN: Resource<'_> = Resource::TransactionalId("t");
const CLUSTER: Resource<'_> = Resource::Cluster;

/// Builds a message with the given fields. All other fields get their defaults.
macro_rules! m {
    ($($path:ident)::+ $(, $field:ident = $value:expr)*) => {{
        #[allow(clippy::needless_update, clippy::useless_conversion, reason = "this depends on the message")]
        let message = $($path)::+ { $($field: $value.into(),)* ..Default::default() };
        message
    }};
}

fn acl(permission: Permission, (operation, resource): Right) -> Acl {
    let (resource_type, name) = resource.parts();
    let (principal, host) = ("User:ANONYMOUS".into(), "*".into());
    Acl {
        principal,
        resource_type,
        name: name.into(),
        pattern: Pattern::Literal,
        host,
        operation,
        permission,
    }
}

impl Client {
    fn with_rights(rights: &[Right]) -> Self {
        let security = SecurityConfig { acls: true, ..SecurityConfig::default() };
        let mut client = Self::with(KafkaConfig { security, ..KafkaConfig::default() });
        rights.iter().for_each(|right| client.add(acl(Permission::Allow, *right)));
        client
    }

    fn add(&mut self, acl: Acl) {
        Arc::make_mut(&mut self.view).security.acls.insert(acl);
    }

    /// Sends a request that needs no reply from a shard or the control core, and returns the response.
    pub fn ask<C: Call>(&mut self, body: &C) -> C::Response {
        self.request(C::API.version_max(), 1, body);
        self.response::<C>(C::API.version_max()).1
    }

    /// Sends a request and has the coordinator answer with `reply`. Returns the request that the coordinator received
    /// and the response that the client received.
    fn ask_group<C: Call>(&mut self, body: &C, reply: GroupReply) -> (GroupRequest, C::Response) {
        self.request(C::API.version_max(), 1, body);
        let (token, Request::Group(request)) = self.asks.remove(0) else { panic!() };
        self.reply(token, Reply::Group(reply));
        (request, self.response::<C>(C::API.version_max()).1)
    }

    /// Whether the request gets an authorization error and has no other effect.
    fn gets_denied<C: Call<Response: Debug>>(mut self, version: i16, body: &C) -> bool {
        self.request(version, 1, body);
        if !(self.ops.is_empty() && self.asks.is_empty()) {
            return false;
        }
        let response = format!("{:?}", self.response::<C>(version).1);
        [29, 30, 31, 53].iter().any(|code| response.contains(&format!("error_code: {code}")))
    }
}

/// Checks that `rights` are sufficient for the request, and that each right is necessary. The request must fail when
/// one right is denied, even if all other operations on the same resource are allowed.
fn needs<C: Call<Response: Debug>>(version: i16, rights: &[Right], body: C) -> ApiKey {
    let api = C::API;
    assert!(!Client::with_rights(rights).gets_denied(version, &body), "{api:?} {version} with {rights:?}");
    assert_eq!(Client::with_rights(&[]).gets_denied(version, &body), !rights.is_empty(), "{api:?} {version}");
    for &right in rights {
        let mut client = Client::with_rights(&[rights, &[(All, right.1)]].concat());
        client.add(acl(Permission::Deny, right));
        assert!(client.gets_denied(version, &body), "{api:?} {version} without {right:?}");
    }
    api
}

fn metadata_of(name: &str) -> metadata::MetadataRequest {
    m!(metadata::MetadataRequest, topics = vec![m!(metadata::MetadataRequestTopic, name = name.to_owned())])
}

#[test]
fn every_api_needs_the_rights_that_kafka_asks_for() {
    for &api in ApiKey::ALL {
        // Produce 0 to 2 are refused for everybody.
        for version in versions(api).filter(|version| api != ApiKey::Produce || *version >= 3) {
            assert_eq!(check(api, version), api);
        }
    }
}

fn check(api: ApiKey, v: i16) -> ApiKey {
    let (events, g) = (|| "events".to_owned(), || ["g".to_owned()]);
    match api {
        ApiKey::ApiVersions => needs(v, &[], m!(api_versions::ApiVersionsRequest)),
        ApiKey::SaslHandshake => needs(v, &[], m!(security::SaslHandshakeRequest)),
        ApiKey::SaslAuthenticate => needs(v, &[], m!(security::SaslAuthenticateRequest)),
        ApiKey::DescribeCluster => needs(v, &[], m!(cluster::DescribeClusterRequest)),
        ApiKey::ListGroups => needs(v, &[], m!(groups::ListGroupsRequest)),
        ApiKey::Produce => {
            let mut request = super::produce::request(v, -1, &[0]);
            needs(v, &[(Write, EVENTS)], request.clone());
            request.transactional_id = Some("t".into());
            needs(v, &[(Write, EVENTS), (Write, TXN)], request)
        }
        ApiKey::Fetch => needs(v, &[(Read, EVENTS)], super::fetch::request(v, &[(0, 0)])),
        ApiKey::Metadata => {
            needs(
                v,
                &[(Describe, Resource::Topic("new")), (Create, Resource::Topic("new"))],
                metadata_of("new"),
            );
            needs(v, &[(Describe, EVENTS)], metadata_of("events"))
        }
        ApiKey::ListOffsets => {
            let topic = m!(offsets::ListOffsetsTopic, name = "events", partitions = one());
            needs(v, &[(Describe, EVENTS)], m!(offsets::ListOffsetsRequest, topics = [topic]))
        }
        ApiKey::OffsetForLeaderEpoch => {
            let topic = m!(offsets::OffsetForLeaderTopic, topic = "events", partitions = one());
            needs(v, &[(Describe, EVENTS)], m!(offsets::OffsetForLeaderEpochRequest, topics = [topic]))
        }
        ApiKey::DeleteRecords => {
            let topic = m!(offsets::DeleteRecordsTopic, name = "events", partitions = one());
            needs(v, &[(Delete, EVENTS)], m!(offsets::DeleteRecordsRequest, topics = [topic]))
        }
        ApiKey::InitProducerId => {
            needs(v, &[(Write, TXN)], m!(offsets::InitProducerIdRequest, transactional_id = "t".to_owned()));
            needs(v, &[(IdempotentWrite, CLUSTER)], m!(offsets::InitProducerIdRequest))
        }
        ApiKey::AddPartitionsToTxn => {
            let topic = m!(txn::AddPartitionsToTxnTopic, name = "events", partitions = [0]);
            needs(
                v,
                &[(Write, TXN), (Write, EVENTS)],
                m!(
                    txn::AddPartitionsToTxnRequest,
                    v3_and_below_transactional_id = "t",
                    v3_and_below_topics = [topic]
                ),
            )
        }
        ApiKey::AddOffsetsToTxn => needs(
            v,
            &[(Write, TXN), (Read, GROUP)],
            m!(txn::AddOffsetsToTxnRequest, transactional_id = "t", group_id = "g"),
        ),
        ApiKey::EndTxn => needs(v, &[(Write, TXN)], m!(txn::EndTxnRequest, transactional_id = "t")),
        ApiKey::TxnOffsetCommit => {
            let topic = m!(txn::TxnOffsetCommitRequestTopic, name = "events", partitions = one());
            needs(
                v,
                &[(Write, TXN), (Read, GROUP), (Read, EVENTS)],
                m!(txn::TxnOffsetCommitRequest, transactional_id = "t", group_id = "g", topics = [topic]),
            )
        }
        ApiKey::WriteTxnMarkers => {
            let topic = m!(txn::WritableTxnMarkerTopic, name = "events", partition_indexes = [0]);
            let request =
                m!(txn::WriteTxnMarkersRequest, markers = [m!(txn::WritableTxnMarker, topics = [topic])]);
            for (operation, is_denied) in [(Alter, false), (ClusterAction, false), (Describe, true)] {
                assert_eq!(
                    Client::with_rights(&[(operation, CLUSTER), (All, EVENTS)]).gets_denied(v, &request),
                    is_denied
                );
            }
            api
        }
        ApiKey::DescribeProducers => {
            let topic = m!(txn::TopicRequest, name = "events", partition_indexes = [0]);
            needs(v, &[(Read, EVENTS)], m!(txn::DescribeProducersRequest, topics = [topic]))
        }
        ApiKey::DescribeTransactions => needs(
            v,
            &[(Describe, TXN)],
            m!(txn::DescribeTransactionsRequest, transactional_ids = ["t".to_owned()]),
        ),
        ApiKey::ListTransactions => {
            let mut client = Client::with_rights(&[(Describe, TXN)]);
            client.request(v, 1, &m!(txn::ListTransactionsRequest));
            let all = ["hidden", "t"].map(|id| (id.into(), Default::default(), TxnState::Empty));
            client.reply(client.asks[0].0, Reply::Transaction(Ok(TxnReply::Listed(all.into()))));
            let listed = client.response::<txn::ListTransactionsRequest>(v).1.transaction_states;
            assert!(listed.iter().map(|txn| &txn.transactional_id).eq(["t"]));
            api
        }
        ApiKey::CreateTopics => {
            let request =
                m!(admin::CreateTopicsRequest, topics = [m!(admin::CreatableTopic, name = "events")]);
            needs(v, &[(Create, CLUSTER)], request.clone());
            needs(v, &[(Create, EVENTS)], request)
        }
        ApiKey::DeleteTopics => {
            let by_id = m!(admin::DeleteTopicState, topic_id = TOPIC);
            needs(
                v,
                &[(Delete, EVENTS)],
                m!(admin::DeleteTopicsRequest, topics = [by_id], topic_names = [events()]),
            )
        }
        ApiKey::CreatePartitions => {
            let topic = m!(admin::CreatePartitionsTopic, name = "events");
            needs(v, &[(Alter, EVENTS)], m!(admin::CreatePartitionsRequest, topics = [topic]))
        }
        ApiKey::DescribeConfigs => {
            let check = |number: i8, name: &str, resource: Resource<'static>| {
                let asked =
                    m!(cluster::DescribeConfigsResource, resource_type = number, resource_name = name);
                needs(
                    v,
                    &[(DescribeConfigs, resource)],
                    m!(cluster::DescribeConfigsRequest, resources = [asked]),
                )
            };
            check(32, "g", Resource::Group("g"));
            of_settings(check)
        }
        ApiKey::IncrementalAlterConfigs => of_settings(|number, name, resource| {
            let asked = m!(cluster::AlterConfigsResource, resource_type = number, resource_name = name);
            needs(
                v,
                &[(AlterConfigs, resource)],
                m!(cluster::IncrementalAlterConfigsRequest, resources = [asked]),
            )
        }),
        ApiKey::AlterConfigs => of_settings(|number, name, resource| {
            let asked = m!(configs::AlterConfigsResource, resource_type = number, resource_name = name);
            needs(v, &[(AlterConfigs, resource)], m!(configs::AlterConfigsRequest, resources = [asked]))
        }),
        ApiKey::ListConfigResources => {
            needs(v, &[(DescribeConfigs, CLUSTER)], m!(configs::ListConfigResourcesRequest))
        }
        // Before version 3, a refusal is an empty response.
        ApiKey::DescribeLogDirs => {
            needs(v.max(3), &[(Describe, CLUSTER)], m!(log_dirs::DescribeLogDirsRequest))
        }
        ApiKey::AlterReplicaLogDirs => {
            let dir = m!(
                log_dirs::AlterReplicaLogDir,
                topics = [m!(log_dirs::AlterReplicaLogDirTopic, partitions = [0])]
            );
            needs(v, &[(Alter, CLUSTER)], m!(log_dirs::AlterReplicaLogDirsRequest, dirs = [dir]))
        }
        ApiKey::DescribeClientQuotas => {
            needs(v, &[(DescribeConfigs, CLUSTER)], m!(quotas::DescribeClientQuotasRequest))
        }
        ApiKey::AlterClientQuotas => {
            needs(v, &[(AlterConfigs, CLUSTER)], m!(quotas::AlterClientQuotasRequest, entries = one()))
        }
        ApiKey::DescribeQuorum => needs(v, &[(Describe, CLUSTER)], m!(controller::DescribeQuorumRequest)),
        ApiKey::UpdateFeatures => needs(v, &[(Alter, CLUSTER)], m!(controller::UpdateFeaturesRequest)),
        ApiKey::UnregisterBroker => needs(v, &[(Alter, CLUSTER)], m!(controller::UnregisterBrokerRequest)),
        ApiKey::DescribeTopicPartitions => {
            assert_eq!(
                Client::with_rights(&[]).ask(&m!(topic_partitions::DescribeTopicPartitionsRequest)).topics,
                []
            );
            let topic = m!(topic_partitions::TopicRequest, name = "events");
            needs(
                v,
                &[(Describe, EVENTS)],
                m!(topic_partitions::DescribeTopicPartitionsRequest, topics = [topic]),
            )
        }
        ApiKey::ElectLeaders => {
            let topic = m!(replicas::TopicPartitions, topic = "events", partitions = [0]);
            needs(v, &[(Alter, CLUSTER)], m!(replicas::ElectLeadersRequest, topic_partitions = vec![topic]))
        }
        ApiKey::AlterPartitionReassignments => {
            needs(v, &[(Alter, CLUSTER)], m!(replicas::AlterPartitionReassignmentsRequest))
        }
        ApiKey::ListPartitionReassignments => {
            needs(v, &[(Describe, CLUSTER)], m!(replicas::ListPartitionReassignmentsRequest))
        }
        ApiKey::DescribeAcls => needs(v, &[(Describe, CLUSTER)], m!(security::DescribeAclsRequest)),
        ApiKey::CreateAcls => {
            needs(v, &[(Alter, CLUSTER)], m!(security::CreateAclsRequest, creations = one()))
        }
        ApiKey::DeleteAcls => needs(v, &[(Alter, CLUSTER)], m!(security::DeleteAclsRequest, filters = one())),
        ApiKey::DescribeUserScramCredentials => {
            needs(v, &[(Describe, CLUSTER)], m!(security::DescribeUserScramCredentialsRequest))
        }
        ApiKey::AlterUserScramCredentials => {
            needs(v, &[(Alter, CLUSTER)], m!(security::AlterUserScramCredentialsRequest, deletions = one()))
        }
        ApiKey::FindCoordinator => needs(
            v,
            &[(Describe, GROUP)],
            m!(coordinator::FindCoordinatorRequest, key = "g", coordinator_keys = g()),
        ),
        ApiKey::JoinGroup => needs(v, &[(Read, GROUP)], m!(groups::JoinGroupRequest, group_id = "g")),
        ApiKey::SyncGroup => {
            let request = m!(
                groups::SyncGroupRequest,
                group_id = "g",
                protocol_type = String::new(),
                protocol_name = String::new()
            );
            needs(v, &[(Read, GROUP)], request)
        }
        ApiKey::Heartbeat => needs(v, &[(Read, GROUP)], m!(groups::HeartbeatRequest, group_id = "g")),
        ApiKey::LeaveGroup => needs(v, &[(Read, GROUP)], m!(groups::LeaveGroupRequest, group_id = "g")),
        ApiKey::DescribeGroups => {
            needs(v, &[(Describe, GROUP)], m!(groups::DescribeGroupsRequest, groups = g()))
        }
        ApiKey::DeleteGroups => {
            needs(v, &[(Delete, GROUP)], m!(groups::DeleteGroupsRequest, groups_names = g()))
        }
        ApiKey::OffsetDelete => needs(v, &[(Delete, GROUP)], m!(groups::OffsetDeleteRequest, group_id = "g")),
        ApiKey::OffsetCommit => {
            let topic = m!(groups::OffsetCommitRequestTopic, name = "events", partitions = one());
            needs(
                v,
                &[(Read, GROUP), (Read, EVENTS)],
                m!(groups::OffsetCommitRequest, group_id = "g", topics = [topic]),
            )
        }
        ApiKey::OffsetFetch => {
            let topics = vec![m!(groups::OffsetFetchRequestTopic, name = "events", partition_indexes = [0])];
            let group = m!(groups::OffsetFetchRequestGroup, group_id = "g");
            needs(
                v,
                &[(Describe, GROUP)],
                m!(groups::OffsetFetchRequest, group_id = "g", topics = topics, groups = [group]),
            )
        }
        ApiKey::ConsumerGroupDescribe => needs(
            v,
            &[(Describe, GROUP)],
            m!(consumer_describe::ConsumerGroupDescribeRequest, group_ids = g()),
        ),
        ApiKey::ShareGroupHeartbeat => {
            let topics = vec![events()];
            let request = m!(
                shares::ShareGroupHeartbeatRequest,
                group_id = "g",
                member_id = "m",
                subscribed_topic_names = topics
            );
            needs(v, &[(Read, GROUP), (Describe, EVENTS)], request)
        }
        ApiKey::ShareGroupDescribe => {
            needs(v, &[(Describe, GROUP)], m!(shares::ShareGroupDescribeRequest, group_ids = g()))
        }
        ApiKey::ShareFetch => needs(v, &[(Read, GROUP), (Read, EVENTS)], super::shares::fetch(0, &[0], &[])),
        ApiKey::ShareAcknowledge => {
            needs(v, &[(Read, GROUP)], m!(shares::ShareAcknowledgeRequest, group_id = "g".to_owned()))
        }
        ApiKey::DescribeShareGroupOffsets => {
            let request = m!(
                shares::DescribeShareGroupOffsetsRequest,
                groups = [m!(shares::DescribeShareGroupOffsetsRequestGroup, group_id = "g")]
            );
            let code = |rights: &[Right]| {
                let found = GroupReply::DescribeConsumers(vec![Ok(Default::default())]);
                Client::with_rights(rights).ask_group(&request, found).1.groups[0].error_code
            };
            assert_eq!([code(&[]), code(&[(Describe, GROUP)])], [30, 0]);
            api
        }
        ApiKey::AlterShareGroupOffsets => {
            needs(v, &[(Read, GROUP)], m!(shares::AlterShareGroupOffsetsRequest, group_id = "g"))
        }
        ApiKey::DeleteShareGroupOffsets => {
            needs(v, &[(Delete, GROUP)], m!(shares::DeleteShareGroupOffsetsRequest, group_id = "g"))
        }
        ApiKey::ConsumerGroupHeartbeat => {
            let request = m!(
                consumer_heartbeat::ConsumerGroupHeartbeatRequest,
                group_id = "g",
                member_id = "m",
                member_epoch = 1,
                subscribed_topic_names = vec![events()]
            );
            needs(v, &[(Read, GROUP), (Describe, EVENTS)], request)
        }
    }
}

fn one<T: Default>() -> [T; 1] {
    [T::default()]
}

/// Runs `check` on the cluster's config, then on a topic's config.
///
/// The arguments of `check` are Kafka's resource type, the resource name, and the ACL resource that guards the config.
fn of_settings(check: impl Fn(i8, &str, Resource<'static>) -> ApiKey) -> ApiKey {
    check(4, "", CLUSTER);
    check(2, "events", EVENTS)
}

/// A prefixed ACL on topics must not grant access to a group whose name has the same prefix.
#[test]
fn a_topic_prefix_opens_no_group() {
    let mut client = Client::with_rights(&[]);
    client.add(Acl { pattern: Pattern::Prefixed, ..acl(Permission::Allow, (All, Resource::Topic("ev"))) });
    assert_eq!(client.ask(&metadata_of("events")).topics[0].error_code, 0);
    assert!(client.gets_denied(9, &m!(groups::JoinGroupRequest, group_id = "events")));
}

/// The right to write to a topic is enough for InitProducerId. No right on the cluster is needed.
#[test]
fn an_idempotent_producer_needs_only_the_right_to_write() {
    needs(5, &[(Write, EVENTS)], m!(offsets::InitProducerIdRequest));
}

#[test]
fn metadata_hides_topics_and_tells_the_allowed_operations() {
    let mut client = Client::with_rights(&[(Read, EVENTS)]);
    add_topic(Arc::make_mut(&mut client.view), TopicId(9), "secret", 1);
    let all =
        client.ask(&m!(metadata::MetadataRequest, topics = None, include_topic_authorized_operations = true));
    assert!(
        all.topics
            .iter()
            .map(|topic| (topic.topic_id, topic.topic_authorized_operations))
            .eq([(TOPIC, 1 << 3 | 1 << 8)])
    );
    for name in [None, Some("events".to_owned())] {
        let by_id = m!(metadata::MetadataRequestTopic, topic_id = TopicId(9), name = name.clone());
        let topic = client.ask(&m!(metadata::MetadataRequest, topics = vec![by_id])).topics.remove(0);
        assert_eq!((topic.error_code, topic.name.as_deref()), (29, name.as_deref()));
    }
    let request = m!(cluster::DescribeClusterRequest, include_cluster_authorized_operations = true);
    assert_eq!(client.ask(&request).cluster_authorized_operations, 0);
}

#[test]
fn requests_about_several_groups_or_topics_touch_only_the_allowed_ones() {
    let mut client = Client::with_rights(&[(Delete, GROUP)]);
    let delete = m!(groups::DeleteGroupsRequest, groups_names = ["other", "g"].map(String::from));
    let (asked, response) = client.ask_group(&delete, GroupReply::Delete(vec![Ok(())]));
    assert_eq!(asked, GroupRequest::Delete { groups: vec!["g".into()] });
    assert!(response.results.iter().map(|r| (&*r.group_id, r.error_code)).eq([("g", 0), ("other", 30)]));

    let listed = ["other", "g"].map(|name| GroupListEntry {
        group: name.into(),
        protocol_type: String::new(),
        state: "",
        kind: "",
    });
    let (_, response) = client.ask_group(&m!(groups::ListGroupsRequest), GroupReply::List(Ok(listed.into())));
    assert!(response.groups.iter().map(|group| &group.group_id).eq(["g"]));

    let topic = m!(groups::OffsetDeleteRequestTopic, name = "events", partitions = one());
    let delete = m!(groups::OffsetDeleteRequest, group_id = "g", topics = [topic]);
    let (asked, response) = client.ask_group(&delete, GroupReply::DeleteOffsets(Ok(Vec::new())));
    assert_eq!(
        asked,
        GroupRequest::DeleteOffsets { group: "g".into(), topics: vec![("events".into(), vec![])] }
    );
    assert_eq!(response.topics[0].partitions[0].error_code, 29);

    let topic = m!(groups::OffsetFetchRequestTopics, name = "events", partition_indexes = [0]);
    for (topics, codes) in [(None, vec![]), (Some(vec![topic]), vec![29])] {
        let group = m!(groups::OffsetFetchRequestGroup, group_id = "g", topics = topics);
        let reply = GroupReply::FetchOffsets(Ok(vec![("events".into(), vec![(0, None)])]));
        let (_, response) = client.ask_group(&m!(groups::OffsetFetchRequest, groups = [group]), reply);
        assert!(response.groups[0].topics.iter().map(|topic| topic.partitions[0].error_code).eq(codes));
    }
}

#[test]
fn without_acls_their_apis_are_disabled_and_superusers_keep_their_passwords() {
    let security = SecurityConfig { superusers: ["root".to_owned()].into(), ..SecurityConfig::default() };
    let mut client = Client::with(KafkaConfig { security, ..KafkaConfig::default() });
    assert_eq!(client.ask(&m!(security::DescribeAclsRequest)).error_code, 54);
    assert_eq!(client.ask(&m!(security::CreateAclsRequest, creations = one())).results[0].error_code, 54);
    assert_eq!(
        client.ask(&m!(security::DeleteAclsRequest, filters = one())).filter_results[0].error_code,
        54
    );
    let deletion = m!(security::ScramCredentialDeletion, name = "root", mechanism = 1i8);
    assert!(client.gets_denied(0, &m!(security::AlterUserScramCredentialsRequest, deletions = [deletion])));
}

#[test]
fn a_check_allocates_nothing() {
    let client = Client::with_rights(&[(Write, EVENTS), (Read, Resource::Topic("*"))]);
    let subject = Subject::new("ANONYMOUS", [127, 0, 0, 1].into(), false);
    let cost =
        allocation_counter::measure(|| assert!(client.view.security.acls.allows(&subject, Write, EVENTS)));
    assert_eq!(cost.count_total, 0);
}
