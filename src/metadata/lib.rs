//! The cluster's metadata: the commands in the metadata log, the image that results from them, and the changes between
//! images.
//!
//! This module runs on the control core and is pure. Read [`image`], [`command`], [`apply`] and [`election`] first.

mod agreement;
#[cfg_attr(not(internals), doc(hidden))]
pub mod apply;
#[doc(hidden)]
pub mod balance;
mod broker_settings;
pub mod cluster_id;
#[doc(hidden)]
pub mod collect;
#[cfg_attr(not(internals), doc(hidden))]
pub mod command;
#[doc(hidden)]
pub mod declarations;
#[cfg_attr(not(internals), doc(hidden))]
pub mod delta;
#[cfg_attr(not(internals), doc(hidden))]
pub mod election;
#[cfg_attr(not(internals), doc(hidden))]
pub mod envelope;
#[cfg_attr(not(internals), doc(hidden))]
pub mod group_config;
#[cfg_attr(not(internals), doc(hidden))]
pub mod groups;
mod histories;
pub mod image;
mod inherited_acls;
#[cfg_attr(not(internals), doc(hidden))]
pub mod key_values;
#[cfg_attr(not(internals), doc(hidden))]
pub mod listeners;
#[doc(hidden)]
pub mod mirrors;
#[cfg_attr(not(internals), doc(hidden))]
pub mod node_config;
#[cfg_attr(not(internals), doc(hidden))]
pub mod operation;
#[doc(hidden)]
pub mod patterns;
pub mod placement;
#[cfg_attr(not(internals), doc(hidden))]
pub mod queues;
#[cfg_attr(not(internals), doc(hidden))]
pub mod quotas;
pub mod request;
#[cfg_attr(not(internals), doc(hidden))]
pub mod security;
#[cfg_attr(not(internals), doc(hidden))]
pub mod services;
#[cfg_attr(not(internals), doc(hidden))]
pub mod slots;
#[cfg_attr(not(internals), doc(hidden))]
pub mod snapshot;
mod stored_map;
#[doc(hidden)]
pub mod tiers;
mod topic_changes;
#[cfg_attr(not(internals), doc(hidden))]
pub mod topic_config;
#[cfg_attr(not(internals), doc(hidden))]
pub mod topic_name;
#[cfg_attr(not(internals), doc(hidden))]
pub mod transactions;
#[doc(hidden)]
pub mod wildcards;
