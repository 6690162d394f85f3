//! The known traps of tiered storage, each set up by hand on three modelled nodes. Random runs are in `highwater-sim`.

mod bucket;
mod checker;
mod cluster;
mod driver;
mod executor;
mod losses;
mod released;
mod replays;
mod rivals;
mod world;

use highwater_metadata::command::Command;
use highwater_metadata::tiers::{Change, History, Part};
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::tier::TierJob;

use self::cluster::NODES;
use self::driver::{Driver, SECOND, read};
use crate::format::TOPICS;
use crate::{REQUEST_TIME_MAX, World as _};

const BYTES: (&str, &str) = ("retention.bytes", "20000");

impl Driver {
    fn history(&self, partition: PartitionId) -> History {
        self.sim
            .cluster()
            .image
            .history(partition)
            .map(|(_, history)| History::clone(history))
            .unwrap_or_default()
    }

    fn problem(&self) -> String {
        self.tiers[&NODES[0]].status().problem.unwrap_or_default()
    }
}

/// Returns a cluster with one partition that has had records for so many seconds.
fn loaded(settings: &[(&str, &str)], seconds: u32) -> (Driver, PartitionId) {
    let mut driver = Driver::new(1);
    let partition = driver.create("t", 1, settings);
    driver.run(seconds * SECOND, 100);
    (driver, partition)
}

#[test]
fn uploads_that_fail_count_for_no_retention_and_say_when_the_disk_is_full() {
    let (mut driver, partition) = loaded(&[BYTES], 20);
    driver.sim.cluster().refuses = Some(TOPICS);
    driver.run(5 * SECOND, 100);
    let before = driver.history(partition);
    driver.run(60 * SECOND, 100);
    assert!(before.start > Offset::ZERO && before == driver.history(partition));
    for status in [driver.tiers[&NODES[0]].status(), driver.tiers[&NODES[1]].status()] {
        let expected = (1 << 20) * 65 / status.backlog_bytes;
        assert!(
            (expected * 3 / 4..expected * 5 / 4).contains(&status.full_in_seconds.unwrap()),
            "{status:?}"
        );
    }
    assert_eq!(driver.problem(), "uploads fail: it is full");
    driver.finish();
}

#[test]
fn new_leaders_and_spans_of_several_epochs_count_each_byte_once() {
    let (mut driver, partition) = loaded(&[BYTES], 10);
    for node in NODES.repeat(3) {
        driver.sim.cluster().is_bucket_away = node != NODES[0];
        driver.kill(node);
        driver.run(SECOND, 100);
        driver.start(node);
        driver.run(SECOND, 100);
    }
    driver.finish();
    let history = driver.history(partition);
    assert!(history.spans.iter().any(|span| span.epochs.0 < span.epochs.1));
    assert!((20_000..20_000 + history.spans[0].bytes).contains(&history.bytes()));
}

#[test]
fn a_deposed_leader_leaves_no_orphan_and_its_successor_goes_on_where_the_history_ends() {
    for ms in (0..300).step_by(7) {
        let (mut driver, _) = loaded(&[], 4);
        driver.sim.executor.run(SECOND / 1000 * ms);
        driver.cut_off(NODES[0], true);
        driver.run(4 * SECOND, 100);
        driver.finish();
    }
}

/// Returns a cluster whose first node has begun an upload that takes four times [`REQUEST_TIME_MAX`].
fn uploading_slowly() -> (Driver, PartitionId) {
    let (mut driver, partition) = loaded(&[], 4);
    driver.sim.cluster().slow_upload = Some(4 * REQUEST_TIME_MAX);
    driver.run(20 * SECOND, 100);
    (driver, partition)
}

#[test]
fn a_slow_link_gets_all_the_time_that_it_needs_for_one_object_after_the_other() {
    let (driver, partition) = uploading_slowly();
    let before = driver.history(partition).end();
    driver.sim.executor.run(4 * REQUEST_TIME_MAX);
    assert!(driver.history(partition).end() > before);
    assert_eq!((driver.sim.cluster().image.tiers.intents.len(), driver.problem()), (1, String::new()));
}

#[test]
fn a_slow_upload_that_is_aborted_does_not_arrive_after_its_last_deletion() {
    for is_back_soon in [false, true] {
        let (mut driver, _) = uploading_slowly();
        driver.sim.cluster().slow_upload = None;
        driver.cut_off(NODES[0], true);
        driver.run(10 * SECOND, 0);
        driver.cut_off(NODES[0], !is_back_soon);
        driver.sim.executor.run(4 * REQUEST_TIME_MAX);
        driver.finish();
    }
}

