//! Coalesces and rate-limits an expensive update that many logins wait for, such as reloading a token issuer's keys.
//! This code runs on the control core.

use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

/// Timeout of one update, such as a reload of a token issuer's keys.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of callers that wait for an update; further callers fail at once. The limit keeps waiters from
/// crowding out logins that need no update.
const WAITERS_MAX: usize = 256;

pub(super) struct RefreshLimiter {
    /// Minimum time between the beginnings of two updates.
    gap: Duration,
    waiters: Semaphore,
    /// The start time and the result of the most recent refresh. The lock is held during a refresh, so refreshes run
    /// one at a time.
    last: Mutex<Option<(Instant, Result<(), String>)>>,
}

impl RefreshLimiter {
    pub fn new(gap: Duration) -> Self {
        Self { gap, waiters: Semaphore::new(WAITERS_MAX), last: Mutex::default() }
    }

    /// Waits for a new refresh and returns its result. A refresh that is already running does not count, because its
    /// data may be stale.
    ///
    /// Concurrent callers share one refresh, so only one of them runs its `update`. Refreshes start at least `self.gap`
    /// apart.
    pub async fn run(&self, update: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let _place =
            self.waiters.try_acquire().map_err(|_| format!("{WAITERS_MAX} logins wait for it already"))?;
        let called = Instant::now();
        let mut last = self.last.lock().await;
        match &*last {
            Some((began, result)) if *began > called => return result.clone(),
            Some((began, _)) => sleep_until(*began + self.gap).await,
            None => {}
        }
        let began = Instant::now();
        let result =
            timeout(TIME_MAX, update).await.unwrap_or_else(|_| Err(format!("no answer within {TIME_MAX:?}")));
        *last = Some((began, result.clone()));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_that_arrive_during_an_update_share_the_next() {
        let (refresh, start, began) =
            (RefreshLimiter::new(Duration::from_secs(3)), Instant::now(), RefCell::new(Vec::new()));
        let update = async || {
            began.borrow_mut().push(start.elapsed().as_secs());
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        };
        let results = futures_util::future::join_all((0..300).map(|_| refresh.run(update()))).await;
        assert_eq!(results.iter().flatten().count(), WAITERS_MAX);
        assert_eq!(*began.borrow(), [0, 3]);
        assert!(refresh.run(std::future::pending()).await.is_err());
    }
}
