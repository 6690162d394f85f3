//! Runs the TLS handshakes of a shard's connections, and closes connections whose certificates are no longer valid.
//!
//! Public-key operations take 0.1 to 1 ms, so each event loop iteration advances at most one handshake. The shard's
//! state machine learns of a connection only after its handshake has succeeded.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use super::ConnTable;
use crate::frame::foreign_protocol;
use crate::front::CloseReason;
use crate::ids::ConnId;
use crate::reactor::clock;
use crate::reactor::tls::ListenerTls;
use crate::reactor::uring::conn::{PendingClose, RecvFailure, RemoteKind, SocketEvent};
use crate::reactor::uring::ring::Ring;
use crate::reactor::uring::tls::{TlsLayer, wipe_stack};
use crate::time::{Instant, LogLimit, TimerTable};

/// Time limit for a whole handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum interval between checks for expired certificates. Checks repeat because the wall clock can jump.
const EXPIRY_CHECK: Duration = Duration::from_secs(60);
/// The first byte of a TLS handshake record.
const HANDSHAKE_RECORD: u8 = 22;
/// Maximum number of TLS failure causes that are tracked. Log messages are rate-limited separately for each cause.
const CAUSES_MAX: usize = 32;

#[derive(Default)]
pub(super) struct TlsHandshakes {
    /// The current settings of each listener with TLS.
    pub listeners: BTreeMap<u8, Arc<ListenerTls>>,
    /// Connections that wait for CPU time, either to continue their TLS handshake or to have their certificate verified
    /// again.
    pub queue: VecDeque<ConnId>,
    /// Each connection's next deadline, keyed by its table index. During the handshake, this is the handshake timeout.
    /// Afterwards, it is the next check for an expired certificate.
    pub deadlines: TimerTable<u32>,
    logged: BTreeMap<String, LogLimit>,
}

impl TlsHandshakes {
    pub fn next(&self) -> Option<Instant> {
        if self.queue.is_empty() { self.deadlines.next() } else { Some(Instant::ZERO) }
    }
}

impl ConnTable {
    /// Replaces a listener's settings. The certificates of its connected clients are verified again, and connections
    /// that fail the check are closed.
    pub fn set_tls(&mut self, listener: u8, tls: Arc<ListenerTls>) {
        self.handshakes.listeners.insert(listener, tls);
        let conns = self.slots.iter().filter_map(|slot| slot.conn.as_deref());
        let clients =
            conns.filter(|conn| conn.remote_kind == RemoteKind::Client && conn.id.listener() == listener);
        self.handshakes.queue.extend(clients.map(|conn| conn.id));
    }

    /// Tells the shard's state machine that a connection has opened. With TLS, this is deferred until the handshake
    /// succeeds.
    pub(super) fn announce(
        &mut self,
        now: Instant,
        id: ConnId,
        opened: SocketEvent,
        tls: Option<Box<TlsLayer>>,
    ) {
        let Some((slot, conn)) = self.find(id).filter(|_| tls.is_some()) else {
            return self.events.push(opened);
        };
        (conn.tls, conn.opening) = (tls, Some(Box::new(opened)));
        self.handshakes.deadlines.set(slot, now + HANDSHAKE_TIMEOUT);
    }

    /// Does pending TLS work for one connection: a handshake step, or verifying its certificate again. Then closes all
    /// connections whose handshake has timed out or whose certificate has expired.
    pub(super) fn advance_handshakes(&mut self, ring: &mut Ring, now: Instant) {
        if let Some((slot, _)) = self.handshakes.queue.pop_front().and_then(|id| self.find(id)) {
            if let Err(broken) = self.step(now, slot) {
                self.on_broken(ring, now, slot, broken);
            }
            wipe_stack();
            self.mark(slot);
        }
        while let Some(slot) = self.handshakes.deadlines.pop_due(now) {
            let conn = self.slots[slot as usize].conn.as_ref().expect("a free slot has no deadline");
            let left_ms = conn.tls.as_ref().and_then(|tls| tls.expiry_ms).map(|at| at - clock::wall_ms());
            let why = match left_ms.map(u64::try_from) {
                Some(Ok(left_ms)) => {
                    let left = Duration::from_millis(left_ms + 1);
                    self.handshakes.deadlines.set(slot, now + left.min(EXPIRY_CHECK));
                    continue;
                }
                Some(Err(_)) => "its certificate has expired: renew it".into(),
                None => format!("it did not finish the handshake within {HANDSHAKE_TIMEOUT:?}"),
            };
            self.log_failure(now, slot, &why);
            self.begin_close(ring, slot, PendingClose { reason: CloseReason::Idle, flush: false });
        }
    }

    fn step(&mut self, now: Instant, slot: u32) -> Result<(), RecvFailure> {
        let conn = self.slots[slot as usize].conn.as_mut().expect("the caller has found it");
        let Some(tls) = conn.tls.as_mut().filter(|_| conn.closing.is_none()) else { return Ok(()) };
        let held = std::mem::take(&mut tls.held);
        if tls.listener.is_some()
            && !tls.has_begun
            && held.first().is_some_and(|&byte| byte != HANDSHAKE_RECORD)
        {
            let speaks = held.first_chunk().and_then(|bytes| foreign_protocol(u32::from_be_bytes(*bytes)));
            let speaks = speaks.unwrap_or(self.protocol);
            return Err(RecvFailure::Tls(format!(
                "it speaks plain {speaks}, and this port needs TLS: switch TLS on in the client (security.protocol)"
            )));
        }
        tls.has_begun |= !held.is_empty();
        // The first requests may arrive together with the end of the handshake.
        let mut early = Vec::new();
        let has_ended = tls.session.decrypt(&held, &mut |plain| early.extend_from_slice(plain))?;
        if !tls.session.is_handshaking() {
            if let Some(verified) = &mut tls.listener
                && let Some(current) = self.handshakes.listeners.get(&conn.id.listener())
                && !Arc::ptr_eq(verified, current)
            {
                tls.session.verify(current)?;
                *verified = Arc::clone(current);
            }
            if conn.opening.is_some() {
                let certificate = if tls.listener.is_some() { tls.session.certificate()? } else { None };
                self.counters.tls_handshakes += 1;
                self.handshakes.deadlines.cancel(slot);
                self.events.extend(conn.opening.take().map(|opened| *opened));
                if let Some((certificate, expiry_ms)) = certificate {
                    tls.expiry_ms = Some(expiry_ms);
                    self.handshakes.deadlines.set(slot, now);
                    self.events.push(SocketEvent::Certificate(conn.id, certificate));
                }
                conn.ingest_plaintext(&early, &mut self.receive_budget, &mut self.events)?;
            }
        }
        if has_ended { Err(RecvFailure::Ended) } else { Ok(()) }
    }

    /// Counts a TLS failure and logs it. Each cause is logged at most once a minute.
    pub(super) fn log_failure(&mut self, now: Instant, slot: u32, why: &str) {
        let conn = self.slots[slot as usize].conn.as_ref().expect("only a connection fails");
        self.counters.tls_failures += 1;
        let logged = &mut self.handshakes.logged;
        // The details in brackets differ from client to client.
        let cause =
            why.split('(').next().filter(|cause| logged.len() < CAUSES_MAX || logged.contains_key(*cause));
        if logged.entry(cause.unwrap_or_default().into()).or_default().is_due(now) {
            let who = if conn.remote_kind == RemoteKind::Client { "a client" } else { "a node" };
            let at = conn.address().map(|address| format!(" at {address}")).unwrap_or_default();
            warn!("TLS: the connection of {who}{at} is closed: {why}");
        }
    }
}
