//! A benchmark thread that simulates a subset of the consumer group members. The thread keeps these members in their
//! groups and sends their offset commits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use bytes::Bytes;
use highwater::kafka::api::ApiKey;
use rustix::event::epoll;

use super::link::{MemberLink, SentGroupRequest};
use super::member::{BenchMember, GroupRequestOutcome};
use super::{GroupRunSetup, StartBarrier};
use crate::load::connection::RequestSupply;
use crate::load::io::ReadState;
use crate::load::recorder::{IntervalRecorder, LatencyKind, WorkerReport};
use crate::load::schedule::{LoadPacing, OpenLoopSchedule};
use crate::load::worker::{LoadSource, WorkerPlan};
use crate::load::{LoadWireError, RequestTicket, RunClock, SECOND};
use crate::report::summary::groups::CoordinatorOutage;
use crate::socket::resolve;

/// How often the worker looks for overdue answers.
const HOUSEKEEPING_NS: u64 = 50_000_000;
/// Timeout for the LeaveGroup answers when a worker shuts down, in nanoseconds.
const LEAVE_NS: u64 = 2 * SECOND;
/// Pause before another attempt to connect to a broker. A secured connect blocks, so not each member may try its own.
const CONNECT_PAUSE_NS: u64 = 50_000_000;
const EVENTS_MAX: usize = 256;
/// The connection number reserved for FindCoordinator requests. A broker's other connections are numbered from 0.
const LOOKUP: usize = usize::MAX;

/// A worker's state while it generates load, after all members have joined.
struct CommitLoad {
    plan: WorkerPlan,
    source: LoadSource,
    recorder: IntervalRecorder,
}

/// The disruptions that one worker's group members saw during the load: a count of rejoins, and a list of coordinator
/// outages.
#[derive(Debug, Default)]
pub struct MemberDisruptions {
    pub rejoins: u64,
    pub outages: Vec<CoordinatorOutage>,
}

pub struct GroupWorker {
    index: usize,
    setup: Arc<GroupRunSetup>,
    start: Arc<StartBarrier>,
    clock: RunClock,
    members: Vec<BenchMember>,
    links: Vec<MemberLink>,
    /// Finds a connection's index in `links` by `(broker address, connection number)`. Group members are spread
    /// round-robin over the connection numbers.
    routes: BTreeMap<(SocketAddr, usize), usize>,
    /// For each broker to which a connect has failed, the time of the next attempt.
    retry_ns: BTreeMap<SocketAddr, u64>,
    /// Maximum number of coordinator connections that this worker opens to one broker.
    conns: usize,
    /// Which of the bootstrap brokers is asked for coordinators.
    broker: usize,
    poller: OwnedFd,
    /// Pending timers as `(expiry time in ns, member index)`, earliest first.
    timers: BinaryHeap<Reverse<(u64, usize)>>,
    next_housekeeping_ns: u64,
    load: Option<CommitLoad>,
}

impl GroupWorker {
    pub fn new(
        index: usize,
        setup: Arc<GroupRunSetup>,
        start: Arc<StartBarrier>,
        members: Vec<BenchMember>,
        conns: usize,
    ) -> io::Result<GroupWorker> {
        let poller = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(GroupWorker {
            index,
            setup,
            clock: start.clock,
            start,
            members,
            links: Vec::new(),
            routes: BTreeMap::new(),
            retry_ns: BTreeMap::new(),
            conns,
            broker: 0,
            poller,
            timers: BinaryHeap::new(),
            next_housekeeping_ns: 0,
            load: None,
        })
    }

    /// Joins all members to their groups, waits until the other workers are ready too, and then generates the load.
    /// Fails if the members could not join. Later failures are reported to the collector instead.
    pub fn run(mut self, notes: Sender<WorkerReport>) -> Result<MemberDisruptions, LoadWireError> {
        // With the kernel's default timer slack, requests would be sent up to 50 us late.
        let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
        self.serve_all()?;
        while self.start.plan.get().is_none() {
            if self.start.abort.load(Ordering::Relaxed) {
                self.leave();
                return Ok(MemberDisruptions::default());
            }
            self.turn()?;
            let stable = self.members.iter().filter(|member| member.is_stable()).count();
            self.start.stable[self.index].store(stable, Ordering::Relaxed);
        }
        let before: u64 = self.members.iter().map(|member| member.rejoins).sum();
        self.begin_load(notes);
        let result = self.carry_load();
        self.end_load(result);
        let disruptions = MemberDisruptions {
            rejoins: self.members.iter().map(|member| member.rejoins).sum::<u64>() - before,
            outages: self.members.iter().filter_map(|member| member.outage).collect(),
        };
        self.leave();
        Ok(disruptions)
    }

