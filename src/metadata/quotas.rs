//! Client quotas (KIP-546): per-node rate limits for users, client ids and IP addresses.
//!
//! This module runs on the control core and is pure. These types are part of the on-disk format, so new enum variants
//! must be added at the end.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of quota entities in a cluster. An entity is a user, a client id, a pair of both, or an IP address.
pub const ENTITIES_MAX: usize = 50_000;
/// Maximum length in bytes of the user name, client id or IP address that a quota applies to.
pub const NAME_BYTES_MAX: usize = 1024;

/// The client property that a quota is keyed on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum EntityType {
    /// The name with which the client logged in.
    User,
    /// The `client.id` in the client's requests.
    ClientId,
    /// The client's IP address.
    Ip,
}

/// The clients that a quota applies to, for example `{User: "ann", ClientId: "app"}`. A name of `None` is Kafka's
/// `<default>`: it matches every name, and each name gets its own separate quota.
pub type Entity = BTreeMap<EntityType, Option<String>>;

/// What a quota limits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Quota {
    /// Bytes of Produce requests per second.
    Produce,
    /// Bytes of Fetch responses per second.
    Fetch,
    /// Time spent on requests, in percent of one core.
    Requests,
    /// Partitions created or deleted per second.
    Mutations,
    /// New connections per second.
    Connections,
}

/// The value of a quota. It is stored as the bits of an `f64`, so that the metadata commands that contain it can
/// implement `Eq`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Rate(u64);

impl Rate {
    /// Creates a rate. Returns `None` unless `value` is positive and finite.
    pub fn new(value: f64) -> Option<Self> {
        (value > 0.0 && value.is_finite()).then_some(Self(value.to_bits()))
    }

    /// Returns the rate as an `f64`. The unit depends on the [`Quota`].
    pub fn value(self) -> f64 {
        f64::from_bits(self.0)
    }
}

/// The quotas of one entity.
pub type Rates = BTreeMap<Quota, Rate>;

/// Changes to the quotas of one entity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuotaChange {
    /// The clients whose quotas change.
    pub entity: Entity,
    /// The new values; `None` removes a quota.
    pub rates: BTreeMap<Quota, Option<Rate>>,
}

impl QuotaChange {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        80 + self.entity.values().flatten().map(String::len).sum::<usize>()
    }
}
