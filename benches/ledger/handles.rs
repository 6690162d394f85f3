//! Producers, a consumer, a group's member with transactions and a queue's worker, of a node or of a `Remote`. They note
//! what they are told, for the checks of `tests/live/clients/faults/mayhem_handles.py`.
//!
//! The producers write orders. The members bill each order in a transaction, the workers take each as a job, and the
//! consumer reads orders and invoices. The test steers them by files in the folder of the notes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use highwater::{
    Engine, Error, Group, GroupEvent, Job, Outcome, Pending, Record, Records, Remote, Result, Start,
    Transaction,
};
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

const ORDERS: &str = "orders";
const INVOICES: &str = "invoices";
const ORDER_PARTITIONS: u64 = 5;
const INVOICE_PARTITIONS: u32 = 2;
const REST: Duration = Duration::from_millis(800);
/// Half of a burst fits, so that the other half waits for room.
const BUFFER_BYTES: usize = 200;
const BURST: usize = 4;

#[derive(Clone)]
pub enum HandleSource {
    /// The engine stops while the handles are in use, so this must not keep it.
    Node(Weak<Engine>),
    Remote(Remote),
}

/// Calls a method that `Engine` and `Remote` both have.
macro_rules! from_source {
    ($source:expr, $($call:tt)*) => {
        match &$source {
            HandleSource::Node(engine) => upgraded(engine)?.$($call)*,
            HandleSource::Remote(remote) => remote.$($call)*,
        }
    };
}

fn upgraded(engine: &Weak<Engine>) -> Result<Arc<Engine>> {
    engine.upgrade().ok_or_else(|| Error::other("the engine stops"))
}

/// The clock that all processes of this host share, in seconds.
fn monotonic_s() -> f64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}

fn text(value: Option<&[u8]>) -> String {
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}

/// The handles of one process.
pub struct HandleUser {
    source: HandleSource,
    /// A process that is started again has the same slot, and another name.
    slot: String,
    name: String,
    folder: PathBuf,
    notes: File,
}

/// Opens a handle and uses it until the test or the engine ends. After an error it is called again, and the count that
/// it is given goes on.
type HandleRole = fn(&HandleUser, &mut u64) -> Result<()>;

impl HandleUser {
    pub fn start(source: HandleSource, slot: String, folder: &Path) -> std::io::Result<Vec<JoinHandle<()>>> {
        let name = format!("{slot}@{:.3}", monotonic_s());
        let notes = File::options().create_new(true).append(true).open(folder.join(&name))?;
        let user = Arc::new(Self { source, slot, name, folder: folder.to_owned(), notes });
        let roles: [(&str, HandleRole); 5] = [
            ("patient", |user, count| user.produce("patient", Duration::from_secs(120), count)),
            ("hasty", |user, count| user.produce("hasty", Duration::from_millis(500), count)),
            ("consumer", |user, _| user.consume()),
            ("member", Self::bill),
            ("worker", Self::work),
        ];
        let spawn = |(name, role)| {
            let user = Arc::clone(&user);
            std::thread::spawn(move || user.play(name, role))
        };
        Ok(roles.map(spawn).into())
    }

    fn play(&self, name: &str, role: HandleRole) {
        while self.goes_on() && !self.is_told("begin") {
            sleep(REST);
        }
        let mut count = 0;
        while self.goes_on() {
            let Err(error) = role(self, &mut count) else { break };
            self.note(json!(["reopens", name, error.to_string()]));
            sleep(REST);
        }
        self.note(json!(["ended", name]));
    }

    fn is_told(&self, word: &str) -> bool {
        self.folder.join(word).exists()
    }

    fn goes_on(&self) -> bool {
        !self.is_told("end")
            && !matches!(&self.source, HandleSource::Node(engine) if engine.strong_count() == 0)
    }

    /// One write, so that a kill leaves whole lines.
    fn note(&self, line: Value) {
        (&self.notes).write_all(format!("{line}\n").as_bytes()).expect("the test's disk has room");
    }

    fn note_error(&self, role: &str, error: &Error) {
        self.note(json!(["error", role, format!("{:?}", error.kind()), error.to_string()]));
    }

    fn produce(&self, role: &str, timeout: Duration, count: &mut u64) -> Result<()> {
        let producer =
            from_source!(self.source, producer(ORDERS)).timeout(timeout).buffer_bytes(BUFFER_BYTES).open()?;
        while self.goes_on() && !self.is_told("drain") {
            let mut burst = Vec::new();
            for _ in 0..BURST {
                *count += 1;
                let order = format!("{}/{role} {count}", self.name);
                let partition = (*count / 3 % ORDER_PARTITIONS) as u32;
                let placed = producer.publish(Record::new(&order).partition(partition));
                // Some waits are dropped.
                if !count.is_multiple_of(11) {
                    burst.push((order, placed));
                }
            }
            // The order of the calls counts, not that of the waits.
            for (order, placed) in burst.into_iter().rev() {
                match placed.wait() {
                    Ok(at) => self.note(json!(["acknowledged", role, order, at.partition, at.offset])),
                    Err(error) => {
                        self.note_error(role, &error);
                        if error.outcome() == Outcome::NotWritten {
                            self.note(json!(["not written", order]));
                        }
                    }
                }
            }
            sleep(REST);
        }
        // Only the records whose waits were dropped are left, and they may fail.
        let _ = producer.flush().wait();
        Ok(())
    }

