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
    handle_records_acked,
    handle_records_failed,
    handle_records_read,
    /// Times that a consumer went back after an election had lost records.
    handle_rewinds,
    handle_transactions,
    handle_transactions_failed,
    handle_jobs,
    handle_failovers,
    /// Programs that outlived their engine.
    programs_stopped,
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
    replicas_on_the_emptiest_shard,
}
