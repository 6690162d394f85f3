//! Draws the configuration of one run of a cluster from its seed.

use std::ops::Range;
use std::time::Duration;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{Durability, LogConfig};

pub use crate::config::Config;
use crate::config::{AppFeatures, DamageScope, Features, SimTopic};
use crate::disk::{DiskCaps, DiskConfig};
use crate::rng::Rng;
use crate::world::SimFault;

/// The lowest seed whose run has consumer groups. Runs with consumer groups take longer than the others.
pub const GROUPS_FROM: u64 = 1 << 32;
/// The seed's range selects the workload. Seeds from this value up test transactions instead of consumer groups.
pub const TRANSACTIONS_FROM: u64 = 1 << 33;
/// Seeds from this value up damage disks. Some have transactions.
pub const DAMAGE_FROM: u64 = 1 << 34;
/// Seeds from this value up delete and compact records while nodes are away. Some damage disks too.
pub const FORGETTING_FROM: u64 = 1 << 35;
/// Seeds from this value up commit by quorum, each with the workload of one of the ranges above.
pub const QUORUM_FROM: u64 = 1 << 36;
/// Seeds from this value up have 12 nodes of 64 shards.
pub const WIDE_FROM: u64 = 1 << 37;
/// Seeds from this value up aim faults at marks. They combine damage, compaction, transactions and commit by quorum.
pub const AIMED_FROM: u64 = 1 << 38;

/// Seeds from this value up draw all of the above, and each of [`AppFeatures`]; some are [users' clusters](super::users). The
/// ranges below it stay as they are, since tests and planted bugs name their seeds.
pub const SWARM_FROM: u64 = 1 << 39;
/// Seeds from this value up draw the same, and have programs that use the public handles.
pub const HANDLES_FROM: u64 = 1 << 46;
/// The seeds from this one on have a mirror, and some of them the other applications.
pub const MIRROR_FROM: u64 = 1 << 47;
/// The seeds from this one on have an administrator who changes the metadata, and few records.
pub const METADATA_FROM: u64 = 1 << 48;
/// The seeds from this one on have producers with librdkafka's ways, and many refusals that end.
pub const PRODUCERS_FROM: u64 = 1 << 49;
/// The seeds from this one on have [disks that fill](super::space).
pub const SPACE_FROM: u64 = 1 << 50;
/// The seeds from this one on replicate over [far and narrow links](crate::wan).
pub const FAR_FROM: u64 = 1 << 51;
/// The seeds from this one on have [tiny clusters](super::tiny).
pub const TINY_FROM: u64 = 1 << 52;

/// Generates the configuration of a cluster run from a random seed.
///
/// If `swarm` is set, a random subset of the features (kinds of faults and client behavior) is enabled.
/// Otherwise all cluster features are enabled.
pub fn of_seed(seed: u64, swarm: bool) -> Config {
    let all = Features::OF_CLUSTER;
    let features = if swarm { all.swarm(&mut Rng::new(seed, "cluster features", 0)) } else { all };
    if super::balancing::BALANCING_SEEDS.contains(&seed) {
        return super::balancing::of_seed(seed, features);
    }
    if super::users::is_users_seed(seed) {
        return with_drawn_disks(super::users::of_seed(seed, features));
    }
    if seed >= TINY_FROM {
        return super::tiny::of_seed(seed, features);
    }
    if seed >= FAR_FROM {
        return with_far_links(seed, features);
    }
    if seed >= SPACE_FROM {
        return super::space::of_seed(seed, features);
    }
    if seed >= PRODUCERS_FROM {
        return with_librdkafka(seed, features);
    }
    if seed >= METADATA_FROM {
        let plain = with((seed - METADATA_FROM) % GROUPS_FROM, Features { replicated: false, ..features });
        let shards = plain.shards.clone();
        return Config { seed, shards, administers: true, relieve_every: None, ..with_few_records(plain) };
    }
    let is_wide = (WIDE_FROM..AIMED_FROM).contains(&seed);
    let drawn = if is_wide { seed - WIDE_FROM } else { seed };
    let (mut config, mut r) = (with(drawn, features), Rng::new(seed, "handoffs", 0));
    let node = r.index(config.nodes);
    config.shards[node] = config.shards[node].max(2);
    config.handoff_every = Some(Duration::ZERO..Duration::from_millis(*r.pick(&[10, 100, 500])));
    if is_wide {
        (config.nodes, config.shards) = (12, vec![64; 12]);
        config.topics =
            vec![SimTopic { partitions: 1536, replicas: 3, isr_min: 2, durability: Durability::Fsync }];
        (config.duration, config.relieve_every) = (Duration::from_millis(500), None);
        config.file_bytes = 64 * 1024;
        config.batch_bytes_max = 16 * 1024;
    }
    if (SWARM_FROM..HANDLES_FROM).contains(&seed) { with_drawn_disks(config) } else { config }
}

