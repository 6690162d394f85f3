//! The TLS layer of one connection. It sits between the socket and the framing.
//!
//! The state belongs to one shard core. Plaintext is buffered here until the socket has accepted the previous TLS
//! records. The responses of one event loop iteration are therefore encrypted together, into shared records.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};

use crate::reactor::tls::{ListenerTls, TlsSession};
use crate::spares;

/// Maximum number of plaintext bytes encrypted for one send. Encrypting this much takes about 60 us.
const SEND_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of plaintext bytes in one TLS record.
const RECORD_BYTES: usize = 16 * 1024;
/// Upper bound on the bytes that a TLS record adds to its plaintext.
const RECORD_OVERHEAD: usize = 32;
/// The list of up to this many parts is on the stack.
const FEW_PARTS: usize = 16;
/// Upper bound on a TLS handshake's stack usage, in bytes.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 256 * 1024 } else { 48 * 1024 };

pub(super) struct TlsLayer {
    pub session: Box<dyn TlsSession>,
    /// Handshake bytes that were received but not processed yet. Receiving pauses until this buffer is empty.
    pub held: Vec<u8>,
    /// Whether any handshake bytes from the other end have been processed.
    pub has_begun: bool,
    /// The TLS settings that were last used to verify this client. If the listener's settings change, the client's
    /// certificate is verified again. `None` for a connection between nodes.
    pub listener: Option<Arc<ListenerTls>>,
    /// The expiry of the client's certificate, in ms since 1970.
    pub expiry_ms: Option<i64>,
    pub plain: VecDeque<Bytes>,
    /// The number of plaintext bytes in the TLS records that are in the connection's send queue.
    pub sending: usize,
    /// Whether the session keys have reached their usage limit. If so, the client must reconnect.
    pub are_keys_exhausted: bool,
}

impl TlsLayer {
    pub fn new(session: Box<dyn TlsSession>, listener: Option<Arc<ListenerTls>>) -> Box<Self> {
        let (held, plain) = Default::default();
        Box::new(Self {
            session,
            held,
            has_begun: false,
            listener,
            expiry_ms: None,
            plain,
            sending: 0,
            are_keys_exhausted: false,
        })
    }

    /// Encrypts buffered plaintext and returns the next TLS records to send. If `is_closing` is set, a `close_notify`
    /// alert is appended once all plaintext has been encrypted.
    pub fn encrypt(&mut self, is_closing: bool) -> Option<Bytes> {
        let (mut few, mut many) = ([IoSlice::new(&[]); FEW_PARTS], Vec::new());
        let (mut count, mut len) = (0, 0);
        for part in &self.plain {
            let part = IoSlice::new(&part[..part.len().min(SEND_BYTES_MAX - len)]);
            if self.plain.len() <= FEW_PARTS {
                few[count] = part;
            } else {
                many.push(part);
            }
            (count, len) = (count + 1, len + part.len());
            if len == SEND_BYTES_MAX {
                break;
            }
        }
        let parts = if many.is_empty() { &few[..count] } else { &many[..] };
        let mut records = spares::buffer(len + len.div_ceil(RECORD_BYTES) * RECORD_OVERHEAD);
        self.are_keys_exhausted |=
            !self.session.encrypt(parts, is_closing && len < SEND_BYTES_MAX, &mut records);
        self.sending = len;
        while let Some(part) = self.plain.front_mut() {
            if part.len() > len {
                part.advance(len);
                break;
            }
            len -= part.len();
            self.plain.pop_front();
        }
        (!records.is_empty()).then(|| spares::freeze(records))
    }
}

/// Zeroes the unused stack below the caller's frame, to erase copies of keys that the TLS library left there.
#[inline(never)]
pub(super) fn wipe_stack() {
    std::hint::black_box(&mut [0u8; STACK_BYTES]);
}
