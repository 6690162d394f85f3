//! Sends a client to the shard that owns most of what it asks for, so that its requests need not change cores.
//!
//! The shard takes no more of the client's requests, and waits until all are answered. The driver then moves the socket
//! together with the session. The client notices nothing but that pause.

use super::affinity::ClientMoveStage;
use super::clients::ClientConnection;
use super::{Output, Shard, ShardStopStage};
use crate::front::{CloseReason, Cx, Front};
use crate::handoff::MovingClient;
use crate::ids::{ConnId, ShardId};

impl<F: Front> Shard<F> {
    /// Counts an operation of a client for the shard that runs it.
    #[inline]
    pub(super) fn record_affinity(&mut self, conn: ConnId, shard: ShardId) {
        let Some(client) = self.clients.by_id.get_mut(&conn).filter(|client| !client.affinity.is_leaving())
        else {
            return;
        };
        if client.affinity.count(shard)
            && shard != self.config.shard
            && client.session.as_ref().is_some_and(|session| self.front.may_move(conn, session))
        {
            client.affinity.stage = ClientMoveStage::Draining(false);
        }
    }

    /// Tells the driver of a leaving client once it has all its answers.
    pub(super) fn offer(&mut self, conn: ConnId) {
        let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
        let is_idle = client.session.as_ref().is_some_and(|session| self.front.in_flight(session) == 0);
        if let (ClientMoveStage::Draining(is_return), 0, true) =
            (client.affinity.stage, client.unsent_bytes, is_idle)
        {
            client.affinity.stage = ClientMoveStage::Offered(is_return);
            self.clients.clients_to_move.push(conn);
        }
    }

    pub(super) fn pack(&mut self, conn: ConnId) -> Option<(ShardId, MovingClient)> {
        let (client, view) = (self.clients.by_id.get_mut(&conn)?, self.view.as_ref()?);
        let ClientMoveStage::Offered(is_return) = std::mem::take(&mut client.affinity.stage) else {
            return None;
        };
        let is_fit =
            |session: &F::Session| self.front.may_move(conn, session) && self.front.in_flight(session) == 0;
        let is_open = self.stop == ShardStopStage::No && !client.closing && client.unsent_bytes == 0;
        let Some(session) = client.session.take_if(|session| is_open && is_fit(session)) else {
            client.affinity.lead = 0;
            self.process_frames(conn);
            return None;
        };
        let ClientConnection { peer, waiting: frames, affinity, .. } = self.clients.by_id.remove(&conn)?;
        let (shard, mut acts) = (self.config.shard, Vec::new());
        let mut cx = Cx { now: self.replicas.now, shard, conn, view, acts: &mut acts };
        let session = self.front.pack(&mut cx, session);
        self.run_acts(conn, acts);
        let from = (!is_return).then_some(shard);
        Some((
            affinity.preferred_shard,
            MovingClient { peer, session, frames, moves: affinity.moves + 1, from },
        ))
    }

    pub(super) fn unpack(&mut self, conn: ConnId, moving_client: MovingClient, is_crowded: bool) {
        let MovingClient { peer, session, frames, moves, from } = moving_client;
        let Some(view) = self.view.as_ref().filter(|_| self.stop == ShardStopStage::No) else {
            self.clients.by_id.insert(conn, ClientConnection::new(peer, true));
            return self.outputs.push_back(Output::Close {
                conn,
                flush: false,
                reason: CloseReason::Stopping,
            });
        };
        let (mut client, mut acts) = (ClientConnection::new(peer, false), Vec::new());
        let mut cx = Cx { now: self.replicas.now, shard: self.config.shard, conn, view, acts: &mut acts };
        (client.session, client.waiting) = (Some(self.front.unpack(&mut cx, session)), frames);
        client.affinity.moves = moves;
        match from {
            Some(from) if is_crowded => {
                (client.affinity.preferred_shard, client.affinity.stage) =
                    (from, ClientMoveStage::Draining(true))
            }
            Some(_) => self.replicas.stats.connections_moved += 1,
            None => {}
        }
        self.clients.by_id.insert(conn, client);
        self.run_acts(conn, acts);
        self.process_frames(conn);
    }
}
