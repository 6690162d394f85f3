//! Finds the quotas of one connection, and charges its requests to them. A client that exceeds its quota still gets the
//! response at once. The node then stops reading from the connection for the throttle time (KIP-219).

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::time::Duration;

use highwater_metadata::apply::PARTITIONS_PER_TOPIC_MAX;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::Image;
use highwater_metadata::quotas::{Entity, EntityType, Quota, Rates};
use highwater_shards::time::Instant;
use imbl::OrdMap;

use super::QUOTAS;
use crate::api::ApiKey;
use crate::messages::admin::{CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest};
use crate::request::{KafkaConfig, RequestContext};
use crate::wire::{DecodeError, Reader};

/// The cost of one request under the `request_percentage` quota: 0.005% of a second, or 50 microseconds. The cost is
/// fixed because shards work in batches and do not time individual requests.
const REQUEST_PERCENT: f64 = 0.005;
/// Maximum throttle time for the request and connection quotas. Responses do not tell clients about these two kinds of
/// throttling, so this time must stay below client timeouts.
const UNREPORTED_THROTTLE_MAX: Duration = Duration::from_secs(1);

/// The sender of a request.
#[derive(Clone, Copy)]
pub(crate) struct QuotaClient<'a> {
    pub user: &'a str,
    /// Another name of the user. Its quotas apply where `user` has none.
    pub alias: Option<&'a str>,
    pub id: &'a str,
    pub address: IpAddr,
}

/// A quota that applies to a connection.
#[derive(Clone, Copy, Debug)]
struct AppliedQuota {
    /// The key of the usage account to charge. Connections that share a quota have the same key.
    account: u64,
    per_second: f64,
}

/// Caches the quotas that apply to one connection. The cache is valid until the cluster's quota settings, the user or
/// the client id change.
#[derive(Debug, Default)]
pub(crate) struct QuotaMeter {
    quotas: OrdMap<Entity, Rates>,
    user: String,
    client_id: String,
    /// The connection's allowance for each kind of quota, indexed by [`Quota`]. `None` means unlimited.
    allowances: [Option<AppliedQuota>; QUOTAS.len()],
    /// Whether the last Fetch was throttled. If so, the next Fetch is served even if the quota is still exceeded.
    /// Without this rule, other clients that share the quota could keep it exceeded and starve this connection.
    was_fetch_throttled: bool,
}

impl QuotaMeter {
    /// Repeats the quota lookup if the cluster's quotas, the user or the client id have changed.
    pub fn refresh(&mut self, image: &Image, client: QuotaClient<'_>) {
        if self.quotas.ptr_eq(&image.quotas) && self.user == client.user && self.client_id == client.id {
            return;
        }
        *self = Self {
            quotas: image.quotas.clone(),
            user: client.user.to_owned(),
            client_id: client.id.to_owned(),
            ..Self::default()
        };
        let address = client.address.to_canonical().to_string();
        let name = |kind| match kind {
            EntityType::User => client.user,
            EntityType::ClientId => client.id,
            EntityType::Ip => &address,
        };
        // A name goes before the default, and the default before no mention; the user counts more than the client id.
        let choices = |kind| [Some((kind, Some(name(kind).to_owned()))), Some((kind, None)), None];
        let mut users = Vec::from(choices(EntityType::User));
        if let Some(alias) = client.alias {
            users.insert(1, Some((EntityType::User, Some(alias.to_owned()))));
        }
        let pairs =
            users.into_iter().flat_map(|user| choices(EntityType::ClientId).map(|id| [user.clone(), id]));
        for parts in pairs.chain(choices(EntityType::Ip).map(|ip| [ip, None])) {
            let entity: Entity = parts.into_iter().flatten().collect_tree();
            for (&quota, rate) in image.quotas.get(&entity).into_iter().flatten() {
                let names: Vec<_> =
                    entity.iter().map(|(&kind, own)| (kind, own.as_deref().unwrap_or(name(kind)))).collect();
                // A new rate opens a new account, without the debt of the old one.
                let account = BuildHasherDefault::<DefaultHasher>::new().hash_one((quota, rate, names));
                self.allowances[quota as usize]
                    .get_or_insert(AppliedQuota { account, per_second: rate.value() });
            }
        }
    }

