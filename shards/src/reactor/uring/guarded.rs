//! Keeps a panic of the state machine from unwinding through the driver.
//!
//! The state machine runs the code of an embedding program. A driver that is interrupted halfway cannot be dropped,
//! because the kernel may still use its memory, so its ports and files would stay open. A driver that only sees its
//! state machine fall silent can shut down in order.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::front::{ClientCertificate, Duplex, DuplexEvent, VerifiedCertificate};
use crate::handoff::MovingClient;
use crate::ids::{ConnId, ShardId};
use crate::log::disk::OpNo;
use crate::observation::Observation;
use crate::shard::{Input, Machine, Output};
use crate::time::Instant;

/// A state machine that is never called again after it has panicked.
pub(super) struct GuardedMachine<M> {
    /// The state machine, until it is discarded.
    machine: Option<M>,
    has_panicked: Cell<bool>,
}

impl<M> GuardedMachine<M> {
    pub fn new(machine: M) -> Self {
        Self { machine: Some(machine), has_panicked: Cell::new(false) }
    }

    pub fn has_panicked(&self) -> bool {
        self.has_panicked.get()
    }

    /// Drops the state machine, which releases the threads that wait for it. The kernel uses none of its memory.
    pub fn discard(&mut self) {
        let machine = self.machine.take();
        // The shard has failed already, so a further panic changes nothing.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(machine)));
    }

    fn with_ref<T>(&self, call: impl FnOnce(&M) -> T) -> Option<T> {
        let machine = self.machine.as_ref()?;
        guard(&self.has_panicked, || call(machine))
    }

    fn with_mut<T>(&mut self, call: impl FnOnce(&mut M) -> T) -> Option<T> {
        let machine = self.machine.as_mut()?;
        guard(&self.has_panicked, || call(machine))
    }
}

/// Runs `call`, unless an earlier one has panicked. The panic hook has printed the message of a panic already.
#[inline]
fn guard<T>(has_panicked: &Cell<bool>, call: impl FnOnce() -> T) -> Option<T> {
    if has_panicked.get() {
        return None;
    }
    catch_unwind(AssertUnwindSafe(call)).inspect_err(|_| has_panicked.set(true)).ok()
}

#[deny(clippy::missing_trait_methods, reason = "a default method would hide the state machine's own")]
impl<M: Machine> Machine for GuardedMachine<M> {
    type Front = M::Front;

    fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.with_mut(|machine| machine.set_wall_clock(now, wall_ms));
    }

    fn handle(&mut self, now: Instant, input: Input<M::Front>) {
        self.with_mut(|machine| machine.handle(now, input));
    }

    fn poll_output(&mut self) -> Option<Output<M::Front>> {
        self.with_mut(M::poll_output)?
    }

    /// After a panic the timeout is due, so that the driver does not sleep.
    fn poll_timeout(&self) -> Option<Instant> {
        self.with_ref(M::poll_timeout).unwrap_or(Some(Instant::ZERO))
    }

    fn has_tls(&self, listener: u8) -> bool {
        self.with_ref(|machine| machine.has_tls(listener)).unwrap_or(true)
    }

    fn on_certificate(&mut self, conn: ConnId, certificate: ClientCertificate) {
        self.with_mut(|machine| machine.on_certificate(conn, certificate));
    }

    fn on_certified(&mut self, conn: ConnId, certified: VerifiedCertificate) {
        self.with_mut(|machine| machine.on_certified(conn, certified));
    }

    fn on_read_checked(&mut self, op: OpNo, len: usize) {
        self.with_mut(|machine| machine.on_read_checked(op, len));
    }

    fn is_raw(&self, listener: u8) -> bool {
        self.with_ref(|machine| machine.is_raw(listener)).unwrap_or(false)
    }

    fn duplex(&self, listener: u8) -> Option<Duplex> {
        self.with_ref(|machine| machine.duplex(listener))?
    }

    fn on_duplex(&mut self, now: Instant, conn: ConnId, event: DuplexEvent) {
        self.with_mut(|machine| machine.on_duplex(now, conn, event));
    }

    fn has_inside(&self) -> bool {
        self.with_ref(M::has_inside).unwrap_or(false)
    }

    fn requests_bytes_max(&self) -> usize {
        self.with_ref(M::requests_bytes_max).unwrap_or(0)
    }

    fn hurried_until(&self) -> Instant {
        self.with_ref(M::hurried_until).unwrap_or_default()
    }

    fn awaits_journal_file(&self) -> bool {
        self.with_ref(M::awaits_journal_file).unwrap_or(false)
    }

    fn set_slow_flushes(&mut self, are_slow: bool) {
        self.with_mut(|machine| machine.set_slow_flushes(are_slow));
    }

    fn agree_on_disk_window(&mut self, learnt: usize) -> Option<usize> {
        self.with_mut(|machine| machine.agree_on_disk_window(learnt))?
    }

    fn poll_mover(&mut self) -> Option<ConnId> {
        self.with_mut(M::poll_mover)?
    }

    fn release(&mut self, conn: ConnId) -> Option<(ShardId, MovingClient)> {
        self.with_mut(|machine| machine.release(conn))?
    }

    fn receive(&mut self, now: Instant, conn: ConnId, traveller: MovingClient, is_crowded: bool) {
        self.with_mut(|machine| machine.receive(now, conn, traveller, is_crowded));
    }

    fn observe(&mut self, now: Instant) -> Observation {
        self.with_mut(|machine| machine.observe(now)).unwrap_or_default()
    }
}
