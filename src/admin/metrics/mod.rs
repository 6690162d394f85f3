//! Renders the metrics of the node in the text format of Prometheus (version 0.0.4).
//!
//! All values come from a [`Snapshot`], except process statistics and other nodes' high watermarks. Metric families are
//! declared in tables, so adding a counter takes one line. Per-partition series are exported for at most
//! [`PARTITIONS_MAX`] partitions.

#[cfg(feature = "remote")]
pub(super) mod bucket;
mod certificates;
mod lag;
#[cfg(feature = "mirror")]
pub(super) mod mirrors;
mod mismatches;
mod peers;
mod protocols;
pub(super) mod queues;
mod repair;
mod replication;

use std::fmt::{Display, Write as _};
use std::time::Duration;

use hdrhistogram::{Counter, Histogram};
use highwater_shards::ids::ShardId;
use highwater_shards::stats::{Latencies, PARTITIONS_MAX, PartitionStats, RequestStats, ShardStats};

use super::page::SpaceFigures;
use crate::control::ControlStats;
use crate::metadata::image::Image;
use crate::raft::{RaftStats, Status};
use crate::runtime::{GossipView, LoopStats, Snapshot};
use crate::swim::{self, Reject};

/// Upper bounds of the latency buckets, as `(nanoseconds, label in seconds)`.
const BUCKETS: [(u64, &str); 18] = [
    (25_000, "0.000025"),
    (50_000, "0.00005"),
    (100_000, "0.0001"),
    (250_000, "0.00025"),
    (500_000, "0.0005"),
    (1_000_000, "0.001"),
    (2_500_000, "0.0025"),
    (5_000_000, "0.005"),
    (10_000_000, "0.01"),
    (25_000_000, "0.025"),
    (50_000_000, "0.05"),
    (100_000_000, "0.1"),
    (250_000_000, "0.25"),
    (500_000_000, "0.5"),
    (1_000_000_000, "1"),
    (2_500_000_000, "2.5"),
    (5_000_000_000, "5"),
    (10_000_000_000, "10"),
];

#[derive(Clone, Copy)]
enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// A metric family. `value` reads one sample from a set of statistics `S`, such as those of one shard.
struct Family<S> {
    name: &'static str,
    kind: MetricKind,
    help: &'static str,
    value: fn(&S) -> u64,
}

const fn counter<S>(name: &'static str, help: &'static str, value: fn(&S) -> u64) -> Family<S> {
    Family { name, kind: MetricKind::Counter, help, value }
}

const fn gauge<S>(name: &'static str, help: &'static str, value: fn(&S) -> u64) -> Family<S> {
    Family { name, kind: MetricKind::Gauge, help, value }
}

const CONTROL: [Family<ControlStats>; 21] = [
    counter("control_requests_total", "Requests to the control core.", |s| s.requests),
    gauge("control_requests_waiting", "Requests that the control core has not answered yet.", |s| {
        s.requests_waiting
    }),
    counter("control_requests_timed_out_total", "Requests to the control core that timed out.", |s| {
        s.requests_timed_out
    }),
    counter("metadata_proposals_total", "Entries proposed to the metadata log.", |s| s.proposals),
    counter("metadata_proposals_failed_total", "Entries that did not get into the metadata log.", |s| {
        s.proposals_failed
    }),
    counter("metadata_commits_total", "Entries of the metadata log applied since the start.", |s| s.commits),
    counter(
        "nodes_fenced_by_controller_total",
        "Times that this node, as the controller, fenced a node.",
        |s| s.fences,
    ),
    counter(
        "leader_elections_total",
        "Partition leader elections that this node has seen in the cluster, re-elections included.",
        |s| s.elections,
    ),
    counter(
        "unclean_leader_elections_total",
        "Partition leader elections whose winner may lack acknowledged records.",
        |s| s.elections_unclean,
    ),
    gauge("metadata_term", "The term of the metadata log.", |s| s.term),
    gauge("metadata_has_leader", "1 while this node knows who leads the metadata log.", |s| {
        u64::from(s.leader.is_some())
    }),
    gauge("groups", "Consumer groups that this node coordinates.", |s| s.groups.groups),
    gauge("group_members", "Members of the groups that this node coordinates.", |s| s.groups.members),
    counter("group_rebalances_total", "Rebalances of groups that began a new generation.", |s| {
        s.groups.rebalances
    }),
    counter(
        "group_members_expired_total",
        "Group members removed after a session or rebalance timeout.",
        |s| s.groups.expired,
    ),
    counter("group_commits_total", "Offsets that groups committed.", |s| s.groups.commits),
    counter("group_commits_failed_total", "Commits of groups that could not be stored.", |s| {
        s.groups.commits_failed
    }),
    gauge("transactional_ids", "Transactional ids that this node coordinates.", |s| s.transactions.ids),
    counter("transactions_committed_total", "Committed transactions.", |s| s.transactions.committed),
    counter("transactions_aborted_total", "Aborted transactions.", |s| s.transactions.aborted),
    counter("transactions_timed_out_total", "Transactions that were aborted by their timeout.", |s| {
        s.transactions.timed_out
    }),
];

