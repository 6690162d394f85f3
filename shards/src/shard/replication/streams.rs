//! The connections to shards of other nodes: who is at the other end, and the messages that wait to be sent.
//!
//! A stream is open, then closing, and gone once the driver says that it is closed. A closing stream sends nothing.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::batch::COPIED_BYTES_MAX;
use crate::front::CloseReason;
use crate::ids::{ConnId, Map, NodeId, RegistrationEpoch, ShardId};
use crate::shard::io::ReplicationOutput;
use crate::stream::{Encoder, FRAME_BYTES_WANTED};

#[derive(Debug, Default)]
pub(super) struct Streams {
    all: Map<ConnId, ReplicationStream>,
    /// Streams that may have something to send.
    active: ConnSet,
}

/// The other end of a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamPeer {
    pub node: NodeId,
    pub shard: ShardId,
    pub epoch: RegistrationEpoch,
    /// Whether the remote shard leads, and this one has dialed it to follow.
    pub leads: bool,
}

/// One connection to a shard of another node.
#[derive(Debug)]
pub(super) struct ReplicationStream {
    peer: StreamPeer,
    /// Whether the other side has sent its `Hello`.
    hello_received: bool,
    closing: bool,
    receiving: bool,
    unsent_bytes: usize,
    encoder: Encoder,
}

impl ReplicationStream {
    /// Returns the encoder of the next frame. The caller sees to it that the stream is flushed.
    pub fn encoder(&mut self) -> &mut Encoder {
        &mut self.encoder
    }

    /// Whether the buffered messages have reached the target frame size.
    pub fn has_full_frame(&self) -> bool {
        self.encoder.len() >= FRAME_BYTES_WANTED
    }
}

impl Streams {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns all streams in a fixed order, so that a simulation can be repeated exactly.
    pub fn conns(&self) -> Vec<ConnId> {
        let mut conns: Vec<ConnId> = self.all.keys().copied().collect();
        conns.sort_unstable();
        conns
    }

    pub fn peers(&self) -> impl Iterator<Item = StreamPeer> {
        self.all.values().map(|stream| stream.peer)
    }

    pub fn peer(&self, conn: ConnId) -> Option<StreamPeer> {
        Some(self.all.get(&conn)?.peer)
    }

    /// Like [`Self::peer`], but returns `None` for a stream that is closing.
    pub fn open_peer(&self, conn: ConnId) -> Option<StreamPeer> {
        self.all.get(&conn).filter(|stream| !stream.closing).map(|stream| stream.peer)
    }

    pub fn get_mut(&mut self, conn: ConnId) -> Option<&mut ReplicationStream> {
        self.all.get_mut(&conn)
    }

    /// Adds a stream. Returns the open ones between the same shards in the same direction.
    pub fn open(&mut self, conn: ConnId, peer: StreamPeer) -> Vec<(ConnId, StreamPeer)> {
        let older = self
            .conns()
            .into_iter()
            .filter_map(|conn| Some((conn, self.open_peer(conn)?)))
            .filter(|(_, other)| {
                (other.node, other.shard, other.leads) == (peer.node, peer.shard, peer.leads)
            })
            .collect();
        let stream = ReplicationStream {
            peer,
            hello_received: false,
            closing: false,
            receiving: true,
            unsent_bytes: 0,
            encoder: Encoder::default(),
        };
        let before = self.all.insert(conn, stream);
        assert!(before.is_none(), "a connection id is never used twice");
        older
    }

    /// Asks the driver to close a stream. Returns its other end if it was open.
    pub fn close(
        &mut self,
        outputs: &mut VecDeque<ReplicationOutput>,
        conn: ConnId,
        reason: CloseReason,
    ) -> Option<StreamPeer> {
        let stream = self.all.get_mut(&conn).filter(|stream| !stream.closing)?;
        stream.closing = true;
        outputs.push_back(ReplicationOutput::Close { conn, reason });
        self.active.remove(conn);
        Some(stream.peer)
    }

    /// Forgets a stream that the driver has closed. Returns its other end if this shard had not asked for that.
    pub fn on_closed(&mut self, conn: ConnId) -> Option<StreamPeer> {
        let stream = self.all.remove(&conn).filter(|stream| !stream.closing)?;
        self.active.remove(conn);
        Some(stream.peer)
    }

    pub fn on_hello(&mut self, conn: ConnId) {
        if let Some(stream) = self.all.get_mut(&conn) {
            stream.hello_received = true;
        }
    }

