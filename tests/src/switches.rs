//! Ties each switch of a run to a count of its effect, so that a switch which has stopped working fails a test.
//!
//! A count shows what happened to the nodes or the clients, not that a fault was drawn. `scenarios/kept_seeds.txt` must
//! name a seed for each switch, in a scenario where nothing else has the same effect.

use std::collections::BTreeSet;

use highwater::control::membership::change::Change;
use highwater_shards::marks::RareBranch;

use highwater_shards::log::room::Shortage;

use crate::cluster::space::SpaceScenario;
use crate::cluster::users::{OperatorStep, Plot, UsersScenario};
use crate::config::{Config, DamageScope};
use crate::world::Counts;

/// Something that a seed turns on or off.
#[derive(Clone, Copy, Debug)]
pub struct Switch {
    pub name: &'static str,
    pub is_on: bool,
    /// How often the run had the effect that the switch is for.
    pub effects: u64,
}

impl Switch {
    pub(crate) fn new(name: &'static str, is_on: bool, effects: u64) -> Self {
        Self { name, is_on, effects }
    }
}

/// Returns all switches, each with its state in `config` and its effects among a run's counts and marks.
pub fn of(config: &Config, counts: &Counts, marks: &BTreeSet<RareBranch>) -> Vec<Switch> {
    // Every field is named, so that a new one has to be sorted in here.
    let Config {
        features,
        apps,
        relieve_every,
        handoff_every,
        storm,
        disk_caps,
        groups,
        transactions,
        careless_aborts,
        damage,
        forgets,
        quorum,
        aimed_marks,
        absences,
        outdated,
        balancing,
        users,
        space,
        far_links,
        administers,
        like_librdkafka,
        may_exceed_budget,
        // The command line chooses these.
        is_single_node: _,
        speaks_kafka: _,
        // Only directed tests and the checkers need these.
        script: _,
        crash_at: _,
        rot: _,
        allows_loss: _,
        // These are sizes and times.
        seed: _,
        nodes: _,
        shards: _,
        topics: _,
        producers: _,
        consumers: _,
        batches: _,
        producer_rests: _,
        consumer_rests: _,
        plain_producers: _,
        fault_free_start: _,
        duration: _,
        fault_every: _,
        fault_lasts: _,
        down: _,
        disk: _,
        slow_factor: _,
        mail: _,
        net: _,
        streams: _,
        wake: _,
        socket_bytes: _,
        silence: _,
        session: _,
        lag_max: _,
        view_lasts: _,
        file_bytes: _,
        batch_bytes_max: _,
        flush_interval: _,
        value_max: _,
        batch_records_max: _,
    } = config;
    let reached = |mark| u64::from(marks.contains(&mark));
    let has_victim = matches!(damage, Some(DamageScope::OneNode(_)));
    let own = vec![
        Switch::new("relief", relieve_every.is_some(), counts.leaders_relieved),
        Switch::new("handoffs", handoff_every.is_some(), counts.handoffs),
        Switch::new("storm", *storm, counts.storms),
        Switch::new("cloud_volumes", disk_caps.is_some(), counts.disk_ops_capped),
        Switch::new("groups", *groups, counts.group_commits),
        Switch::new("transactions", *transactions, counts.transactions_committed),
        Switch::new("careless_aborts", *careless_aborts && *transactions, counts.rewound_batches_refused),
        Switch::new("damage_one_node", has_victim, counts.repairs),
        Switch::new("damage_one_copy", *damage == Some(DamageScope::OneCopy), counts.repairs),
        Switch::new("older_databases", has_victim && handoff_every.is_some(), counts.older_databases),
        Switch::new("deletions", *forgets, counts.deletions),
        Switch::new("compaction", *forgets, reached(RareBranch::RemovalAdvances)),
        Switch::new("quorum", *quorum, counts.commits_without_a_member),
        // An absence ends with aimed faults of its own.
        Switch::new("aims", *aimed_marks > 0 && !absences, counts.aimed_faults),
        Switch::new("absences", *absences, counts.moves_during_absences),
        Switch::new("outdated", outdated.is_some(), reached(RareBranch::MajorityBegins)),
        Switch::new("administers", *administers, counts.admin_requests_done),
        Switch::new("librdkafka", *like_librdkafka, counts.batches_covered),
        Switch::new("balancer", balancing.is_some(), counts.moves_of_the_balancer),
        Switch::new("queue_deposals", apps.deposals && apps.queues, counts.queue_leaders_outrun),
        Switch::new("orderly_stops", apps.handles && !apps.mirror, counts.orderly_stops),
        Switch::new("refused_records", apps.handles, counts.handle_records_refused),
        Switch::new("unfinished_stops", apps.handles && !apps.mirror, counts.unfinished_stops),
        Switch::new("far_links", !far_links.is_empty(), counts.sends_queued),
        Switch::new("beyond_budget", *may_exceed_budget, counts.budgets_exceeded),
    ];
    let (users, space) = (of_users(users.as_ref(), counts), of_space(space.as_ref(), counts));
    [features.switches(counts), apps.switches(counts), own, users, space].concat()
}

