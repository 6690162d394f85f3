//! One connection of a shard: receives bytes from the socket, splits them into frames, sends, and closes.
//!
//! A connection belongs to one shard core, and is kept in a slot of [`super::links`]. A receive has one of three forms:
//! - Usually it is a multishot operation, which picks from the shard's ring of provided buffers.
//! - If much of a large frame is missing, it is a single-shot operation that writes directly into the frame's body.
//! - If the kernel has no multishot receives, it is a single-shot operation that writes into an ordinary heap buffer (a
//!   *plain buffer*). This form is also used between consecutive large frames. Otherwise each of those frames would
//!   have to cancel a multishot receive.
//!
//! With TLS, the handshake uses plain buffers. A peer's large frame is received into its body as ciphertext, and
//! decrypted there. That of a client goes through a large intermediate buffer.

#![expect(unsafe_code, reason = "driver: the kernel writes into receive buffers")]

use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd, OwnedFd};

use bytes::{Bytes, BytesMut};

use super::pipes::PipedWindows;
use super::receive_budget::ReceiveBudget;
use super::ring::{CompletionKind, CompletionTag, Ring, RingOp, SLOT_BITS, SocketCall, share_of_turn};
use super::send::SendQueue;
use super::tls::TlsLayer;
use crate::frame::{Body, FrameAssembler, FrameError};
use crate::front::{CloseReason, Duplex, DuplexEvent, VerifiedCertificate};
use crate::ids::ConnId;
use crate::reactor::permits::DescriptorPermit;
use crate::shard::{ClientInput, Input, Machine, PeerInput};
use crate::spares;
use crate::time::Instant;

/// A frame with at least this many bytes still to arrive gets its own receive buffer instead of the shared buffers.
pub(super) const BULK_FRAME_BYTES: usize = 64 * 1024;
/// Maximum size in bytes of the buffer that receives the ciphertext of a large frame. This size fits in the CPU cache.
const RECORDS_BYTES_MAX: usize = 256 * 1024;
/// The room behind a frame that is decrypted in place: for the records' overhead, and the record in which it ends.
pub(super) const RECORDS_SPARE_BYTES: usize = 20 * 1024;

/// A connection event for the shard's state machine.
pub(super) enum SocketEvent {
    Client(ClientInput),
    Peer(PeerInput),
    Certificate(ConnId, VerifiedCertificate),
    Duplex(ConnId, DuplexEvent),
}

impl SocketEvent {
    pub fn is_of_client(&self, id: ConnId) -> bool {
        matches!(self, Self::Client(ClientInput::Frame { conn, .. } | ClientInput::Sent { conn, .. }) if *conn == id)
    }

    pub fn deliver(self, now: Instant, machine: &mut impl Machine) {
        match self {
            Self::Client(input) => machine.handle(now, Input::Client(input)),
            Self::Peer(input) => machine.handle(now, Input::Peer(input)),
            Self::Certificate(conn, certificate) => machine.on_certified(conn, certificate),
            Self::Duplex(conn, event) => machine.on_duplex(now, conn, event),
        }
    }
}

/// Why nothing more can be received from a connection.
pub(super) enum RecvFailure {
    /// The other end has closed the connection.
    Ended,
    Frame(FrameError),
    Tls(String),
}

impl From<String> for RecvFailure {
    fn from(why: String) -> Self {
        Self::Tls(why)
    }
}

/// Whether a connection's remote end is a client or a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RemoteKind {
    Client,
    /// The remote end is a shard of another node.
    Peer,
}

impl RemoteKind {
    pub fn frame(self, conn: ConnId, frame: Bytes) -> SocketEvent {
        match self {
            Self::Client => SocketEvent::Client(ClientInput::Frame { conn, frame }),
            Self::Peer => SocketEvent::Peer(PeerInput::Frame { conn, frame }),
        }
    }

    pub fn sent(self, conn: ConnId, bytes: usize) -> SocketEvent {
        match self {
            Self::Client => SocketEvent::Client(ClientInput::Sent { conn, bytes }),
            Self::Peer => SocketEvent::Peer(PeerInput::Sent { conn, bytes }),
        }
    }

