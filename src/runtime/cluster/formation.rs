//! Takes a node from the search for its cluster to the start of the metadata log.

use highwater_shards::time::{Instant, LogLimit};
use tokio::time::MissedTickBehavior;

use super::{
    CHECK_INTERVAL, ClusterDriver, ClusterEffect, ClusterPhase, GossipDriver, JoinedCluster,
    MembershipDriver, PendingLeaseCalls, RaftStartParams, calls,
};
use crate::control::addresses::{AddressBook, Process};
use crate::control::balancing::BalanceMode;
use crate::control::forming::{
    self, ClusterId, FormationState, Founders, NodeIdentityReport, OtherClusters, Output, RollCall,
};
use crate::control::lease::LeaseDurations;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::net::peers::Peers;
use crate::raft::{AdminError, NoNetwork, Raft, RaftError};
use crate::{NodeError, control};

impl ClusterDriver {
    /// Starts the metadata log if the node is in a cluster. Otherwise starts the search for a cluster. The search
    /// advances as the caller handles the events from [`Self::next`].
    pub(crate) async fn begin(&mut self) -> Result<Vec<ClusterEffect>, NodeError> {
        match &self.state {
            ClusterPhase::Persisting { .. } => self.start_raft().await,
            _ => Ok(Vec::new()),
        }
    }

    /// Passes one input to the state machine that forms a cluster, and carries out its outputs.
    pub(super) fn form(
        &mut self,
        now: Instant,
        input: forming::Input,
    ) -> Result<Vec<ClusterEffect>, NodeError> {
        let ClusterPhase::Forming { forming, .. } = &mut self.state else { return Ok(Vec::new()) };
        let stats = self.peers.as_ref().map(Peers::stats);
        forming.set_has_connections(stats.is_some_and(|stats| stats.inbound + stats.unproven > 0));
        forming.handle(now, input);
        let outputs: Vec<Output> = std::iter::from_fn(|| forming.poll_output()).collect();
        let mut effects = Vec::new();
        for output in outputs {
            match output {
                Output::Ask { call, seed } => self.ask(call, seed),
                Output::Join { call, node, at, cluster } => {
                    highwater_base::info!(
                        "joining cluster {cluster} through node {node} at {}",
                        forming::show(&at)
                    );
                    self.ask_to_join(call, node, at);
                }
                Output::Waiting(what) => {
                    highwater_base::warn!("in no cluster yet: {what}");
                    self.waits_for = what;
                }
                Output::Found { cluster, founders } => {
                    highwater_base::info!(
                        "founding cluster {cluster} together with all {} seeds",
                        founders.members().len()
                    );
                    effects.push(self.keep(cluster, founders));
                }
                Output::Joined { cluster, founders } => {
                    highwater_base::info!("joined cluster {cluster}");
                    effects.push(self.keep(cluster, founders));
                }
                Output::Fatal(fatal) => return Err(NodeError::Forming(fatal)),
            }
        }
        Ok(effects)
    }

    fn keep(&mut self, cluster: ClusterId, founders: Founders) -> ClusterEffect {
        let ClusterPhase::Forming { start, .. } = std::mem::replace(&mut self.state, ClusterPhase::Stopped)
        else {
            unreachable!("only who forms comes into a cluster")
        };
        self.state = ClusterPhase::Persisting { cluster, founders: founders.clone(), start };
        ClusterEffect::PersistIdentity { cluster, founders }
    }