const IMAGE: [Family<Image>; 10] = [
    gauge("metadata_revision", "The last applied entry of the metadata log.", |i| i.revision.0),
    gauge("nodes", "Nodes of the cluster.", |i| i.nodes.len() as u64),
    gauge("nodes_fenced", "Nodes that may not lead: starting, stopped or unresponsive.", |i| {
        i.nodes.values().filter(|node| node.fenced).count() as u64
    }),
    gauge("partitions_without_leader", "Partitions that nobody leads.", |i| i.leaderless_count() as u64),
    gauge(
        "partitions_balancing",
        "Partitions being moved for balance whose old replicas are all in sync.",
        |i| {
            let moving = i.balance.moves.keys().filter_map(|id| i.partition(*id));
            moving
                .filter(|it| it.replicas.iter().all(|node| it.isr.contains(node) || it.adding.contains(node)))
                .count() as u64
        },
    ),
    gauge("balancing_paused", "1 after `highwater cluster balance pause`.", |i| i.balance.is_paused.into()),
    gauge("users", "Users that have a password.", |i| i.security.users.len() as u64),
    gauge("acls", "ACLs of the cluster.", |i| i.security.acls.len() as u64),
    gauge("topics", "Topics of the cluster.", |i| i.topic_count() as u64),
    gauge("partitions", "Partitions of the cluster.", |i| i.partition_count() as u64),
];

const RAFT_STATUS: [Family<Status>; 9] = [
    gauge("raft_term", "The term of the metadata's Raft group.", |s| s.term),
    gauge("raft_leader", "The node that leads the metadata; 0 when none is known.", |s| {
        s.leader.map_or(0, |leader| u64::from(leader.0))
    }),
    gauge("raft_is_leader", "Whether this node leads the metadata.", |s| u64::from(s.leader == Some(s.node))),
    gauge("raft_voters", "Voters of the Raft group.", |s| s.voters.len() as u64),
    gauge("raft_learners", "Learners of the Raft group.", |s| s.learners.len() as u64),
    gauge("raft_last_index", "The last index of the Raft log.", |s| s.last_log.unwrap_or(0)),
    gauge("raft_committed_index", "The last index that this node knows to be committed.", |s| {
        s.committed.unwrap_or(0)
    }),
    gauge("raft_applied_index", "The last index that this node has applied.", |s| s.applied.unwrap_or(0)),
    gauge("raft_snapshot_index", "The last index that the snapshot holds.", |s| s.snapshot.unwrap_or(0)),
];

const RAFT: [Family<RaftStats>; 12] = [
    counter("raft_proposals_repeated_total", "Retries of proposals.", |s| s.proposals_repeated),
    counter("raft_forwarded_total", "Proposals that other nodes forwarded to this leader.", |s| s.forwarded),
    counter("raft_duplicates_total", "Entries that were in the log already, and had no effect.", |s| {
        s.duplicates
    }),
    counter("raft_applied_total", "Entries of the Raft log applied since the start.", |s| s.applied),
    counter("raft_snapshots_built_total", "Snapshots of the metadata built.", |s| s.snapshots_built),
    counter("raft_snapshots_installed_total", "Snapshots of the metadata installed.", |s| {
        s.snapshots_installed
    }),
    counter("raft_snapshots_sent_total", "Snapshots of the metadata sent to other nodes.", |s| {
        s.snapshots_sent
    }),
    counter("raft_calls_refused_total", "Calls of other nodes that were refused.", |s| s.calls_refused),
    counter("raft_written_entries_total", "Entries written to the Raft log.", |s| s.entries_written),
    counter("raft_flushes_total", "Flushes of the Raft log.", |s| s.flushes),
    counter("raft_disk_full_total", "Writes of the Raft log that met a full disk.", |s| s.disk_full),
    counter("raft_proposals_failed_total", "Proposals that did not get into the Raft log.", |s| {
        s.proposals_failed
    }),
];

