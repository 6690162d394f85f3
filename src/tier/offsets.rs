//! Saves the offsets of groups in the bucket. Each node writes its own generations, and a restore takes each group from
//! the node that saw it change last.

use std::collections::BTreeMap;

use highwater_metadata::envelope;
use highwater_shards::sort;
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use crate::format::{self, OFFSETS, cluster_folder, offsets_number};
use crate::monitor::TierActivity;
use crate::objects::{GENERATIONS, REFRESH_INTERVALS};
use crate::{Fault, Listed, Tier, World};

/// After so many intervals without a group, the node asks whether it is deleted.
const ABSENT_INTERVALS: u32 = 10;
/// The most groups that it asks for in one interval.
const DELETION_CHECKS_MAX: usize = 256;

/// The committed offsets by group, and then by topic and partition.
pub type Offsets = BTreeMap<String, BTreeMap<(String, u32), u64>>;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct SavedGroupOffsets {
    changed_ms: i64,
    offsets: BTreeMap<(String, u32), u64>,
    /// For how many intervals the node has been without it.
    #[serde(skip)]
    absent: u32,
}

type SavedOffsetsByGroup = BTreeMap<String, SavedGroupOffsets>;

#[derive(Default)]
struct OffsetsSaver {
    /// `None` until the node's last generation is read.
    groups: Option<SavedOffsetsByGroup>,
    /// How many more generations are to hold them.
    copies_due: usize,
    idle_intervals: u32,
}

impl<W: World> Tier<W> {
    pub(crate) async fn save_offsets(&self) {
        let mut saver = OffsetsSaver::default();
        loop {
            self.world.sleep(self.settings.interval).await;
            let is_due = self.is_owner.get() && !self.world.image().tiers.shelves.is_empty();
            let result = if is_due { self.save_changed(&mut saver).await } else { Ok(()) };
            self.note(
                TierActivity::Offsets,
                result.map_err(|fault| format!("the offsets of groups are not saved: {fault}")),
            );
        }
    }

    async fn save_changed(&self, saver: &mut OffsetsSaver) -> Result<(), Fault> {
        let (cluster, node) = (self.world.image().cluster_id.clone(), self.settings.node.to_string());
        let list =
            async || Ok::<_, Fault>(self.generations(&cluster).await?.remove(&node).unwrap_or_default());
        if saver.groups.is_none() {
            let groups = self.newest_groups(&list().await?, &mut Vec::new()).await?.unwrap_or_default().0;
            saver.copies_due = if groups.is_empty() { 0 } else { GENERATIONS };
            saver.groups = Some(groups);
        }
        let groups = saver.groups.get_or_insert_default();
        if self.update(groups).await {
            saver.copies_due = GENERATIONS;
        }
        saver.idle_intervals += u32::from(!groups.is_empty());
        if saver.copies_due == 0 && saver.idle_intervals < REFRESH_INTERVALS {
            return Ok(());
        }
        let all = list().await?;
        let last = all.iter().filter_map(|of| Some(offsets_number(&of.name)?.1)).max().unwrap_or(0);
        let number = self.world.wall_ms().max(last.saturating_add(1));
        let name = format!("{}/offsets-{node}.{number}", cluster_folder(&cluster));
        self.create(&name, envelope::seal(OFFSETS, groups).into()).await?;
        (saver.copies_due, saver.idle_intervals) = (saver.copies_due.saturating_sub(1), 0);
        self.delete_listed(&all[..self.oldest_kept(&all).unwrap_or(0)]).await
    }

    /// Returns whether anything has changed.
    async fn update(&self, groups: &mut SavedOffsetsByGroup) -> bool {
        let (image, mut has_changed) = (self.world.image(), false);
        groups.values_mut().for_each(|group| group.absent = group.absent.saturating_add(1));
        for (group, mut offsets) in self.world.offsets().await {
            offsets.retain(|(topic, _), _| {
                image.topic(topic).is_some_and(|topic| image.tiers.shelves.contains_key(&topic.id))
            });
            match groups.get_mut(&group) {
                // A group that has been away may have had other offsets there.
                Some(known) if known.offsets == offsets && known.absent == 1 => known.absent = 0,
                None if offsets.is_empty() => {}
                _ => {
                    groups.insert(
                        group,
                        SavedGroupOffsets { changed_ms: self.world.wall_ms(), offsets, absent: 0 },
                    );
                    has_changed = true;
                }
            }
        }
        // Absence proves nothing: a node that has lost the others coordinates no group at all.
        let mut absent =
            Vec::from_iter(groups.iter_mut().filter(|(_, group)| group.absent > ABSENT_INTERVALS));
        sort::by_key(&mut absent, |(_, group)| std::cmp::Reverse(group.absent));
        let (mut deleted, until) = (Vec::new(), self.world.now() + self.retry_time());
        for (name, group) in
            absent.into_iter().take(DELETION_CHECKS_MAX).take_while(|_| self.world.now() < until)
        {
            group.absent = 1;
            if self.world.is_group_deleted(name).await {
                deleted.push(name.clone());
            }
        }
        groups.retain(|name, _| !deleted.contains(name));
        has_changed || !deleted.is_empty()
    }

    /// Returns the generations of each node, oldest first.
    async fn generations(&self, cluster: &str) -> Result<LiteMap<String, Vec<Listed>>, Fault> {
        let (mut listed, mut nodes) =
            (self.world.list_dated(&cluster_folder(cluster), None).await?, LiteMap::<_, Vec<_>>::new());
        // An older release writes one object without a number, also after a downgrade.
        sort::by_key(&mut listed, |of| {
            offsets_number(&of.name).map(|(_, at)| if at == 0 { of.modified_ms } else { at })
        });
        for of in listed {
            if let Some((node, _)) = offsets_number(&of.name) {
                nodes.entry(node.to_owned()).or_default().push(of);
            }
        }
        Ok(nodes)
    }

    async fn newest_groups(
        &self,
        all: &[Listed],
        lost: &mut Vec<String>,
    ) -> Result<Option<(SavedOffsetsByGroup, i64)>, Fault> {
        for Listed { name, modified_ms, .. } in all.iter().rev() {
            match self.world.get(name, None).await.and_then(|bytes| format::open(OFFSETS, name, &bytes)) {
                Err(fault) if fault.is_loss() => {
                    lost.push(format!("a generation of the groups' offsets: {fault}"))
                }
                read => return Ok(Some((read?, *modified_ms))),
            }
        }
        Ok(None)
    }

    /// Returns the offsets that a cluster has saved up to `until_ms`, and when it last did. Adds damaged objects to `lost`.
    pub(crate) async fn read_offsets(
        &self,
        cluster: &str,
        until_ms: i64,
        lost: &mut Vec<String>,
    ) -> Result<Option<(Offsets, i64)>, Fault> {
        let (mut all, mut saved_ms) = (Vec::new(), None);
        for (_, mut generations) in self.generations(cluster).await? {
            generations.retain(|of| of.modified_ms <= until_ms);
            if let Some((groups, at_ms)) = self.newest_groups(&generations, lost).await? {
                all.extend(groups);
                saved_ms = saved_ms.max(Some(at_ms));
            }
        }
        sort::by_key(&mut all, |(_, group)| group.changed_ms);
        Ok(saved_ms
            .map(|at_ms| (all.into_iter().map(|(name, group)| (name, group.offsets)).collect(), at_ms)))
    }
}
