//! Starts a request: decodes its head, charges it to the client's quotas, and passes it to the handler of its API.

use std::net::SocketAddr;

use bytes::Bytes;
use highwater_shards::front::{CloseReason, Cx};
use highwater_shards::ids::ConnId;
use highwater_shards::time::Instant;

use super::{ExclusiveRequest, Session};
use crate::api::{ApiKey, Head, name_of};
use crate::changes::PendingChange;
use crate::fetch::PendingFetch;
use crate::gather::PendingGather;
use crate::leaders::fetch_deadline_after_validation;
use crate::produce::PendingProduce;
use crate::quotas::{self, QuotaClient, QuotaMeter};
use crate::request::{Kafka, RequestContext, RequestStep};
use crate::security::{acls, policy, users};
use crate::shares::{self, ShareFetch};
use crate::wire::{DecodeError, Reader};
use crate::{admin, configs, groups, metadata, operations, replicas, topic_partitions, transactions};

/// Warnings about unsupported requests are rate-limited per `(API key, version)` pair. At most this many pairs are
/// tracked; further pairs share one rate limit.
const UNSUPPORTED_WARNINGS_MAX: usize = 64;

/// Why a request cannot start. In each case the connection has to be closed.
#[derive(Debug, thiserror::Error)]
enum UnreadableRequest {
    #[error("its request cannot be read: {0}")]
    Malformed(#[from] DecodeError),
    #[error("it asks for version {version} of {} (API {api_key}); {}", name_of(*.api_key), supported_versions_text(*.api_key))]
    Unsupported { api_key: i16, version: i16 },
    #[error("its {} request has {bytes} bytes, and the node's memory allows {max}; split the request, or allow the node more memory (`memory_bytes`)", name_of(*.api_key))]
    TooLarge { api_key: i16, bytes: usize, max: usize },
}

/// Returns a text that says which versions of an API this node supports.
fn supported_versions_text(api_key: i16) -> String {
    match ApiKey::from_wire(api_key) {
        Some(api) => format!("this node has versions {} to {}", api.version_min(), api.version_max()),
        None => "this node does not support it".to_owned(),
    }
}

impl Kafka {
    /// Decodes a client's request and begins to handle it. A malformed request closes the connection, and any actions
    /// queued for that request are discarded.
    pub(super) fn start_request(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        frame: &Bytes,
        may_postpone: bool,
    ) {
        if !session.login.admits(self, cx, frame) {
            return;
        }
        self.refused_batches -= session.refused.expire(cx.now);
        let acts_before = cx.acts.len();
        let Err(why) = self.try_start_request(cx, session, frame, may_postpone) else { return };
        cx.acts.truncate(acts_before);
        // The timer of a pause that this request began was among these actions.
        session.throttled_until = None;
        self.stats.malformed += 1;
        self.log_unsupported(cx.now, session.peer, &why);
        session.ends = true;
        session.waiting.clear();
        session.waiting_bytes = 0;
        self.advance(cx, session);
    }

    /// Logs that a connection is being closed because of an unsupported or malformed request. Logs at most once a
    /// minute for each API key and version.
    fn log_unsupported(&mut self, now: Instant, peer: SocketAddr, why: &UnreadableRequest) {
        let kind = match why {
            UnreadableRequest::Unsupported { api_key, version } => Some((*api_key, *version)),
            UnreadableRequest::Malformed(_) | UnreadableRequest::TooLarge { .. } => None,
        };
        let has_room = self.unsupported_warnings.len() < UNSUPPORTED_WARNINGS_MAX
            || self.unsupported_warnings.contains_key(&kind);
        if self.unsupported_warnings.entry(kind.filter(|_| has_room)).or_default().is_due(now) {
            tracing::warn!("the connection of a client at {peer} is closed: {why}");
        }
    }