const GOSSIP: [Family<GossipView>; 21] = [
    gauge("gossip_local_health", "Signs that this node itself is slow: 0 is healthy, 8 is the worst.", |g| {
        u64::from(g.local_health)
    }),
    counter("gossip_probes_total", "Probes sent to check that a member is alive.", |g| g.stats.probes),
    counter("gossip_probes_failed_total", "Probes that nobody answered.", |g| g.stats.probes_failed),
    counter("gossip_probes_void_total", "Probes that do not count, as this node was stalled.", |g| {
        g.stats.probes_void
    }),
    counter("gossip_acks_total", "Probes that were answered.", |g| g.stats.acks),
    counter("gossip_nacks_total", "Indirect probes for which the relay reported no answer.", |g| {
        g.stats.nacks
    }),
    counter("gossip_indirect_probes_total", "Times that others were asked to probe a member.", |g| {
        g.stats.indirect_probes
    }),
    counter("gossip_relays_total", "Probes that this node did for others.", |g| g.stats.relays),
    counter("gossip_suspicions_total", "Times that a member came under suspicion.", |g| g.stats.suspicions),
    counter("gossip_confirmations_total", "Suspicions that another member confirmed.", |g| {
        g.stats.confirmations
    }),
    counter("gossip_refutations_total", "Times that this node refuted a suspicion of itself.", |g| {
        g.stats.refutations
    }),
    counter("gossip_deaths_total", "Members that became dead, as this node sees it.", |g| g.stats.deaths),
    counter("gossip_syncs_total", "Comparisons of the member list with another node's.", |g| g.stats.syncs),
    counter("gossip_members_refused_total", "New members ignored because of a rate or size limit.", |g| {
        g.stats.members_refused
    }),
    counter("gossip_received_datagrams_total", "Datagrams received.", |g| g.stats.datagrams_received),
    counter("gossip_received_bytes_total", "Bytes of datagrams received.", |g| g.stats.bytes_received),
    counter("gossip_sent_datagrams_total", "Datagrams sent.", |g| g.stats.datagrams_sent),
    counter("gossip_unencrypted_datagrams_total", "Datagrams sent unencrypted, joins excluded.", |g| {
        g.stats.datagrams_unencrypted
    }),
    counter("gossip_sent_bytes_total", "Bytes of datagrams sent.", |g| g.stats.bytes_sent),
    counter("gossip_dropped_datagrams_total", "Datagrams dropped because their queue was full.", |g| {
        g.stats.datagrams_dropped
    }),
    counter("gossip_send_failures_total", "Datagrams that the operating system did not take.", |g| {
        g.send_failures
    }),
];

const MEMBER_STATUSES: [swim::Status; 4] =
    [swim::Status::Alive, swim::Status::Suspect, swim::Status::Dead, swim::Status::Left];

/// A latency metric family, as `(name, help text, function that returns its histogram)`.
type LatencyFamily<S> = (&'static str, &'static str, fn(&S) -> &Histogram<u64>);

const RAFT_LATENCIES: [LatencyFamily<RaftStats>; 4] = [
    ("highwater_raft_proposal_seconds", "Time until a proposal is applied on this node.", |s| {
        &s.proposal_nanos
    }),
    ("highwater_raft_append_seconds", "Time until an append to the Raft log is durable.", |s| {
        &s.append_nanos
    }),
    ("highwater_raft_vote_seconds", "Time until a vote is durable.", |s| &s.vote_nanos),
    ("highwater_raft_flush_seconds", "Time to write and flush a transaction of the Raft log.", |s| {
        &s.flush_nanos
    }),
];

const LOOP_LATENCIES: [LatencyFamily<LoopStats>; 2] = [
    ("highwater_control_lag_seconds", "How late the timers of the control core fire.", |s| &s.lag_nanos),
    (
        "highwater_control_delta_seconds",
        "From a committed metadata entry until a shard confirms that it has applied it.",
        |s| &s.delta_nanos,
    ),
];

