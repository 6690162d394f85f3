//! The handles of an embedding program, such as producers and consumers, and what that program runs on a node's shards.
//! They know neither the node's configuration nor its control core.
//!
//! Use it through the `highwater` crate, which shows what is supported.

mod batch_list;
mod coalescing;
mod connection;
mod consumer;
mod coordinator;
mod errands;
mod events;
#[doc(hidden)]
pub mod farewell;
mod group;
#[doc(hidden)]
pub mod handle_env;
mod host;
mod inbox;
mod leader_calls;
mod link;
mod lock;
mod on_cores;
mod pacing;
mod pool;
#[doc(hidden)]
pub mod process;
mod producer;
mod protocol;
mod queue;
mod record;
#[doc(hidden)]
pub mod remote;
mod remote_changes;
mod remote_metadata;
mod resident;
#[doc(hidden)]
pub mod rights;
#[doc(hidden)]
pub mod routes;
pub mod service;
#[doc(hidden)]
pub mod stop;
mod store;
mod subscription;
mod timer;
mod topic;
#[doc(hidden)]
pub mod topic_changes;
mod transaction;
#[doc(hidden)]
pub mod world;

pub use consumer::{Consumer, ConsumerBuilder, Next, Start};
pub use events::{Event, Events, NextChange};
pub use group::{Group, GroupBuilder, GroupEvent, NextEvent};
pub use on_cores::{ExtensionSettings, OnCores};
pub use producer::{Claim, Deliveries, Delivery, Full, Placed, Producer, ProducerBuilder};
pub use protocol::{Protocol, ProtocolLimits, Session, SessionHandle};
pub use queue::{Job, Queue, QueueBuilder};
pub use record::{Read, Record, Records, fetched};
pub use remote::{Remote, RemoteBuilder};
pub use resident::{AnyResidentQueues, AppendId, Caller, Calls, Core, Partition, ReadId, Resident};
pub use store::{Changes, Store, Upcoming};
pub use subscription::{KeyFilter, SharedRecord, Subscription};
pub use topic::Topic;
pub use transaction::Transaction;

use highwater_base::{core_mask, descriptors, entropy, error, handle};
use {
    highwater_client as client, highwater_control as control, highwater_kafka as kafka,
    highwater_metadata as metadata,
};
