//! What happens to the service beside its clients: foreign records, clock jumps, an upgrade, and an unready leader.

use std::collections::BTreeSet;

use highwater_services::service::ServiceProgram;
use highwater_services::wire::{ServiceRequest, ServiceResponse, ServiceStage};
use highwater_shards::batch::{Attributes, BatchWriter};

use super::relay::RelayService;
use super::{NAME, SERVICE, ServiceLoad};
use crate::cluster::apps::topics::append;
use crate::cluster::controls::prefer_another;
use crate::net::index_of;

/// Longer than any wait of the checkers, and shorter than the life of an idle session.
const JUMP_MS: i64 = 200_000;

impl ServiceLoad {
    /// Returns the program of a node that starts.
    pub fn program(&self, node: usize) -> ServiceProgram {
        let mut upgraded = self.upgraded.borrow_mut();
        let Some(upgraded) = upgraded.as_mut() else {
            return ServiceProgram::new(SERVICE, RelayService::<1>::default);
        };
        upgraded.insert(node);
        ServiceProgram::new(SERVICE, RelayService::<2>::default)
    }

    /// Returns how far a node's clock has jumped ahead just now.
    pub fn jump_ms(&self, node: usize) -> i64 {
        if self.jumped_node.get() == Some(node) { JUMP_MS } else { 0 }
    }

    /// Returns the node of each replica.
    pub(super) fn hosts(&self) -> Vec<usize> {
        let image = self.env.image();
        let partitions = image.topic(SERVICE).into_iter().flat_map(|topic| topic.partitions.iter());
        partitions.flat_map(|state| &state.replicas).map(|node| index_of(*node)).collect()
    }

    /// Returns the nodes with a replica and the old program, once the upgrade has begun.
    fn outdated_nodes(&self) -> impl Iterator<Item = usize> {
        let upgraded = self.upgraded.borrow().clone();
        self.hosts().into_iter().filter(move |node| upgraded.as_ref().is_some_and(|all| !all.contains(node)))
    }

    /// Returns the lowest version of the partitions, and checks that none is ahead of a node.
    async fn version(&self) -> u32 {
        let (mut lowest, mut highest) = (u32::MAX, 0);
        for partition in self.env.partitions(SERVICE) {
            let ServiceResponse::Status(status) =
                self.ask_leader(partition, ServiceRequest::Describe).await.0
            else {
                return 0;
            };
            let outdated = self
                .outdated_nodes()
                .find(|node| status.version > 1 && !self.not_awaited.borrow().contains(node));
            self.env.check(outdated.is_none(), NAME, || {
                format!("{partition} is upgraded before node {outdated:?}")
            });
            (lowest, highest) = (lowest.min(status.version), highest.max(status.version));
        }
        if (lowest, highest) == (1, 1) {
            self.not_awaited.borrow_mut().clear();
        }
        lowest
    }

    pub(super) async fn disturb(&self) {
        let (env, config) = (&self.env, &self.env.config);
        // A replica that is moved to a node with the old program stops there, as it should.
        let stays = config.nodes == 3 || !(config.features.moves || config.apps.membership);
        let upgrades = stays && env.chance(500);
        while env.has_faults.get() {
            if self.version().await > 0 && upgrades {
                self.upgraded.borrow_mut().get_or_insert_with(BTreeSet::new);
            }
            if config.apps.meddling {
                let mut batch = BatchWriter::default();
                batch.push(env.wall_ms(), Some(env.pick(&[b"key", &[1, 1, 1]])), Some(b"foreign"), &[]);
                let partition = env.pick(&env.partitions(SERVICE));
                env.ask_leader(partition, append(batch.finish(Attributes::default(), None))).await;
            }
            // The checker of queues knows only small differences between clocks.
            let jumps = config.apps.skewed_clocks && !config.apps.queues && env.chance(200);
            self.jumped_node.set(jumps.then(|| env.any_node()));
            env.sleep(env.pace(10)).await;
            self.jumped_node.set(None);
        }
    }

    /// Restarts the nodes that no fault has restarted since the upgrade began.
    pub(super) async fn finish_upgrade(&self) {
        let env = &self.env;
        while let Some(node) = self.outdated_nodes().next() {
            env.take_down(node).await;
            env.rest(0..1000).await;
            self.version().await;
            env.bring_back(node).await;
        }
        if self.upgraded.borrow().is_some() {
            let stuck = || "the service does not go on to its new version".to_owned();
            env.eventually(async || (self.version().await == 2).then_some(()).ok_or_else(stuck)).await;
            env.counts().service_upgrades += 1;
        }
    }

    /// Elects a standby whose save does not end. A ready one has to take over.
    pub(super) async fn elect_unready(&self) {
        let (env, partition) = (&self.env, self.env.partitions(SERVICE)[0]);
        let state = env.image().partition(partition).cloned().expect("the service is there");
        let at = usize::from(state.leader == Some(state.replicas[0]));
        let node = index_of(state.replicas[at]);
        self.held_node.set(Some(node));
        self.ask_leader(partition, ServiceRequest::Snapshot).await;
        env.rest(200..300).await;
        env.commit(prefer_another(partition, &state.replicas, at)).await;
        env.eventually(async || match self.ask_leader(partition, ServiceRequest::Describe).await.0 {
            ServiceResponse::Status(status) if status.stage == ServiceStage::Running => Ok(()),
            other => Err(format!("the leader of {partition} is not ready, and keeps its lead: {other:?}")),
        })
        .await;
        self.held_node.set(None);
    }

    /// Returns when a node's snapshot job may run.
    pub async fn delay_job(&self, node: usize) {
        self.env.rest(0..if self.env.strikes(100) { 2000 } else { 50 }).await;
        while self.held_node.get() == Some(node) {
            self.env.rest(20..50).await;
        }
    }
}
