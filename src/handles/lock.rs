//! Takes a lock that busy threads hold very often, each time for a fraction of a microsecond.

#![expect(clippy::disallowed_types, reason = "driver: threads share a handle")]

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use highwater_shards::reactor::clock;

/// How long a thread that has met the lock keeps away from it. Its holder adds many records meanwhile, with all that it
/// needs in its own cache. Taking turns after each record, or sleeping, costs several times a record's work.
const BACKOFF: Duration = Duration::from_micros(3);
/// After so many tries the holder has probably lost its core.
const TRIES_MAX: usize = 6;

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
    lock_soon(mutex).unwrap_or_else(|| mutex.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Returns `None` where [`lock`] would wait for long.
#[inline(always)]
pub(super) fn lock_soon<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    try_lock(mutex).or_else(|| spin(mutex))
}

#[cold]
fn spin<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    (0..TRIES_MAX).find_map(|_| {
        let until = clock::now() + BACKOFF;
        while clock::now() < until {
            std::hint::spin_loop();
        }
        try_lock(mutex)
    })
}