    fn begin_load(&mut self, notes: Sender<WorkerReport>) {
        let (begin_ns, mut plan) = self.start.plan.get().expect("the load begins with a plan").clone();
        if let Some(rate) = self.setup.rate {
            let schedule = OpenLoopSchedule::new(rate, self.members.len(), self.setup.members, self.index);
            plan.pace = LoadPacing::Open(schedule.starting_at(begin_ns));
        }
        let source = LoadSource::new(&plan, self.members.len());
        let recorder =
            IntervalRecorder::starting_at(begin_ns, self.index, LatencyKind::Answers, plan.window, notes);
        self.load = Some(CommitLoad { plan, source, recorder });
    }

    fn carry_load(&mut self) -> Result<(), LoadWireError> {
        self.serve_all()?;
        while !self.is_finished() {
            self.turn()?;
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        let load = self.load.as_ref().expect("the load is under way");
        let (now, end_ns) = (self.clock.now(), load.plan.window.end_ns);
        if load.plan.abort.load(Ordering::Relaxed) || now >= end_ns + load.plan.drain_ns {
            return true;
        }
        let is_settled = |member: &BenchMember| self.open_since(member, end_ns).is_none();
        now >= end_ns && load.source.owed() == 0 && self.members.iter().all(is_settled)
    }

    /// Returns the scheduled send time of the member's next request to complete, if any:
    /// - In a commit benchmark, this is the unanswered commit.
    /// - In a heartbeat benchmark, this is the next heartbeat, sent or not. Heartbeats scheduled at or after the cutoff
    ///   `end_ns` are ignored.
    fn open_since(&self, member: &BenchMember, end_ns: u64) -> Option<u64> {
        if self.setup.is_idle {
            Some(member.heartbeat_due_ns).filter(|due| *due < end_ns)
        } else {
            member.commit.as_ref().map(|ticket| ticket.due_ns)
        }
    }

    /// Ends the load phase. Records all outstanding requests as unanswered, and sends `result` to the thread that
    /// collects the statistics.
    fn end_load(&mut self, result: Result<(), LoadWireError>) {
        let CommitLoad { plan, mut source, mut recorder } = self.load.take().expect("the load is under way");
        let now = self.clock.now();
        recorder.roll(now);
        for (index, member) in self.members.iter().enumerate() {
            let open = self.open_since(member, plan.window.end_ns.min(now));
            let owed = std::iter::from_fn(|| source.take_owed(index));
            for due_ns in open.into_iter().chain(owed) {
                recorder.on_unanswered(due_ns, now);
            }
        }
        recorder.finish(now, result.map_err(|error| error.to_string()));
    }

    /// Takes all members out of their groups, so that the coordinator has nothing left to watch.
    fn leave(&mut self) {
        let now = self.clock.now();
        for index in 0..self.members.len() {
            if self.members[index].is_stable() && self.members[index].link.is_some() {
                let _ = self.send(index, ApiKey::LeaveGroup, now);
            }
        }
        while self.clock.now() < now + LEAVE_NS && !self.links.iter().all(MemberLink::is_idle) {
            if self.turn().is_err() {
                return;
            }
        }
    }

    /// Returns the current time, after sending all finished measurement intervals to the collector.
    fn now(&mut self) -> u64 {
        let now = self.clock.now();
        if let Some(load) = &mut self.load {
            load.recorder.roll(now);
        }
        now
    }

    /// Runs one iteration of the event loop: sends the requests that are due, then waits for socket events and handles
    /// them.
    fn turn(&mut self) -> Result<(), LoadWireError> {
        let now = self.now();
        while let Some(index) = self.load.as_mut().and_then(|load| load.source.release(now)) {
            self.serve(index, now)?;
        }
        while let Some(Reverse((at_ns, index))) = self.timers.peek().copied()
            && at_ns <= now
        {
            self.timers.pop();
            if self.members[index].on_timer(at_ns) {
                self.serve(index, now)?;
            }
        }
        let timer_ns = self.timers.peek().map(|Reverse((at_ns, _))| *at_ns);
        let release_ns = self.load.as_ref().and_then(|load| load.source.next_release_ns());
        let until = [timer_ns, release_ns].into_iter().flatten().fold(self.next_housekeeping_ns, u64::min);
        let wait_ns = until.saturating_sub(now);
        let mut events: Vec<epoll::Event> = Vec::with_capacity(EVENTS_MAX);
        match crate::poller::wait(&self.poller, &mut events, wait_ns) {
            Ok(()) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(LoadWireError::Stopped(format!("epoll failed: {error}"))),
        }
        for event in &events {
            self.on_event(event.data.u64() as usize, event.flags)?;
        }
        // After a pause of this process, all answers that have come are read before any counts as overdue.
        if now >= self.next_housekeeping_ns && events.len() < EVENTS_MAX {
            self.next_housekeeping_ns = now + HOUSEKEEPING_NS;
            for link in 0..self.links.len() {
                if self.links[link].is_overdue(now) {
                    self.lose(link, now)?;
                }
            }
        }
        Ok(())
    }

    fn on_event(&mut self, link: usize, flags: epoll::EventFlags) -> Result<(), LoadWireError> {
        if self.links[link].flush().is_err() {
            let now = self.now();
            return self.lose(link, now);
        }
        // A short read means that the socket is empty, unless the peer has closed the connection. The end of the stream
        // then still has to be read.
        let to_the_end = !flags.difference(epoll::EventFlags::IN | epoll::EventFlags::OUT).is_empty();
        loop {
            let state = self.links[link].read();
            let now = self.now();
            while let Some((sent, frame)) = self.links[link].next_answer()? {
                self.on_answer(sent, &frame, now)?;
            }
            match state {
                Ok(ReadState::More) => {}
                Ok(ReadState::Drained) if to_the_end => {}
                Ok(ReadState::Drained | ReadState::Nothing) => return Ok(()),
                Ok(ReadState::Closed) | Err(_) => return self.lose(link, now),
            }
        }
    }

    fn on_answer(&mut self, sent: SentGroupRequest, frame: &Bytes, now: u64) -> Result<(), LoadWireError> {
        let member = &mut self.members[sent.member];
        let heartbeat_due_ns = member.heartbeat_due_ns;
        let outcome = member.handle_answer(sent.api, frame, now, &self.setup)?;
        match outcome {
            GroupRequestOutcome::Done if sent.api == self.setup.measured() => {
                let ticket = match sent.api {
                    ApiKey::OffsetCommit => member.commit.take(),
                    _ => Some(RequestTicket::new(0, heartbeat_due_ns, sent.at_ns)),
                };
                member.free_since_ns = now;
                if let (Some(load), Some(ticket)) = (&mut self.load, ticket)
                    && ticket.due_ns < load.plan.window.end_ns
                {
                    load.recorder.on_done(&ticket, now, 1, sent.bytes as u64);
                    if let Some(outage) = &mut member.outage {
                        outage.back_ns.get_or_insert(now);
                    }
                }
            }
            GroupRequestOutcome::Done => {}
            GroupRequestOutcome::Coordinator { host, port } => self.attach(sent.member, &host, port, now)?,
            GroupRequestOutcome::Error(code) => {
                self.start.last_error.store(code, Ordering::Relaxed);
                if let Some(load) = &mut self.load {
                    load.recorder.on_error(code);
                    if sent.api == self.setup.measured() {
                        load.recorder.on_retry();
                    }
                }
            }
        }
        self.serve(sent.member, now)
    }

    /// Gives a member the connection to its coordinator.
    fn attach(&mut self, member: usize, host: &str, port: i32, now: u64) -> Result<(), LoadWireError> {
        let Ok(address) = resolve(&format!("{host}:{port}")) else {
            return Err(LoadWireError::Stopped(format!(
                "the coordinator's address {host}:{port} does not resolve"
            )));
        };
        match self.open(address, member % self.conns)? {
            Some(link) => self.members[member].link = Some(link),
            None => self.members[member].pause(now),
        }
        Ok(())
    }

    /// Opens the connection for `address` and `conn` if necessary, and returns its index in `links`. Returns `None` if
    /// the attempt to connect fails at once.
    fn open(&mut self, address: SocketAddr, conn: usize) -> Result<Option<usize>, LoadWireError> {
        let links = &mut self.links;
        let link = *self.routes.entry((address, conn)).or_insert_with(|| {
            links.push(MemberLink::new(address));
            links.len() - 1
        });
        if self.links[link].is_open() {
            return Ok(Some(link));
        }
        if self.retry_ns.get(&address).is_some_and(|retry_ns| self.clock.now() < *retry_ns) {
            return Ok(None);
        }
        match self.links[link].open(&self.poller, link as u64) {
            Ok(()) => Ok(Some(link)),
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()) => Err(
                LoadWireError::Stopped("too many open files: raise the limit with `ulimit -n`".to_owned()),
            ),
            Err(_) => {
                self.retry_ns.insert(address, self.clock.now() + CONNECT_PAUSE_NS);
                Ok(None)
            }
        }
    }