    pub fn closed(self, conn: ConnId, reason: CloseReason) -> SocketEvent {
        match self {
            Self::Client => SocketEvent::Client(ClientInput::Closed { conn, reason }),
            Self::Peer => SocketEvent::Peer(PeerInput::Closed { conn, reason }),
        }
    }
}

pub(super) enum RecvInFlight {
    /// No receive is in flight.
    None,
    Multi,
    Single(Box<[u8]>),
    Bulk(Body),
    /// A receive for a large frame on a TLS connection is in flight. The buffer takes the encrypted TLS records.
    Records(Vec<u8>),
    /// The body takes the encrypted TLS records, behind this many bytes of plaintext.
    BulkRecords(Body, usize),
}

/// The buffers and settings with which `SocketConn::start_receive` starts a receive.
pub(super) struct RecvOptions<'a> {
    /// Whether multishot receives are available.
    pub multi: bool,
    pub spare: &'a mut Vec<Box<[u8]>>,
    /// The size in bytes of a newly allocated heap buffer for a single-shot receive.
    pub buffer_bytes: usize,
}

pub(super) struct SocketConn {
    pub id: ConnId,
    pub remote_kind: RemoteKind,
    pub socket: OwnedFd,
    pub frames: FrameAssembler,
    pub recv: RecvInFlight,
    /// Whether the receive in flight was cancelled.
    pub cancelled: bool,
    /// Whether this connection may receive. The state machine sets this with [`crate::shard::Output::Receive`].
    pub is_receive_enabled: bool,
    /// Whether frames of the connection wait for a later turn of the loop, so that it receives no more for now.
    pub is_held: bool,
    /// Whether large frames are expected. This is true if the last complete frame was large, or the incoming one is.
    pub expects_large_frames: bool,
    /// The bytes reserved for the incoming frame from the shard's memory budget ([`ReceiveBudget`]).
    pub reserved: usize,
    pub send: SendQueue,
    pub duplex: Option<Duplex>,
    /// Whether the client of a duplex connection has sent its last byte.
    pub has_input_ended: bool,
    pub tls: Option<Box<TlsLayer>>,
    /// The `Opened` event, held back until the TLS handshake completes.
    pub opening: Option<Box<SocketEvent>>,
    pub closing: Option<PendingClose>,
    /// Whether the connection is queued for `ConnTable::flush`.
    pub dirty: bool,
    /// The last time at which bytes were received or sent.
    pub last_activity_at: Instant,
    /// The permit that counts this connection toward the process's limit on client connections. `None` for a peer.
    pub _permit: Option<DescriptorPermit>,
}

#[derive(Clone, Copy)]
pub(super) struct PendingClose {
    pub reason: CloseReason,
    /// Whether to close only after all queued bytes were sent.
    pub flush: bool,
}

impl SocketConn {
    fn tag(&self, kind: CompletionKind) -> CompletionTag {
        let slot = (self.id.0 & ((1 << SLOT_BITS) - 1)) as u32;
        CompletionTag { kind, slot, generation: (self.id.0 >> SLOT_BITS) as u32 }
    }

    /// Cancels the receive in flight. Data that arrives before the cancellation takes effect is handled as usual.
    pub fn stop_receiving(&mut self, ring: &mut Ring) {
        if !matches!(self.recv, RecvInFlight::None) && !std::mem::replace(&mut self.cancelled, true) {
            ring.cancel(self.tag(CompletionKind::Recv));
        }
    }

    /// Cancels the multishot receive if at least `BULK_FRAME_BYTES` bytes of the incoming frame have yet to arrive. A multishot
    /// receive can write only into the shared buffers. After the cancellation, a single-shot receive can use a large
    /// dedicated buffer.
    pub fn make_way_for_bulk(&mut self, ring: &mut Ring) {
        if matches!(self.recv, RecvInFlight::Multi) && self.frames.missing() >= BULK_FRAME_BYTES {
            self.stop_receiving(ring);
        }
    }

