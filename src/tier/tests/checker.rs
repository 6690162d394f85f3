//! The invariants of the simulation.

use std::collections::BTreeSet;

use highwater_metadata::image::Image;
use highwater_metadata::snapshot;
use highwater_metadata::tiers::{PAGE_SPANS, Span};
use highwater_metadata::topic_config::{TopicDefaults, whole_log};
use highwater_shards::batch::parse_header;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::tier::TierJob;
use highwater_shards::mail::{Answer, PartitionError};
use highwater_shards::transaction::ledger::CommittedFilter;

use super::cluster::{Batch, Cluster};
use crate::chain::is_gap;
use crate::format::{self, PAGE, cluster_folder, manifest_number, object_name};

impl Cluster {
    /// Returns the sound manifests of the cluster, newest first.
    pub fn manifests(&self) -> impl Iterator<Item = Image> {
        let mut names = self.bucket.names(&format!("{}/manifest-", self.image.cluster_id));
        names.sort_by_key(|name| manifest_number(name));
        names.into_iter().rev().filter_map(|name| snapshot::decode(&self.bucket.objects[&name].0).ok())
    }

    /// Returns the objects that the histories of `image` refer to, and checks that they exist.
    pub fn needed(&self, image: &Image) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for tiered_topic in image.tiers.shelves.values() {
            let mut spans: Vec<Span> =
                tiered_topic.histories.values().flat_map(|history| history.spans.clone()).collect();
            while let Some(span @ Span { extent, level, .. }) = spans.pop() {
                let name = object_name(tiered_topic.folder, extent.object);
                let may_lack = self.is_guest || is_gap(&span) || self.bucket.lost.contains(&name);
                assert!(may_lack || self.bucket.objects.contains_key(&name), "{name} is needed and missing");
                if level > 0 {
                    let page = &self.bucket.written[&name][extent.at as usize..][..extent.len as usize];
                    spans.extend(format::open::<Vec<Span>>(PAGE, &name, page).unwrap());
                }
                names.insert(name);
            }
        }
        names
    }

    /// Checks that histories only grow by committed records, and lose only what retention or a client gives up.
    pub fn check_change(&self, before: &Image) {
        for partition in self.image.histories_changed_since(before) {
            let (Some(key), Some((_, new))) = (self.key(partition), self.image.history(partition)) else {
                continue;
            };
            let (old, truth) = (
                before.history(partition).map(|(_, old)| old),
                self.truth.get(&key).map_or(&[][..], Vec::as_slice),
            );
            let deleted = self.deleted.get(&key).copied().unwrap_or_default();
            assert!(
                old.is_none_or(|old| old.start <= new.start && old.end() <= new.end()),
                "a history goes back"
            );
            let is_whole = |pair: &[Span]| {
                pair[0].end == pair[1].base || (pair[0].end < pair[1].base && pair[1].base <= new.start)
            };
            assert!(new.spans.windows(2).all(is_whole), "spans overlap or leave a gap");
            assert!(new.spans.len() <= 12 * PAGE_SPANS, "the metadata grows with each upload");
            if let Some(last) = new.spans.last().filter(|last| last.end > deleted) {
                let is_last = |batch: &Batch| (batch.end, batch.epoch) == (last.end, last.epochs.1);
                assert!(truth.iter().any(is_last), "a history has records that are not committed");
            }
            let log = whole_log(
                self.image.topic_by_id(partition.topic).unwrap(),
                &self.image,
                &TopicDefaults::default(),
            );
            let from = old.map_or(Offset::ZERO, |old| old.start).max(deleted);
            let mut gone =
                truth.iter().filter(|batch| batch.end > from && batch.base < new.start && from < new.start);
            let left: usize =
                truth.iter().filter(|batch| batch.base >= new.start).map(|batch| batch.bytes.len()).sum();
            let is_old = |batch: &Batch| log.retention_ms.is_some_and(|ms| batch.at_ms + ms <= self.wall_ms);
            let is_too_much = log.retention_bytes.is_some_and(|most| left as u64 >= most);
            assert!(is_too_much || gone.all(is_old), "records are lost from {from} to {}", new.start);
        }
    }

    /// Checks that each record is in the bucket or on the disk of every replica.
    pub fn check_logs(&self) {
        for (partition, log) in self.nodes.values().flat_map(|node| &node.logs) {
            let Some(tiered) = self.image.tiered(*partition) else { continue };
            assert!(log.start <= tiered.end, "a disk has dropped records that are not uploaded");
        }
    }

    /// Checks that the bucket holds what is needed and nothing else.
    pub fn check_tidy(&self) {
        let (tiers, needed, folder) =
            (&self.image.tiers, self.needed(&self.image), cluster_folder(&self.image.cluster_id));
        let is_own = |name: &&String| name.starts_with(&folder) || name.ends_with(&*self.image.cluster_id);
        // A patch is needed as long as its original is.
        let is_needed = |name: &String| {
            format::parse_name(name)
                .is_some_and(|(folder, object, _)| needed.contains(&object_name(folder, object)))
        };
        let left = Vec::from_iter(
            self.bucket
                .objects
                .keys()
                .filter(|name| !is_needed(name) && !is_own(name) && !self.bucket.inherited.contains(*name)),
        );
        assert!(left.is_empty(), "objects are left over: {left:?}");
        assert!(
            tiers.intents.is_empty() && tiers.garbage.is_empty(),
            "{:?} {:?}",
            tiers.intents,
            tiers.garbage
        );
        assert!((3..16).contains(&self.manifests().count()));
        assert!(self.bucket.names(&self.image.cluster_id).len() < 40, "generations pile up");
    }

    /// Checks the answer to a job that began when the history started at `start`. Returns whether it is no refusal.
    pub fn check_answer(
        &self,
        partition: PartitionId,
        start: Offset,
        job: &TierJob,
        answer: &Answer,
    ) -> bool {
        let Some(truth) = self.key(partition).and_then(|key| self.truth.get(&key)) else { return false };
        let tiered = self.image.tiered(partition).unwrap();
        match (job, answer) {
            (TierJob::Read { .. }, Answer::Read(Ok(out)))
                if parse_header(&out.records[0]).unwrap().records == 0 =>
            {
                assert!(self.has_gaps || !self.bucket.lost.is_empty(), "sound records are given up");
            }
            (TierJob::Search { .. } | TierJob::EpochEnd { .. }, _) if self.has_gaps => return false,
            (TierJob::Read { from, .. }, Answer::Read(Ok(out))) => {
                let (expected, mut filter) =
                    (truth.iter().filter(|batch| batch.end > *from), CommittedFilter::new(&out.aborted));
                assert!(!out.records.is_empty() && expected.clone().count() >= out.records.len());
                for (found, expected) in out.records.iter().zip(expected) {
                    assert_eq!(*found, expected.bytes, "a read at {from} returns other bytes");
                    let is_visible = !expected.is_marker && expected.aborted.is_none();
                    assert_eq!(
                        filter.delivers(&parse_header(found).unwrap()),
                        is_visible,
                        "a transaction at {}",
                        expected.base
                    );
                }
            }
            (TierJob::Read { from, .. }, Answer::Read(Err(refusal)))
                if refusal.error == PartitionError::OffsetOutOfRange =>
            {
                assert!(*from < tiered.start, "a record that exists is out of range");
            }
            (TierJob::Search { .. } | TierJob::EpochEnd { .. }, _) if start < tiered.start => return false,
            (TierJob::Search { at_ms, below, .. }, Answer::Located(Ok(found))) => {
                let first = truth
                    .iter()
                    .find(|batch| batch.end > start && batch.at_ms >= *at_ms)
                    .map(|batch| batch.base.max(start));
                assert_eq!(
                    found.map(|found| found.offset),
                    first.filter(|first| first < below),
                    "a search by time"
                );
            }
            (TierJob::EpochEnd { local }, Answer::EpochEnd(Ok(Some(found)))) => {
                let next = truth
                    .iter()
                    .find(|batch| batch.end > start && batch.epoch > local.epoch)
                    .map(|batch| batch.base.max(start));
                assert_eq!(
                    found.end.min(local.end),
                    next.unwrap_or(local.end).min(local.end),
                    "the end of an epoch"
                );
            }
            _ => return false,
        }
        true
    }
}