    fn serve_all(&mut self) -> Result<(), LoadWireError> {
        let now = self.now();
        (0..self.members.len()).try_for_each(|index| self.serve(index, now))
    }

    /// Sends what a member has to send now, and sets its timer.
    fn serve(&mut self, index: usize, now: u64) -> Result<(), LoadWireError> {
        if let Some(api) = self.members[index].next_request(now) {
            self.send(index, api, now)?;
        }
        let member = &mut self.members[index];
        if let Some(load) = &mut self.load
            && !self.setup.is_idle
            && member.can_commit(now)
        {
            if member.commit.is_none()
                && let Some(due) = load.source.next_due(index, now)
            {
                let ticket = RequestTicket::new(0, due.due_ns, now);
                load.recorder.on_sent(&ticket, member.free_since_ns, now);
                member.commit = Some(ticket);
            }
            if member.commit.is_some() {
                self.send(index, ApiKey::OffsetCommit, now)?;
            }
        }
        self.set_timer(index, now);
        Ok(())
    }

    fn send(&mut self, index: usize, api: ApiKey, now: u64) -> Result<(), LoadWireError> {
        let link = match self.members[index].link {
            Some(link) => link,
            None => {
                let brokers = &self.setup.brokers;
                let address = brokers[self.broker % brokers.len()];
                let Some(link) = self.open(address, LOOKUP)? else {
                    self.broker += 1;
                    self.members[index].pause(now);
                    return Ok(());
                };
                link
            }
        };
        let frame = self.members[index].encode(api, self.links[link].next_correlation(), &self.setup);
        let sent = SentGroupRequest { member: index, api, at_ns: now, bytes: frame.len() };
        match self.links[link].send(&frame, sent) {
            Ok(()) => Ok(()),
            Err(_) => self.lose(link, now),
        }
    }