const SHARD: [Family<ShardStats>; 39] = [
    gauge("connections", "Open client connections.", |s| s.connections),
    counter("connections_opened_total", "Client connections accepted.", |s| s.connections_opened),
    counter("frames_total", "Requests received from clients.", |s| s.frames),
    counter("received_bytes_total", "Bytes of requests received.", |s| s.bytes_received),
    counter("sent_bytes_total", "Bytes of answers sent.", |s| s.bytes_sent),
    counter("appended_records_total", "Records appended.", |s| s.records_appended),
    counter("appended_bytes_total", "Bytes of record batches appended.", |s| s.bytes_appended),
    counter("appended_batches_total", "Record batches appended.", |s| s.batches_appended),
    counter("appends_refused_total", "Appends that were refused.", |s| s.appends_refused),
    counter(
        "appends_overloaded_total",
        "Appends that were refused for overload, usually of the disk.",
        |s| s.appends_overloaded,
    ),
    counter("appends_throttled_total", "Appends whose producer was asked to pause.", |s| s.appends_throttled),
    counter("reads_total", "Reads of partitions.", |s| s.reads),
    counter("read_bytes_total", "Bytes of record batches read.", |s| s.bytes_read),
    counter("disk_reads_total", "Reads that went to the disk, beyond the records in memory.", |s| {
        s.reads_from_disk
    }),
    counter("reads_pointed_total", "Fetches redirected to a replica in the client's rack.", |s| {
        s.reads_pointed
    }),
    counter("mail_sent_total", "Operations and answers sent to other shards.", |s| s.mail_sent),
    counter(
        "connections_moved_total",
        "Clients that came from another shard to be near their partitions.",
        |s| s.connections_moved,
    ),
    gauge("shard_partitions", "Partitions that the shard owns.", |s| s.partitions_total),
    gauge("journal_files", "Files of the journal.", |s| s.journal.files),
    counter("journal_chunks_total", "Chunks written to the journal, each with one write.", |s| {
        s.journal.chunks_written
    }),
    counter("journal_written_bytes_total", "Bytes written to the journal.", |s| s.journal.bytes_written),
    counter("journal_syncs_total", "Flushes of the journal.", |s| s.journal.syncs),
    gauge("journal_unflushed_bytes", "Bytes appended and not yet durable.", |s| s.journal.unflushed_bytes),
    gauge("tail_bytes", "Bytes of records held in memory for readers.", |s| s.journal.tail_bytes),
    gauge("journal_live_bytes", "Bytes of the journal that a start after a crash would read.", |s| {
        s.journal.live_bytes
    }),
    gauge("unmoved_bytes", "Bytes of records that only the journal holds on disk.", |s| {
        s.storage.unmoved_bytes
    }),
    gauge("segments", "Segments of the shard's partitions.", |s| s.storage.segments),
    gauge("segment_bytes", "Bytes of the segments of the shard's partitions.", |s| s.storage.segment_bytes),
    counter("checkpoints_total", "Checkpoints of the journal.", |s| s.storage.checkpoints),
    counter(
        "adopted_bytes_total",
        "Bytes that became part of a segment by linking a journal file, without a copy.",
        |s| s.storage.adopted_bytes,
    ),
    counter("segments_deleted_total", "Segments deleted by retention or by clients.", |s| {
        s.storage.segments_deleted
    }),
    counter("compactions_total", "Compactions that ended.", |s| s.storage.compactions),
    counter("compaction_read_bytes_total", "Bytes of segments that compactions read.", |s| {
        s.storage.compaction_bytes_in
    }),
    counter("compaction_written_bytes_total", "Bytes of segments that compactions wrote.", |s| {
        s.storage.compaction_bytes_out
    }),
    counter("read_ahead_hits_total", "Reads of segments whose bytes had been read ahead.", |s| {
        s.storage.read_ahead_hits
    }),
    counter("urgent_reads_total", "Reads of segments that did not give way to writes.", |s| {
        s.storage.urgent_reads
    }),
    counter("damaged_batches_total", "Batches of segments that failed a check when they were read.", |s| {
        s.storage.damaged_batches
    }),
    counter("malformed_requests_total", "Requests that could not be read, or that are not supported.", |s| {
        s.front.malformed
    }),
    counter(
        "client_pauses_total",
        "Times that a connection was not read from because its producer was asked to pause.",
        |s| s.front.pauses,
    ),
];

/// Indexes of the [`Latencies`] buckets that are exported. Bucket i ends at 2^i microseconds. Odd indexes are skipped
/// to limit the number of series.
const POWERS: [usize; 10] = [6, 8, 10, 12, 14, 16, 18, 20, 22, 24];

const PARTITION: [Family<PartitionStats>; 3] = [
    gauge("partition_log_start_offset", "The first offset that can be read.", |p| p.log_start.0),
    gauge("partition_high_watermark", "The offset below which consumers read.", |p| p.high_watermark.0),
    gauge("partition_log_end_offset", "The offset of the next record.", |p| p.log_end.0),
];

/// Renders all metric families without contacting other nodes.
///
/// Consumer lag needs high watermarks, which this function reads only from local in-sync replicas. A group's lag on a
/// topic is omitted if any required high watermark is unavailable locally.
pub fn render_now(snapshot: &Snapshot) -> String {
    render(snapshot, &ProcessStats::read()) + &lag::render(snapshot, &lag::local(snapshot))
}

