//! Decides which cluster may write to a prefix.
//!
//! The owner is the cluster that alone has a claim of the highest generation. The first claim has generation 0, and a
//! restore takes over with the next. Two new clusters that claim at once write no name in common, and at least one of
//! them sees the other and withdraws. The owner's heartbeats repeat its claim, so that no single object holds it.

use std::time::Duration;

use highwater_metadata::envelope;
use highwater_metadata::image::Image;
use highwater_shards::sort;

use crate::format::{CLUSTERS, SIGN, TOPICS};
use crate::monitor::TierActivity;
use crate::objects::{GENERATIONS, inventories};
use crate::{Fault, Tier, World};

const OWNERS: &str = "owners";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PrefixClaim {
    pub generation: u64,
    pub heartbeat: Option<ClaimHeartbeat>,
    pub cluster: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ClaimHeartbeat {
    pub wall_ms: i64,
    /// When the next one is due.
    pub interval_ms: i64,
}

impl PrefixClaim {
    pub fn name(&self) -> String {
        let write_heartbeat = self.heartbeat.map(|write_heartbeat| {
            format!("-alive-{}-{}", write_heartbeat.wall_ms, write_heartbeat.interval_ms)
        });
        format!("{OWNERS}/{}{}.{}", self.generation, write_heartbeat.unwrap_or_default(), self.cluster)
    }

    fn parse(name: &str) -> Option<Self> {
        let (numbers, cluster) = name.rsplit_once('/')?.1.split_once('.')?;
        let (generation, heartbeat) = match Vec::from_iter(numbers.split('-'))[..] {
            [generation] => (generation, None),
            [generation, "alive", at, interval] => (
                generation,
                Some(ClaimHeartbeat { wall_ms: at.parse().ok()?, interval_ms: interval.parse().ok()? }),
            ),
            _ => return None,
        };
        Some(Self { generation: generation.parse().ok()?, heartbeat, cluster: cluster.into() })
    }

    /// Within a generation, a cluster that has been the owner comes before one that only asks.
    pub fn rank(&self) -> (u64, bool) {
        (self.generation, self.heartbeat.is_some())
    }
}

fn has_history(image: &Image) -> bool {
    image
        .tiers
        .shelves
        .values()
        .flat_map(|tiered_topic| tiered_topic.histories.values())
        .any(|of| !of.spans.is_empty())
}

/// Whether the cluster has owned the prefix before another one took it over.
pub(crate) fn is_superseded(image: &Image, claims: &[PrefixClaim]) -> bool {
    // A restored topic has another id than its folder.
    let mut own = image.tiers.shelves.iter().filter(|(topic, tiered_topic)| tiered_topic.folder.0 == **topic);
    own.any(|(_, tiered_topic)| tiered_topic.histories.values().any(|of| !of.spans.is_empty()))
        || claims.iter().any(|claim| *claim.cluster == *image.cluster_id && claim.heartbeat.is_some())
}

/// Says why this cluster writes nothing, and what to do.
pub(crate) fn refusal(image: &Image, claims: &[PrefixClaim], owner: &str) -> Fault {
    let advice = if is_superseded(image, claims) {
        "that cluster has taken this one's place; move the clients there, and copy the records that only this one has \
         before you stop it"
    } else if has_history(image) {
        "this cluster has restored it read-only or only in part, and keeps new records on its disks; if the restore was \
         cut short, run `highwater restore bucket` again"
    } else {
        "give this cluster a prefix of its own, or, if the other is gone, take its place with `highwater restore bucket`"
    };
    Fault::Other(format!("the prefix belongs to cluster {owner:?}, so nothing is written to it: {advice}"))
}

impl<W: World> Tier<W> {
    /// Returns all claims and heartbeats, newest first.
    pub(crate) async fn claims(&self) -> Result<Vec<PrefixClaim>, Fault> {
        let listed = self.world.list(OWNERS).await?;
        let mut claims = Vec::from_iter(listed.iter().filter_map(|(name, _)| PrefixClaim::parse(name)));
        sort::by(&mut claims, |a, b| b.cmp(a));
        Ok(claims)
    }

    /// Only the name counts, so a claim that exists will do.
    pub(crate) async fn write_claim(&self, claim: &PrefixClaim) -> Result<(), Fault> {
        match self.world.put(&claim.name(), envelope::seal(SIGN, &self.world.wall_ms()).into()).await {
            Err(Fault::Exists(_)) => Ok(()),
            result => result,
        }
    }

    /// Writes a heartbeat, and the claim if it is lost. `own` is the result of [`Self::own_claim`].
    pub(crate) async fn write_heartbeat(&self, own: &[PrefixClaim]) -> Result<(), Fault> {
        let Some(newest) = own.first() else { return Ok(()) };
        assert!(own.iter().all(|of| of.cluster == newest.cluster), "only own heartbeats are deleted");
        assert!(own.is_sorted_by(|a, b| a >= b), "the newest heartbeats are kept");
        let wall_ms =
            self.world.wall_ms().max(newest.heartbeat.map_or(0, |last| last.wall_ms.saturating_add(1)));
        let heartbeat =
            Some(ClaimHeartbeat { wall_ms, interval_ms: self.settings.interval.as_millis() as i64 });
        self.write_claim(&PrefixClaim { heartbeat, ..newest.clone() }).await?;
        let claim = PrefixClaim { heartbeat: None, ..newest.clone() };
        if !own.contains(&claim) {
            self.write_claim(&claim).await?;
        }
        let beats = own.iter().filter(|of| of.heartbeat.is_some());
        self.world.delete(beats.skip(GENERATIONS - 1).map(PrefixClaim::name).collect()).await
    }

    pub(crate) fn is_controller(&self) -> bool {
        self.world.image().controller == Some(self.settings.node)
    }

    pub(crate) async fn watch_claim(&self) {
        loop {
            let is_member = self.world.image().serves(self.settings.node);
            if is_member {
                _ = self.own_claim().await;
            }
            let wait = match self.is_owner.get() {
                _ if !is_member => Duration::from_millis(100),
                true => self.settings.interval,
                false => self.retry_time().min(Duration::from_secs(2)),
            };
            self.world.sleep(wait).await;
        }
    }

    /// Fails unless this cluster may write. Returns its claims, newest first, or none until the controller has claimed
    /// an unused prefix.
    pub(crate) async fn own_claim(&self) -> Result<Vec<PrefixClaim>, Fault> {
        let mut result = self.judge_claims().await;
        if result.as_ref().is_ok_and(|own| !own.is_empty()) {
            result = self.check_current().await.and(result);
        }
        self.is_owner.set(result.as_ref().is_ok_and(|own| !own.is_empty()));
        self.note(TierActivity::Claim, result.as_ref().map(drop).map_err(Fault::to_string));
        result
    }

    pub(crate) async fn judge_claims(&self) -> Result<Vec<PrefixClaim>, Fault> {
        if self.safeguards.is_drill {
            return Err(Fault::Other(crate::DRILL.into()));
        }
        let (mut claims, image) = (self.claims().await?, self.world.image());
        let first = PrefixClaim { generation: 0, heartbeat: None, cluster: image.cluster_id.to_string() };
        if claims.is_empty() {
            if !self.is_controller() {
                return Ok(claims);
            }
            self.write_claim(&PrefixClaim {
                generation: self.judge_unclaimed(&image).await?,
                ..first.clone()
            })
            .await?;
            claims = self.claims().await?;
        }
        let mut newest = claims.iter().take_while(|claim| claim.rank() == claims[0].rank());
        let Some(other) = newest.find(|claim| claim.cluster != first.cluster) else {
            claims.retain(|claim| claim.cluster == first.cluster);
            return Ok(claims);
        };
        // Until its first upload a cluster has nothing to lose.
        if image.tiers.object_next == 0 && claims.contains(&first) && self.is_controller() {
            self.world.delete(vec![first.name()]).await?;
        }
        Err(refusal(&image, &claims, &other.cluster))
    }

    /// Decides by the other objects whether this cluster may claim a prefix that has no claim. Returns the generation.
    async fn judge_unclaimed(&self, image: &Image) -> Result<u64, Fault> {
        match &self.lineage(&[]).await?[..] {
            [newest, older @ ..] if **newest == *image.cluster_id => return Ok(older.len() as u64),
            [newest, ..] => return Err(refusal(image, &[], newest)),
            [] => {}
        }
        let folders = inventories(self.world.list_dated(TOPICS, None).await?);
        if folders.is_empty() && has_history(image) {
            let words = "this prefix does not hold the cluster's history: correct `storage.remote.url`, or copy all \
                         objects to the new place";
            return Err(Fault::Other(words.into()));
        }
        let is_own =
            self.is_current.get() || folders.keys().any(|of| image.tiers.shelves.contains_key(&of.0));
        if folders.is_empty() || is_own { Ok(0) } else { Err(refusal(image, &[], "unknown")) }
    }

    /// Returns the clusters that have manifests or offsets here, the latest owner first.
    pub(crate) async fn lineage(&self, claims: &[PrefixClaim]) -> Result<Vec<String>, Fault> {
        let (listed, mut all) = (self.world.list(CLUSTERS).await?, Vec::new());
        let mut clusters = Vec::from_iter(listed.iter().filter_map(|(name, _)| name.split('/').nth(1)));
        sort::by(&mut clusters, Ord::cmp);
        clusters.dedup();
        for cluster in clusters {
            // A restore raises the object numbers, so they give the order even where claims are lost.
            let manifest = self.newest_manifest(&self.manifests(cluster).await?, &mut Vec::new()).await?;
            let rank = claims.iter().find(|claim| claim.cluster == cluster).map(PrefixClaim::rank);
            all.push((manifest.map(|(image, _)| image.tiers.object_next), rank, cluster.to_owned()));
        }
        sort::by(&mut all, Ord::cmp);
        if all.iter().all(|(_, rank, _)| rank.is_some()) {
            sort::by_key(&mut all, |(_, rank, _)| *rank);
        }
        Ok(all.into_iter().rev().map(|(.., cluster)| cluster).collect())
    }
}