    fn consume(&self) -> Result<()> {
        let start =
            if matches!(self.source, HandleSource::Node(_)) { Start::Latest } else { Start::Earliest };
        let mut consumer = from_source!(self.source, consumer(ORDERS)).topic(INVOICES).from(start).open()?;
        while self.goes_on() {
            match consumer.next().wait_for(REST / 8) {
                Some(Ok(records)) => {
                    let read = Vec::from_iter(records.iter().map(|each| (each.offset(), text(each.value()))));
                    self.note(json!(["read", records.topic(), records.partition(), read]));
                }
                Some(Err(error)) => {
                    self.note_error("consumer", &error);
                    sleep(REST);
                }
                None => {}
            }
        }
        Ok(())
    }

    /// After a failed commit the group returns its records again. After each fourth one, a new member takes over.
    fn bill(&self, count: &mut u64) -> Result<()> {
        let mut transaction = from_source!(self.source, transaction(&self.slot)).wait()?;
        let mut group = from_source!(self.source, group("billing", ORDERS)).from(Start::Earliest).join()?;
        let mut failures = 0;
        while self.goes_on() {
            let (mut held, until) = (Vec::new(), Instant::now() + REST * 2);
            while let Some(left) = until.checked_duration_since(Instant::now()) {
                match group.next().wait_for(left).transpose()? {
                    Some(GroupEvent::Records(records)) => held.push(records),
                    // Now and then it gives the partitions up first, and the commit of their records must fail.
                    Some(GroupEvent::Revoked(_)) if !count.is_multiple_of(3) => break,
                    _ => {}
                }
            }
            // The second commit is queued behind the first.
            let mut commits = Vec::new();
            for half in held.chunks(held.len().div_ceil(2).max(1)) {
                *count += 1;
                let attempt = format!("{}/{count}", self.name);
                commits.push((commit_invoices(&mut transaction, &group, half, &attempt)?, attempt));
            }
            for (commit, attempt) in commits {
                let Err(error) = commit.wait() else {
                    self.note(json!(["committed", attempt]));
                    continue;
                };
                self.note(json!([
                    "commit failed",
                    attempt,
                    error.outcome() == Outcome::NotWritten,
                    error.to_string()
                ]));
                failures += 1;
                if failures == 4 {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn work(&self, count: &mut u64) -> Result<()> {
        let queue = match &self.source {
            HandleSource::Node(engine) => upgraded(engine)?.queue("packers", ORDERS),
            HandleSource::Remote(remote) => remote.queue("packers", ORDERS)?,
        };
        let queue = queue.open().wait()?;
        // A take may return jobs that were locked while the one before it ran.
        let mut since_s = monotonic_s();
        while self.goes_on() {
            let began_s = monotonic_s();
            let Some(taken) = queue.take(1000).wait_for(REST) else { continue };
            let mut by_partition = BTreeMap::<u32, Vec<&Job>>::new();
            for job in
                taken.as_ref().inspect_err(|error| self.note_error("worker", error)).into_iter().flatten()
            {
                by_partition.entry(job.partition).or_default().push(job);
            }
            for (partition, jobs) in by_partition {
                *count += 1;
                let accepts = !count.is_multiple_of(7);
                let took = Vec::from_iter(jobs.iter().map(|job| (job.offset, text(job.value.as_deref()))));
                self.note(json!(["took", partition, took, since_s, accepts]));
                let offsets = Vec::from_iter(jobs.iter().map(|job| job.offset));
                match if accepts { queue.accept(jobs) } else { queue.release(jobs) }.wait() {
                    Ok(()) if accepts => self.note(json!(["accepted", partition, offsets, monotonic_s()])),
                    Ok(()) => {}
                    Err(error) => self.note_error("worker", &error),
                }
            }
            since_s = began_s;
            sleep(REST);
        }
        Ok(())
    }
}

fn commit_invoices(
    transaction: &mut Transaction,
    group: &Group,
    orders: &[Records],
    attempt: &str,
) -> Result<Pending<()>> {
    for records in orders {
        for order in records {
            let invoice = format!("{} {} {attempt}", order.partition(), order.offset());
            transaction
                .publish(INVOICES, Record::new(&invoice).partition(order.partition() % INVOICE_PARTITIONS))?;
        }
        transaction.consumed(group, records)?;
    }
    Ok(transaction.commit())
}
