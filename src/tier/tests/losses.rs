//! Scenarios in which the bucket loses objects.

use std::ops::Range;

use bytes::Bytes;
use highwater_metadata::tiers::{Extent, Span};
use highwater_shards::batch::parse_header;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Answer, PartitionError};

use super::bucket::Bucket;
use super::cluster::{Cluster, NODES};
use super::driver::{Driver, SECOND, read};
use super::loaded;
use crate::format::{ObjectFooter, ObjectWriter, TOPICS, checksum, object_name};
use crate::{Consent, Findings, Scope};

pub const ANYHOW: Consent = Consent { force: true, accept_loss: true, read_only: false };

impl Driver {
    pub fn verify(&mut self, accept_loss: bool) -> Findings {
        self.block_on(async move |tier| {
            let mut all = Findings::default();
            loop {
                all.append(
                    tier.verify(&Scope { accept_loss, from: all.next.clone(), ..Scope::default() })
                        .await
                        .unwrap(),
                );
                if all.next.is_none() {
                    return all;
                }
            }
        })
    }

    /// Reads a history as a consumer does. Returns the first offsets of the batches that it does not get, and the holes
    /// that it is told of.
    pub fn replay(&mut self, partition: PartitionId) -> (Vec<Offset>, Vec<Range<Offset>>) {
        let (sim, history) = (self.sim.clone(), self.history(partition));
        self.block_on(async move |tier| {
            let key = sim.cluster().key(partition).unwrap();
            let (mut left, mut holes, mut at) =
                (sim.cluster().truth[&key].clone(), Vec::new(), history.start);
            for _ in 0..10_000 {
                if at >= history.end() {
                    return (left.iter().map(|batch| batch.base).collect(), holes);
                }
                let answer = tier.clone().answer(partition, read(at, 1 << 20)).await;
                sim.cluster().check_answer(partition, history.start, &read(at, 1 << 20), &answer);
                let Answer::Read(answer) = answer else { unreachable!() };
                match answer.map_err(|refusal| refusal.error) {
                    Ok(out) => {
                        left.retain(|batch| !out.records.contains(&batch.bytes));
                        let last = parse_header(out.records.last().unwrap()).unwrap();
                        at = last.base().unwrap().plus(last.offsets());
                    }
                    Err(PartitionError::Damaged { from, to }) => {
                        at = to.unwrap();
                        holes.push(from..at);
                    }
                    Err(_) => sim.executor.sleep(SECOND / 10).await,
                }
            }
            panic!("a reader hangs at {at}");
        })
    }

    /// Returns a new cluster with a copy of this one's bucket.
    pub fn successor(&self, id: &str) -> Self {
        let (mut successor, own) =
            (Self::with(2, self.settings.interval, self.settings.object_bytes), self.sim.cluster());
        successor.sim.executor.now.set(self.sim.executor.now.get());
        successor.found(id);
        let mut cluster = successor.sim.cluster();
        (cluster.bucket, cluster.truth) = (own.bucket.clone(), own.truth.clone());
        drop(cluster);
        successor
    }
}

/// Returns a cluster with two partitions whose histories have pages, and with a group.
fn filled(keeps_logs: bool) -> (Driver, Vec<PartitionId>) {
    let mut driver = Driver::new(1);
    driver.create("t", 2, &[]);
    let mut cluster = driver.sim.cluster();
    (cluster.has_transactions, cluster.keeps_logs) = (true, keeps_logs);
    cluster.offsets.insert("g".into(), [(("t".into(), 0), 2)].into());
    let partitions = Cluster::partitions(&cluster.image);
    drop(cluster);
    while partitions.iter().any(|of| driver.history(*of).spans.iter().all(|span| span.level == 0)) {
        driver.run(SECOND, 60);
    }
    driver.run(15 * SECOND, 0);
    (driver, partitions)
}

/// Whether an object held the record at an offset.
fn held(bucket: &Bucket, name: &str, partition: PartitionId, offset: Offset) -> bool {
    let parts = ObjectFooter::parse(&bucket.written[name]).unwrap_or_default().parts;
    parts.iter().any(|of| {
        of.index == partition.index && of.span.level == 0 && (of.span.base..of.span.end).contains(&offset)
    })
}

const HARMS: [fn(&mut Bucket, &str); 4] = [
    Bucket::remove,
    |bucket, name| bucket.damage(name, |bytes| bytes[17] ^= 1),
    |bucket, name| bucket.damage(name, |bytes| bytes.truncate(bytes.len() / 2)),
    |bucket, name| bucket.damage(name, |bytes| bytes.fill(0xff)),
];

#[test]
fn a_restore_commits_no_offset_for_a_partition_that_does_not_come_back() {
    let (mut old, _) = filled(false);
    old.sim.cluster().offsets.insert("g".into(), [(("t".into(), 0), 2), (("t".into(), 2), 0)].into());
    old.run(15 * SECOND, 0);
    let plan = old.successor("second").restore_with(ANYHOW).unwrap();
    assert_eq!(Vec::from_iter(plan.offsets["g"].keys().map(|(_, index)| *index)), [0]);
}

