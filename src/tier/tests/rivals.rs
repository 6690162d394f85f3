//! Scenarios in which two clusters, or two incarnations of one, meet in a bucket.

use highwater_metadata::command::Command;

use super::cluster::NODES;
use super::driver::{Driver, SECOND};
use super::losses::ANYHOW;
use super::{BYTES, loaded};
use crate::{Consent, REQUEST_TIME_MAX};

const READ_ONLY: Consent = Consent { force: false, accept_loss: true, read_only: true };

/// Runs two clusters in turns on the bucket of `holder`. `other` must not delete what that one needs.
fn together(holder: &mut Driver, other: &mut Driver, seconds: u32) {
    for _ in 0..seconds {
        let needed = {
            let own = holder.sim.cluster();
            own.needed(&own.image)
        };
        std::mem::swap(&mut holder.sim.cluster().bucket, &mut other.sim.cluster().bucket);
        let mut cluster = other.sim.cluster();
        // Objects may vanish under a cluster that does not own them.
        (cluster.bucket.protected, cluster.is_guest) = (needed, true);
        drop(cluster);
        other.run(SECOND, 50);
        other.sim.cluster().bucket.protected.clear();
        std::mem::swap(&mut holder.sim.cluster().bucket, &mut other.sim.cluster().bucket);
        holder.run(SECOND, 50);
    }
}

fn busy(seed: u64) -> Driver {
    let mut driver = Driver::new(seed);
    driver.create("all", 2, &[]);
    driver.create("sized", 1, &[BYTES]);
    driver.run(3 * SECOND, 100);
    driver.sim.cluster().has_faults = true;
    driver.run(25 * SECOND, 100);
    driver
}

fn delete_topics(driver: &Driver) {
    let all = driver.sim.cluster().image.topics().map(|topic| topic.id).collect();
    driver.sim.cluster().apply(Command::DeleteTopics(all));
}

#[test]
fn a_read_only_restore_beside_a_running_cluster_writes_nothing() {
    for seed in 0..3 {
        let mut owner = busy(seed);
        let mut guest = owner.successor("second");
        assert!(
            guest
                .restore_with(Consent { force: false, ..ANYHOW })
                .err()
                .unwrap()
                .to_string()
                .contains("may still run")
        );
        guest.restore_with(READ_ONLY).unwrap();
        assert!(guest.sim.cluster().bucket.objects == owner.sim.cluster().bucket.objects);
        together(&mut owner, &mut guest, 10);
        assert!(guest.problem().contains("read-only"));
        delete_topics(&guest);
        together(&mut owner, &mut guest, 20);
        assert_eq!(owner.sim.cluster().bucket.names("second"), [""; 0]);
        owner.finish();
    }
}

#[test]
fn a_superseded_cluster_that_runs_on_harms_nothing_and_is_advised_no_restore() {
    for seed in 0..6 {
        let mut old = busy(seed);
        let mut successor = old.successor("second");
        successor.restore_with(ANYHOW).unwrap();
        successor.sim.cluster().has_faults = true;
        together(&mut successor, &mut old, 10);
        delete_topics(&old);
        old.heal();
        together(&mut successor, &mut old, 25);
        assert!(old.problem().contains("has taken this one's place") && !old.problem().contains("restore"));
        successor.heal();
        successor.run(10 * SECOND, 0);
        successor.read_all();
    }
}

#[test]
fn a_topic_that_was_deleted_after_a_first_attempt_is_safe_after_the_second() {
    let (old, _) = loaded(&[], 5);
    let mut successor = old.successor("second");
    successor.restore_with(READ_ONLY).unwrap();
    delete_topics(&successor);
    successor.restore_with(ANYHOW).unwrap();
    assert!(successor.sim.cluster().image.tiers.garbage.is_empty());
    successor.finish();
}

#[test]
fn a_topic_that_a_client_creates_during_a_restore_does_not_pass_for_the_restored_one() {
    let mut successor = loaded(&[], 5).0.successor("second");
    let plan = successor.block_on(async |tier| tier.plan_restore().await).unwrap();
    successor.create("t", 1, &[]);
    let refusal = successor.block_on(async move |tier| {
        tier.await_topics(&plan).await.unwrap();
        tier.take_over(&plan).await.unwrap_err()
    });
    assert!(refusal.to_string().contains("a topic 't' of its own"), "{refusal}");
    assert_eq!(successor.sim.cluster().bucket.names("second"), [""; 0]);
}

#[test]
fn a_deleted_topic_can_be_restored_within_the_delay() {
    let (mut old, partition) = loaded(&[], 12);
    old.run(3 * SECOND, 0);
    let (before_ms, end) = (old.sim.wall_ms(), old.history(partition).end());
    delete_topics(&old);
    old.run(7 * SECOND, 0);
    let plan =
        old.successor("second").block_on(async move |tier| tier.plan_restore_until(before_ms).await).unwrap();
    assert!(plan.missing.is_empty() && plan.topics[0].offsets == end.0);
}

#[test]
fn a_cluster_from_an_older_backup_writes_nothing_until_it_is_told_to_and_uses_no_name_again() {
    for seed in 0..6 {
        let mut driver = busy(seed);
        let backup = {
            let own = driver.sim.cluster();
            (own.image.clone(), own.nodes.clone(), own.truth.clone())
        };
        driver.sim.cluster().refuses = (seed % 2 == 0).then_some("manifest");
        driver.run(6 * SECOND, 100);
        NODES.into_iter().for_each(|node| driver.kill(node));
        driver.sim.executor.run(REQUEST_TIME_MAX);
        let mut own = driver.sim.cluster();
        let kept =
            crate::format::folder_name(own.image.tiers.shelves[&own.image.topic("all").unwrap().id].folder);
        own.bucket.protected =
            own.needed(&own.image).into_iter().filter(|name| name.starts_with(&kept)).collect();
        (own.image, own.nodes, own.truth) = backup;
        let before = own.bucket.objects.clone();
        drop(own);
        NODES.into_iter().for_each(|node| driver.start(node));
        driver.run(20 * SECOND, 50);
        driver.heal();
        driver.run(10 * SECOND, 50);
        assert!(
            driver.sim.cluster().bucket.objects == before,
            "a cluster that has gone back changes the bucket"
        );
        assert!(driver.problem().contains("the bucket is newer"));
        assert_eq!(driver.block_on(async |tier| tier.resume().await), Ok(true));
        driver.sim.cluster().bucket.inherited = before.into_keys().collect();
        driver.finish();
    }
}

#[test]
fn numbers_are_not_used_again_where_the_bucket_shows_no_trace_of_them() {
    let (mut driver, partition) = loaded(&[], 5);
    let backup = {
        let own = driver.sim.cluster();
        (own.image.clone(), own.nodes.clone(), own.truth.clone(), own.bucket.objects.clone())
    };
    driver.run(5 * SECOND, 100);
    NODES.into_iter().for_each(|node| driver.kill(node));
    let mut own = driver.sim.cluster();
    (own.image, own.nodes, own.truth, own.bucket.objects) = backup;
    drop(own);
    NODES.into_iter().for_each(|node| driver.start(node));
    driver.run(5 * SECOND, 100);
    // And an object that somebody else has put under the next name stays.
    let mut own = driver.sim.cluster();
    let name =
        crate::format::object_name(own.image.history(partition).unwrap().0, own.image.tiers.object_next);
    own.bucket.objects.insert(name.clone(), ("foreign".into(), 0));
    (own.bucket.protected, own.bucket.inherited) = ([name.clone()].into(), [name].into());
    drop(own);
    driver.run(5 * SECOND, 100);
    driver.finish();
}