#[test]
fn the_records_of_an_aborted_upload_are_not_skipped_when_the_history_has_become_empty() {
    for aborted in 0..2 {
        let (mut driver, partition) = loaded(&[], 4);
        driver.sim.cluster().is_bucket_away = true;
        driver.run(20 * SECOND, 100);
        driver.sim.cluster().is_bucket_away = false;
        let before = driver.history(partition).end();
        let uploads = (0..60_000).find_map(|_| {
            driver.sim.executor.run(SECOND / 1000);
            let history = Some(driver.history(partition)).filter(|history| history.end() > before)?;
            let (cluster, last) = (driver.sim.cluster(), history.spans.last()?.extent.object);
            let uploads =
                Vec::from_iter(cluster.image.tiers.intents.range(last..).map(|(object, _)| *object));
            (uploads.len() > 1).then_some(uploads)
        });
        // By then the leader has seen them begin, and is writing the objects.
        driver.sim.executor.run(SECOND / 100);

        let (end, mut cluster) = (driver.history(partition).end(), driver.sim.cluster());
        let (key, folder) = (cluster.key(partition).unwrap(), cluster.image.history(partition).unwrap().0);
        let starts = vec![(partition.index, end)];
        cluster.deleted.insert(key, end);
        cluster.apply(Command::Tier(Change::Abandon(uploads.unwrap()[aborted])));
        cluster.apply(Command::Tier(Change::Trim {
            topic: partition.topic,
            folder,
            controller: None,
            starts,
        }));
        drop(cluster);

        driver.finish();
        assert_eq!(driver.history(partition).spans[0].base, end);
    }
}

#[test]
fn an_unclean_leader_with_a_longer_log_of_its_own_gives_way_to_the_history() {
    let (mut driver, partition) = loaded(&[("unclean.leader.election.enable", "true")], 4);
    driver.cut_off(NODES[0], true);
    driver.run(5 * SECOND, 100);
    NODES[1..].iter().for_each(|node| driver.kill(*node));
    driver.run(10 * SECOND, 100);
    let before = driver.history(partition);
    let own = driver.sim.cluster().nodes[&NODES[0]].logs[&partition].clone();
    assert!(own.committed < before.end() && before.end() < own.end());
    driver.cut_off(NODES[0], false);
    driver.run(5 * SECOND, 100);
    assert!(driver.history(partition).end() > before.end());
    driver.finish();
}

#[test]
fn a_span_counts_once_and_only_from_the_leader() {
    let (mut driver, partition) = loaded(&[], 5);
    driver.run(3 * SECOND, 0);
    let (before, mut cluster) = (driver.history(partition), driver.sim.cluster());
    let (folder, last) = (cluster.image.history(partition).unwrap().0, *before.spans.last().unwrap());
    let next = highwater_metadata::tiers::Span { base: last.end, end: last.end.plus(1), ..last };
    for (node, span) in [(NODES[0], last), (NODES[1], next)] {
        let intent = highwater_metadata::tiers::Intent { node, nonce: 0, topic: partition.topic, folder };
        let (object, part) =
            (cluster.image.tiers.object_next, Part { index: partition.index, epoch: last.epochs.1, span });
        cluster.apply(Command::Tier(Change::Begin(intent)));
        cluster.apply(Command::Tier(Change::Commit(object, vec![part])));
    }
    cluster.apply(Command::Tier(Change::Commit(last.extent.object, Vec::new())));
    drop(cluster);
    assert_eq!(driver.history(partition), before);
    driver.finish();
}

#[test]
fn uploads_go_on_after_retention_or_a_deletion_has_emptied_the_history() {
    let (mut driver, partition) = loaded(&[("retention.ms", "5000")], 5);
    driver.run(10 * SECOND, 0);
    assert_eq!(driver.history(partition).spans, []);
    driver.sim.cluster().is_bucket_away = true;
    driver.run(2 * SECOND, 100);
    let before = Offset(driver.sim.cluster().nodes[&NODES[0]].logs[&partition].committed.0 - 1);
    driver.ask(NODES[0], partition, TierJob::Delete { before });
    driver.run(SECOND, 100);
    driver.heal();
    driver.run(3 * SECOND, 100);
    assert!(driver.history(partition).start >= before && !driver.history(partition).spans.is_empty());
    driver.finish();
}

#[test]
fn a_restore_has_the_objects_that_no_manifest_names_and_the_offsets_of_groups() {
    let (mut driver, partition) = loaded(&[BYTES], 15);
    driver.sim.cluster().refuses = Some("manifest");
    driver
        .sim
        .cluster()
        .offsets
        .insert("g".into(), [(("t".into(), 0), 1 << 40), (("gone".into(), 0), 1)].into());
    driver.run(30 * SECOND, 100);
    let (end, saved) = (driver.history(partition).end(), driver.sim.cluster().manifests().next().unwrap());
    assert!(saved.tiered(partition).unwrap().end < driver.history(partition).start);
    let plan = driver.restore();
    assert!(Vec::from_iter(plan.offsets["g"].values()).eq(&[&end.0]));
    let beyond = format!("t/0, offsets {end} to {}: a group had read them", (1_u64 << 40) - 1);
    assert!(plan.missing.iter().any(|what| what.starts_with(&beyond)), "{:?}", plan.missing);
    driver.run(5 * SECOND, 100);
    driver.finish();
}