fn with_drawn_disks(config: Config) -> Config {
    if Rng::new(config.seed, "has cloud volumes", 0).chance(150) {
        with_cloud_volumes(config)
    } else {
        config
    }
}

/// Gives the nodes disks with flushes of up to 10 ms, and with a cloud's usual caps or a fraction of them.
pub fn with_cloud_volumes(config: Config) -> Config {
    let mut r = Rng::new(config.seed, "cloud volumes", 0);
    let flush = Duration::from_millis(*r.pick(&[1, 2, 5, 10]));
    let caps = DiskCaps {
        writes_per_second: *r.pick(&[600, 3000]),
        bytes_per_second: *r.pick(&[25_000_000, 125_000_000]),
    };
    let disk = DiskConfig { sync: flush / 2..flush, prepare: flush..flush * 3, ..config.disk };
    Config { disk, disk_caps: Some(caps), ..config }
}

/// Returns the configuration of a cluster for a seed.
pub fn with(seed: u64, features: Features) -> Config {
    let mut r = Rng::new(seed, "cluster config", 0);
    let r = &mut r;
    let small = |r: &mut Rng, range: Range<u64>| u32::try_from(r.range(range)).expect("small");
    let (us, ms) = (Duration::from_micros, Duration::from_millis);
    let is_swarm = seed >= SWARM_FROM;
    let triggers = if is_swarm { r.chance(150) } else { seed >= AIMED_FROM };
    let quorum = if triggers || is_swarm { r.chance(400) } else { seed >= QUORUM_FROM };
    let workloads =
        [0, 0, 0, 0, 0, 0, GROUPS_FROM, TRANSACTIONS_FROM, DAMAGE_FROM, DAMAGE_FROM, FORGETTING_FROM];
    let workload = match (triggers, quorum || is_swarm) {
        (true, _) => *r.pick(&[DAMAGE_FROM, FORGETTING_FROM, FORGETTING_FROM, FORGETTING_FROM]),
        (false, true) => *r.pick(&workloads),
        (false, false) => seed,
    };
    let forgets = workload >= FORGETTING_FROM;
    let damages = workload >= DAMAGE_FROM && (!forgets || r.chance(if triggers { 650 } else { 400 }));
    let nodes = (*r.pick(&[2, 3, 3, 3, 3, 4, 5])).max(if damages || triggers || is_swarm { 3 } else { 2 });
    let shards = (0..nodes).map(|_| *r.pick(&[1, 1, 2, 3])).collect();
    // A topic with `Durability::Replicated` may lose records if as many nodes as its minimum ISR lose
    // unflushed records at the same time. So it needs a minimum of 2, and its run has fewer crashes at a time.
    let replicated = features.replicated && r.chance(300) && workload < DAMAGE_FROM;
    let topic = |r: &mut Rng| {
        let replicas = if r.chance(700) { nodes.min(3) } else { 1 + r.index(nodes.min(3)) };
        let isr_min = if replicas > 1 && r.chance(700) { 2 } else { 1 };
        let durable = !replicated || isr_min < 2 || r.flip();
        let durability = if durable { Durability::Fsync } else { Durability::Replicated };
        SimTopic { partitions: small(r, 1..6), replicas, isr_min, durability }
    };
    let speed = if r.chance(800) { 1 } else { 8 };
    let file_kib = if features.small_files { *r.pick(&[64, 128, 256]) } else { 1024 };
    let lasts = ms(r.range(120..1500));
    // About as long as a leadership lease: the control planes derive their timeouts from the session.
    let session = ms(r.range(60..300));
    let mut topics: Vec<SimTopic> = (0..r.range(1..3)).map(|_| topic(r)).collect();
    let transactions =
        if workload >= DAMAGE_FROM { forgets || r.chance(300) } else { workload >= TRANSACTIONS_FROM };
    if transactions {
        let (replicas, isr_min) = (nodes.min(3), small(r, 1..3));
        topics.extend([3, 2, 1].map(|partitions| SimTopic {
            partitions,
            replicas,
            isr_min,
            durability: Durability::Fsync,
        }));
    }
    let groups = (GROUPS_FROM..TRANSACTIONS_FROM).contains(&workload);
    if groups {
        let replicas = nodes.min(3);
        let isr_min = small(&mut Rng::new(seed, "groups", 0), 1..3);
        // Members of groups share the partitions of the first topic.
        topics[0].partitions = topics[0].partitions.max(3);
        topics.push(SimTopic { partitions: 2, replicas, isr_min, durability: Durability::Fsync });
    }
    let config = Config {
        seed,
        nodes,
        shards,
        topics,
        producers: small(r, 1..4),
        consumers: small(r, 1..3),
        batches: small(r, 20..120),
        producer_rests: ms(6),
        consumer_rests: ms(48),
        plain_producers: if features.plain_producers { 250 } else { 0 },
        fault_free_start: ms(1000),
        // Sessions of groups last for seconds.
        duration: ms(r.range(1200..7200)) + if groups { ms(15_000) } else { ms(0) },
        fault_every: ms(12)..ms(r.range(120..900)),
        fault_lasts: ms(6)..lasts,
        // Some nodes restart before the others have noticed that they were gone.
        down: [ms(1)..ms(8), ms(6)..lasts * 2, ms(6)..lasts * 2],
        relieve_every: (features.moves && r.chance(300)).then(|| ms(5)..ms(r.range(20..200))),
        handoff_every: None,
        storm: r.chance(150),
        disk: DiskConfig {
            write: us(20 * speed)..us(150 * speed),
            sync: us(80 * speed)..us(400 * speed),
            read: us(10 * speed)..us(100 * speed),
            prepare: us(300 * speed)..us(3000 * speed),
        },
        disk_caps: None,
        slow_factor: small(r, 3..20),
        mail: us(0)..us(r.range(1..100)),
        net: us(10)..us(r.range(30..1500)),
        streams: us(10)..us(if r.chance(400) { r.range(2000..25_000) } else { r.range(30..1500) }),
        wake: us(0)..us(r.range(2..60)),
        socket_bytes: *r.pick(&[1024, 8 * 1024, 64 * 1024]),
        silence: ms(60)..ms(r.range(120..1200)),
        session,
        view_lasts: ms(1)..ms(r.range(10..400)),
        // A leader may serve for up to a session after it was deposed,
        // because it does not know it yet. The lag limit must be longer.
        lag_max: session * 5 / 4 + ms(r.range(0..300)),
        groups,
        transactions,
        careless_aborts: is_swarm && Rng::new(seed, "careless aborts", 0).flip(),
        is_single_node: false,
        speaks_kafka: false,
        like_librdkafka: false,
        administers: false,
        file_bytes: file_kib * 1024,
        batch_bytes_max: u32::try_from(file_kib * 1024 / 4).expect("small"),
        flush_interval: ms(r.range(1..30)),
        value_max: *r.pick(&[16, 100, 1000, 6000]),
        batch_records_max: *r.pick(&[1, 3, 10]),
        features,
        apps: AppFeatures::default(),
        script: Vec::new(),
        crash_at: None,
        rot: false,
        damage: None,
        forgets,
        quorum,
        aimed_marks: 0,
        absences: false,
        allows_loss: false,
        may_exceed_budget: false,
        outdated: None,
        balancing: None,
        users: None,
        space: None,
        far_links: Vec::new(),
    };
    let config = if quorum { with_quorum(config, r) } else { config };
    let config = if (groups || transactions || is_swarm) && !r.chance(100) {
        with_few_records(config)
    } else {
        config
    };
    let config = if damages { with_damage(config, r) } else { config };
    let config = if quorum && !config.repairs() && !is_swarm { with_majorities(config) } else { config };
    let config = if forgets { with_deletions(config) } else { config };
    let config = if triggers { with_aims(config, r) } else { config };
    if is_swarm { with_apps(config, r) } else { config }
}