    /// Charges a request to its quotas and sets its throttle time. `r` reads the request's body. Returns how long
    /// to pause the connection.
    pub fn on_request(
        &mut self,
        config: &KafkaConfig,
        image: &Image,
        header: &mut RequestContext,
        mut r: Reader<'_>,
    ) -> Result<Duration, DecodeError> {
        let now = header.arrived;
        let charge = |quota, amount| self.charge(config, now, quota, amount);
        let announced = match header.api {
            ApiKey::Produce => charge(Quota::Produce, header.bytes as f64),
            ApiKey::Fetch | ApiKey::ShareFetch if self.was_fetch_throttled => Duration::ZERO,
            ApiKey::Fetch | ApiKey::ShareFetch => charge(Quota::Fetch, 0.0),
            _ if self.allowances[Quota::Mutations as usize].is_none() => Duration::ZERO,
            _ => match mutations(config, image, header, &mut r)? {
                0 => Duration::ZERO,
                count => {
                    let debt = charge(Quota::Mutations, 0.0);
                    // Clients that use older versions do not know the error, and are only slowed down.
                    header.is_over_quota = !debt.is_zero()
                        && matches!(
                            (header.api, header.v.number),
                            (ApiKey::CreateTopics, 6..)
                                | (ApiKey::CreatePartitions, 3..)
                                | (ApiKey::DeleteTopics, 5..)
                        );
                    if header.is_over_quota { debt } else { charge(Quota::Mutations, count as f64) }
                }
            },
        };
        header.throttle_ms = i32::try_from(announced.as_millis()).unwrap_or(i32::MAX);
        let mut other = charge(Quota::Requests, REQUEST_PERCENT);
        if header.number == 0 {
            other = other.max(charge(Quota::Connections, 1.0));
        }
        if matches!(header.api, ApiKey::Fetch | ApiKey::ShareFetch) {
            self.was_fetch_throttled = header.throttle_ms > 0;
        }
        Ok(announced.max(other.min(UNREPORTED_THROTTLE_MAX)))
    }

    /// Whether to accept a new connection under the connection rate quota of the client's IP address.
    ///
    /// A client over the quota is throttled. It is refused only if the throttle time would be one second or more.
    pub fn admits(&self, config: &KafkaConfig, now: Instant) -> bool {
        self.charge(config, now, Quota::Connections, 0.0) < UNREPORTED_THROTTLE_MAX
    }

    /// Returns the maximum record bytes in one Fetch response: one second's worth of the quota.
    pub fn fetch_bytes_max(&self) -> usize {
        self.allowances[Quota::Fetch as usize].map_or(usize::MAX, |allowance| allowance.per_second as usize)
    }

    /// Charges a Fetch response's bytes to the fetch quota. If the quota is exceeded, a later Fetch is throttled.
    pub fn on_fetched(&self, config: &KafkaConfig, now: Instant, bytes: usize) {
        self.charge(config, now, Quota::Fetch, bytes as f64);
    }

    fn charge(&self, config: &KafkaConfig, now: Instant, quota: Quota, amount: f64) -> Duration {
        let charge = |AppliedQuota { account, per_second }| {
            config.quota_usage.charge(now, account, amount / per_second)
        };
        self.allowances[quota as usize].map_or(Duration::ZERO, charge)
    }
}

/// Returns the number of partitions that a request asks to create or delete (KIP-599).
fn mutations(
    config: &KafkaConfig,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<usize, DecodeError> {
    let has = |name: &str| image.topic(name).map_or(0, |topic| topic.partitions.len());
    let count = |wire: i32| usize::try_from(wire).ok().filter(|&count| count <= PARTITIONS_PER_TOPIC_MAX);
    Ok(match header.api {
        ApiKey::CreateTopics => {
            let request: CreateTopicsRequest = header.body(r)?;
            let new = request.topics.iter().filter(|topic| !request.validate_only && has(&topic.name) == 0);
            new.map(|topic| match topic.assignments.len() {
                0 => {
                    count(topic.num_partitions).unwrap_or(config.topic_defaults.partitions_in(image) as usize)
                }
                assigned => assigned,
            })
            .sum()
        }
        ApiKey::CreatePartitions => {
            let request: CreatePartitionsRequest = header.body(r)?;
            let grown = request.topics.iter().filter(|_| !request.validate_only);
            grown.filter_map(|topic| count(topic.count)?.checked_sub(has(&topic.name))).sum()
        }
        ApiKey::DeleteTopics => {
            let DeleteTopicsRequest { topics, topic_names, .. } = header.body(r)?;
            let by_id =
                topics.iter().filter_map(|topic| Some(image.topic_by_id(topic.topic_id)?.partitions.len()));
            topics
                .iter()
                .flat_map(|topic| &topic.name)
                .chain(&topic_names)
                .map(|name| has(name))
                .chain(by_id)
                .sum()
        }
        _ => 0,
    })
}
