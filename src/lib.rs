//! Highwater: a thread-per-core coordination and replication engine for brokers.
//!
//! ```no_run
//! use highwater::{Config, Engine, Record, Topic};
//!
//! let engine = Engine::start(Config::new("./data"))?;
//! engine.ensure_topic(Topic::new("orders").partitions(8)).wait()?;
//! let at = engine.producer("orders").open()?.publish(Record::new("filled").key("o-17")).wait()?;
//! println!("partition {}, offset {}", at.partition, at.offset);
//! engine.stop()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Begin with [`api`]. A [`service`] is your own replicated state machine on the engine's cores, and a [`Protocol`] your
//! own network protocol there. [`Resident`] and [`shards::front::Front`] are the same at a lower level.
//!
//! These parts can be used on their own, without starting an engine. Each has an example, and `docs/parts.md` has whole
//! programs:
//!
//! | part | what it does | feature |
//! |---|---|---|
//! | [`raft::Store`] | replicates a state machine of your own | `raft` |
//! | [`replication::Coordinator`] | joins these parts into a cluster for logs of your own | `raft` and `swim` |
//! | [`replication`] | replicates logs whose leaders you elect: follower fetchers, in-sync replicas, high watermarks and epochs | `raft` |
//! | [`net`] | authenticated calls between processes, over TCP or QUIC | `raft`, and `parts-tls` or `parts-quic` |
//! | [`runtime::swim`] | membership by gossip over UDP; [`swim`] is its state machine | `swim` |
//! | [`isr`] | in-sync replicas and the high watermark of a partition | |
//! | [`placement`] | places replicas on nodes and racks | |
//!
//! What this documentation shows is the supported API. [`config`] has all settings of a node, and [`metadata`] and
//! [`shards`] the types that a protocol of your own works with. The other public items are plumbing between Highwater's
//! crates, which `RUSTDOCFLAGS="--cfg internals" cargo doc --workspace` shows.
//!
//! `config` and the parts without a feature are always compiled. The default features add all the rest; `docs/embed.md`
//! lists them under "Cargo features".
//!
//! With `tls`, make [`Wiping`] your global allocator. It erases the keys that TLS libraries leave in freed memory.
//! The feature also enables rustls's provider `ring`. If your program has `aws-lc-rs` too, call `install_default` on one of
//! them at the start of `main`. Otherwise your own `rustls::ClientConfig::builder()` panics.

#[cfg(any(test, doctest))]
mod manual;

#[doc(inline)]
pub use highwater_base::Wiping;
#[cfg(feature = "raft")]
#[doc(inline)]
pub use highwater_base::handle::{Error, ErrorKind, Outcome, Pending, Reason, Result};
// `self` takes only the module, and not the macro of that name.
#[doc(inline)]
#[rustfmt::skip]
pub use highwater_base::error::{self};
#[cfg(feature = "cli")]
#[doc(inline)]
pub use highwater_cli::run;
#[cfg(feature = "cli")]
#[cfg_attr(not(internals), doc(hidden))]
pub use highwater_cli::{
    self as cli, cluster as cluster_commands, log_inspect, logging, topic as topic_commands,
};
#[doc(inline)]
pub use highwater_config::{Config, Cores};
#[cfg_attr(not(internals), doc(hidden))]
pub use highwater_control as control;
pub use highwater_gossip as swim;
#[cfg_attr(not(internals), doc(hidden))]
pub use highwater_groups as groups;
#[cfg_attr(not(internals), doc(hidden))]
pub use highwater_kafka as kafka;
pub use highwater_metadata as metadata;
pub use highwater_metadata::placement;
#[cfg(feature = "raft")]
pub use highwater_net as net;
#[cfg(feature = "node")]
#[doc(inline)]
pub use highwater_node::api::{
    self, AppendId, Caller, Calls, Consumer, Core, Delivery, Engine, Event, Group, GroupEvent, Job,
    Partition, Placed, Producer, Protocol, Queue, ReadId, Record, Records, Remote, Resident, Serving,
    Session, Start, Topic, Transaction, service,
};
#[cfg(feature = "node")]
#[doc(inline)]
pub use highwater_node::testing;
#[cfg(feature = "raft")]
#[doc(inline)]
pub use highwater_raft as raft;
#[cfg(feature = "raft")]
#[doc(inline)]
pub use highwater_replication as replication;
pub use highwater_shards as shards;
pub use highwater_shards::partition::isr;
#[cfg(feature = "glommio")]
pub use highwater_shards::reactor::glommio;
#[cfg(feature = "raft")]
#[cfg_attr(not(internals), doc(hidden))]
pub use highwater_store as store;

pub mod config {
    //! A node's configuration, with one type for each section.
    //!
    //! [`load`] builds a [`Config`] from four layers. Later layers override earlier ones:
    //!
    //! 1. the built-in defaults, adjusted by a profile if one is selected
    //! 2. the configuration file
    //! 3. environment variables
    //! 4. command-line flags

    #[doc(inline)]
    pub use highwater_config::{
        Admin, AdminAccess, AdminMessages, BalanceMode, BalancerConfig, CleanupPolicy, ClientAuth,
        ClientLimits, ClientSecurity, Cluster, Config, Congestion, CoreId, Cores, Encryption, Groups,
        HostPort, Io, Kafka, Listener, Log, LogFormat, Mirror, Mode, NodeId, OAuth, Origin, PeerSecurity,
        Problem, Problems, Profile, Quic, Raft, Remote, Replication, Reservation, Roles, Routing, Runtime,
        Secret, Security, Storage, Swim, Tcp, Tls, TlsFiles, TopicDefaults, Transport,
    };
    #[doc(hidden)]
    pub use highwater_config::{
        CONTEXT_KEYS, CoreClaims, CoreError, CorePlan, ENV_CONFIG, ENV_CONTEXT, ENV_PASSWORD, ENV_PREFIX,
        FILE_BYTES_MAX, Host, HostCpus, JOURNAL_FILES_MIN, Loaded, LoadedConfig, Memory, NODE_ID_MAX,
        SECRET_BYTES_MAX, SECRET_BYTES_MIN, SHARDS_MAX, Setting, Sources, Topology, can_be_told, check,
        cores_settings, decode, env_name, load, load_over, log_format, memory_limit, own_keys, parse_cores,
        parse_size, read_password, redact, render_effective, render_reference, show_cores, stray_characters,
    };
}

/// The I/O drivers of a node: startup, the control core's event loop, and gossip. They contain no protocol logic.
#[cfg(feature = "swim")]
pub mod runtime {
    #[doc(inline)]
    pub use highwater_gossip_udp::swim;
    #[cfg(feature = "node")]
    #[doc(inline)]
    pub use {
        highwater_node::boot,
        highwater_runtime::{
            COMMANDS_MAX, CertificateStats, Command, DataDirError, GossipView, KafkaRoute, KeyChange,
            KeySecret, LoopStats, MemberInfo, NodeError, Order, Snapshot, ask,
        },
    };
    #[cfg(feature = "node")]
    #[doc(hidden)]
    pub use {highwater_node::signals, highwater_runtime::BALANCER_SCHEMA};

    #[cfg(feature = "node")]
    #[doc(hidden)]
    pub mod fronts {
        pub use highwater_fronts::{Fronts, Protocol, Session};
    }
}
