//! The result of a run, with counters of what happened in it.

use std::collections::BTreeSet;
use std::time::Duration;

use highwater_shards::marks::RareBranch;

use crate::checkers::Violation;
use crate::counts::counts;

/// The result of a run. `violation` is `None` if every invariant held.
#[derive(Clone, Debug)]
pub struct RunOutcome {
    pub hash: u64,
    pub counts: Counts,
    /// The marks that the run has reached.
    pub marks: BTreeSet<RareBranch>,
    pub time: Duration,
    pub violation: Option<Violation>,
}

counts! {
    seeds,
    seeds_with_three_faults_at_once,
    /// Total number of inputs and outputs of all shards.
    events,
    incarnations,
    kills,
    power_losses,
    stops,
    /// Number of times that a node stopped cleanly before it had registered with the cluster.
    stops_before_registration,
    pauses,
    cuts,
    broken_links,
    slow_links,
    slow_networks,
    bad_disks,
    stalled_disks,
    disturbances,
    moves,
    links,
    dials_failed,
    leaderships,
    shrinks,
    expansions,
    truncations,
    /// Batches that producers made.
    batches,
    acked_batches,
    refused_appends,
    records_read,
    follower_reads,
    /// Number of records read by the final audit.
    records_audited,
    seeds_with_groups,
    group_commits,
    group_rebalances,
    transactions_committed,
    aborted_batches_skipped,
    damages,
    aimed_faults,
    /// Nodes that stayed away while a partition moved.
    absences,
    /// Segments that were written anew.
    repairs,
    /// Requests of elected replicas to pass the lead to a better log.
    handovers,
    deletions,
    /// Replicas that moved to another shard of their node.
    handoffs,
    service_answers,
    service_pushes,
    service_upgrades,
    service_refusals,
    snapshots_loaded,
    jobs_delivered,
    dead_letters,
    bucket_reads,
    objects_deleted,
    restores,
    copied_batches_read,
    copies_failed,
    copies_restarted,
    copies_promoted,
    copies_verified,
    copies_made_again,
    handle_records_acked,
    handle_records_failed,
    handle_records_read,
    /// Times that a consumer went back after an election had lost records.
    handle_records_refused,
    handle_rewinds,
    handle_transactions,
    handle_transactions_failed,
    handle_jobs,
    handle_failovers,
    /// Programs that outlived their engine.
    programs_stopped,
    /// Stops of programs that finished accepted work amid faults, and those that reported work as unfinished.
    orderly_stops,
    unfinished_stops,
    membership_changes,
    admin_requests_done,
    admin_requests_refused,
    admin_requests_without_controller,
    admin_requests_timed_out,
    parts_of_large_topics,
    metadata_snapshots,
    proposals_in_doubt,
    changes_of_voters,
    forced_removals,
    refused_removals,
    /// Partitions that no node which is up can bring back.
    partitions_written_off,
    /// Batches whose sequence numbers an aborted transaction had used.
    rewound_batches_refused,
    moves_of_the_balancer,
    streams_at_the_end,
    replicas_on_the_fullest_shard,
    replicas_on_the_emptiest_shard;

    /// Crashes that fall between two inputs or outputs of shards, as those of `kill` and `power_loss` do.
    kills_between_events,
    power_losses_between_events,
    /// Times that several running nodes lost power at once.
    blackouts,
    /// Times that three or more random faults began at once.
    storms,
    turns_delayed_by_pauses,
    turns_delayed_by_stalls,
    /// Open connections between shards that a cut has silenced.
    links_cut_one_way,
    links_cut_both_ways,
    links_cut_by_isolation,
    nodes_cut_from_the_controller,
    /// Sends between shards that took longer because of a slow link.
    sends_delayed,
    sends_queued,
    streams_without_credit,
    disk_ops_slowed,
    /// Operations that waited for a disk's cap on writes or bytes.
    disk_ops_capped,
    disk_ops_without_space,
    disk_ops_failed,
    /// Journal files that were left for the next one within their first 256 KiB.
    small_files_filled,
    /// Restarts with an older copy of the node's database. They count as damage too.
    older_databases,
    controllers_replaced,
    /// Replicas that a move has taken from their node.
    replicas_moved,
    moves_during_absences,
    /// Leads that reached the successor whom a recurring relief had named.
    leaders_relieved,
    /// Times that a leader was seen with committed records that it had not flushed.
    unflushed_commits,
    /// Times that a member of the ISR was seen without records that a quorum had committed.
    commits_without_a_member,
    /// Connections that a client closed while it waited for an answer.
    requests_abandoned,
    /// Times that a client took another node for the leader.
    leaders_missed_by_chance,
    leaders_missed_by_old_views,
    sends_to_paused_clients,
    batches_acked_by_the_leader,
    plain_batches_acked,
    idempotent_batches_acked,
    /// Batches that count as delivered because a later one was acknowledged.
    batches_covered,
    /// Times that a producer has renumbered its batches in all partitions.
    producer_epochs_raised,
    /// Batches with `acks=0` that were found in the log.
    unanswered_batches_stored,
    multi_batch_appends,
    damaged_batches_refused,
    records_read_from_followers,
    /// Changes of the metadata that have reached a replica while it led.
    leaders_unassigned,
    epochs_bumped,
    leaders_taken,
    stale_deltas,
    writes_aborted,
    foreign_aborts,
    /// Leaders that were replaced within their lease, and could not hear of it.
    leaders_deposed,
    /// The same for leaders of queues, whose successors then finish their jobs.
    queue_leaders_outrun,
    /// Loads of the applications that got on while a node stayed down.
    loads_without_a_node,
    messages_lost,
    skewed_clock_reads,
    bucket_requests_failed,
    unclean_elections,
    /// What the operator of a users' cluster has brought about.
    late_joins,
    files_changed,
    drains,
    tiered_topics,
    nodes_switched_off,
    cold_starts,
    addresses_changed,
    calls_of_copies_refused,
    /// Zones that failed while another one was down and fenced.
    second_zones_lost,
    new_disks,
    /// Files that the large topic shared with the survivor when it was deleted.
    files_shared_with_a_survivor,
    appends_without_space,
    disks_filled_by_another,
    /// Seconds in which a node has named a hidden quota, or a lack of inodes.
    seconds_over_quota,
    seconds_without_inodes,
    /// Records that retention removed before the deletion of the large topic.
    records_expired,
    /// Runs whose faults went beyond what their topics survive.
    budgets_exceeded,
    /// Reads of a checkpoint or a journal that failed as if the bytes were lost.
    state_reads_lost,
}
