//! The events of connections that the state machine has not got yet, because a turn of the loop has a budget.
//!
//! Small frames go first. Large ones follow in the order of their arrival, and later frames of their connections stay
//! behind them. A connection whose frames wait beyond a turn receives nothing, which bounds the backlog.

use std::collections::VecDeque;

use super::conn::{BULK_FRAME_BYTES, SocketEvent};
use crate::ids::{ConnId, Map};
use crate::shard::{ClientInput, PeerInput};

#[derive(Default)]
pub(super) struct EventBacklog {
    pub small: VecDeque<SocketEvent>,
    bulk: VecDeque<(ConnId, SocketEvent)>,
    /// For each connection with events in `bulk`, their number.
    waiting: Map<ConnId, usize>,
}

impl EventBacklog {
    pub fn is_empty(&self) -> bool {
        self.small.is_empty() && self.bulk.is_empty()
    }

    pub fn has(&self, conn: ConnId) -> bool {
        self.waiting.contains_key(&conn) || self.small.iter().any(|event| event.is_of_client(conn))
    }

    pub fn push(&mut self, event: SocketEvent) {
        let (conn, len) = match &event {
            SocketEvent::Client(ClientInput::Frame { conn, frame })
            | SocketEvent::Peer(PeerInput::Frame { conn, frame }) => (*conn, frame.len()),
            SocketEvent::Client(ClientInput::Closed { conn, .. })
            | SocketEvent::Peer(PeerInput::Closed { conn, .. }) => (*conn, 0),
            SocketEvent::Duplex(conn, _) => (*conn, 0),
            _ => return self.small.push_back(event),
        };
        if len < BULK_FRAME_BYTES && !self.waiting.contains_key(&conn) {
            return self.small.push_back(event);
        }
        *self.waiting.entry(conn).or_default() += 1;
        self.bulk.push_back((conn, event));
    }

    /// Returns the next event of those behind large frames, and its connection if that has no further one. All small
    /// events come first, since an earlier one of the same connection may be among them.
    pub fn pop_bulk(&mut self) -> Option<(SocketEvent, Option<ConnId>)> {
        if !self.small.is_empty() {
            return None;
        }
        let (conn, event) = self.bulk.pop_front()?;
        let count = self.waiting.get_mut(&conn)?;
        *count -= 1;
        let is_last = *count == 0;
        if is_last {
            self.waiting.remove(&conn);
        }
        Some((event, is_last.then_some(conn)))
    }

    pub fn waiting(&self) -> impl Iterator<Item = ConnId> {
        self.waiting.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::super::conn::RemoteKind;
    use super::*;
    use crate::front::CloseReason;

    #[test]
    fn a_small_frame_overtakes_the_large_ones_of_other_connections_only() {
        let mut backlog = EventBacklog::default();
        for (conn, len) in [(1, BULK_FRAME_BYTES), (1, 1), (2, BULK_FRAME_BYTES + 1), (3, 3)] {
            backlog.push(RemoteKind::Client.frame(ConnId(conn), vec![0; len].into()));
        }
        backlog.push(RemoteKind::Client.closed(ConnId(2), CloseReason::Peer));
        let len = |event| {
            if let SocketEvent::Client(ClientInput::Frame { frame, .. }) = event { frame.len() } else { 0 }
        };
        assert!(backlog.pop_bulk().is_none());
        assert_eq!(backlog.small.drain(..).map(len).collect::<Vec<_>>(), [3]);
        let rest = std::iter::from_fn(|| backlog.pop_bulk()).map(|(event, free)| (len(event), free));
        let expected = [
            (BULK_FRAME_BYTES, None),
            (1, Some(ConnId(1))),
            (BULK_FRAME_BYTES + 1, None),
            (0, Some(ConnId(2))),
        ];
        assert_eq!(rest.collect::<Vec<_>>(), expected);
        assert!(backlog.is_empty() && backlog.waiting().next().is_none());
    }
}