/// Like [`render_now`], but also requests high watermarks from other nodes to compute consumer lag.
pub(super) async fn scrape(
    snapshot: &Snapshot,
    commands: &tokio::sync::mpsc::Sender<crate::runtime::Command>,
) -> String {
    let distances = crate::runtime::ask(commands, |reply| crate::runtime::Command::Distances { reply });
    let distances = distances.await.unwrap_or_default();
    let high_watermarks = lag::gather(snapshot, commands, distances.slack()).await;
    render(snapshot, &ProcessStats::read())
        + &peers::round_trips(&distances)
        + &lag::render(snapshot, &high_watermarks)
}

/// Renders the metrics of the data directory's file system. `space` is `(total bytes, free bytes)`.
pub(super) fn disk(space: (u64, u64)) -> String {
    const DISK: [Family<(u64, u64)>; 2] = [
        gauge(
            "disk_bytes",
            "Size of the data directory's file system; with two disks, of the fuller one.",
            |space| space.0,
        ),
        gauge(
            "disk_free_bytes",
            "Free bytes of the data directory's file system; with two disks, of the fuller one.",
            |space| space.1,
        ),
    ];
    let mut out = Exposition::default();
    out.write_unlabelled(&DISK, &space);
    out.text
}

pub(super) fn space(figures: &SpaceFigures) -> String {
    const SPACE: [Family<SpaceFigures>; 3] = [
        gauge(
            "disk_below_floor",
            "1 while the node has too little disk space, quota or inodes, and refuses producers.",
            |s| u64::from(s.is_below_floor),
        ),
        gauge("disk_dead_bytes", "Bytes of shared files that no log of the node uses any more.", |s| {
            s.dead_bytes
        }),
        gauge("disk_floor_bytes", "The free disk space below which the node refuses producers.", |s| {
            s.floor_bytes
        }),
    ];
    let mut out = Exposition::default();
    out.write_unlabelled(&SPACE, figures);
    out.text
}

/// Renders the number of this node's set-aside folders.
pub(super) fn set_aside(folders: u64) -> String {
    const HELP: &str =
        "Folders with committed records that no log has, until they are exported or discarded.";
    let mut out = Exposition::default();
    out.write_unlabelled(&[gauge("set_aside_folders", HELP, |folders: &u64| *folders)], &folders);
    out.text
}

pub(super) fn io_backend(io: &crate::runtime::io_backend::IoStatus) -> String {
    let mut out = Exposition::default();
    out.family(
        "highwater_io_backend",
        MetricKind::Gauge,
        "The shards' back end, `uring` or `epoll`; always 1.",
    );
    out.sample("highwater_io_backend", &[("backend", &io.name())], 1);
    out.family(
        "highwater_io_fallback",
        MetricKind::Gauge,
        "1 if the node runs on epoll because the host denies io_uring.",
    );
    out.sample("highwater_io_fallback", &[], u8::from(io.fallback.is_some()));
    out.text
}

fn render(snapshot: &Snapshot, process: &ProcessStats) -> String {
    let mut out = Exposition::default();
    out.family("highwater_build_info", MetricKind::Gauge, "The version of the node; always 1.");
    out.sample("highwater_build_info", &[("version", &env!("CARGO_PKG_VERSION"))], 1);
    out.family("highwater_ready", MetricKind::Gauge, "Whether clients can be served.");
    out.sample("highwater_ready", &[], u8::from(snapshot.ready));
    process.render(&mut out);
    out.write_unlabelled(&CONTROL, &snapshot.control);
    for (name, help, recorded) in LOOP_LATENCIES {
        out.family(name, MetricKind::Histogram, help);
        out.latencies(name, &[], recorded(&snapshot.control_loop), 1);
    }
    out.write_unlabelled(&IMAGE, &snapshot.image);
    mismatches::render(&mut out, &snapshot.image);
    if let Some((status, stats)) = &snapshot.raft {
        raft(&mut out, status, stats);
    }
    if let Some(net) = &snapshot.net {
        peers::render(&mut out, net);
    }
    if let Some(view) = &snapshot.gossip {
        gossip(&mut out, view);
    }
    certificates::render(&mut out, &snapshot.certificates);
    shards(&mut out, snapshot);
    partitions(&mut out, snapshot);
    groups(&mut out, snapshot);
    out.text
}

fn raft(out: &mut Exposition, status: &Status, stats: &RaftStats) {
    out.write_unlabelled(&RAFT_STATUS, status);
    let name = "highwater_raft_lag_entries";
    out.family(name, MetricKind::Gauge, "Entries by which a member lags. Only the Raft leader reports it.");
    for (node, progress) in &status.progress {
        let next = |index: Option<u64>| index.map_or(0, |index| index + 1);
        let lag = next(status.last_log).saturating_sub(next(progress.matched));
        out.sample(name, &[("node", node)], lag);
    }
    out.write_unlabelled(&RAFT, stats);
    for (name, help, recorded) in RAFT_LATENCIES {
        out.family(name, MetricKind::Histogram, help);
        out.latencies(name, &[], recorded(stats), 1);
    }
}

