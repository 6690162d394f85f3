//! The kinds of events that may happen in a run. A run has either all of them, or a random set.

use crate::rng::Rng;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// The kinds of events that may happen in a run.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct Features {
            $($(#[$doc])* pub $name: bool,)*
        }

        impl Features {
            const ALL: Self = Self { $($name: true,)* };

            /// Keeps each feature with a chance of one half.
            pub fn swarm(self, rng: &mut Rng) -> Self {
                Self { $($name: rng.flip() && self.$name,)* }
            }

            /// Returns the names of the features that are on.
            pub fn names(&self) -> Vec<&'static str> {
                let all = [$((stringify!($name), self.$name)),*];
                all.into_iter().filter(|f| f.1).map(|f| f.0).collect()
            }
        }
    };
}

features! {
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
    /// A node can send nothing to the other nodes, receive nothing from them, or both.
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
    /// Clients sometimes ask a node that does not lead.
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
    /// Replication streams have little credit, and little room for unsent bytes.
    small_windows,
    /// Clients stop reading from their connections for a while.
    paused_clients,
    /// Producers send damaged batches, which the node must refuse.
    damaged_batches,
    /// Producers send several batches in one append.
    multi_batches,
    acks_none,
    /// Some producers of a single node are idempotent.
    idempotent,
    /// Topics are created and deleted.
    topics,
    /// The leader epoch of a partition grows, though nothing else changes.
    epochs,
    /// A partition has no leader for a while.
    leaderless,
    /// A partition has too few in-sync replicas for a while.
    isr_min,
    /// The ISR of a partition includes a replica that never answers, for a while.
    isr_wide,
    /// Old metadata deltas arrive again.
    stale_deltas,
}

impl Features {
    /// What may happen to a node that is alone, under a scripted control core.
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

    /// The features of a cluster run. Its control planes are real, so scripted changes of the metadata are off.
    pub const OF_CLUSTER: Self = Self {
        idempotent: false,
        topics: false,
        epochs: false,
        leaderless: false,
        isr_min: false,
        isr_wide: false,
        stale_deltas: false,
        ..Self::ALL
    };
}