    /// Handles a broken connection. The group members that used the connection look up their coordinator again.
    fn lose(&mut self, link: usize, now: u64) -> Result<(), LoadWireError> {
        let address = self.links[link].address;
        if self.routes.get(&(address, LOOKUP)) == Some(&link) {
            self.broker += 1;
        }
        let is_used = self.members.iter().any(|member| member.link == Some(link));
        // A coordinator that cannot be reached is looked up again, which is not the loss of a connection.
        if let Some(load) = &mut self.load
            && is_used
            && self.links[link].is_proven
        {
            if !self.setup.is_failover {
                return Err(LoadWireError::Stopped(format!(
                    "the coordinator at {address} does not answer any more; with --failover the members go on"
                )));
            }
            load.recorder.on_connection_lost();
        }
        let lost = self.links[link].close();
        for sent in lost {
            self.members[sent.member].handle_loss(sent.api, now);
            if let Some(load) = &mut self.load
                && sent.api == self.setup.measured()
            {
                load.recorder.on_retry();
            }
            self.set_timer(sent.member, now);
        }
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            if member.link == Some(link) {
                member.lose_coordinator(now);
                if self.load.is_some() {
                    member.outage.get_or_insert(CoordinatorOutage {
                        broke_ns: now,
                        back_ns: None,
                        has_rejoined: false,
                    });
                }
                self.set_timer(index, now);
            }
        }
        Ok(())
    }

    fn set_timer(&mut self, index: usize, now: u64) {
        if let Some(timer_ns) = self.members[index].next_timer(now) {
            self.timers.push(Reverse((timer_ns, index)));
        }
    }
}
