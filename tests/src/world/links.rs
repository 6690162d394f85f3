//! Simulates the connections between shards of different nodes: how they are dialed, when bytes
//! arrive or are lost, and when one end learns that the other has closed, if it ever does.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::front::CloseReason;
use highwater_shards::ids::ConnId;
use highwater_shards::shard::{Input, PeerInput};
use highwater_shards::time::Instant;

use super::{ConnEndpoint, SimDial, SimNodeBuilder, SimWorld, TurnInput, WorldEvent};
use crate::disk::CrashKind;
use crate::links::{LinkSide, SimLink, SimLinkEnd};
use crate::net::node_id;
use crate::plane::Plane;

/// Retransmission timeout of the simulated TCP connections.
const RESEND: Duration = Duration::from_millis(3);

impl<B: SimNodeBuilder> SimWorld<B> {
    pub(super) fn place(&mut self, conn: ConnId) -> &mut ConnEndpoint {
        &mut self.places[usize::try_from(conn.0).expect("connections are counted from 0")]
    }

    pub(super) fn new_conn(&mut self, place: ConnEndpoint) -> ConnId {
        self.places.push(place);
        ConnId(self.places.len() as u64 - 1)
    }

    pub(super) fn open_links(&self) -> u64 {
        let is_open = |end: &SimLinkEnd| end.open && self.net.is_incarnation(end.node, end.incarnation);
        self.links.iter().filter(|link| link.ends.iter().all(is_open)).count() as u64
    }

    pub(super) fn open_links_between(&self, a: usize, b: usize) -> u64 {
        let has_end = |link: &SimLink, node| link.ends.iter().any(|end| end.open && end.node == node);
        self.links.iter().filter(|link| has_end(link, a) && has_end(link, b)).count() as u64
    }

    fn both_ways(&self, a: usize, b: usize) -> bool {
        self.net.is_open(a, b) && self.net.is_open(b, a)
    }

    /// Simulates a shard's attempt to connect to another node. Schedules either the opening of the connection or the
    /// failure of the attempt.
    pub(super) fn on_dial(&mut self, dial: SimDial) {
        let SimDial { node, shard, incarnation, to, to_shard } = dial;
        let failed = WorldEvent::DialFailed(dial);
        let is_there = self.net.node(to).up && to_shard.0 < self.config.shards[to];
        let known = self.plane.registration(node).is_some() && self.plane.registration(to).is_some();
        if !self.both_ways(node, to) || (!self.net.node(to).up && self.rngs.net.flip()) {
            // Nothing answers, so the attempt only fails after a timeout.
            let (least, most) = (self.config.silence.start, self.config.silence.end);
            let delay = self.rngs.net.between(least, most);
            self.after(delay, failed);
            return;
        }
        let there = self.rngs.net.tailed(&self.config.net);
        let back = self.rngs.net.tailed(&self.config.net);
        if !is_there || !known || !self.net.is_incarnation(node, incarnation) {
            self.after(there + back, failed);
            return;
        }
        self.counts.links += 1;
        let at = self.links.len();
        let ends = [(node, shard), (to, to_shard)];
        let mut side = 0;
        let ends = ends.map(|(node, shard)| {
            let conn = self.new_conn(ConnEndpoint::Peer(at, side));
            side += 1;
            SimLinkEnd::new(node, shard, self.net.node(node).incarnation, conn)
        });
        self.links.push(SimLink { ends });
        // The dialed end learns of the connection first.
        self.after(there, WorldEvent::Opened(at, 1));
        self.after(there + back, WorldEvent::Opened(at, 0));
    }

    pub(super) fn on_dial_failed(&mut self, dial: SimDial) {
        let SimDial { node, shard, incarnation, to, to_shard } = dial;
        if self.net.is_incarnation(node, incarnation) {
            self.counts.dials_failed += 1;
            let input = PeerInput::DialFailed { node: node_id(to), shard: to_shard };
            self.deliver(node, shard, TurnInput::Input(Input::Peer(input)));
        }
    }

