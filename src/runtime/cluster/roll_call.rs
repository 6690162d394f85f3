//! Makes the calls of the [`RollCall`](crate::control::forming::RollCall), and handles those of other members and
//! other clusters.
//!
//! This code runs on the control core. Every call runs in a task with a deadline and reports its end exactly once.

use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::time::Instant;

use super::{ClusterDriver, ClusterPhase, TaskResult};
use crate::control::forming::Absentee;
use crate::control::forming::wire::{CALL_WHO, RollCallRequest, decode_roll_call, encode_roll_call};
use crate::drill;
use crate::metadata::image::Image;
use crate::net::Incoming;
use crate::net::peers::ForeignMember;

const CALL_TIME_MAX: Duration = Duration::from_secs(2);

impl ClusterDriver {
    pub(super) fn call_absent(&mut self, image: &Image) {
        let (Some(peers), ClusterPhase::Running(running)) = (&self.peers, &mut self.state) else { return };
        let context = running.members.roll_call_context();
        for Absentee { at, node, .. } in running.roll_call.poll_calls(image, context) {
            let body = Bytes::from(encode_roll_call(&RollCallRequest::new(self.member.at.clone(), node)));
            let (peers, cluster, result_sender) =
                (peers.clone(), running.cluster, self.result_sender.clone());
            spawn_local(async move {
                let called = peers.call_over_tcp(&at, CALL_WHO, body, CALL_TIME_MAX).await;
                let member = called.ok().map(|(peer, _)| peer).filter(|peer| peer.cluster == Some(cluster));
                let answered_as = member.map(|peer| peer.node);
                // An error means that this node has stopped.
                let _ = result_sender.send(TaskResult::RollCallEnded { at, answered_as }).await;
            });
        }
    }

    /// While this node is in no cluster, any call from a member shows that a cluster exists.
    pub(super) fn listen_to(&mut self, now: Instant, call: &Incoming) {
        let ClusterPhase::Forming { forming, .. } = &mut self.state else { return };
        let Some(cluster) = call.peer().and_then(|peer| peer.cluster) else { return };
        match decode_roll_call(&call.body) {
            // The node that is called had this address before.
            Ok(request) if request.node.is_some_and(|node| node != self.member.node) => {}
            request => forming.handle_member_call(now, call.from, cluster, request.ok().map(|it| it.from)),
        }
    }

    pub(super) fn on_foreign_member(&mut self, now: Instant, member: ForeignMember, image: &Image) {
        let ForeignMember { node, cluster, host, .. } = member;
        match &mut self.state {
            ClusterPhase::Forming { forming, .. } => forming.handle_member_call(now, node, cluster, None),
            ClusterPhase::Running(running) if drill::are_related(running.cluster, cluster) => {
                let news = running.related_clusters.handle_meeting(now, cluster, node, host);
                if news.is_some() {
                    highwater_base::warn!(%node, %host, "{}", drill::MEETING);
                }
            }
            // A report from before this node joined may name its own cluster.
            ClusterPhase::Running(running) if running.cluster != cluster => {
                if let Some(other) = running.other_clusters.handle_meeting(now, cluster, node, host) {
                    highwater_base::error!(
                        "two clusters: this node is in cluster {}, but {other}",
                        running.cluster
                    );
                }
                self.send_roster(node, image);
            }
            _ => {}
        }
    }
}