    /// Starts the metadata log. Call this once the node's cluster identity is durable.
    pub(crate) async fn start_raft(&mut self) -> Result<Vec<ClusterEffect>, NodeError> {
        let ClusterPhase::Persisting { cluster, founders, start } =
            std::mem::replace(&mut self.state, ClusterPhase::Stopped)
        else {
            unreachable!("the log starts once, when the cluster is known")
        };
        let RaftStartParams { config, storage, gossip, incarnation } = start;
        let election_timeout = config.election_min;
        let is_new = storage.is_new();
        // The log's thread inherits this mask.
        self.pin.helpers.apply();
        let started = match &self.peers {
            Some(peers) => {
                peers.set_cluster(cluster);
                // A log that is not new has the present addresses.
                for founder in founders.members().iter().filter(|_| is_new) {
                    peers.set_peer(founder.node, founder.at.clone());
                }
                Raft::start(config, storage, peers.clone()).await
            }
            None => Raft::start(config, storage, NoNetwork).await,
        };
        self.pin.hold();
        let (raft, events) = started?;
        let mut effects = vec![ClusterEffect::Input(control::Input::ClusterId(cluster.to_string().into()))];
        let founds =
            is_new && founders.get(self.member.node).is_some_and(|founder| founder.disk == self.member.disk);
        let mode = self.balancer.as_ref().map(|balancer| balancer.setup.config.get().mode);
        let balances = matches!(mode, Some(None | Some(BalanceMode::On)));
        if founds && balances {
            self.founder.set(cluster);
        }
        if balances && self.founder.is_of(cluster) {
            effects
                .push(ClusterEffect::Founded(founders.members().iter().map(|member| member.node).collect()));
        }
        // Only founders create the log. Any other node gets it from the log's leader.
        if founds {
            let members = founders.members().iter().map(|member| (member.node, calls::raft_member(member)));
            match raft.initialize(&members.collect_tree()).await {
                Ok(()) | Err(AdminError::Initialized) => {}
                Err(error) => return Err(NodeError::Raft(RaftError::Fatal(error.to_string()))),
            }
        }
        let status = raft.status();
        let others = status.members.keys().filter(|node| **node != self.member.node).count();
        if self.peers.is_none() && others > 0 {
            return Err(NodeError::NotAlone { cluster: cluster.to_string(), others });
        }
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let members = MembershipDriver::new(
            self.member.clone(),
            self.voters,
            election_timeout,
            raft.clone(),
            self.result_sender.clone(),
        );
        let mut log = members.log_state();
        match (&self.peers, &self.drill) {
            (Some(peers), Some(drill)) => peers.avoid(drill.avoided(&log, &self.member.at, &self.seeds)?),
            (Some(_), None) => {}
            // A standalone node has no address, whatever it once had.
            (None, _) => log.members.clear(),
        }
        let me = Process { node: self.member.node, disk: self.member.disk, incarnation, run: Some(self.run) };
        let addresses = AddressBook::new(me, self.member.at.clone(), &self.seeds, &log);
        let gossip = gossip
            .map(|setup| GossipDriver::start(setup, self.member.node, incarnation, cluster, &self.seeds));
        let gossip = gossip.transpose()?;
        let leases = PendingLeaseCalls::new(LeaseDurations::of(election_timeout).lease);
        let running = JoinedCluster {
            raft,
            events,
            incarnation,
            cluster,
            founders,
            members,
            addresses,
            is_new,
            copies_logged: LogLimit::default(),
            tick,
            gossip,
            leases,
            roll_call: RollCall::new(&self.member, &self.seeds),
            other_clusters: OtherClusters::default(),
            related_clusters: OtherClusters::default(),
        };
        self.state = ClusterPhase::Running(Box::new(running));
        // No call waits yet, so nothing looks at the image.
        self.drain_addresses(&Image::default(), &mut effects);
        if let Some(why) = self.why_mistaken() {
            highwater_base::error!("{why}");
            effects.push(ClusterEffect::FoundedByMistake(true));
        }
        Ok(effects)
    }

    pub(super) fn who(&self) -> Option<NodeIdentityReport> {
        match &self.state {
            ClusterPhase::Forming { forming, .. } => Some(forming.who()),
            ClusterPhase::Running(running) => Some(NodeIdentityReport {
                member: self.member.clone(),
                seeds: self.seeds.clone(),
                standing: FormationState::Formed {
                    cluster: running.cluster,
                    founders: running.founders.clone(),
                },
            }),
            ClusterPhase::Persisting { .. } | ClusterPhase::Stopped => None,
        }
    }
}