fn with_far_links(seed: u64, features: Features) -> Config {
    let (mut r, ms) = (Rng::new(seed, "far links", 0), Duration::from_millis);
    let near = with(*r.pick(&[0, DAMAGE_FROM, QUORUM_FROM]) + (seed - FAR_FROM) % GROUPS_FROM, features);
    Config {
        far_links: crate::wan::FarLink::draw_all(near.nodes, &mut r),
        socket_bytes: 64 * 1024,
        lag_max: near.lag_max + ms(*r.pick(&[1000, 3000])),
        fault_every: ms(200)..ms(3000),
        duration: near.duration + ms(5000),
        batches: near.batches.min(30),
        relieve_every: near.relieve_every.as_ref().map(|_| ms(200)..ms(2000)),
        ..near
    }
}

fn with_librdkafka(seed: u64, features: Features) -> Config {
    let features = Features { replicated: false, acks_leader: false, plain_producers: false, ..features };
    let (mut r, ms) = (Rng::new(seed, "librdkafka", 0), Duration::from_millis);
    let plain = with((seed - PRODUCERS_FROM) % GROUPS_FROM, features);
    Config {
        seed,
        speaks_kafka: true,
        like_librdkafka: true,
        producers: 3,
        // The final audit reads all that this scenario checks.
        consumers: 0,
        batches: 400,
        value_max: 16,
        handoff_every: r.flip().then(|| ms(0)..ms(100)),
        ..plain
    }
}

