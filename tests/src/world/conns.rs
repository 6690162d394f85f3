//! The connections between clients and nodes: frames go to the shards, bytes to the clients, and either side may close.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use highwater_shards::front::CloseReason;
use highwater_shards::ids::ConnId;
use highwater_shards::shard::{ClientInput, Input};

use super::{ConnEndpoint, SimNodeBuilder, SimWorld, TurnInput, WorldEvent, WorldPhase};
use crate::checkers::CheckResult;
use crate::client::ClientAction;
use crate::conn::{ClientSend, SimConn};

impl<B: SimNodeBuilder> SimWorld<B> {
    fn client_conn(&mut self, id: ConnId) -> &mut SimConn {
        match self.place(id) {
            ConnEndpoint::Client(c) => c,
            ConnEndpoint::Peer(..) => unreachable!("a client's connection is none between nodes"),
        }
    }

    fn deliver_client(&mut self, id: ConnId, input: ClientInput) {
        let c = self.client_conn(id);
        let (node, shard) = (c.node, c.shard);
        self.deliver(node, shard, TurnInput::Input(Input::Client(input)));
    }

    pub(super) fn on_up(&mut self, id: ConnId, up: ClientSend) {
        let c = self.client_conn(id);
        let (node, incarnation, closed) = (c.node, c.incarnation, c.closed);
        if closed || !self.net.is_incarnation(node, incarnation) {
            return;
        }
        let c = self.client_conn(id);
        let input = match up {
            ClientSend::Open => {
                c.open = true;
                ClientInput::Opened { conn: id, peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 1)) }
            }
            ClientSend::Frame(frame) => match c.inbox.frame(frame) {
                Some(frame) => ClientInput::Frame { conn: id, frame },
                None => return,
            },
            ClientSend::Close => {
                (c.open, c.closed) = (false, true);
                ClientInput::Closed { conn: id, reason: CloseReason::Peer }
            }
        };
        self.deliver_client(id, input);
    }

    pub(super) fn receive(&mut self, id: ConnId, on: bool) {
        let Some(ConnEndpoint::Client(c)) = self.places.get_mut(usize::try_from(id.0).expect("few")) else {
            return;
        };
        if c.open {
            for frame in c.inbox.receive(on, &mut self.rngs.net) {
                self.deliver_client(id, ClientInput::Frame { conn: id, frame });
            }
        }
    }

    /// Schedules the events that move pending bytes towards the client: from the shard to the socket buffer, and from
    /// the socket buffer to the client.
    pub(super) fn pump(&mut self, id: ConnId) {
        let socket_bytes = self.config.socket_bytes;
        let c = self.client_conn(id);
        let take = !c.taking && c.can_take(socket_bytes);
        c.taking |= take;
        let arrive = !c.arriving && c.has_arrivals();
        c.arriving |= arrive;
        if take {
            let delay = self.rngs.net.between(Duration::ZERO, Duration::from_micros(5));
            self.after(delay, WorldEvent::Take(id));
        }
        if arrive {
            let delay = self.client_latency();
            self.after(delay, WorldEvent::Arrive(id));
        }
    }

    pub(super) fn on_take(&mut self, id: ConnId) {
        let socket_bytes = self.config.socket_bytes;
        let Some(ConnEndpoint::Client(c)) = self.places.get_mut(usize::try_from(id.0).expect("few")) else {
            return;
        };
        c.taking = false;
        if !c.can_take(socket_bytes) {
            return;
        }
        let bytes = c.take(socket_bytes, &mut self.rngs.net);
        self.counts.sends_to_paused_clients += u64::from(!c.reading);
        let reason = c.outbox.flushed_for_close();
        self.deliver_client(id, ClientInput::Sent { conn: id, bytes });
        if let Some(reason) = reason {
            self.closed_by_shard(id, reason);
        }
        self.pump(id);
    }

    pub(super) fn closed_by_shard(&mut self, id: ConnId, reason: CloseReason) {
        let c = self.client_conn(id);
        (c.open, c.closed) = (false, true);
        self.deliver_client(id, ClientInput::Closed { conn: id, reason });
        self.pump(id);
    }

    pub(super) fn on_arrive(&mut self, id: ConnId) -> CheckResult {
        let c = self.client_conn(id);
        c.arriving = false;
        if !c.has_arrivals() {
            return Ok(());
        }
        let (node, client, ended) = (c.node, c.client, c.closed);
        let mut bytes = c.arrivals();
        if self.clients[client].conn(node) != Some(id) {
            return Ok(());
        }
        let mut answered = false;
        // A violation stops the client after that answer. If the run goes on, the client must hear the rest.
        loop {
            let heard = {
                let (clients, wire, mut context) = self.context();
                clients[client].receive(wire, node, &bytes, &mut context)
            };
            bytes.clear();
            answered |= heard != Ok(false);
            let Err(violation) = heard else { break };
            self.note_if_tolerated(violation)?;
        }
        if ended {
            self.client_conn(id).abandoned = true;
            self.clients[client].disconnected(node);
        }
        if answered || ended {
            let wake_id = self.appoint(client);
            self.after(Duration::ZERO, WorldEvent::Turn(client, wake_id));
        }
        self.pump(id);
        Ok(())
    }

    pub(super) fn act(&mut self, client: usize, act: ClientAction) {
        match act {
            ClientAction::Connect(node, nth) => {
                let ready: Vec<_> = self.ready(node).collect();
                let (shard, incarnation) = (ready[nth % ready.len()], self.net.node(node).incarnation);
                let id = self.new_conn(ConnEndpoint::Client(SimConn::new(node, shard, client, incarnation)));
                self.clients[client].connected(node, incarnation, id, self.now);
                self.send_up(id, ClientSend::Open);
            }
            ClientAction::Frame(node, frame) => {
                if let Some(id) = self.clients[client].conn(node) {
                    self.send_up(id, ClientSend::Frame(frame));
                }
            }
            ClientAction::Disconnect(node) => {
                if let Some(id) = self.clients[client].conn(node) {
                    self.counts.requests_abandoned += u64::from(self.clients[client].waits_for(node));
                    self.client_conn(id).abandoned = true;
                    self.send_up(id, ClientSend::Close);
                    self.clients[client].disconnected(node);
                }
            }
            ClientAction::Reading(node, on) => {
                if let Some(id) = self.clients[client].conn(node) {
                    self.client_conn(id).reading = on;
                    self.pump(id);
                }
            }
        }
    }

    fn client_latency(&mut self) -> Duration {
        // A refusal has to end between two batches, while its answer is on the way.
        if self.config.like_librdkafka && self.phase == WorldPhase::Faults && self.rngs.net.chance(100) {
            return self.rngs.net.between(Duration::ZERO, Duration::from_millis(100));
        }
        self.rngs.net.tailed(&self.config.net)
    }

    fn send_up(&mut self, id: ConnId, up: ClientSend) {
        let at = self.now + self.client_latency();
        let at = self.client_conn(id).up.arrival(at);
        self.queue.push(at, WorldEvent::Up(id, up));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use highwater_shards::ids::ShardId;

    use super::*;
    use crate::checkers::answered;
    use crate::cluster::ClusterBuilder;
    use crate::config::Config;
    use crate::rng::Rng;
    use crate::run::RunParams;

    /// Builds a run that allows loss, in which client 0 waits for `calls` answers. Two empty frames are about to
    /// reach that client together, and neither can be decoded.
    fn with_two_bad_answers(calls: usize) -> (SimWorld<ClusterBuilder>, ConnId) {
        let config = Config { allows_loss: true, ..RunParams::of_seed(0).config() };
        let mut world = SimWorld::new(config, ClusterBuilder, false);
        let mut conn = SimConn::new(0, ShardId(0), 0, 1);
        conn.open = true;
        conn.outbox.send(vec![Bytes::from_static(&[0; 8])]);
        let mut rng = Rng::new(0, "net", 0);
        while conn.can_take(8) {
            conn.take(8, &mut rng);
        }
        let id = world.new_conn(ConnEndpoint::Client(conn));
        world.clients[0].connected(0, 1, id, world.now);
        (0..calls).for_each(|_| world.clients[0].expect_answer(0));
        (world, id)
    }

    #[test]
    fn a_client_hears_the_answers_behind_a_tolerated_violation() {
        let (mut world, id) = with_two_bad_answers(2);
        assert_eq!(world.on_arrive(id), Ok(()));
        assert!(!world.clients[0].waits_for(0));
    }

    #[test]
    fn lost_records_do_not_excuse_an_answer_without_a_call() {
        let (mut world, id) = with_two_bad_answers(1);
        let violation = world.on_arrive(id).unwrap_err();
        assert_eq!(violation.checker, answered::NAME);
        assert!(!world.tolerates(&violation));
    }
}
