//! Takes a client's socket out of one shard's table and puts it into another's, with its TLS state.

use std::os::fd::{AsFd as _, OwnedFd};

use super::super::conn::{RecvInFlight, RemoteKind, SocketConn};
use super::super::ring::Ring;
use super::super::tls::TlsLayer;
use super::ConnTable;
use crate::frame::FrameAssembler;
use crate::ids::ConnId;
use crate::reactor::permits::DescriptorPermit;
use crate::time::Instant;

/// A client's socket between two shards. Dropping it closes the connection.
pub(in super::super) struct DetachedSocket {
    socket: OwnedFd,
    listener: u8,
    /// May hold the beginning of the next request.
    frames: FrameAssembler,
    tls: Option<Box<TlsLayer>>,
    permit: Option<DescriptorPermit>,
}

impl ConnTable {
    /// Whether the kernel is done with the connection, and no event of it waits here. `None` if it is closing.
    pub fn is_quiet(&mut self, id: ConnId) -> Option<bool> {
        let has_events = self.events.iter().any(|event| event.is_of_client(id));
        let (_, conn) = self.find(id).filter(|(_, conn)| conn.closing.is_none())?;
        Some(!conn.has_unsent() && matches!(conn.recv, RecvInFlight::None) && !conn.dirty && !has_events)
    }

    /// Forgets a quiet connection without closing it.
    pub fn take(&mut self, ring: &mut Ring, id: ConnId) -> DetachedSocket {
        let (slot, _) = self.find(id).expect("the caller found it");
        let conn = self.slots[slot as usize].conn.take().expect("it was just found");
        let SocketConn { socket, frames, tls, _permit: permit, mut reserved, .. } = *conn;
        ring.forget(socket.as_fd());
        self.receive_budget.release(&mut reserved);
        self.handshakes.deadlines.cancel(slot);
        self.idle.cancel(slot);
        self.free.push(slot);
        DetachedSocket { socket, listener: id.listener(), frames, tls, permit }
    }

    /// Returns the number of clients, and whether that is all the shard may have.
    pub fn clients(&self) -> (usize, bool) {
        let clients = self.open() - self.peers();
        (clients, clients >= self.config.connections_max as usize)
    }

    pub fn resume(&mut self, now: Instant, moved: DetachedSocket) -> ConnId {
        let DetachedSocket { socket, listener, frames, tls, permit } = moved;
        let (slot, id) = self.put(now, socket, RemoteKind::Client, listener, frames, permit);
        self.idle.set(slot, now + self.config.connection_idle);
        if let Some(tls) = tls {
            // Its certificate may expire, and the listener's CAs may have changed on the way.
            tls.expiry_ms.into_iter().for_each(|_| self.handshakes.deadlines.set(slot, now));
            self.handshakes.queue.push_back(id);
            self.slots[slot as usize].conn.as_mut().expect("it was just put there").tls = Some(tls);
        }
        id
    }
}
