//! Managers in stopped time, with logs in memory. The simulator's `own_log` has the random faults.

#[cfg(feature = "swim")]
mod coordinators;
#[cfg(feature = "swim")]
mod elections;
mod managers;
mod released;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_net::{CallError, Class, Incoming, Network};
use highwater_shards::ids::NodeId;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use crate::{Assignment, Entry, Log, Manager};

const NODES: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];
const LAG_MAX: Duration = Duration::from_secs(2);
/// Only ends what hangs.
const LONG: Duration = Duration::from_secs(600);

#[derive(Default)]
struct MemoryState {
    start: u64,
    entries: Vec<Entry>,
    flush: Duration,
    fails: bool,
    hangs: bool,
    appends: usize,
    truncations: usize,
    entries_read: usize,
}

#[derive(Clone, Default)]
struct Memory(Rc<RefCell<MemoryState>>);

impl Memory {
    fn with(start: u64, runs: &[(u32, usize)]) -> Self {
        let entries =
            runs.iter().flat_map(|&(epoch, count)| vec![Entry::new(epoch, "old".into()); count]).collect();
        Self(Rc::new(RefCell::new(MemoryState { start, entries, ..MemoryState::default() })))
    }

    async fn access(&self) -> io::Result<()> {
        if self.0.borrow().hangs {
            std::future::pending::<()>().await;
        }
        if self.0.borrow().fails { Err(io::Error::other("bad disk")) } else { Ok(()) }
    }
}

impl Log for Memory {
    fn start(&self) -> u64 {
        self.0.borrow().start
    }

    fn end(&self) -> u64 {
        self.start() + self.0.borrow().entries.len() as u64
    }

    async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        self.access().await?;
        let flush = self.0.borrow().flush;
        if !flush.is_zero() {
            sleep(flush).await;
        }
        let mut state = self.0.borrow_mut();
        state.appends += 1;
        state.entries.extend_from_slice(entries);
        Ok(())
    }

    async fn read(&mut self, from: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        self.access().await?;
        let mut state = self.0.borrow_mut();
        let rest = &state.entries[(from - state.start) as usize..];
        let entries = Vec::from_iter(rest.iter().take((bytes_max / rest[0].payload.len()).max(1)).cloned());
        state.entries_read += entries.len();
        Ok(entries)
    }

    async fn truncate(&mut self, end: u64) -> io::Result<()> {
        self.0.borrow_mut().truncations += 1;
        let len = (end - self.start()) as usize;
        self.0.borrow_mut().entries.truncate(len);
        Ok(())
    }

    async fn start_at(&mut self, offset: u64) -> io::Result<()> {
        let mut state = self.0.borrow_mut();
        state.start = offset;
        state.entries.clear();
        Ok(())
    }
}

/// Three managers. A node that is not in `running` cannot be reached.
#[derive(Default)]
struct Rig {
    running: RefCell<BTreeMap<NodeId, Manager<Memory, Wire>>>,
    calls_open: Cell<usize>,
    calls_open_max: Cell<usize>,
}

#[derive(Clone)]
struct Wire(NodeId, Rc<Rig>);

impl Network for Wire {
    async fn call(
        &self,
        to: NodeId,
        _: Class,
        kind: u16,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        let Self(from, rig) = self;
        sleep(Duration::from_millis(1)).await;
        let (call, answer) = Incoming::new(*from, kind, body);
        rig.running.borrow().get(&to).ok_or_else(|| CallError::Unreachable("down".into()))?.serve(call);
        rig.calls_open.set(rig.calls_open.get() + 1);
        rig.calls_open_max.set(rig.calls_open_max.get().max(rig.calls_open.get()));
        let answer = timeout(limit, answer).await;
        rig.calls_open.set(rig.calls_open.get() - 1);
        answer.map_err(|_| CallError::TimedOut)?.unwrap().map_err(CallError::Refused)
    }
}

impl Rig {
    /// Opens partition 0 with these logs. Node 0 leads.
    fn start(logs: &[Memory], assignment: &Assignment) -> Rc<Self> {
        let rig = Rc::new(Self::default());
        for (node, log) in NODES.into_iter().zip(logs) {
            let manager = Manager::new(node, Wire(node, Rc::clone(&rig)), LAG_MAX);
            manager.open(0, log.clone(), assignment.clone()).unwrap();
            rig.running.borrow_mut().insert(node, manager);
        }
        rig
    }

    fn manager(&self, node: usize) -> Manager<Memory, Wire> {
        self.running.borrow()[&NODES[node]].clone()
    }

    fn kill(&self, node: usize) {
        self.running.borrow_mut().remove(&NODES[node]);
    }

    async fn assign(&self, assignment: &Assignment) {
        let managers = self.running.borrow().clone();
        for manager in managers.values() {
            manager.assign(0, assignment.clone()).await.unwrap();
        }
    }
}

fn first() -> Assignment {
    Assignment::new(NODES.to_vec(), 2)
}

fn empty_logs() -> [Memory; 3] {
    Default::default()
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(10)).await;
    }
}

fn run_with_time(is_stopped: bool, test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(is_stopped).build().unwrap();
    LocalSet::new().block_on(&runtime, async { timeout(LONG, test).await.expect("the test hangs") });
}

fn run(test: impl Future<Output = ()>) {
    run_with_time(true, test);
}