#[test]
fn a_restore_names_what_is_missing_and_a_second_cluster_writes_nothing() {
    let (mut driver, partition) = loaded(&[], 5);
    driver.run(3 * SECOND, 0);
    let (lost, folder) =
        (driver.history(partition).spans[1], driver.sim.cluster().image.history(partition).unwrap().0);
    driver.sim.cluster().bucket.remove(&crate::format::object_name(folder, lost.extent.object));
    driver.ask(NODES[0], partition, read(lost.base, 1));
    driver.sim.executor.run(SECOND / 10);
    assert!(
        driver
            .problem()
            .starts_with(&format!("t/0 cannot be read at offset {}: the bucket has no", lost.base))
    );
    driver.found("second");
    let before = driver.sim.cluster().bucket.objects.clone();
    let plan = driver.block_on(async |tier| tier.plan_restore().await).unwrap();
    assert!(plan.may_live && plan.missing.len() == 1);
    assert!(plan.missing[0].starts_with(&format!("t/0, offsets {} to {}", lost.base, lost.end.0 - 1)));
    driver.create("other", 1, &[]);
    driver.run(10 * SECOND, 100);
    assert!(driver.problem().starts_with("the prefix belongs to cluster \"first\""));
    assert!(driver.sim.cluster().bucket.objects == before);
}

#[test]
fn a_long_history_keeps_the_metadata_small_and_is_read_with_few_requests() {
    let mut driver = Driver::with(1, SECOND, 64);
    let partition = driver.create("t", 1, &[]);
    driver.sim.cluster().has_transactions = true;
    driver.run(200 * SECOND, 100);
    driver.run(20 * SECOND, 0);
    let history = driver.history(partition);
    assert!(history.spans.iter().any(|span| span.level == 2) && history.spans.len() < 64);
    driver.sim.executor.run(SECOND / 20);
    let before = driver.sim.cluster().requests;
    driver.ask(NODES[1], partition, read(Offset(history.end().0 / 3), 1));
    driver.sim.executor.run(SECOND / 5);
    assert!(
        driver.answers.get() == 1 && driver.sim.cluster().requests - before < 24,
        "indexes beyond the read-ahead are read"
    );
    driver.ask(NODES[0], partition, TierJob::Delete { before: Offset(history.end().0 - 9) });
    driver.finish();
    assert!(driver.history(partition).spans.len() < 10);
}

#[test]
fn a_restore_reads_pages_side_by_side_and_outlasts_a_short_outage() {
    let mut old = Driver::with(1, SECOND, 64);
    old.create("t", 1, &[]);
    old.run(200 * SECOND, 100);
    old.run(20 * SECOND, 0);
    old.successor("second").block_on(async |tier| {
        let began = tier.world.now();
        let whole = tier.plan_restore().await.unwrap();
        // A request takes 12 ms.
        let one_by_one = SECOND / 1000 * 12 * tier.status().restore_lookups as u32;
        assert!(tier.world.now() < began + one_by_one, "{one_by_one:?}");
        tier.cache.take();
        let outage = async {
            while tier.status().restore_lookups < 2 {
                tier.world.sleep(SECOND / 1000).await;
            }
            tier.world.0.cluster().is_bucket_away = true;
            tier.world.sleep(2 * SECOND).await;
            tier.world.0.cluster().is_bucket_away = false;
        };
        let plan = futures_util::future::join(tier.plan_restore(), outage).await.0.unwrap();
        assert!(plan.missing.is_empty() && plan.topics[0].offsets == whole.topics[0].offsets);
    });
}

#[test]
fn many_quiet_partitions_and_topics_make_few_requests() {
    for (topics, partitions) in [(1, 600), (600, 1)] {
        let mut driver = Driver::with(1, 20 * SECOND, 16 << 20);
        driver.run(3 * SECOND, 0);
        driver.sim.cluster().requests = 0;
        (0..topics).for_each(|number| _ = driver.create(&format!("t{number}"), partitions, &[]));
        driver.run(45 * SECOND, 2);
        let cluster = driver.sim.cluster();
        assert!(cluster.requests < 45 * 3 && cluster.bucket.names(TOPICS).len() > 3, "{}", cluster.requests);
    }
}