#[test]
fn a_footer_with_an_impossible_span_is_damaged() {
    let (old, _) = filled(false);
    let sound =
        old.sim.cluster().bucket.written.values().find_map(|bytes| ObjectFooter::parse(bytes)).unwrap().parts
            [0];
    let is_read = |change: fn(&mut Span)| {
        let mut writer = ObjectWriter::new(0, 100);
        writer.parts.push(sound);
        change(&mut writer.parts[0].span);
        ObjectFooter::parse(&writer.finish(None).0).is_some()
    };
    assert!(is_read(|_| {}));
    assert!(!is_read(|span| span.end.0 = 1 << 63));
    assert!(!is_read(|span| span.epochs.0.0 = 1 << 31));
    assert!(!is_read(|span| span.extent.at = u64::MAX));
    assert!(!is_read(|span| span.extent.len = 0));
}

#[test]
fn whichever_object_is_lost_a_restore_brings_back_all_other_records() {
    let (old, _) = filled(false);
    for has_manifests in [true, false] {
        let names = old.sim.cluster().bucket.names("");
        let truth = old.sim.cluster().truth.clone();
        for (name, harm) in names.iter().flat_map(|name| HARMS.map(|harm| (name, harm))) {
            let mut successor = old.successor("second");
            harm(&mut successor.sim.cluster().bucket, name);
            successor
                .sim
                .cluster()
                .bucket
                .objects
                .retain(|name, _| has_manifests || name.starts_with(TOPICS));
            let plan = successor.restore_with(ANYHOW).unwrap();
            assert!(!has_manifests || (plan.offsets.len() == 1 && plan.manifest.is_some()), "{name}");
            successor.sim.cluster().truth = truth.clone();
            let partitions = Cluster::partitions(&successor.sim.cluster().image);
            assert_eq!(partitions.len(), 2);
            for partition in partitions {
                let (lost, _) = successor.replay(partition);
                assert!(
                    lost.iter().all(|at| held(&successor.sim.cluster().bucket, name, partition, *at)),
                    "{name} takes {lost:?} along"
                );
            }
        }
    }
}

#[test]
fn whichever_object_is_lost_it_is_uploaded_again_while_a_replica_has_its_records() {
    for harm in HARMS {
        let (mut driver, partitions) = filled(true);
        let names = driver.sim.cluster().bucket.names(TOPICS);
        for name in names {
            harm(&mut driver.sim.cluster().bucket, &name);
            assert_eq!(driver.verify(false).holes, [], "{name}");
        }
        let mut successor = driver.successor("second");
        successor.restore_with(Consent { accept_loss: false, ..ANYHOW }).unwrap();
        let restored = Cluster::partitions(&successor.sim.cluster().image);
        for (own, restored) in partitions.into_iter().zip(restored) {
            assert_eq!(
                [driver.replay(own), successor.replay(restored)],
                [(vec![], vec![]), (vec![], vec![])]
            );
        }
    }
}

#[test]
fn the_scrub_repairs_without_a_reader_and_patches_expire_with_their_records() {
    let (mut driver, partitions) = filled(true);
    let names = driver.sim.cluster().bucket.names(TOPICS);
    HARMS[0](&mut driver.sim.cluster().bucket, &names[1]);
    HARMS[1](&mut driver.sim.cluster().bucket, &names[5]);
    let (folder, page) =
        driver.sim.cluster().image.history(partitions[0]).map(|(folder, of)| (folder, of.spans[16])).unwrap();
    driver.sim.cluster().bucket.remove(&crate::format::object_name(folder, page.extent.object));
    driver.run(100 * SECOND, 0);
    let after = driver.verify(false);
    assert!(
        driver.tiers[&NODES[0]].status().repairs >= 3 && after.repaired.is_empty() && after.notes.is_empty(),
        "{after:?}"
    );
    for partition in partitions {
        let before = driver.history(partition).end();
        driver.ask(NODES[0], partition, highwater_shards::mail::tier::TierJob::Delete { before });
    }
    driver.finish();
    assert_eq!(driver.sim.cluster().bucket.names(TOPICS), [""; 0]);
}

#[test]
fn a_hole_is_an_error_for_its_own_range_until_it_is_given_up_or_put_back() {
    let (mut driver, partition) = loaded(&[], 8);
    driver.run(3 * SECOND, 0);
    let (span, before) = (driver.history(partition).spans[2], driver.sim.cluster().bucket.clone());
    let name = &before.names(TOPICS)[2];
    driver.sim.cluster().bucket.remove(name);
    let (lost, holes) = driver.replay(partition);
    assert!(holes.len() == 1 && holes[0] == (span.base..span.end), "{holes:?}");
    assert!(driver.problem().contains(&format!("bucket accept-loss t:0 --offset {}", span.base)));
    driver.kill(NODES[2]);
    assert_eq!(driver.verify(true).given_up, [], "the replica that is down may have them");
    driver.start(NODES[2]);
    assert_eq!(driver.verify(true).given_up.len(), 1);
    assert_eq!((driver.replay(partition), driver.problem()), ((lost, vec![]), String::new()));
    driver.sim.cluster().bucket.objects.insert(name.clone(), before.objects[name].clone());
    driver.run(SECOND, 0);
    assert_eq!(driver.replay(partition), (vec![], vec![]));
}

