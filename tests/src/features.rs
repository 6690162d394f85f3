//! Feature flags that enable faults and behaviors in a simulation run. A run enables all flags or a random subset.
//!
//! Each flag names the count that shows its effect. See [`crate::switches`].

use crate::rng::Rng;
use crate::switches::Switch;
use crate::world::Counts;

macro_rules! features {
    (
        $(#[$about:meta])* $set:ident:
        $($(#[$doc:meta])* $name:ident => $effect:ident),*
        $(; $(#[$of:meta])* $chosen:ident => $chosen_effect:ident)* $(,)?
    ) => {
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

            /// Returns each feature, with its effects among `counts`.
            pub fn switches(&self, counts: &Counts) -> Vec<Switch> {
                vec![
                    $(Switch::new(stringify!($name), self.$name, counts.$effect),)*
                    $(Switch::new(stringify!($chosen), self.$chosen, counts.$chosen_effect),)*
                ]
            }
        }
    };
}

features! {
    /// The kinds of events that may happen in a run.
    Features:
    /// The process of a node is killed. The disk keeps everything that the kernel had accepted.
    kill => kills_between_events,
    /// A node loses power, and with it data that is not synced.
    power_loss => power_losses_between_events,
    /// All nodes lose power at the same time.
    blackout => blackouts,
    /// An operator stops a node.
    clean_stop => stops,
    /// A node is paused: it does not run while time passes.
    pause => turns_delayed_by_pauses,
    /// One shard's core stalls for a moment.
    stall => turns_delayed_by_stalls,
    /// The network loses everything that one node sends to another.
    cut_one_way => links_cut_one_way,
    cut_both_ways => links_cut_both_ways,
    /// Cuts a node off from all other nodes, in one or both directions.
    isolate => links_cut_by_isolation,
    /// The path between a node and the controller is cut, in one or both directions.
    cut_control => nodes_cut_from_the_controller,
    /// The connections between two nodes break.
    broken_links => broken_links,
    /// The latency is high from one node to another, or between all nodes.
    slow_links => sends_delayed,
    slow_disk => disk_ops_slowed,
    full_disk => disk_ops_without_space,
    /// A write, a flush or a read of a disk fails.
    disk_errors => disk_ops_failed,
    /// Another node becomes the controller.
    controllers => controllers_replaced,
    /// An operator moves replicas, or elects preferred leaders.
    moves => replicas_moved,
    /// Clients disconnect in the middle of a request.
    disconnects => requests_abandoned,
    /// Clients sometimes send a request to a random node instead of the partition's leader.
    lost_clients => leaders_missed_by_chance,
    /// Clients learn of new leaders late.
    late_clients => leaders_missed_by_old_views,
    acks_leader => batches_acked_by_the_leader,
    /// Some producers of a cluster are not idempotent, and send each batch only once.
    plain_producers => plain_batches_acked,
    /// Some topics have `Durability::Replicated`, so they acknowledge records that are only in memory.
    replicated => unflushed_commits,
    /// Journal files are tiny.
    small_files => small_files_filled,
    /// Consumers read from any replica.
    follower_reads => records_read_from_followers,
    /// Shrinks the flow-control windows and send buffers of replication streams.
    small_windows => streams_without_credit,
    /// Clients stop reading from their connections for a while.
    paused_clients => sends_to_paused_clients,
    /// Producers send damaged batches, which the node must refuse.
    damaged_batches => damaged_batches_refused,
    /// Producers send several batches in one append.
    multi_batches => multi_batch_appends,
    acks_none => unanswered_batches_stored,
    /// Some producers are idempotent. Applies to single-node runs.
    idempotent => idempotent_batches_acked,
    /// Creates and deletes topics at random during the run.
    topics => leaders_unassigned,
    /// Bumps the leader epochs of the partitions without changing their leader or ISR.
    epochs => epochs_bumped,
    /// The partitions have no leader for a while.
    leaderless => leaders_taken,
    /// Old metadata deltas arrive again.
    stale_deltas => stale_deltas,
}

features! {
    /// What runs on a cluster beside producers and consumers, and what happens to it.
    AppFeatures:
    services => service_answers,
    queues => jobs_delivered,
    bucket => bucket_reads,
    /// The producers of queues and tiered topics use transactions, and abort some.
    aborts => writes_aborted,
    /// Clients abort transactions in topics that are not theirs, and delete, grow and configure topics.
    meddling => foreign_aborts,
    /// Leaders are replaced without hearing of it.
    deposals => leaders_deposed,
    /// A node is removed and joins again, or gets a new disk.
    membership => membership_changes,
    /// After the faults, the clients must get on while one node stays down.
    minority_down => loads_without_a_node,
    /// Calls and their answers are lost, or arrive after their sender has given up.
    late_messages => messages_lost,
    skewed_clocks => skewed_clock_reads,
    /// The bucket fails, delays and repeats requests, and damages downloads.
    bad_bucket => bucket_requests_failed,
    /// A tiered topic has unclean elections.
    unclean => unclean_elections;
    /// Programs use the public handles, and hosts reach other nodes over the real link.
    handles => handle_records_acked;
    /// A mirror copies topics from a model of another cluster, and an operator promotes them.
    mirror => copied_batches_read,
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