fn with_apps(mut config: Config, r: &mut Rng) -> Config {
    let mut apps = AppFeatures::default();
    while !(apps.services || apps.queues || apps.bucket) {
        apps = AppFeatures::ALL.swarm(r);
    }
    if config.seed >= HANDLES_FROM {
        apps.mirror = config.seed >= MIRROR_FROM;
        apps.handles = !apps.mirror || r.chance(50);
        if r.chance(650) {
            (apps.services, apps.queues, apps.bucket) = (false, false, false);
        }
    }
    // An absence needs all other nodes, and damage is within the budget only with three replicas.
    apps.membership &= !config.absences;
    apps.unclean &= apps.bucket && config.damage.is_none() && r.chance(400);
    // Applications get far only in a cluster that is left alone for a while.
    if r.chance(700) {
        config.fault_every = Duration::from_millis(200)..Duration::from_secs(3);
        (config.storm, config.relieve_every) = (false, None);
    }
    // With a long lease, a deposed leader outlasts its successor's first steps.
    let longer = Duration::from_millis(*r.pick(&[0, 200, 1000]));
    Config {
        apps,
        balancing: super::balancing::BalancingScenario::beside_apps(&config),
        session: config.session + longer,
        lag_max: config.lag_max + longer * 5 / 4,
        fault_free_start: config.fault_free_start + longer,
        duration: config.duration.max(Duration::from_secs(4)),
        ..config
    }
}

fn with_aims(mut config: Config, r: &mut Rng) -> Config {
    // Logs are compacted and repaired only in a cluster that is left alone for a while.
    if r.chance(750) {
        config.fault_every = Duration::from_millis(200)..Duration::from_secs(3);
        (config.storm, config.relieve_every) = (false, None);
    }
    let absences = config.forgets && r.chance(if config.damage.is_some() { 150 } else { 800 });
    Config { aimed_marks: *r.pick(&[60, 150, 400]), absences, ..config }
}