#[test]
fn a_gap_after_the_manifest_must_be_accepted_and_all_behind_it_stays() {
    for lost in [0, 2] {
        let (mut old, _) = loaded(&[], 0);
        old.run(3 * SECOND, 0);
        old.sim.cluster().refuses = Some("manifest");
        old.run(8 * SECOND, 100);
        old.run(3 * SECOND, 0);
        let (mut successor, mut names) = (old.successor("second"), old.sim.cluster().bucket.names(TOPICS));
        let name = names.remove(lost);
        successor.sim.cluster().bucket.remove(&name);
        successor.sim.cluster().bucket.protected.extend(names);
        assert!(
            successor
                .restore_with(Consent { accept_loss: false, ..ANYHOW })
                .err()
                .unwrap()
                .to_string()
                .contains("gaps")
        );
        assert_eq!(successor.restore_with(ANYHOW).unwrap().missing.len(), 1);
        successor.run(30 * SECOND, 0);
        let partition = Cluster::partitions(&successor.sim.cluster().image)[0];
        let (lost, holes) = successor.replay(partition);
        assert!(
            holes.is_empty()
                && lost.iter().all(|at| held(&successor.sim.cluster().bucket, &name, partition, *at))
        );
    }
}

#[test]
fn lost_claims_and_manifests_are_made_anew() {
    let (mut driver, _) = loaded(&[], 5);
    for part in ["owners/0.", "owners/", "first"] {
        let names = driver.sim.cluster().bucket.names(part);
        names.iter().for_each(|name| driver.sim.cluster().bucket.remove(name));
        let mut stranger = driver.successor("second");
        stranger.run(5 * SECOND, 0);
        assert_eq!(stranger.sim.cluster().bucket.names("second"), [""; 0]);
        assert!(stranger.restore_with(Consent { force: false, ..ANYHOW }).is_err());
        driver.run(5 * SECOND, 100);
        assert_eq!(driver.sim.cluster().bucket.names("owners/0."), ["owners/0.first"]);
    }
    driver.finish();
}

#[test]
fn a_node_without_groups_keeps_their_offsets_until_they_are_deleted() {
    let (mut driver, _) = filled(false);
    let groups = |driver: &Driver| driver.successor("second").restore_with(ANYHOW).unwrap().offsets.len();
    driver.cut_off(NODES[0], true);
    NODES[1..].iter().for_each(|node| driver.kill(*node));
    driver.run(40 * SECOND, 0);
    assert_eq!(groups(&driver), 1);
    driver.heal();
    driver.sim.cluster().offsets.clear();
    driver.run(20 * SECOND, 0);
    assert_eq!(groups(&driver), 0);
}

#[test]
fn the_failed_downloads_of_lost_objects_keep_no_other_waiting() {
    let mut driver = Driver::new(1);
    let sim = driver.sim.clone();
    driver.block_on(async move |tier| {
        let whole = Bytes::from(vec![7; 100 << 10]);
        sim.cluster().bucket.objects.insert("sound".into(), (whole.clone(), 0));
        let extents = [Extent { len: whole.len() as u32, crc: checksum(&whole), ..Extent::default() }];
        for lost in ["lost", "also lost", "lost"] {
            assert!(tier.load(&lost.into(), &extents).await.is_err());
        }
        let began = sim.executor.now.get();
        assert_eq!(tier.load(&"sound".into(), &extents).await.ok(), Some(whole));
        assert!(sim.executor.now.get().since(began) < SECOND / 10);
    });
}

#[test]
fn damaged_batches_of_a_replica_repair_nothing() {
    let spoilers: [fn(&mut Vec<Bytes>); 3] = [
        |all| all[0] = [&all[0][..all[0].len() - 1], b"x"].concat().into(),
        |all| all[0].truncate(10),
        |all| all.insert(0, all[0].clone()),
    ];
    let (mut driver, partitions) = filled(true);
    let folder = driver.sim.cluster().image.history(partitions[0]).unwrap().0;
    let history = driver.history(partitions[0]);
    let name = object_name(folder, history.spans.last().unwrap().extent.object);
    driver.sim.cluster().bucket.objects.remove(&name).unwrap();
    for spoil in spoilers {
        driver.sim.cluster().spoils_fetches = Some(spoil);
        let findings = driver.verify(true);
        assert!(findings.repaired.is_empty());
        assert!(findings.holes[0].cause.contains("damaged batches"));
    }
    driver.sim.cluster().spoils_fetches = None;
    assert!(driver.verify(false).holes.is_empty());
    assert_eq!(driver.replay(partitions[0]), (vec![], vec![]));
}