    /// Aborts a connection that is still being established, and tells the dialing shard that its attempt failed.
    fn on_never_opened(&mut self, link: usize) {
        let [end, to] = &mut self.links[link].ends;
        end.closed = true;
        let (node, shard, incarnation, to, to_shard) =
            (end.node, end.shard, end.incarnation, to.node, to.shard);
        self.on_dial_failed(SimDial { node, shard, incarnation, to, to_shard });
    }

    pub(super) fn on_link_opened(&mut self, link: usize, side: LinkSide) {
        let [dialer, dialed] = &self.links[link].ends;
        let (dialer, dialed) = (dialer.node, dialed.node);
        let other = &self.links[link].ends[1 - side];
        let (remote_shard, other_closed) = (other.shard, other.closed);
        let (other_incarnation, other_node) = (other.incarnation, other.node);
        let end = &mut self.links[link].ends[side];
        let (node, shard, incarnation, conn) = (end.node, end.shard, end.incarnation, end.conn);
        if !self.net.is_incarnation(node, incarnation) || end.closed {
            end.closed = true;
            return;
        }
        // The two ends proved their registrations to each other when the connection was made.
        let epoch = self.plane.registration(if side == 0 { dialed } else { dialer });
        let is_gone = other_closed || !self.net.is_incarnation(other_node, other_incarnation);
        let Some(epoch) = epoch.filter(|_| !is_gone) else {
            self.links[link].ends[side].closed = true;
            self.on_never_opened(link);
            return;
        };
        self.links[link].ends[side].open = true;
        let input =
            PeerInput::Opened { conn, node: node_id(other_node), remote_shard, epoch, dialed: side == 0 };
        self.deliver(node, shard, TurnInput::Input(Input::Peer(input)));
        self.link_pump(link, 1 - side);
    }

    pub(super) fn link_send(&mut self, link: usize, side: LinkSide, parts: Vec<Bytes>) {
        let end = &mut self.links[link].ends[side];
        if end.open {
            end.outbox.send(parts);
            self.link_pump(link, side);
        }
    }

    pub(super) fn link_receive(&mut self, link: usize, side: LinkSide, on: bool) {
        let end = &mut self.links[link].ends[side];
        let (node, shard, conn) = (end.node, end.shard, end.conn);
        if end.open {
            for frame in end.inbox.receive(on, &mut self.rngs.net) {
                let input = PeerInput::Frame { conn, frame };
                self.deliver(node, shard, TurnInput::Input(Input::Peer(input)));
            }
        }
    }

    pub(super) fn link_close(&mut self, link: usize, side: LinkSide, flush: bool, reason: CloseReason) {
        let end = &mut self.links[link].ends[side];
        if end.open
            && let Some(reason) = end.outbox.close(flush, reason)
        {
            self.end_over(link, side, reason);
        }
    }

    /// Schedules the next transfers of the bytes that `side` sends, if there are any.
    fn link_pump(&mut self, link: usize, side: LinkSide) {
        let socket_bytes = self.config.socket_bytes;
        let end = &mut self.links[link].ends[side];
        if !end.taking && end.can_take(socket_bytes) {
            end.taking = true;
            let delay = self.rngs.net.between(Duration::ZERO, Duration::from_micros(5));
            self.after(delay, WorldEvent::LinkTake(link, side));
        }
        let end = &mut self.links[link].ends[side];
        if let Some(at) = end.next_arrival().filter(|_| !end.moving) {
            end.moving = true;
            self.queue.push(at.max(self.now), WorldEvent::LinkMove(link, side));
        }
    }

    pub(super) fn on_link_take(&mut self, link: usize, side: LinkSide) {
        let socket_bytes = self.config.socket_bytes;
        let (from, to) = (self.links[link].ends[side].node, self.links[link].ends[1 - side].node);
        let lag = self.net.lag(from, to);
        let arrives = self.now + self.rngs.net.tailed(&self.config.streams) + lag;
        let end = &mut self.links[link].ends[side];
        end.taking = false;
        if !end.can_take(socket_bytes) {
            return;
        }
        let far = self.config.far_links.get_mut(from).map(|links| &mut links[to]);
        self.counts.sends_queued +=
            u64::from(far.as_ref().is_some_and(|link| link.latency(self.now) > link.delay));
        let arrives = |bytes| arrives + far.map_or(Duration::ZERO, |link| link.send(self.now, bytes));
        let bytes = end.take(socket_bytes, arrives, &mut self.rngs.net);
        self.counts.sends_delayed += u64::from(!lag.is_zero());
        let (node, shard, conn, reason) = (end.node, end.shard, end.conn, end.outbox.flushed_for_close());
        self.deliver(node, shard, TurnInput::Input(Input::Peer(PeerInput::Sent { conn, bytes })));
        if let Some(reason) = reason {
            self.end_over(link, side, reason);
        }
        self.link_pump(link, side);
    }

