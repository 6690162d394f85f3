//! Fits the number of large transfers in one direction to the link.
//!
//! Where each connection is limited, more of them carry more. Where they share a narrow link, more of them only make
//! each one late. So the limit rises while transfers are quick or keep their speed, and is halved when they slow down.

use std::cell::Cell;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// A transfer up to this size never waits, and says little about the link. A fetch usually waits for no more.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// A transfer that ends within this time holds nothing up, however much it has slowed down.
const QUICK_TIME: Duration = Duration::from_secs(5);
const FIRST_LIMIT: usize = 2;

pub(super) struct Lane {
    limit: Cell<usize>,
    running: Cell<usize>,
    /// The most that have run at once since none did.
    peak: Cell<usize>,
    /// The speed of the fastest transfer since one ran alone, in bytes per second.
    best_rate: Cell<f64>,
    /// Held by the transfer that is next. The others wait for it in order.
    head: tokio::sync::Mutex<()>,
    has_room: Notify,
}

/// Counts as a running transfer until it is dropped.
struct Running<'a>(&'a Lane);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.update(|running| running - 1);
        self.0.has_room.notify_one();
    }
}

impl Lane {
    pub fn new() -> Self {
        let (running, peak, best_rate, head, has_room) = Default::default();
        Self { limit: FIRST_LIMIT.into(), running, peak, best_rate, head, has_room }
    }

    /// Returns how many transfers of this size may run at once.
    pub fn limit(&self, bytes: u64) -> usize {
        if bytes <= SMALL_BYTES_MAX { usize::MAX } else { self.limit.get() }
    }

    /// Runs a transfer when it is its turn.
    pub async fn run<T, E>(&self, bytes: u64, transfer: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        if bytes <= SMALL_BYTES_MAX {
            return transfer.await;
        }
        let (_running, began) = (self.enter().await, Instant::now());
        let result = transfer.await;
        match (&result, began.elapsed()) {
            (Ok(_), time) => self.on_transferred(bytes, time),
            (Err(_), time) if time > QUICK_TIME => self.halve(),
            // A refusal says nothing about the link.
            (Err(_), _) => {}
        }
        result
    }

    async fn enter(&self) -> Running<'_> {
        let _head = self.head.lock().await;
        while self.running.get() >= self.limit.get() {
            self.has_room.notified().await;
        }
        let running = self.running.get() + 1;
        self.running.set(running);
        self.peak.update(|peak| if running == 1 { 1 } else { peak.max(running) });
        Running(self)
    }

    fn on_transferred(&self, bytes: u64, time: Duration) {
        let (rate, peak) = (bytes as f64 / time.as_secs_f64(), self.peak.get());
        self.best_rate.update(|best| if peak == 1 { rate } else { best.max(rate) });
        if time > QUICK_TIME && rate < 0.75 * self.best_rate.get() {
            self.halve();
        } else if self.limit.get() < 2 * peak {
            // The limit stays near what has been tried.
            self.limit.update(|limit| limit + 1);
        }
    }

    fn halve(&self) {
        self.limit.update(|limit| (limit / 2).max(1));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};

    use super::*;

    const MIB: f64 = (1 << 20) as f64;

    /// Sends 64 objects of 16 MiB, of which 8 are ready at a time, over a link that has so many MiB/s in all and for each
    /// connection. Returns the most that have run at once in the second half.
    async fn most_at_once(lane: &Lane, all: f64, each: f64) -> usize {
        let most = Cell::new(0);
        let transfer = async |number| {
            let mut left = 16.0 * MIB;
            while left > 0.0 {
                most.update(|most| if number < 32 { 0 } else { lane.running.get().max(most) });
                tokio::time::sleep(Duration::from_millis(100)).await;
                left -= each.min(all / lane.running.get() as f64) * MIB / 10.0;
            }
            Ok::<(), ()>(())
        };
        let transfers = stream::iter(0..64).map(|number| lane.run(16 << 20, transfer(number)));
        assert_eq!(transfers.buffer_unordered(8).count().await, 64);
        most.get()
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_the_link_as_it_changes() {
        // The last link is slow only for each connection, as a long and lossy one is.
        let links = [(1.0, 1.0, 2), (100.0, 100.0, 8), (1.0, 1.0, 2), (100.0, 0.3, 8)];
        let lane = Lane::new();
        for (all, each, expected) in links {
            assert_eq!(most_at_once(&lane, all, each).await, expected, "{all} and {each} MiB/s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_transfers_pass_and_dropped_ones_make_room() {
        let (lane, hour) = (Lane::new(), Duration::from_secs(3600));
        let run = |bytes| tokio::time::timeout(hour, lane.run(bytes, async { Ok::<(), ()>(()) }));
        let full = (lane.enter().await, lane.enter().await);
        assert!(run(SMALL_BYTES_MAX).await.is_ok());
        assert!(run(SMALL_BYTES_MAX + 1).await.is_err());
        drop(full);
        assert!(run(SMALL_BYTES_MAX + 1).await.is_ok());
    }
}
