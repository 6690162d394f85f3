//! Runs small delayed jobs for API handles such as producers and consumers, on one thread per engine.

#![expect(clippy::disallowed_methods, reason = "driver: a thread that sleeps")]

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

type TimerCallback = Box<dyn FnOnce() + Send>;

/// Schedules delayed jobs. All clones share one thread, which exits when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct TimerThread(mpsc::Sender<(Instant, TimerCallback)>);

impl TimerThread {
    pub fn start() -> Self {
        let (sender, jobs) = mpsc::channel();
        // Without the thread nothing is tried again, but what works at once still works.
        let started = std::thread::Builder::new().name("engine-alarm".into()).spawn(move || run(&jobs));
        if let Err(error) = started {
            tracing::error!(%error, "the engine cannot start a thread, so failed operations are not repeated");
        }
        Self(sender)
    }

    pub fn after(&self, time: Duration, job: impl FnOnce() + Send + 'static) {
        // If the thread could not be started, this was logged.
        let _ = self.0.send((Instant::now() + time, Box::new(job)));
    }
}

fn run(jobs: &mpsc::Receiver<(Instant, TimerCallback)>) {
    let mut waiting: BTreeMap<(Instant, u64), TimerCallback> = BTreeMap::new();
    let mut last = 0;
    loop {
        let next = waiting.keys().next().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        let new = match next {
            Some(time) if time.is_zero() => {
                if let Some((_, job)) = waiting.pop_first() {
                    job();
                }
                continue;
            }
            Some(time) => jobs.recv_timeout(time),
            None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match new {
            Ok((at, job)) => {
                last += 1;
                waiting.insert((at, last), job);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