    /// Whether the other side has sent its `Hello`, which must come first.
    pub fn has_received_hello(&self, conn: ConnId) -> bool {
        self.all.get(&conn).is_some_and(|stream| stream.hello_received)
    }

    /// Has the driver pause or resume the receiving on an open stream.
    pub fn set_receiving(&mut self, outputs: &mut VecDeque<ReplicationOutput>, conn: ConnId, on: bool) {
        let Some(stream) = self.all.get_mut(&conn).filter(|stream| !stream.closing) else { return };
        if std::mem::replace(&mut stream.receiving, on) != on {
            outputs.push_back(ReplicationOutput::Receive { conn, on });
        }
    }

    /// Returns a stream's encoder, so that the caller can add a message to the next outgoing frame. Returns `None` if
    /// the stream is closing or gone.
    pub fn encoder_for(&mut self, conn: ConnId) -> Option<&mut Encoder> {
        let stream = self.all.get_mut(&conn).filter(|stream| !stream.closing)?;
        self.active.insert(conn);
        Some(&mut stream.encoder)
    }

    /// Notes that a stream may have something to send.
    pub fn activate(&mut self, conn: ConnId) {
        self.active.insert(conn);
    }

    pub fn activate_all(&mut self) {
        self.all.keys().for_each(|&conn| self.active.insert(conn));
    }

    pub fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    pub fn pop_active(&mut self) -> Option<ConnId> {
        self.active.pop_first()
    }

    /// Returns how many bytes the driver has been given and has not sent.
    pub fn unsent_bytes(&self, conn: ConnId) -> usize {
        self.all.get(&conn).map_or(0, |stream| stream.unsent_bytes)
    }

    /// Whether a stream is open, and holds at most `bytes_max` in its encoder and with the driver.
    pub fn has_room(&self, conn: ConnId, bytes_max: usize) -> bool {
        self.all
            .get(&conn)
            .is_some_and(|stream| !stream.closing && stream.unsent_bytes + stream.encoder.len() <= bytes_max)
    }

    /// Sends the messages in the stream's encoder as one frame.
    pub fn flush(&mut self, outputs: &mut VecDeque<ReplicationOutput>, conn: ConnId) {
        let Some(stream) = self.all.get_mut(&conn).filter(|stream| !stream.closing) else { return };
        if let Some(parts) = stream.encoder.take() {
            stream.unsent_bytes += parts.iter().map(Bytes::len).sum::<usize>();
            outputs.push_back(ReplicationOutput::Send { conn, parts });
        }
    }

    /// Sends the stream's buffered messages once they reach the target frame size.
    pub fn flush_when_full(&mut self, outputs: &mut VecDeque<ReplicationOutput>, conn: ConnId) {
        if self.all.get(&conn).is_some_and(ReplicationStream::has_full_frame) {
            self.flush(outputs, conn);
        }
    }

    /// Sends the stream's buffered messages if batches of `bytes` would not fit into one frame with them.
    pub fn make_room(&mut self, outputs: &mut VecDeque<ReplicationOutput>, conn: ConnId, bytes: usize) {
        if self.all.get(&conn).is_some_and(|stream| stream.encoder.len() + bytes > COPIED_BYTES_MAX as usize)
        {
            self.flush(outputs, conn);
        }
    }

    pub fn on_sent(&mut self, conn: ConnId, bytes: usize) {
        let Some(stream) = self.all.get_mut(&conn) else { return };
        assert!(bytes <= stream.unsent_bytes, "no more can have been sent than was given");
        stream.unsent_bytes -= bytes;
        self.active.insert(conn);
    }
}

/// A set of streams. It is sorted in descending order, so that taking the first moves nothing.
#[derive(Debug, Default)]
pub(super) struct ConnSet(Vec<ConnId>);

impl ConnSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, conn: ConnId) {
        if let Err(at) = self.find(conn) {
            self.0.insert(at, conn);
        }
    }

    pub fn remove(&mut self, conn: ConnId) {
        if let Ok(at) = self.find(conn) {
            self.0.remove(at);
        }
    }

    pub fn pop_first(&mut self) -> Option<ConnId> {
        self.0.pop()
    }

    fn find(&self, conn: ConnId) -> Result<usize, usize> {
        self.0.binary_search_by(|other| conn.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_gives_each_stream_once_and_the_lowest_first() {
        let mut set = ConnSet::default();
        [5, 1, 9, 5, 3].into_iter().for_each(|id| set.insert(ConnId(id)));
        set.remove(ConnId(3));
        set.remove(ConnId(4));
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| set.pop_first())), [1, 5, 9].map(ConnId));
    }
}