    /// Delivers the next bytes that endpoint `side` of the connection has sent.
    ///
    /// Retries later if the path is cut, the receiving node is down, or the receiver has not yet
    /// accepted the connection.
    pub(super) fn on_link_move(&mut self, link: usize, side: LinkSide) {
        let (from, to) = (self.links[link].ends[side].node, self.links[link].ends[1 - side].node);
        let to_incarnation = self.links[link].ends[1 - side].incarnation;
        self.links[link].ends[side].moving = false;
        if !self.net.is_open(from, to) {
            self.falls_silent(link, side);
            return self.move_later(link, side);
        }
        if !self.net.is_incarnation(to, to_incarnation) || self.links[link].ends[1 - side].closed {
            // A running host resets a connection that it does not know. A host that is down does not answer.
            if self.net.node(to).up && self.net.is_open(to, from) {
                let delay = self.rngs.net.tailed(&self.config.net);
                self.after(delay, WorldEvent::LinkOver(link, side));
            } else {
                self.falls_silent(link, side);
                self.move_later(link, side);
            }
            return;
        }
        if !self.links[link].ends[1 - side].open {
            // The other shard has not heard of the connection yet.
            return self.move_later(link, side);
        }
        if let Some(bytes) = self.links[link].ends[side].arrive(self.now) {
            let end = &mut self.links[link].ends[1 - side];
            let (node, shard, conn) = (end.node, end.shard, end.conn);
            for frame in end.receive_bytes(&bytes) {
                let input = PeerInput::Frame { conn, frame };
                self.deliver(node, shard, TurnInput::Input(Input::Peer(input)));
            }
            if self.net.is_open(to, from) {
                self.links[link].ends[side].silent_since = None;
                self.links[link].ends[side].confirmed(bytes.len());
            } else {
                // The bytes have arrived, but the acknowledgement is lost. They still take up room at the sender.
                self.falls_silent(link, side);
            }
        }
        self.link_pump(link, side);
    }

    fn move_later(&mut self, link: usize, side: LinkSide) {
        let end = &mut self.links[link].ends[side];
        if !end.closed && !end.moving && self.net.is_incarnation(end.node, end.incarnation) {
            end.moving = true;
            self.after(RESEND, WorldEvent::LinkMove(link, side));
        }
    }

    /// Starts the dead-peer timeout for endpoint `side` of the connection `link`. The endpoint closes the connection
    /// unless contact with the peer resumes in time.
    fn falls_silent(&mut self, link: usize, side: LinkSide) {
        let now = self.now;
        let patience = self.rngs.net.between(self.config.silence.start, self.config.silence.end);
        let end = &mut self.links[link].ends[side];
        if end.silent_since.is_none() && !end.closed {
            end.silent_since = Some(now);
            self.after(patience, WorldEvent::LinkSilent(link, side, now));
        }
    }

    pub(super) fn on_link_silent(&mut self, link: usize, side: LinkSide, since: Instant) {
        if self.links[link].ends[side].silent_since == Some(since) {
            self.link_over(link, side);
        }
    }

    /// Closes endpoint `side` of a connection after a remote close, a reset or a timeout, and notifies its shard.
    pub(super) fn link_over(&mut self, link: usize, side: LinkSide) {
        let end = &self.links[link].ends[side];
        if end.open {
            self.end_over(link, side, CloseReason::Peer);
        } else if !end.closed && side == 0 {
            self.on_never_opened(link);
        }
    }

