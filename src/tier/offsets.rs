//! Saves the offsets of groups in the bucket. Each node has one object, and a restore takes each group from the node
//! that saw it change last.

use std::collections::BTreeMap;

use highwater_metadata::envelope;
use serde::{Deserialize, Serialize};

use crate::format::{self, OFFSETS, cluster_folder};
use crate::watch::Work;
use crate::{Fault, Tier, World};

/// A group stays in a node's object for so many intervals after it has left the node, until its new coordinator has it.
const KEPT_INTERVALS: u32 = 10;

/// The committed offsets by group, and then by topic and partition.
pub type Offsets = BTreeMap<String, BTreeMap<(String, u32), u64>>;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Group {
    changed_ms: i64,
    offsets: BTreeMap<(String, u32), u64>,
    #[serde(skip)]
    absent: u32,
}

type Saved = BTreeMap<String, Group>;

impl<W: World> Tier<W> {
    pub(crate) async fn save_offsets(&self) {
        let mut saved = None;
        loop {
            self.world.sleep(self.settings.interval).await;
            let is_due = self.is_owner.get() && !self.world.image().tiers.shelves.is_empty();
            let result = if is_due { self.save_changed(&mut saved).await } else { Ok(()) };
            self.note(
                Work::Offsets,
                result.map_err(|fault| format!("the offsets of groups are not saved: {fault}")),
            );
        }
    }

    async fn save_changed(&self, saved: &mut Option<Saved>) -> Result<(), Fault> {
        let image = self.world.image();
        let name = format!("{}/offsets-{}", cluster_folder(&image.cluster_id), self.settings.node);
        // It is taken out, so that after a failure the object is read again.
        let mut groups = match saved.take() {
            Some(groups) => groups,
            None => match self.world.get(&name, None).await {
                Ok(bytes) => format::open(OFFSETS, &name, &bytes).unwrap_or_default(),
                Err(Fault::Missing(_)) => Saved::new(),
                Err(fault) => return Err(fault),
            },
        };
        let mut has_changed = false;
        groups.values_mut().for_each(|group| group.absent += 1);
        for (group, mut offsets) in self.world.offsets().await {
            offsets.retain(|(topic, _), _| {
                image.topic(topic).is_some_and(|topic| image.tiers.shelves.contains_key(&topic.id))
            });
            match groups.get_mut(&group) {
                Some(known) if known.offsets == offsets => known.absent = 0,
                _ if offsets.is_empty() => {}
                _ => {
                    groups.insert(group, Group { changed_ms: self.world.wall_ms(), offsets, absent: 0 });
                    has_changed = true;
                }
            }
        }
        has_changed |= groups.values().any(|group| group.absent > KEPT_INTERVALS);
        groups.retain(|_, group| group.absent <= KEPT_INTERVALS);
        if has_changed {
            self.world.put(&name, envelope::seal(OFFSETS, &groups).into()).await?;
        }
        *saved = Some(groups);
        Ok(())
    }

    /// Reads the offsets from those of `names` that hold some. Adds the objects that are damaged to `missing`.
    pub(crate) async fn read_offsets(
        &self,
        names: &[(String, u64)],
        missing: &mut Vec<String>,
    ) -> Result<Offsets, Fault> {
        let mut all = Vec::new();
        for (name, _) in names.iter().filter(|(name, _)| name.contains("/offsets-")) {
            match format::open::<Saved>(OFFSETS, name, &self.world.get(name, None).await?) {
                Ok(groups) => all.extend(groups),
                Err(fault) => missing.push(format!("the offsets of some groups: {fault}")),
            }
        }
        all.sort_by_key(|(_, group)| group.changed_ms);
        Ok(all.into_iter().map(|(name, group)| (name, group.offsets)).collect())
    }
}
