//! Handles an operator's changes to the members of the cluster, and to the gossip keys.

use highwater_shards::time::Instant;

use super::{ClusterDriver, ClusterEffect, ClusterPhase, KeyChange, OnChanged, calls};
use crate::NodeError;
use crate::control::forming;
use crate::control::membership::change::{Change, MembershipChangeError};
use crate::metadata::image::Image;

impl ClusterDriver {
    /// Handles an operator's request to change the cluster, or forwards it to the leader.
    pub(crate) fn change(
        &mut self,
        now: Instant,
        change: Change,
        image: &Image,
        reply: OnChanged,
    ) -> Result<Vec<ClusterEffect>, NodeError> {
        let mut effects = Vec::new();
        match (&mut self.state, &self.peers, change) {
            (_, None, _) => reply(Err(MembershipChangeError::refused(
                "this node is standalone (`cluster.mode: standalone`)",
            ))),
            (ClusterPhase::Forming { .. }, _, Change::JoinThrough(at)) => {
                reply(Ok(format!(
                    "asking {} to let this node join; `highwater cluster status` shows when it has joined",
                    forming::show(&at)
                )));
                effects = self.form(now, forming::Input::JoinThrough(at))?;
            }
            (ClusterPhase::Forming { .. } | ClusterPhase::Persisting { .. } | ClusterPhase::Stopped, ..) => {
                reply(Err(MembershipChangeError::not_now("this node is in no cluster yet")));
            }
            (ClusterPhase::Running(running), _, Change::JoinThrough(_)) => {
                reply(Err(MembershipChangeError::refused(format!(
                    "this node is in cluster {} already",
                    running.cluster
                ))));
            }
            (ClusterPhase::Running(running), Some(peers), change) => {
                let leader = running.raft.status().leader;
                // The request needs a leader, whose election may be waiting for this very node.
                if let Change::Replace(node) | Change::RemoveByForce(node) = change {
                    running.raft.declare_lost(node);
                }
                match leader {
                    Some(leader) if leader == self.member.node => {
                        effects = running.members.change(image, &change, reply);
                    }
                    Some(leader) => calls::forward_change(peers.clone(), leader, change, reply),
                    None => reply(Err(MembershipChangeError::not_now(
                        "there is no metadata leader at the moment",
                    ))),
                }
            }
        }
        Ok(effects)
    }

    /// Changes the gossip keys of this node only.
    pub fn change_keys(&mut self, change: KeyChange) -> Result<String, String> {
        if self.peers.is_none() {
            return Err("this node is standalone (`cluster.mode: standalone`)".into());
        }
        let ClusterPhase::Running(running) = &mut self.state else {
            return Err("this node is in no cluster yet".into());
        };
        running.gossip.as_mut().expect("a node with peers gossips").change_keys(change)
    }
}