    /// Closes endpoint `side` of a connection, and notifies its shard. The peer is notified too, unless the network
    /// path to the peer is cut.
    fn end_over(&mut self, link: usize, side: LinkSide, reason: CloseReason) {
        let end = &mut self.links[link].ends[side];
        (end.open, end.closed) = (false, true);
        let (node, shard, conn) = (end.node, end.shard, end.conn);
        self.deliver(node, shard, TurnInput::Input(Input::Peer(PeerInput::Closed { conn, reason })));
        self.farewell(link, side);
    }

    /// Notifies the peer that endpoint `side` has closed the connection, like a TCP FIN. If the network path is cut,
    /// starts the peer's timeout instead.
    fn farewell(&mut self, link: usize, side: LinkSide) {
        let (from, to) = (self.links[link].ends[side].node, self.links[link].ends[1 - side].node);
        if self.net.is_open(from, to) {
            // The message arrives after the next bytes in transit.
            let last = self.links[link].ends[side].next_arrival().unwrap_or(self.now);
            let delay = self.rngs.net.tailed(&self.config.net) + last.since(self.now);
            self.after(delay, WorldEvent::LinkOver(link, 1 - side));
        } else {
            self.falls_silent(link, 1 - side);
        }
    }

    /// Closes the connections of a node that has ended. If only the process died, its kernel closes them,
    /// and the other ends learn of it. After a power loss the other ends hear nothing, and time out.
    pub(super) fn links_of_dead(&mut self, node: usize, crash: CrashKind) {
        for link in 0..self.links.len() {
            for side in 0..2 {
                let end = &mut self.links[link].ends[side];
                if end.node != node || end.closed {
                    continue;
                }
                end.lose_some(&mut self.rngs.crash);
                (end.open, end.closed) = (false, true);
                if self.links[link].ends[1 - side].closed {
                    continue;
                }
                match crash {
                    CrashKind::Kill => self.farewell(link, side),
                    CrashKind::Power => self.falls_silent(link, 1 - side),
                }
            }
        }
    }

    /// Breaks the connections between two nodes. The two ends learn of it at different times.
    pub(super) fn break_links(&mut self, a: usize, b: usize) {
        for link in 0..self.links.len() {
            let [x, y] = &self.links[link].ends;
            let between = (x.node, y.node) == (a, b) || (x.node, y.node) == (b, a);
            if !between || (x.closed && y.closed) {
                continue;
            }
            self.counts.broken_links += 1;
            for side in 0..2 {
                self.links[link].ends[side].lose_some(&mut self.rngs.net);
                let late = self.rngs.net.flip();
                let delay = if late {
                    self.rngs.net.between(Duration::ZERO, self.config.silence.end)
                } else {
                    self.rngs.net.tailed(&self.config.net)
                };
                self.after(delay, WorldEvent::LinkOver(link, side));
            }
        }
    }

    /// Starts the timeouts of all connections that use a path which was cut.
    /// Idle connections time out too, since kernels send keepalives.
    pub(super) fn links_fall_silent(&mut self, from: usize, to: usize) {
        for link in 0..self.links.len() {
            for side in 0..2 {
                let (end, other) = (&self.links[link].ends[side], &self.links[link].ends[1 - side]);
                let on_the_way = (end.node, other.node) == (from, to) || (end.node, other.node) == (to, from);
                if on_the_way && end.open {
                    self.falls_silent(link, side);
                }
            }
        }
    }

    /// Resumes the connections whose network paths work again. An endpoint gets a reset if its peer closed the
    /// connection during the outage.
    pub(super) fn links_speak(&mut self) {
        for link in 0..self.links.len() {
            for side in 0..2 {
                let (end, other) = (&self.links[link].ends[side], &self.links[link].ends[1 - side]);
                let (a, b, live) =
                    (end.node, other.node, self.net.is_incarnation(other.node, other.incarnation));
                if end.closed || !self.both_ways(a, b) {
                    continue;
                }
                if live && !other.closed {
                    let end = &mut self.links[link].ends[side];
                    end.silent_since = None;
                    end.confirm_arrived();
                    self.link_pump(link, side);
                } else if self.net.node(b).up {
                    let delay = self.rngs.net.tailed(&self.config.net);
                    self.after(delay, WorldEvent::LinkOver(link, side));
                }
            }
        }
    }
}
