//! Sets up streams, which are connections between shards of different nodes. This code opens outbound streams at a
//! shard's request and accepts inbound streams. It hands each stream to the local shard's driver.
//!
//! This code runs on the control core. The handshake checks each peer against the node registrations in the cluster
//! metadata. [`ClusterDriver::update_registrations`] supplies those registrations. A shard gets exactly one response to each of its
//! requests, and decides itself when to try again.

use highwater_base::task::spawn_local;
use highwater_shards::ids::{NodeId, ShardId};
use highwater_shards::reactor::handover::{AuthenticatedPeerConn, ToDriver};

use super::{ClusterDriver, ClusterEffect, ClusterPhase, TaskResult};
use crate::fronts::Fronts;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::{Image, NodeInfo};
use crate::net::peers::{Registration, Stream};

/// Maximum number of pending connection requests per shard. Further requests fail immediately.
pub(super) const DIALS_MAX: usize = 1024;

impl ClusterDriver {
    /// Copies the node registrations from the cluster metadata to the network layer. The network layer checks
    /// connecting nodes against these registrations during handshakes. Also tells Raft which nodes are active.
    pub fn update_registrations(&mut self, image: &Image) {
        let Some(peers) = &self.peers else { return };
        if let ClusterPhase::Running(running) = &self.state
            && image.nodes.get(&self.member.node).is_some_and(|me| me.incarnation == running.incarnation)
        {
            running
                .raft
                .set_active(image.nodes.keys().copied().filter(|id| image.is_active(*id)).collect_tree());
        }
        let nodes = || {
            let registration =
                |info: &NodeInfo| Registration { incarnation: info.incarnation, epoch: info.epoch };
            image.nodes.values().map(move |info| (info.id, registration(info)))
        };
        if !nodes().eq(self.registered.iter().copied()) {
            self.registered = nodes().collect();
            peers.set_registered(nodes());
        }
    }

    /// Spawns a task that connects the local shard `from` to `shard` on `node`.
    ///
    /// Returns `None` if the task has started. Otherwise returns a failure message, which the caller must deliver to
    /// the local shard.
    pub(crate) fn dial(
        &self,
        from: ShardId,
        node: NodeId,
        shard: ShardId,
        image: &Image,
    ) -> Option<ClusterEffect> {
        let failed = || Some(to_driver(from, ToDriver::DialFailed { node, shard }));
        let (Some(peers), Some(info)) = (&self.peers, image.nodes.get(&node)) else { return failed() };
        let slot = self.dials.get(usize::from(from.0)).and_then(|dials| dials.take(DIALS_MAX));
        let Some(slot) = slot.filter(|_| node != self.member.node) else { return failed() };
        let (peers, at, result_sender) = (peers.clone(), info.cluster.clone(), self.result_sender.clone());
        spawn_local(async move {
            let stream = peers.open_stream(from, node, shard, &at).await;
            if let Err(error) = &stream {
                highwater_base::debug!(%from, "no stream to shard {shard} of node {node}: {error}");
            }
            // An error means that this node has stopped.
            let _ = result_sender.send(TaskResult::Dialed { from, node, shard, stream: stream.ok() }).await;
            drop(slot);
        });
        None
    }
}

pub(super) fn on_dialed(
    from: ShardId,
    node: NodeId,
    shard: ShardId,
    stream: Option<Stream>,
) -> ClusterEffect {
    match stream {
        Some(stream) => on_stream(stream),
        None => to_driver(from, ToDriver::DialFailed { node, shard }),
    }
}

pub(super) fn on_stream(stream: Stream) -> ClusterEffect {
    let Stream { socket, node, epoch, local_shard, remote_shard, dialed, tls } = stream;
    let adopted = AuthenticatedPeerConn { socket, node, remote_shard, epoch, dialed };
    let message = match tls {
        Some(tls) => ToDriver::AdoptTls(adopted, tls),
        None => ToDriver::Adopt(adopted),
    };
    to_driver(local_shard, message)
}

fn to_driver(shard: ShardId, message: ToDriver<Fronts>) -> ClusterEffect {
    ClusterEffect::ToDriver { shard, message }
}

#[cfg(test)]
mod tests;