fn with_quorum(mut config: Config, r: &mut Rng) -> Config {
    let (nodes, topics) = (config.nodes, config.client_topics());
    for topic in config.topics[..topics].iter_mut().filter(|topic| topic.durability == Durability::Fsync) {
        if r.chance(300) {
            (topic.replicas, topic.isr_min) = (nodes, *r.pick(&[1, 2, 3]));
        }
    }
    // Replicas that lag stay in the ISR for longer than a stalled disk goes unnoticed.
    if r.chance(300) {
        config.lag_max += Duration::from_secs(1);
    }
    // Leaders change faster than records arrive, so that some commit only what their predecessors left.
    if config.features.moves && r.chance(300) {
        config.relieve_every = Some(Duration::from_millis(2)..Duration::from_millis(r.range(10..60)));
        config.producer_rests = Duration::from_millis(r.range(20..200));
    }
    config
}

/// Gives some runs five nodes and a topic on four or five of them. In most of those, the feature level rises under load.
fn with_majorities(mut config: Config) -> Config {
    let r = &mut Rng::new(config.seed, "majorities", 0);
    if !r.chance(350) {
        return config;
    }
    config.nodes = 5;
    config.shards.resize(5, 1);
    config.topics[0].replicas = *r.pick(&[4, 5, 5, 5]);
    if r.chance(700) {
        let node = r.index(5);
        config.outdated = Some(node);
        config.script.push((
            config.fault_free_start + r.between(Duration::ZERO, config.duration / 2),
            SimFault::Stop(node),
        ));
    }
    config
}

fn with_damage(mut config: Config, r: &mut Rng) -> Config {
    for topic in &mut config.topics {
        (topic.replicas, topic.isr_min) = (3, 2);
    }
    let damage =
        if r.chance(750) { DamageScope::OneNode(r.index(config.nodes)) } else { DamageScope::OneCopy };
    Config { damage: Some(damage), ..config }
}

fn with_deletions(mut config: Config) -> Config {
    // Records are deleted only once their producer has heard of them, which takes retries and `acks=all`.
    config.features.acks_leader = false;
    config.down[2].end = config.down[2].end.max(Duration::from_secs(4));
    Config {
        plain_producers: 0,
        producers: 2,
        batches: config.batches.max(40),
        producer_rests: Duration::from_millis(20),
        duration: config.duration + Duration::from_secs(6),
        ..config
    }
}

impl Config {
    /// Whether shards repair their logs. Their files are then so small that a run fills several.
    pub fn repairs(&self) -> bool {
        self.damage.is_some() || self.forgets || self.has_apps()
    }

    /// Returns the settings of a partition's log. In a run that forgets, the topic that transactions write to has two
    /// compacted partitions and one with a short retention.
    pub fn log(&self, id: PartitionId) -> LogConfig {
        if let Some(space) = &self.space {
            return space.log();
        }
        if !self.repairs() {
            return LogConfig::default();
        }
        let mut r = Rng::new(self.seed, "log", 0);
        let usual = LogConfig {
            segment_bytes: *r.pick(&[500, 5000, 100_000]),
            retention_ms: None,
            ..LogConfig::default()
        };
        if !self.forgets || id.topic.0 != self.client_topics() as u128 + 1 {
            return usual;
        }
        let short = LogConfig { segment_bytes: *r.pick(&[200, 600]), segment_ms: 1000, ..usual };
        if id.index.0 == 2 {
            return LogConfig { retention_bytes: Some(*r.pick(&[1, 1000])), ..short };
        }
        LogConfig {
            delete: false,
            compact: true,
            tombstone_ms: *r.pick(&[1, 300]),
            dirty_permille: 0,
            // A new replica then has a log that others have compacted, and it has not.
            compaction_lag_ms: if self.absences { *r.pick(&[0, 400]) } else { short.compaction_lag_ms },
            ..short
        }
    }
}

/// Reduces the ordinary produce and fetch traffic of a run that tests groups or transactions. The faults stay the same.
fn with_few_records(mut config: Config) -> Config {
    config.topics.drain(1..config.client_topics());
    config.shards[1..].fill(1);
    // Leases are renewed several times in a session.
    let session = config.session.max(Duration::from_millis(250));
    Config {
        producers: 1,
        consumers: 1,
        batches: 10,
        value_max: 16,
        producer_rests: Duration::from_millis(200),
        consumer_rests: Duration::from_secs(1),
        lag_max: config.lag_max + (session - config.session) * 5 / 4,
        session,
        ..config
    }
}