    fn try_start_request(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        frame: &Bytes,
        may_postpone: bool,
    ) -> Result<(), UnreadableRequest> {
        let r = &mut Reader::with_elements_max(frame, self.limits.elements_max);
        let Head { api_key, version, correlation } = Head::decode(r)?;
        let api = ApiKey::from_wire(api_key).ok_or(UnreadableRequest::Unsupported { api_key, version })?;
        if api != ApiKey::Produce && frame.len() > self.limits.decoded_bytes_max {
            return Err(UnreadableRequest::TooLarge {
                api_key,
                bytes: frame.len(),
                max: self.limits.decoded_bytes_max,
            });
        }
        let mut header = RequestContext {
            conn: cx.conn,
            shard: cx.shard,
            api,
            v: api.version(version),
            correlation,
            number: session.next,
            bytes: frame.len(),
            arrived: cx.now,
            throttle_ms: 0,
            is_over_quota: false,
            may_postpone,
            lists_stopped: session.lists_stopped,
        };
        if !api.supports(version) {
            if api != ApiKey::ApiVersions {
                return Err(UnreadableRequest::Unsupported { api_key, version });
            }
            let answer = metadata::api_versions_unsupported(self, header);
            self.settle(cx, session, &header, RequestStep::Answer(answer));
            return Ok(());
        }
        let client_id = Head::decode_rest(r, header.v)?;
        let mut postponement = std::mem::take(&mut session.postponement);
        if !postponement.has_begun() {
            self.charge(cx, session, &mut header, client_id, r)?;
        }
        if session.closed {
            return Ok(());
        }
        header.may_postpone &= header.throttle_ms == 0 && postponement.goes_on(cx.now);
        let acts_before = cx.acts.len();
        let postpone = |cx: &mut Cx<'_, Self>, session: &mut Session| {
            cx.acts.truncate(acts_before);
            session.postponement = postponement;
            session.waiting_bytes += frame.len();
            session.waiting.push_front(frame.clone());
            session.pause_for_metadata(cx);
            Ok(())
        };
        if api == ApiKey::Produce {
            let produce = PendingProduce::start(self, cx, header, r, |batch| session.follows_batch(batch))
                .map_err(|e| e.within("ProduceRequest"))?;
            if header.may_postpone && produce.is_early(cx.view, self.config.node) {
                return postpone(cx, session);
            }
            session.is_acks_zero = produce.is_acks_zero();
            session.produces.push_back(produce);
            session.count();
            return Ok(());
        }
        if self.controller_contact.should_disconnect(cx.now, session.peer, api, &mut session.first_lookup) {
            session.close(cx, CloseReason::Superseded);
            return Ok(());
        }
        if let Some(refusal) = policy::refusal(self, cx.view, &header) {
            session.count();
            self.settle(cx, session, &header, RequestStep::Answer(refusal));
            return Ok(());
        }
        let step = match api {
            ApiKey::Produce => unreachable!("taken up above"),
            ApiKey::Fetch => {
                let bytes_max = session.meter.as_deref().map_or(usize::MAX, QuotaMeter::fetch_bytes_max);
                let deadline_max = session.validated.map(|at| fetch_deadline_after_validation(at, cx.now));
                let expiry = session.login.expiry();
                PendingFetch::start(
                    self,
                    cx,
                    &header,
                    r,
                    bytes_max,
                    deadline_max.map_or(expiry, |at| at.min(expiry)),
                )?
                .boxed(ExclusiveRequest::Fetch)
            }
            ApiKey::ListOffsets => {
                PendingGather::start(self, cx, &header, r)?.boxed(ExclusiveRequest::Offsets)
            }
            ApiKey::OffsetForLeaderEpoch => {
                PendingGather::start(self, cx, &header, r)?.boxed(ExclusiveRequest::OffsetForLeaderEpoch)
            }
            ApiKey::DeleteRecords => {
                PendingGather::start(self, cx, &header, r)?.boxed(ExclusiveRequest::Deletions)
            }
            ApiKey::Metadata => metadata::start(self, cx, &header, r)?.boxed(ExclusiveRequest::Metadata),
            ApiKey::InitProducerId
            | ApiKey::AddPartitionsToTxn
            | ApiKey::AddOffsetsToTxn
            | ApiKey::EndTxn
            | ApiKey::WriteTxnMarkers
            | ApiKey::TxnOffsetCommit
            | ApiKey::DescribeTransactions
            | ApiKey::ListTransactions => {
                transactions::start(self, cx, &header, r)?.boxed(ExclusiveRequest::Transaction)
            }
            ApiKey::DescribeProducers => {
                PendingGather::start(self, cx, &header, r)?.boxed(ExclusiveRequest::Producers)
            }
            ApiKey::CreateTopics => admin::create_topics(self, cx, &header, r)?.boxed(PendingChange::Topics),
            ApiKey::DeleteTopics => admin::delete_topics(self, cx, &header, r)?.boxed(PendingChange::Topics),
            ApiKey::CreatePartitions => {
                admin::create_partitions(self, cx, &header, r)?.boxed(PendingChange::Topics)
            }
            ApiKey::AlterConfigs | ApiKey::IncrementalAlterConfigs => {
                configs::alter(self, cx, &header, r)?.boxed(PendingChange::Configs)
            }
            ApiKey::SaslHandshake => RequestStep::Answer(session.login.handshake(self, cx, &header, r)?),
            ApiKey::SaslAuthenticate => return Ok(session.login.authenticate(self, cx, &header, r)?),
            ApiKey::DescribeAcls => RequestStep::Answer(acls::describe(self, cx.view, &header, r)?),
            ApiKey::CreateAcls => acls::create(self, cx, &header, r)?.boxed(ExclusiveRequest::Security),
            ApiKey::DeleteAcls => acls::delete(self, cx, &header, r)?.boxed(ExclusiveRequest::Security),
            ApiKey::DescribeUserScramCredentials => {
                RequestStep::Answer(users::describe(self, cx.view, &header, r)?)
            }
            ApiKey::AlterUserScramCredentials => {
                users::alter(self, cx, &header, r)?.boxed(ExclusiveRequest::Security)
            }
            ApiKey::DescribeLogDirs
            | ApiKey::AlterReplicaLogDirs
            | ApiKey::DescribeQuorum
            | ApiKey::UnregisterBroker
            | ApiKey::UpdateFeatures => {
                operations::start(self, cx, &header, r)?.boxed(ExclusiveRequest::Operation)
            }
            ApiKey::DescribeTopicPartitions => {
                RequestStep::Answer(topic_partitions::describe(self, cx.view, &header, r)?)
            }
            ApiKey::ListConfigResources => RequestStep::Answer(configs::list(self, cx.view, &header, r)?),
            ApiKey::DescribeClientQuotas => RequestStep::Answer(quotas::describe(self, cx.view, &header, r)?),
            ApiKey::AlterClientQuotas => quotas::alter(self, cx, &header, r)?.boxed(PendingChange::Quotas),
            ApiKey::ElectLeaders => replicas::elect(self, cx, &header, r)?.boxed(ExclusiveRequest::Replicas),
            ApiKey::AlterPartitionReassignments => {
                replicas::reassign(self, cx, &header, r)?.boxed(ExclusiveRequest::Replicas)
            }
            ApiKey::ListPartitionReassignments => {
                RequestStep::Answer(replicas::list(self, cx.view, &header, r)?)
            }
            ApiKey::FindCoordinator
            | ApiKey::OffsetCommit
            | ApiKey::OffsetFetch
            | ApiKey::OffsetDelete
            | ApiKey::JoinGroup
            | ApiKey::SyncGroup
            | ApiKey::Heartbeat
            | ApiKey::ConsumerGroupHeartbeat
            | ApiKey::ConsumerGroupDescribe
            | ApiKey::LeaveGroup
            | ApiKey::ListGroups
            | ApiKey::DescribeGroups
            | ApiKey::DeleteGroups => {
                groups::start(self, cx, &header, r, (session.peer, client_id))?.boxed(ExclusiveRequest::Group)
            }
            ApiKey::ShareFetch | ApiKey::ShareAcknowledge => {
                let bytes_max = session.meter.as_deref().map_or(usize::MAX, QuotaMeter::fetch_bytes_max);
                let limits = (bytes_max, session.login.expiry());
                ShareFetch::start(self, cx, &header, r, &mut session.shares, limits)?
                    .boxed(ExclusiveRequest::ShareFetch)
            }
            ApiKey::ShareGroupHeartbeat
            | ApiKey::ShareGroupDescribe
            | ApiKey::DescribeShareGroupOffsets
            | ApiKey::AlterShareGroupOffsets
            | ApiKey::DeleteShareGroupOffsets => {
                shares::start(self, cx, &header, r, (session.peer, client_id))?.boxed(ExclusiveRequest::Share)
            }
            ApiKey::ApiVersions => {
                RequestStep::Answer(metadata::api_versions(cx.view, &header, r, &mut session.lists_stopped)?)
            }
            ApiKey::DescribeCluster => {
                RequestStep::Answer(metadata::describe_cluster(self, cx.view, &header, r)?)
            }
            ApiKey::DescribeConfigs => RequestStep::Answer(configs::describe(self, cx.view, &header, r)?),
        };
        if matches!(step, RequestStep::Postpone) {
            return postpone(cx, session);
        }
        session.count();
        self.settle(cx, session, &header, step);
        Ok(())
    }

    /// Charges a request to the client's quotas. If a quota is exceeded, delays the client's next requests.
    fn charge(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        header: &mut RequestContext,
        client_id: Option<&str>,
        r: &Reader<'_>,
    ) -> Result<(), DecodeError> {
        if cx.view.quotas.is_empty() || cx.conn.listener() == ConnId::NODES {
            session.meter = None;
            return Ok(());
        }
        let meter = session.meter.get_or_insert_default();
        let (user, id) = (self.user(cx.conn), client_id.unwrap_or_default());
        let alias = self.clients.of(cx.conn).alias.as_deref();
        meter.refresh(cx.view, QuotaClient { user, alias, id, address: session.peer.ip() });
        if header.number == 0 && !meter.admits(&self.config, cx.now) {
            session.close(cx, CloseReason::TooMany);
            return Ok(());
        }
        let pause = meter.on_request(&self.config, cx.view, header, r.clone())?;
        if !pause.is_zero() {
            session.pause(cx, pause);
            self.stats.pauses += 1;
        }
        Ok(())
    }
}
