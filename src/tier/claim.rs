//! Decides which cluster may write to a prefix, without conditional writes.
//!
//! The owner is the cluster that alone has a claim of the highest generation. The first claim has generation 0, and a
//! restore takes over with the next. Two new clusters that claim at once write no name in common, and at least one of
//! them sees the other and withdraws.

use std::time::Duration;

use highwater_metadata::envelope;

use crate::format::SIGN;
use crate::watch::Work;
use crate::{Fault, Tier, World};

const OWNERS: &str = "owners";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Claim {
    pub generation: u64,
    pub cluster: String,
}

impl Claim {
    pub fn name(&self) -> String {
        format!("{OWNERS}/{}.{}", self.generation, self.cluster)
    }
}

impl<W: World> Tier<W> {
    /// Returns all claims, newest first.
    pub(crate) async fn claims(&self) -> Result<Vec<Claim>, Fault> {
        let parse = |(name, _): &(String, u64)| {
            let (generation, cluster) = name.rsplit_once('/')?.1.split_once('.')?;
            Some(Claim { generation: generation.parse().ok()?, cluster: cluster.into() })
        };
        let mut claims = Vec::from_iter(self.world.list(OWNERS).await?.iter().filter_map(parse));
        claims.sort_unstable_by(|a, b| b.cmp(a));
        Ok(claims)
    }

    pub(crate) async fn sign(&self, claim: &Claim) -> Result<(), Fault> {
        self.world.put(&claim.name(), envelope::seal(SIGN, &self.world.wall_ms()).into()).await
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

    /// Looks at the claims, and returns this cluster's if it is the owner. The controller claims an unused prefix.
    pub(crate) async fn own_claim(&self) -> Option<Claim> {
        let result = self.judge_claims().await;
        self.is_owner.set(matches!(result, Ok(Some(_))));
        self.note(Work::Claim, result.as_ref().map(drop).map_err(Fault::to_string));
        result.ok().flatten()
    }

    async fn judge_claims(&self) -> Result<Option<Claim>, Fault> {
        let (mut claims, image) = (self.claims().await?, self.world.image());
        let first = Claim { generation: 0, cluster: image.cluster_id.to_string() };
        if claims.is_empty() {
            if image
                .tiers
                .shelves
                .values()
                .flat_map(|shelf| shelf.histories.values())
                .any(|of| !of.spans.is_empty())
            {
                let words = "this prefix does not hold the cluster's history: correct `storage.remote.url`, or copy all \
                             objects to the new place";
                return Err(Fault::Other(words.into()));
            }
            if !self.is_controller() {
                return Ok(None);
            }
            self.sign(&first).await?;
            claims = self.claims().await?;
        }
        let mut newest = claims.iter().take_while(|claim| claim.generation == claims[0].generation);
        let Some(other) = newest.find(|claim| claim.cluster != first.cluster) else {
            return Ok(claims.into_iter().next());
        };
        // Until its first upload a cluster has nothing to lose.
        if image.tiers.object_next == 0 && claims.contains(&first) && self.is_controller() {
            self.world.delete(vec![first.name()]).await?;
        }
        Err(Fault::Other(format!(
            "the prefix belongs to cluster {:?}, so nothing is written to it: give this cluster a prefix of its own, or \
             take the place of the other with `highwater restore bucket`",
            other.cluster
        )))
    }
}
