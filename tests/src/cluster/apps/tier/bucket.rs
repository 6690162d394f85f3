//! The bucket, which checks each write and each deletion.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use highwater::metadata::image::Image;
use highwater::metadata::snapshot;
use highwater::metadata::tiers::Garbage;
use highwater_shards::ids::PartitionId;
use highwater_tier::Fault;
use highwater_tier::format::{TOPICS, manifest_number, object_name, parse_name};

use crate::checkers::histories::{HistoryChecker, NAME};
use crate::cluster::apps::env::TaskEnv;

pub const DELAY_MS: i64 = 3000;

#[derive(Clone, Default)]
pub struct SimBucket {
    /// With the time of each.
    pub objects: BTreeMap<String, (Bytes, i64)>,
    /// All that it has ever held.
    pub written: BTreeMap<String, Bytes>,
    pub histories: BTreeMap<PartitionId, HistoryChecker>,
    /// When something became garbage.
    pub decided: BTreeMap<Garbage, i64>,
    /// Uploads that have failed, and arrive minutes later.
    pub stragglers: Vec<(String, Bytes)>,
    /// It takes no object with this in its name.
    pub refuses: Option<&'static str>,
    /// Why nobody may change it.
    pub frozen: Option<&'static str>,
}

impl SimBucket {
    pub fn put(&mut self, env: &TaskEnv, name: &str, bytes: &Bytes) -> Result<(), Fault> {
        if self.refuses.is_some_and(|part| name.contains(part)) {
            return Err(Fault::Other("it is full".into()));
        }
        self.on_change(env, "writes", name);
        // Records must be safe also in a store that ignores the condition.
        let is_same = self.written.insert(name.into(), bytes.clone()).is_none_or(|before| before == bytes);
        env.check(is_same || !name.starts_with(TOPICS), NAME, || format!("{name} is used twice"));
        if self.objects.contains_key(name) {
            return Err(Fault::Exists(name.into()));
        }
        self.objects.insert(name.into(), (bytes.clone(), env.wall_ms()));
        Ok(())
    }

    fn on_change(&self, env: &TaskEnv, verb: &str, name: &str) {
        env.tell(|| format!("a node {verb} {name}"));
        env.check(self.frozen.is_none(), NAME, || {
            format!("{} {verb} {name}", self.frozen.unwrap_or_default())
        });
    }

    pub fn delete(&mut self, env: &TaskEnv, names: &[String]) {
        for name in names {
            self.on_change(env, "deletes", name);
            self.objects.remove(name);
        }
    }

    /// Checks a deletion by the simulated cluster.
    pub fn check_unneeded(&self, env: &TaskEnv, names: &[String]) {
        if !names.iter().any(|name| name.starts_with(TOPICS)) {
            return;
        }
        let mut needed = self.needed(&env.image());
        let manifests = BTreeMap::from_iter(
            self.objects.iter().filter_map(|(name, (bytes, _))| Some((manifest_number(name)?, bytes))),
        );
        for bytes in manifests.into_values().rev().take(3) {
            needed.extend(self.needed(&snapshot::decode(bytes).expect("a manifest is sound")));
        }
        for name in names {
            let Some((folder, object, _)) = parse_name(name) else { continue };
            env.check(!needed.contains(name), NAME, || format!("{name} is deleted and still needed"));
            let is_due =
                |garbage| self.decided.get(garbage).is_some_and(|at_ms| at_ms + DELAY_MS <= env.wall_ms());
            let decisions = [Garbage::Object(folder, object), Garbage::Folder(folder)];
            env.check(decisions.iter().any(is_due), NAME, || format!("{name} is deleted before its delay"));
            env.counts().objects_deleted += 1;
        }
    }

    /// Returns the objects that the histories of `image` refer to.
    pub fn needed(&self, image: &Image) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for (partition, known) in &self.histories {
            let Some((folder, history)) = image.history(*partition) else { continue };
            names.extend(
                known.live(history).chain(&history.spans).map(|span| object_name(folder, span.extent.object)),
            );
        }
        names
    }
}
