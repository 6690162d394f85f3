//! The listening sockets of one shard. Only the shard's core uses them.
//!
//! Each listener has one accept in flight: multishot if the kernel supports that, and single-shot otherwise. If the
//! process runs out of file descriptors, or accepting fails with another persistent error, the listener pauses. Without
//! the pause it would spin, because the connection stays in the accept queue and each retry fails at once.

#![expect(unsafe_code, reason = "driver: an accepted descriptor comes as a bare number")]

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use tracing::warn;

use super::conn::address_of;
use super::ring::{Completion, CompletionKind, CompletionTag, Ring, RingOp, SocketCall, error_of};
use crate::time::{Instant, LogLimit};

/// How long a listener pauses after a non-transient accept error.
const PAUSE: Duration = Duration::from_millis(100);

struct ListenSocket {
    socket: OwnedFd,
    armed: bool,
    paused_until: Option<Instant>,
}

pub(super) struct ListenSockets {
    listeners: Vec<ListenSocket>,
    stopped: bool,
    failure: LogLimit,
    pub pauses: u64,
}

impl ListenSockets {
    pub fn new(sockets: Vec<OwnedFd>) -> Self {
        let listeners = sockets
            .into_iter()
            .map(|socket| ListenSocket { socket, armed: false, paused_until: None })
            .collect();
        Self { listeners, stopped: false, failure: LogLimit::default(), pauses: 0 }
    }

    /// Starts an accept on every listener that has none in flight and is not paused.
    pub fn arm(&mut self, ring: &mut Ring, now: Instant) {
        if self.stopped {
            return;
        }
        for (slot, listener) in (0..).zip(&mut self.listeners) {
            if listener.armed || listener.paused_until.is_some_and(|until| until > now) {
                continue;
            }
            listener.armed = true;
            listener.paused_until = None;
            let call = if ring.kernel.accept_multi { SocketCall::AcceptMulti } else { SocketCall::Accept };
            let accept = RingOp::Socket(listener.socket.as_raw_fd(), call);
            // SAFETY: the operation asks for no address and so points to no memory.
            unsafe { ring.push(accept, CompletionTag::slot(CompletionKind::Accept, slot)) };
        }
    }

    /// Returns the earliest time at which a paused listener may accept again. [`Self::arm`] must be called again at
    /// that time.
    pub fn next(&self) -> Option<Instant> {
        self.listeners.iter().filter(|l| !l.armed).filter_map(|l| l.paused_until).min()
    }

    /// Handles the completion of an accept. Returns the new socket and its remote address, if the accept succeeded.
    pub fn on_completion(&mut self, now: Instant, c: &Completion) -> Option<(OwnedFd, SocketAddr)> {
        let listener = &mut self.listeners[c.tag.slot as usize];
        if !c.more() {
            listener.armed = false;
        }
        if c.result < 0 {
            // The connection was closed while it waited, or the operation was
            // interrupted or cancelled. None of this prevents further accepts.
            let passing = [libc::ECONNABORTED, libc::EPROTO, libc::EINTR, libc::EAGAIN, libc::ECANCELED];
            if !self.stopped && !passing.contains(&-c.result) {
                self.pauses += 1;
                listener.paused_until = Some(now + PAUSE);
                if self.failure.is_due(now) {
                    warn!(
                        error = %error_of(c.result),
                        "cannot accept connections; retrying every {PAUSE:?}; if file descriptors ran out, raise the limit on \
                         open files (ulimit -n)"
                    );
                }
            }
            return None;
        }
        // SAFETY: the kernel made the descriptor for us just now, and nobody else knows its number.
        let socket = unsafe { OwnedFd::from_raw_fd(c.result) };
        if self.stopped {
            return None;
        }
        address_of(&socket).map(|peer| (socket, peer))
    }

    /// Stops accepting. The sockets stay open until the operations on them have ended.
    pub fn stop(&mut self, ring: &mut Ring) {
        if std::mem::replace(&mut self.stopped, true) {
            return;
        }
        for (slot, listener) in (0..).zip(&self.listeners) {
            // New connections are refused from here on instead of waiting in a queue that nobody empties.
            let _ = rustix::net::shutdown(&listener.socket, rustix::net::Shutdown::Both);
            if listener.armed {
                ring.cancel(CompletionTag::slot(CompletionKind::Accept, slot));
            }
        }
    }

    pub fn in_flight(&self) -> bool {
        self.listeners.iter().any(|l| l.armed)
    }
}