fn gossip(out: &mut Exposition, view: &GossipView) {
    let name = "highwater_members";
    out.family(name, MetricKind::Gauge, "Members as this node sees them, itself included, by status.");
    for status in MEMBER_STATUSES {
        let count = view.members.iter().filter(|member| member.status == status).count();
        out.sample(name, &[("status", &status.name())], count);
    }
    out.write_unlabelled(&GOSSIP, view);
    let name = "highwater_gossip_rejected_datagrams_total";
    out.family(name, MetricKind::Counter, "Datagrams rejected, by reason.");
    for (reject, count) in Reject::ALL.iter().zip(view.stats.rejected) {
        out.sample(name, &[("reason", &reject.name())], count);
    }
    let name = "highwater_gossip_key_datagrams_total";
    out.family(name, MetricKind::Counter, "Authenticated datagrams received, by gossip key.");
    for (key, received) in &view.keys {
        out.sample(name, &[("key", key)], received);
    }
}

fn shards(out: &mut Exposition, snapshot: &Snapshot) {
    let name = "highwater_shard_up";
    out.family(
        name,
        MetricKind::Gauge,
        "1 if the shard answered the scrape in time. Otherwise its other metrics are absent.",
    );
    for (shard, stats) in &snapshot.shards {
        out.sample(name, &[("shard", shard)], u8::from(stats.is_some()));
    }
    let up: Vec<(ShardId, &ShardStats)> =
        snapshot.shards.iter().filter_map(|(shard, stats)| Some((*shard, stats.as_ref()?))).collect();
    for family in &SHARD {
        let name = out.head(family);
        for (shard, stats) in &up {
            out.sample(&name, &[("shard", shard)], (family.value)(stats));
        }
    }
    replication::render(out, &up);
    repair::render(out, &up);
    protocols::render(out, &up);
    let name = "highwater_connections_closed_total";
    out.family(name, MetricKind::Counter, "Client connections closed, by reason.");
    for (shard, stats) in &up {
        for (reason, count) in &stats.connections_closed {
            out.sample(name, &[("shard", shard), ("reason", reason)], count);
        }
    }
    let name = "highwater_logins_total";
    out.family(name, MetricKind::Counter, "Logins of clients, by mechanism and result.");
    for (shard, stats) in &up {
        for logins in &stats.logins {
            for (result, count) in [("accepted", logins.accepted), ("failed", logins.failed)] {
                out.sample(
                    name,
                    &[("shard", shard), ("mechanism", &logins.mechanism), ("result", &result)],
                    count,
                );
            }
        }
    }
    let name = "highwater_reactor_events_total";
    out.family(name, MetricKind::Counter, "What the shard's loop did, by event.");
    for (shard, stats) in &up {
        for (event, count) in &stats.driver {
            out.sample(name, &[("shard", shard), ("event", event)], count);
        }
    }
    let name = "highwater_request_errors_total";
    out.family(
        name,
        MetricKind::Counter,
        "Errors answered, one for each partition, topic or resource that had one.",
    );
    for (shard, stats) in &up {
        for request in &stats.front.requests {
            for (error, count) in &request.errors {
                out.sample(name, &[("shard", shard), ("api", &request.name), ("error", error)], count);
            }
        }
    }
    let name = "highwater_request_seconds";
    out.family(name, MetricKind::Histogram, "From the arrival of a request to its answer.");
    for (shard, stats) in &up {
        for request in &stats.front.requests {
            let RequestStats { name: api, requests, latency, latency_sum, .. } = request;
            let times = Latencies { count: *requests, buckets: *latency, sum: *latency_sum };
            out.power_of_two_histogram(name, &[("shard", shard), ("api", api)], &times);
        }
    }
    let name = "highwater_append_seconds";
    out.family(name, MetricKind::Histogram, "From the arrival of an append at its partition to its answer.");
    for (shard, stats) in &up {
        if let Some(recorded) = &stats.append_latency {
            out.latencies(name, &[("shard", shard)], recorded, 1);
        }
    }
    let name = "highwater_turn_cpu_seconds";
    out.family(
        name,
        MetricKind::Histogram,
        "Processor time of a turn of the shard's loop. New requests wait for its end.",
    );
    for (shard, stats) in &up {
        if let Some(recorded) = &stats.turn_times {
            out.latencies(name, &[("shard", shard)], recorded, 1);
        }
    }
    stalls(out, &up);
    let name = "highwater_handoff_pause_seconds";
    out.family(
        name,
        MetricKind::Histogram,
        "How long requests waited while a replica moved to another shard.",
    );
    for (shard, stats) in &up {
        if let Some(recorded) = &stats.handoff_pauses {
            out.latencies(name, &[("shard", shard)], recorded, 1);
        }
    }
    let name = "highwater_flush_seconds";
    out.family(name, MetricKind::Histogram, "From handing a synced write to the disk to its completion.");
    for (shard, stats) in &up {
        if let Some(recorded) = &stats.flush_latency {
            out.latencies(name, &[("shard", shard)], recorded, 1);
        }
    }
}