    /// Whether the connection stays open when one of its directions ends.
    pub fn allows_half_close(&self) -> bool {
        self.duplex.is_some() && self.opening.is_none() && self.closing.is_none()
    }

    pub fn address(&self) -> Option<SocketAddr> {
        address_of(&self.socket)
    }

    /// Whether TLS handshake bytes were received but not processed yet.
    pub fn waits_for_handshake(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.held.is_empty())
    }

    /// Returns the event that reports the end of this connection to the state machine. This is normally `Closed`. If
    /// the TLS handshake never completed, it is `DialFailed` for a connection that this shard dialed, and `None`
    /// otherwise.
    pub fn last_event(&self, reason: CloseReason) -> Option<SocketEvent> {
        match self.opening.as_deref() {
            None => Some(self.remote_kind.closed(self.id, reason)),
            Some(&SocketEvent::Peer(PeerInput::Opened {
                node, remote_shard: shard, dialed: true, ..
            })) => Some(SocketEvent::Peer(PeerInput::DialFailed { node, shard })),
            Some(_) => None,
        }
    }

    /// Decrypts received bytes if the connection has TLS, and splits them into frames.
    ///
    /// # Errors
    ///
    /// Fails if the connection must be closed.
    pub fn ingest(
        &mut self,
        bytes: &[u8],
        receive_budget: &mut ReceiveBudget,
        events: &mut Vec<SocketEvent>,
    ) -> Result<(), RecvFailure> {
        if self.closing.is_some() || self.has_input_ended {
            return Ok(());
        }
        let Some(mut tls) = self.tls.take() else {
            return self.ingest_plaintext(bytes, receive_budget, events);
        };
        let mut fed = Ok(());
        let has_ended = if self.opening.is_some() {
            tls.held.extend_from_slice(bytes);
            Ok(false)
        } else {
            // After an error of framing, every further piece gives the same error.
            tls.session
                .decrypt(bytes, &mut |plain| fed = self.ingest_plaintext(plain, receive_budget, events))
        };
        self.tls = Some(tls);
        if has_ended? { fed.and(Err(RecvFailure::Ended)) } else { fed }
    }

    /// Like [`Self::ingest`], for a peer. Whole records are decrypted within `buffer`, and whole frames are slices of it.
    pub fn ingest_buffer(
        &mut self,
        mut buffer: BytesMut,
        receive_budget: &mut ReceiveBudget,
        events: &mut Vec<SocketEvent>,
    ) -> Result<(), RecvFailure> {
        assert_eq!(self.remote_kind, RemoteKind::Peer, "a client's frame would count against the budget");
        let has_ended = match &mut self.tls {
            _ if self.closing.is_some() || self.opening.is_some() => None,
            Some(tls) => tls.session.decrypt_within(&mut buffer).transpose()?,
            None => Some(false),
        };
        let bytes = spares::freeze(buffer);
        let Some(has_ended) = has_ended else { return self.ingest(&bytes, receive_budget, events) };
        let fed = self.frames.feed_shared(&bytes, |frame| {
            self.expects_large_frames = frame.len() >= BULK_FRAME_BYTES;
            events.push(RemoteKind::Peer.frame(self.id, frame));
        });
        fed.map_err(RecvFailure::Frame)?;
        if has_ended { Err(RecvFailure::Ended) } else { Ok(()) }
    }

    pub fn ingest_plaintext(
        &mut self,
        bytes: &[u8],
        receive_budget: &mut ReceiveBudget,
        events: &mut Vec<SocketEvent>,
    ) -> Result<(), RecvFailure> {
        let (conn, remote_kind) = (self.id, self.remote_kind);
        let fed = self.frames.feed_spares(bytes, |frame| {
            self.expects_large_frames = frame.len() >= BULK_FRAME_BYTES;
            if self.expects_large_frames && remote_kind == RemoteKind::Client {
                receive_budget.release(&mut self.reserved);
                receive_budget.deliver(&frame);
            }
            events.push(remote_kind.frame(conn, frame));
        });
        fed.map_err(RecvFailure::Frame)
    }

    pub fn ingest_tls_records(
        &mut self,
        mut records: Vec<u8>,
        received_bytes: usize,
        receive_budget: &mut ReceiveBudget,
        events: &mut Vec<SocketEvent>,
    ) -> Result<(), RecvFailure> {
        add_received(&mut records, received_bytes);
        self.ingest(&records, receive_budget, events)
    }

    pub fn ingest_bulk_records(
        &mut self,
        (mut body, plain_len): (Body, usize),
        received_bytes: usize,
        receive_budget: &mut ReceiveBudget,
        events: &mut Vec<SocketEvent>,
    ) -> Result<(), RecvFailure> {
        assert_eq!(self.remote_kind, RemoteKind::Peer, "a client's frame would count against the budget");
        add_received(&mut body.bytes, received_bytes);
        let tls = self.tls.as_mut().expect("records come with TLS");
        let has_ended = tls.session.decrypt_in_place(&mut body.bytes, plain_len);
        if let Some((frame, rest)) = self.frames.put_body_and_rest(body).filter(|_| self.closing.is_none()) {
            self.expects_large_frames = frame.len() >= BULK_FRAME_BYTES;
            events.push(self.remote_kind.frame(self.id, frame));
            self.ingest_plaintext(&rest, receive_budget, events)?;
        }
        if has_ended? { Err(RecvFailure::Ended) } else { Ok(()) }
    }

    pub fn ingest_bulk(
        &mut self,
        mut body: Body,
        received_bytes: usize,
        receive_budget: &mut ReceiveBudget,
        events: &mut Vec<SocketEvent>,
    ) {
        add_received(&mut body.bytes, received_bytes);
        if let Some(frame) = self.frames.put_body(body) {
            self.expects_large_frames = frame.len() >= BULK_FRAME_BYTES;
            receive_budget.release(&mut self.reserved);
            if self.closing.is_none() {
                if self.remote_kind == RemoteKind::Client {
                    receive_budget.deliver(&frame);
                }
                events.push(self.remote_kind.frame(self.id, frame));
            }
        }
    }

    /// Reserves memory for the rest of a large frame. Returns whether the frame can be received now. Peer connections
    /// need no reservation, because flow-control credit bounds their memory.
    pub fn try_reserve_frame(&mut self, receive_budget: &mut ReceiveBudget) -> bool {
        let missing = self.frames.missing();
        let slot = self.tag(CompletionKind::Recv).slot;
        missing < BULK_FRAME_BYTES
            || self.remote_kind == RemoteKind::Peer
            || receive_budget.reserve(slot, &mut self.reserved, missing)
    }

    /// Starts a receive on the socket. No other receive may be in flight.
    ///
    /// Small frames normally use a multishot receive into shared buffers. Large frames use single-shot receives into
    /// dedicated buffers.
    pub fn start_receive(&mut self, ring: &mut Ring, with: RecvOptions<'_>) {
        let missing = self.frames.missing();
        self.expects_large_frames |= missing >= BULK_FRAME_BYTES;
        let is_bulk = self.expects_large_frames && missing > 0;
        let partial = self.tls.as_mut().filter(|_| is_bulk).and_then(|tls| tls.session.take_partial_record());
        let call = if let Some(partial) = partial {
            let mut body = self.frames.take_body().expect("bytes are missing of a body");
            let plain_len = body.bytes.len();
            body.bytes.extend_from_slice(&partial);
            let room = body.bytes.spare_capacity_mut();
            assert!(!room.is_empty(), "the spare room exceeds a record");
            let len = room.len().min(share_of_turn(ring.recv_bytes));
            ring.recv_bytes += len;
            let len = u32::try_from(len).expect("a frame is below 4 GiB");
            let call = SocketCall::Recv { into: room.as_mut_ptr().cast(), len };
            self.recv = RecvInFlight::BulkRecords(body, plain_len);
            call
        } else if is_bulk && self.tls.is_some() {
            // The extra room takes the records' overhead, and the start of the next frame.
            let mut records = Vec::with_capacity(RECORDS_BYTES_MAX.min(missing + 2 * with.buffer_bytes));
            let len = u32::try_from(records.capacity()).expect("a receive buffer is far below 4 GiB");
            let call = SocketCall::Recv { into: records.as_mut_ptr(), len };
            self.recv = RecvInFlight::Records(records);
            call
        } else if is_bulk {
            let mut body = self.frames.take_body().expect("bytes are missing of a body");
            let missing = body.missing();
            let room = body.bytes.spare_capacity_mut();
            let len = room.len().min(missing).min(share_of_turn(ring.recv_bytes));
            ring.recv_bytes += len;
            let len = u32::try_from(len).expect("a frame is below 4 GiB");
            let call = SocketCall::Recv { into: room.as_mut_ptr().cast(), len };
            self.recv = RecvInFlight::Bulk(body);
            call
        } else if with.multi && !self.expects_large_frames && self.opening.is_none() {
            self.recv = RecvInFlight::Multi;
            SocketCall::RecvMulti
        } else {
            let new_buffer = || vec![0; with.buffer_bytes].into_boxed_slice();
            let mut buffer = with.spare.pop().unwrap_or_else(new_buffer);
            let len = u32::try_from(buffer.len()).expect("a receive buffer is far below 4 GiB");
            let call = SocketCall::Recv { into: buffer.as_mut_ptr(), len };
            self.recv = RecvInFlight::Single(buffer);
            call
        };
        // SAFETY: the memory is on the heap, owned by `self.recv` and untouched until the operation completed; the
        // connection is kept until then.
        unsafe { ring.push(RingOp::Socket(self.socket.as_raw_fd(), call), self.tag(CompletionKind::Recv)) };
    }

    pub fn queue(&mut self, mut parts: Vec<Bytes>) {
        match &mut self.tls {
            Some(tls) => tls.plain.extend(parts.drain(..)),
            None => self.send.push(parts.drain(..)),
        }
        spares::keep_list(parts);
    }

    pub fn has_unsent(&self) -> bool {
        !self.send.is_done() || self.tls.as_ref().is_some_and(|tls| !tls.plain.is_empty())
    }

    /// Sends the queued buffers unless a send is in flight. With `may_at_once`, a small send bypasses io_uring.
    ///
    /// Returns the number of bytes to report as sent:
    /// - Without TLS: the bytes that this call sent directly.
    /// - With TLS: the plaintext bytes whose ciphertext is now fully sent, and that were not reported before.
    pub fn start_send(&mut self, ring: &mut Ring, pipes: &mut PipedWindows, may_at_once: bool) -> usize {
        let tag = self.tag(CompletionKind::Send);
        let socket = self.socket.as_fd();
        let taken = self.send.start(ring, pipes, socket, tag, may_at_once);
        let Some(tls) = &mut self.tls else { return taken };
        let mut plain = 0;
        while self.send.is_done() && self.closing.is_none_or(|closing| closing.flush) {
            plain += tls.sending;
            let Some(records) = tls.encrypt(self.closing.is_some()) else { break };
            self.send.push([records]);
            self.send.start(ring, pipes, socket, tag, may_at_once);
        }
        if tls.are_keys_exhausted {
            // The next receive finds the end of the stream and closes the connection.
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
        }
        plain
    }

    /// Reports to the state machine that `bytes` more bytes of the send queue were written to the socket.
    pub fn sent(&mut self, now: Instant, bytes: usize, events: &mut Vec<SocketEvent>) {
        self.last_activity_at = now;
        events.push(self.remote_kind.sent(self.id, bytes));
    }
}

/// Makes the bytes that a receive has written into the spare capacity a part of the buffer.
fn add_received(buffer: &mut Vec<u8>, received_bytes: usize) {
    assert!(
        received_bytes <= buffer.capacity() - buffer.len(),
        "the kernel fills the room that it was given"
    );
    // SAFETY: the kernel has written `received_bytes` bytes behind the length, within the capacity.
    unsafe { buffer.set_len(buffer.len() + received_bytes) };
}

/// Returns a socket's remote address, or `None` if it has none, for example after a connection reset.
pub(super) fn address_of(socket: &OwnedFd) -> Option<SocketAddr> {
    rustix::net::getpeername(socket).ok()??.try_into().ok()
}