fn of_space(space: Option<&SpaceScenario>, counts: &Counts) -> Vec<Switch> {
    let reaches_floor =
        space.is_some_and(|run| run.has_deletion && run.fill_bytes.is_none() && !run.has_other_program);
    let has_other_program = space.is_some_and(|run| run.has_other_program);
    let has_retention = space.is_some_and(|run| run.retention_bytes.is_some());
    let hidden_limit = space.and_then(|run| run.hidden_limit);
    vec![
        Switch::new("shared_files", space.is_some(), counts.files_shared_with_a_survivor),
        Switch::new("floor", reaches_floor, counts.appends_without_space),
        Switch::new("other_program", has_other_program, counts.disks_filled_by_another),
        Switch::new("hidden_quota", hidden_limit == Some(Shortage::Quota), counts.seconds_over_quota),
        Switch::new("no_inodes", hidden_limit == Some(Shortage::Inodes), counts.seconds_without_inodes),
        Switch::new("retention", has_retention, counts.records_expired),
    ]
}

fn of_users(users: Option<&UsersScenario>, counts: &Counts) -> Vec<Switch> {
    let of_plot = |plot| {
        let (name, effects) = match plot {
            Plot::Maintenance => ("maintenance", counts.files_changed),
            Plot::Death => ("death", counts.nodes_switched_off),
            Plot::ColdStart => ("cold_start", counts.cold_starts),
            Plot::Zones => ("zones", counts.second_zones_lost),
            Plot::NewDisk => ("new_disk", counts.new_disks),
            Plot::Hosts => ("hosts", counts.addresses_changed.min(counts.calls_of_copies_refused)),
        };
        Switch::new(name, users.is_some_and(|users| users.plot == plot), effects)
    };
    let has = |is_step: fn(&OperatorStep) -> bool| users.is_some_and(|users| users.steps.iter().any(is_step));
    let removes = has(|step| matches!(step, OperatorStep::Ask(Change::RemoveByForce(_))));
    let options = [
        Switch::new(
            "late_joins",
            users.is_some_and(|users| users.early < users.files.len()),
            counts.late_joins,
        ),
        Switch::new("drain", has(|step| matches!(step, OperatorStep::Drain(..))), counts.drains),
        Switch::new(
            "tiered_topic",
            has(|step| matches!(step, OperatorStep::CreateTiered)),
            counts.tiered_topics,
        ),
        Switch::new("forced_removal", removes, counts.forced_removals),
    ];
    Plot::WEIGHTS
        .into_iter()
        .map(|(plot, _)| of_plot(plot))
        .chain([of_plot(Plot::Hosts)])
        .chain(options)
        .collect()
}