fn stalls(out: &mut Exposition, up: &[(ShardId, &ShardStats)]) {
    let name = "highwater_turn_seconds";
    out.family(
        name,
        MetricKind::Histogram,
        "Wall time of a turn of the shard's loop, without waiting for work.",
    );
    for (shard, stats) in up {
        if let Some(recorded) = &stats.stalls.turn_times {
            out.latencies(name, &[("shard", shard)], recorded, 1);
        }
    }
    let name = "highwater_stalls_total";
    out.family(name, MetricKind::Counter, "Turns of the shard's loop that took 2 ms or more, by cause.");
    for (shard, stats) in up {
        for (cause, count) in &stats.stalls.by_cause {
            out.sample(name, &[("shard", shard), ("cause", &cause.name())], count);
        }
    }
    let name = "highwater_page_faults_total";
    out.family(name, MetricKind::Counter, "Page faults of the shard's thread.");
    for (shard, stats) in up {
        out.sample(name, &[("shard", shard)], stats.stalls.page_faults);
    }
    let name = "highwater_journal_write_seconds";
    out.family(
        name,
        MetricKind::Histogram,
        "How long a write to the journal took, without its flush. Of small flushed writes, one in 16 is timed.",
    );
    for (shard, stats) in up {
        if let Some(recorded) = &stats.stalls.journal_writes {
            out.latencies(name, &[("shard", shard)], recorded, 1);
        }
    }
    let name = "highwater_answer_held_seconds";
    out.family(
        name,
        MetricKind::Histogram,
        "How long a produce response was delayed as backpressure, by reason.",
    );
    for (shard, stats) in up {
        for (reason, recorded) in &stats.stalls.held_answers {
            out.latencies(name, &[("shard", shard), ("reason", reason)], recorded, 1);
        }
    }
}

fn partitions(out: &mut Exposition, snapshot: &Snapshot) {
    let listed: Vec<(&str, &PartitionStats)> = snapshot
        .shards
        .iter()
        .filter_map(|(_, stats)| stats.as_ref())
        .flat_map(|stats| &stats.partitions)
        // A partition whose topic was deleted a moment ago has no name any more.
        .filter_map(|stats| Some((&*snapshot.image.topic_by_id(stats.partition.topic)?.name, stats)))
        .take(PARTITIONS_MAX)
        .collect();
    let all: u64 = snapshot.shards.iter().flat_map(|(_, stats)| stats).map(|s| s.partitions_total).sum();
    let name = "highwater_partitions_unlisted";
    let help = format!(
        "Partitions of this node whose offsets are left out; the metrics list {PARTITIONS_MAX} at most."
    );
    out.family(name, MetricKind::Gauge, &help);
    out.sample(name, &[], all.saturating_sub(listed.len() as u64));
    for family in &PARTITION {
        let name = out.head(family);
        for (topic, stats) in &listed {
            let labels: [(&str, &dyn Display); 2] = [("topic", topic), ("partition", &stats.partition.index)];
            out.sample(&name, &labels, (family.value)(stats));
        }
    }
}

fn groups(out: &mut Exposition, snapshot: &Snapshot) {
    let (name, stats) = ("highwater_group_commit_seconds", &snapshot.control.groups);
    out.family(name, MetricKind::Histogram, "From a commit's arrival at its coordinator to its answer.");
    out.power_of_two_histogram(name, &[], &stats.commit_times);
    let name = "highwater_group_offsets_unlisted";
    out.family(name, MetricKind::Gauge, "Committed offsets left out of the metrics to limit their size.");
    out.sample(name, &[], stats.offsets.saturating_sub(snapshot.group_offsets.len() as u64));
    let name = "highwater_group_committed_offset";
    out.family(
        name,
        MetricKind::Gauge,
        "The group's committed offset. Its lag is the high watermark minus this.",
    );
    for at in &snapshot.group_offsets {
        out.sample(
            name,
            &[("group", &at.group), ("topic", &at.topic), ("partition", &at.partition)],
            at.offset,
        );
    }
}

/// Process statistics from the operating system, for the standard process metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProcessStats {
    cpu_seconds: f64,
    resident_bytes: u64,
    open_fds: u64,
}

