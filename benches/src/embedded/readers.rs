//! The readers, which note when each record reaches the program.

#![expect(
    clippy::disallowed_types,
    reason = "another thread takes a reader's lock only before and after a turn"
)]

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use highwater::api::ProtocolLimits;
use highwater::{GroupEvent, Protocol, Records, Session, Start};

use super::handles::BenchHandles;
use super::tally::{LatencyTally, now_ns};
use crate::cli::embedded::ReaderKind;
use crate::waiting::{SLICE, until};

const JOBS_MAX: usize = 1000;

/// What a reader shares with the thread that runs the turn.
pub struct ReaderState {
    tally: Mutex<LatencyTally>,
    failure: Mutex<Option<highwater::Error>>,
    is_over: AtomicBool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

impl ReaderState {
    fn note<'a>(&self, values: impl IntoIterator<Item = Option<&'a [u8]>>) {
        let (now_ns, mut tally) = (now_ns(), locked(&self.tally));
        for stamp in values.into_iter().filter_map(|value| value?.first_chunk()) {
            tally.record(u64::from_le_bytes(*stamp), now_ns);
        }
    }

    fn note_records(&self, records: &Records) {
        self.note(records.iter().map(|record| record.value()));
    }
}

/// A reader that runs until this is dropped.
pub struct BenchReader {
    state: Arc<ReaderState>,
    /// A subscriber's session lasts as long as this connection.
    _connection: Option<TcpStream>,
}

impl BenchReader {
    pub fn start(
        kind: ReaderKind,
        topic: &str,
        subscriber: &SubscriberProtocol,
        listeners: &[SocketAddr],
        handles: &BenchHandles<'_>,
        core: Option<usize>,
    ) -> Result<Self> {
        let tally = Mutex::new(LatencyTally::new(0..0));
        let state =
            Arc::new(ReaderState { tally, failure: Mutex::default(), is_over: AtomicBool::new(false) });
        let group = format!("{topic}-{}", now_ns());
        match kind {
            ReaderKind::Subscriber => {
                *locked(&subscriber.0) = Some((topic.to_owned(), Arc::clone(&state)));
                let connection = TcpStream::connect(listeners[0])?;
                return Ok(Self { state, _connection: Some(connection) });
            }
            ReaderKind::Consumer => {
                let mut consumer = handles.consumer(topic).from(Start::Latest).open()?;
                repeat(&state, core, move |state| {
                    let Some(records) = consumer.next().wait_for(SLICE) else { return Ok(()) };
                    records.map(|records| state.note_records(&records))
                });
            }
            ReaderKind::Group => {
                let mut group = handles.group(&group, topic).from(Start::Latest).join()?;
                repeat(&state, core, move |state| {
                    if let Some(GroupEvent::Records(records)) = group.next().wait_for(SLICE).transpose()? {
                        state.note_records(&records);
                    }
                    Ok(())
                });
            }
            ReaderKind::Queue => {
                let mut opened = handles.queue(&group, topic)?.open();
                let queue = until("the queue to open", || Ok(opened.wait_for(SLICE).transpose()?))?;
                repeat(&state, core, move |state| {
                    let Some(jobs) = queue.take(JOBS_MAX).wait_for(SLICE).transpose()? else { return Ok(()) };
                    state.note(jobs.iter().map(|job| job.value.as_deref()));
                    // If a new leader refuses this, the jobs come again.
                    let _ = queue.accept(&jobs).wait();
                    Ok(())
                });
            }
        }
        Ok(Self { state, _connection: None })
    }

    pub fn tally(&self) -> MutexGuard<'_, LatencyTally> {
        locked(&self.state.tally)
    }

    /// Returns whether the record of this due time has arrived, or a later one.
    pub fn has_reached(&self, due_ns: u64) -> Result<bool> {
        if let Some(failure) = &*locked(&self.state.failure) {
            bail!("a reader has failed: {failure}");
        }
        Ok(self.tally().due_ns_max >= Some(due_ns))
    }
}

impl Drop for BenchReader {
    fn drop(&mut self) {
        self.state.is_over.store(true, Relaxed);
    }
}

fn repeat(
    state: &Arc<ReaderState>,
    core: Option<usize>,
    mut step: impl FnMut(&ReaderState) -> highwater::Result<()> + Send + 'static,
) {
    let state = Arc::clone(state);
    std::thread::spawn(move || {
        let mut outcome = pin_thread(core).map_err(highwater::Error::other);
        while outcome.is_ok() && !state.is_over.load(Relaxed) {
            outcome = step(&state);
        }
        *locked(&state.failure) = outcome.err();
    });
}

pub fn pin_thread(core: Option<usize>) -> Result<()> {
    let Some(core) = core else { return Ok(()) };
    let mut only = rustix::thread::CpuSet::new();
    only.set(core);
    rustix::thread::sched_setaffinity(None, &only)
        .with_context(|| format!("cannot pin a thread to core {core}"))
}

/// Subscribes the next connection to the topic that is left here, and notes the records for that reader.
#[derive(Clone, Default)]
pub struct SubscriberProtocol(Arc<Mutex<Option<TopicAndReader>>>);

type TopicAndReader = (String, Arc<ReaderState>);

impl Protocol for SubscriberProtocol {
    async fn serve(&self, session: Session) -> highwater::Result<()> {
        let Some((topic, state)) = locked(&self.0).take() else { return Ok(()) };
        let read = async {
            let mut subscription = session.privileged().subscribe(&topic).await?;
            loop {
                state.note([subscription.next().await?.value().map(|value| &value[..])]);
            }
        };
        let outcome: highwater::Result<()> = tokio::select! {
            biased;
            failed = read => failed,
            _ = session.next_frame() => Ok(()),
        };
        *locked(&state.failure) = outcome.err();
        Ok(())
    }

    fn connection_limits(&self) -> ProtocolLimits {
        ProtocolLimits::default().idle(Duration::MAX)
    }
}
