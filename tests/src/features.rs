//! Feature flags that enable faults and behaviors in a simulation run. A run enables all flags or a random subset.

use crate::rng::Rng;

macro_rules! features {
    ($(#[$about:meta])* $set:ident: $($(#[$doc:meta])* $name:ident),* $(; $(#[$of:meta])* $chosen:ident)* $(,)?) => {
        $(#[$about])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct $set {
            $($(#[$doc])* pub $name: bool,)*
            $($(#[$of])* pub $chosen: bool,)*
        }

        impl $set {
            pub const ALL: Self = Self { $($name: true,)* $($chosen: true,)* };

            /// Returns a random subset of the enabled features. Each stays enabled with probability 1/2.
            /// A feature behind a semicolon is not drawn: the seed's range switches it on.
            pub fn swarm(self, rng: &mut Rng) -> Self {
                Self { $($name: rng.flip() && self.$name,)* $($chosen: false,)* }
            }

            /// Returns the names of the features that are on.
            pub fn names(&self) -> Vec<&'static str> {
                let all = [$((stringify!($name), self.$name),)* $((stringify!($chosen), self.$chosen),)*];
                all.into_iter().filter(|f| f.1).map(|f| f.0).collect()
            }
        }
    };
}

features! {
    /// The kinds of events that may happen in a run.
    Features:
    /// The process of a node is killed. The disk keeps everything that the kernel had accepted.
    kill,
    /// A node loses power, and with it data that is not synced.
    power_loss,
    /// All nodes lose power at the same time.
    blackout,
    /// An operator stops a node.
    clean_stop,
    /// A node is paused: it does not run while time passes.
    pause,
    /// One shard's core stalls for a moment.
    stall,
    /// The network loses everything that one node sends to another.
    cut_one_way,
    cut_both_ways,
    /// Cuts a node off from all other nodes, in one or both directions.
    isolate,
    /// The path between a node and the controller is cut, in one or both directions.
    cut_control,
    /// The connections between two nodes break.
    broken_links,
    /// The latency is high from one node to another, or between all nodes.
    slow_links,
    slow_disk,
    full_disk,
    /// A write, a flush or a read of a disk fails.
    disk_errors,
    /// Another node becomes the controller.
    controllers,
    /// An operator moves replicas, or elects preferred leaders.
    moves,
    /// Clients disconnect in the middle of a request.
    disconnects,
    /// Clients sometimes send a request to a random node instead of the partition's leader.
    lost_clients,
    /// Clients learn of new leaders late.
    late_clients,
    acks_leader,
    /// Some producers of a cluster are not idempotent, and send each batch only once.
    plain_producers,
    /// Some topics have `Durability::Replicated`, so they acknowledge records that are only in memory.
    replicated,
    /// Journal files are tiny.
    small_files,
    /// Consumers read from any replica.
    follower_reads,
    /// Shrinks the flow-control windows and send buffers of replication streams.
    small_windows,
    /// Clients stop reading from their connections for a while.
    paused_clients,
    /// Producers send damaged batches, which the node must refuse.
    damaged_batches,
    /// Producers send several batches in one append.
    multi_batches,
    acks_none,
    /// Some producers are idempotent. Applies to single-node runs.
    idempotent,
    /// Creates and deletes topics at random during the run.
    topics,
    /// Bumps the leader epochs of the partitions without changing their leader or ISR.
    epochs,
    /// The partitions have no leader for a while.
    leaderless,
    /// Old metadata deltas arrive again.
    stale_deltas,
}

features! {
    /// What runs on a cluster beside producers and consumers, and what happens to it.
    AppFeatures:
    services,
    queues,
    bucket,
    /// The producers of queues and tiered topics use transactions, and abort some.
    aborts,
    /// Clients abort transactions in topics that are not theirs, and delete, grow and configure topics.
    meddling,
    /// Leaders are replaced without hearing of it.
    deposals,
    /// A node is removed and joins again, or gets a new disk.
    membership,
    /// After the faults, the clients must get on while one node stays down.
    minority_down,
    /// Calls and their answers are lost, or arrive after their sender has given up.
    late_messages,
    skewed_clocks,
    /// The bucket fails, delays and repeats requests, and damages downloads.
    bad_bucket,
    /// A tiered topic has unclean elections.
    unclean;
    /// Programs use the public handles, and hosts reach other nodes over the real link.
    handles;
    /// A mirror copies topics from a model of another cluster, and an operator promotes them.
    mirror,
}

impl Features {
    /// The faults and client behaviors available in a single-node run. Those that need a cluster are disabled.
    pub const OF_ONE_NODE: Self = Self {
        blackout: false,
        pause: false,
        cut_one_way: false,
        cut_both_ways: false,
        isolate: false,
        cut_control: false,
        broken_links: false,
        slow_links: false,
        controllers: false,
        moves: false,
        lost_clients: false,
        late_clients: false,
        plain_producers: false,
        follower_reads: false,
        small_windows: false,
        ..Self::ALL
    };

    /// The faults and client behaviors available in a cluster run. Those of a single node's metadata are disabled.
    pub const OF_CLUSTER: Self = Self {
        idempotent: false,
        topics: false,
        epochs: false,
        leaderless: false,
        stale_deltas: false,
        ..Self::ALL
    };
}