impl ProcessStats {
    /// Reads this process's statistics. Unreadable values are zero.
    pub fn read() -> Self {
        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let pages = std::fs::read_to_string("/proc/self/statm").ok();
        let pages = pages.and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
        let fds = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        Self {
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            resident_bytes: pages.unwrap_or(0) * rustix::param::page_size() as u64,
            open_fds: fds as u64,
        }
    }

    fn render(&self, out: &mut Exposition) {
        let mut one = |name, kind, help, value: &dyn Display| {
            out.family(name, kind, help);
            out.sample(name, &[], value);
        };
        one(
            "process_cpu_seconds_total",
            MetricKind::Counter,
            "Processor time of the process.",
            &self.cpu_seconds,
        );
        one(
            "process_resident_memory_bytes",
            MetricKind::Gauge,
            "Memory of the process.",
            &self.resident_bytes,
        );
        one("process_open_fds", MetricKind::Gauge, "Open file descriptors of the process.", &self.open_fds);
    }
}

/// Builds the text of the metrics.
#[derive(Default)]
struct Exposition {
    text: String,
}

impl Exposition {
    fn family(&mut self, name: &str, kind: MetricKind, help: &str) {
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        };
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
    }

    /// Writes the name, kind and help text of a metric family. Returns the name with its `highwater_` prefix.
    fn head<S>(&mut self, family: &Family<S>) -> String {
        let name = format!("highwater_{}", family.name);
        self.family(&name, family.kind, family.help);
        name
    }

    /// Writes metric families that have no labels, and so only one sample each.
    fn write_unlabelled<S>(&mut self, families: &[Family<S>], source: &S) {
        for family in families {
            let name = self.head(family);
            self.sample(&name, &[], (family.value)(source));
        }
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &dyn Display)], value: impl Display) {
        self.text.push_str(name);
        for (at, (label, shown)) in labels.iter().enumerate() {
            let open = if at == 0 { '{' } else { ',' };
            self.line(format_args!("{open}{label}=\""));
            for c in shown.to_string().chars() {
                match c {
                    '\\' => self.text.push_str("\\\\"),
                    '"' => self.text.push_str("\\\""),
                    '\n' => self.text.push_str("\\n"),
                    c => self.text.push(c),
                }
            }
            self.text.push('"');
        }
        let close = if labels.is_empty() { "" } else { "}" };
        self.line(format_args!("{close} {value}\n"));
    }

    /// Writes the buckets, sum and count of latencies that were recorded in units of `unit_nanos` nanoseconds.
    fn latencies<N: Counter>(
        &mut self,
        name: &str,
        labels: &[MetricLabel<'_>],
        recorded: &Histogram<N>,
        unit_nanos: u64,
    ) {
        let bucket = format!("{name}_bucket");
        let mut values = recorded.iter_recorded().peekable();
        let mut below = 0;
        for (bound, shown) in BUCKETS {
            let is_below = |value: u64| value.saturating_mul(unit_nanos) <= bound;
            while let Some(value) = values.next_if(|value| is_below(value.value_iterated_to())) {
                below += value.count_at_value().as_u64();
            }
            self.sample(&bucket, &with_bound(labels, &shown), below);
        }
        self.sample(&bucket, &with_bound(labels, &"+Inf"), recorded.len());
        let sum = recorded.mean() * recorded.len() as f64 * unit_nanos as f64 / 1e9;
        self.sample(&format!("{name}_sum"), labels, sum);
        self.sample(&format!("{name}_count"), labels, recorded.len());
    }

    /// Writes the buckets, sum and count of a latency histogram with power-of-two buckets.
    fn power_of_two_histogram(&mut self, name: &str, labels: &[MetricLabel<'_>], times: &Latencies) {
        let bucket = format!("{name}_bucket");
        for power in POWERS {
            let bound = Duration::from_micros(1 << power).as_secs_f64();
            let below: u64 = times.buckets[..=power].iter().sum();
            self.sample(&bucket, &with_bound(labels, &bound), below);
        }
        self.sample(&bucket, &with_bound(labels, &"+Inf"), times.count);
        self.sample(&format!("{name}_sum"), labels, times.sum.as_secs_f64());
        self.sample(&format!("{name}_count"), labels, times.count);
    }

    fn line(&mut self, text: std::fmt::Arguments<'_>) {
        self.text.write_fmt(text).expect("a string takes everything");
    }
}

type MetricLabel<'a> = (&'static str, &'a dyn Display);

fn with_bound<'a>(labels: &[MetricLabel<'a>], bound: &'a dyn Display) -> Vec<MetricLabel<'a>> {
    labels.iter().copied().chain([("le", bound)]).collect()
}

#[cfg(test)]
mod tests;
