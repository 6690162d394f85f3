//! The bucket of the simulation, which checks each write and each deletion.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use highwater_metadata::tiers::Garbage;

use super::cluster::Cluster;
use crate::Fault;
use crate::format::{TOPICS, manifest_number, offsets_number, parse_name};

pub const DELAY_MS: i64 = 8000;

#[derive(Clone, Default)]
pub struct Bucket {
    /// With the time of each.
    pub objects: BTreeMap<String, (Bytes, i64)>,
    /// All that it has ever held.
    pub written: BTreeMap<String, Bytes>,
    /// When retention, a client or the end of an upload has made something garbage. A restore does not count.
    pub decided: BTreeMap<Garbage, i64>,
    /// What the test has removed or damaged.
    pub lost: BTreeSet<String>,
    /// What another cluster needs, or an earlier incarnation of this one.
    pub protected: BTreeSet<String>,
    /// What was there at a restore, which leaves it alone.
    pub inherited: BTreeSet<String>,
}

impl Bucket {
    pub fn names(&self, part: &str) -> Vec<String> {
        self.objects.keys().filter(|name| name.contains(part)).cloned().collect()
    }

    pub fn remove(&mut self, name: &str) {
        self.lost.insert(name.into());
        self.objects.remove(name);
    }

    pub fn damage(&mut self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        self.lost.insert(name.into());
        let object = &mut self.objects.get_mut(name).unwrap().0;
        let mut bytes = object.to_vec();
        change(&mut bytes);
        *object = bytes.into();
    }
}

impl Cluster {
    pub fn put(&mut self, name: &str, bytes: &Bytes) -> Result<(), Fault> {
        // Records must be safe also in a store that ignores the condition.
        let before = self.bucket.written.insert(name.into(), bytes.clone());
        let is_unique = name.starts_with(TOPICS) || offsets_number(name).is_some();
        assert!(!is_unique || before.is_none_or(|before| before == bytes), "{name} is used twice");
        if self.bucket.objects.contains_key(name) {
            return Err(Fault::Exists(name.into()));
        }
        self.bucket.objects.insert(name.into(), (bytes.clone(), self.wall_ms));
        Ok(())
    }

    /// Deletes for the cluster with the id `asker`.
    pub fn delete(&mut self, asker: &str, names: &[String]) {
        let mut needed = BTreeSet::new();
        if names.iter().any(|name| name.starts_with(TOPICS)) {
            needed = self.needed(&self.image);
            needed.extend(self.manifests().take(3).flat_map(|manifest| self.needed(&manifest)));
        }
        for name in names {
            let bucket = &mut self.bucket;
            assert!(
                !needed.contains(name) && !bucket.protected.contains(name),
                "{name} is deleted and still needed"
            );
            if let Some((folder, object, _)) = parse_name(name) {
                let decisions = [Garbage::Object(folder, object), Garbage::Folder(folder)];
                let decided = decisions.iter().filter_map(|garbage| bucket.decided.get(garbage)).min();
                let decided = decided.unwrap_or_else(|| panic!("{name} is deleted without a decision"));
                assert!(decided + DELAY_MS <= self.wall_ms, "{name} is deleted before its delay");
            } else {
                assert!(name.contains(asker), "{name} is deleted by another cluster");
            }
            if bucket.objects.remove(name).is_some()
                && manifest_number(name).is_some()
                && bucket.lost.is_empty()
            {
                assert!(bucket.names(&format!("{asker}/manifest-")).len() >= 3, "too few manifests are left");
            }
        }
    }
}
