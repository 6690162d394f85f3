//! The Kafka wire protocol. It plugs into the shards by implementing the [`Front`](highwater_shards::front::Front)
//! trait. Each client connection has one session, which runs on the shard core that has the connection. The code is
//! pure: no sockets, no clock, no threads.
//!
//! - [`wire`], [`api`], [`messages`]: decode and encode messages, for both sides of the protocol
//! - [`errors`]: maps all errors of the node to Kafka's error codes
//! - [`security`]: logins and ACLs
//! - [`session`]: decides when a connection's requests start and in which order they are answered. The request handlers
//!   are in separate files, one for each group of related APIs.

#![cfg_attr(not(internals), doc(hidden))]

mod admin;
pub mod api;
mod calls;
mod changes;
mod configs;
mod consumers;
mod controller_contact;
mod coordinator;
pub mod errors;
mod features;
mod fetch;
mod fetch_state;
mod gather;
mod groups;
mod heartbeats;
mod identity;
mod leaders;
mod limits;
mod listed_brokers;
mod listener;
mod log_dirs;
pub mod messages;
mod metadata;
mod offsets;
mod operations;
mod partial_response;
mod produce;
mod quota_usage;
mod quotas;
mod refused_batches;
mod replicas;
mod request;
mod route;
pub mod security;
mod services;
mod session;
mod shares;
mod stats;
#[cfg(test)]
mod tests;
mod throttles;
mod topic_partitions;
mod transactions;
pub mod wire;

pub use listener::{Listener, SecurityProtocol};
pub use quota_usage::QuotaUsage;
pub use request::{Kafka, KafkaConfig};
pub use session::Session;
