//! Takes a lock that busy threads hold very often, each time for a fraction of a microsecond.

#![expect(clippy::disallowed_types, reason = "driver: publishing threads share the batches")]

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use highwater_shards::reactor::clock;

use crate::errands::TryCall;

/// How long a thread that has met the lock keeps away from it. Its holder adds many records meanwhile, with all that it
/// needs in its own cache. Taking turns after each record, or sleeping, costs several times a record's work.
const BACKOFF: Duration = Duration::from_micros(3);
/// After so many tries the holder has probably lost its core, and the thread sleeps.
const TRIES_MAX: usize = 6;
/// Even a `try_` call sleeps after 100 ms, since with a real-time priority it may be what keeps the holder from running.
const TRY_CALL_TRIES_MAX: usize = 33_000;

#[inline(always)]
pub(super) fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}

#[inline(always)]
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    try_lock(mutex).unwrap_or_else(|| lock_contended(mutex))
}

/// Returns `None` where [`lock`] would wait for long.
#[inline(always)]
pub(super) fn lock_soon<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    try_lock(mutex).or_else(|| spin(mutex, TRIES_MAX))
}

#[cold]
fn lock_contended<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    let tries = if TryCall::is_running() { TRY_CALL_TRIES_MAX } else { TRIES_MAX };
    spin(mutex, tries).unwrap_or_else(|| mutex.lock().unwrap_or_else(PoisonError::into_inner))
}

#[cold]
fn spin<T>(mutex: &Mutex<T>, tries: usize) -> Option<MutexGuard<'_, T>> {
    (0..tries).find_map(|_| {
        let until = clock::now() + BACKOFF;
        while clock::now() < until {
            std::hint::spin_loop();
        }
        try_lock(mutex)
    })
}
