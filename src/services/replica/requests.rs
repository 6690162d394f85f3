//! Takes the requests of clients and of other replicas.

use bytes::Bytes;
use highwater_shards::mail::Answer;

use super::{Awaited, Context, Output, Phase, Place, Replica, Task, append, offset_of};
use crate::wire::{Entry, Items, Request, Response};

/// The most requests that wait at one replica.
const WAITERS_MAX: usize = 4096;
/// A partition takes no calls while so much of its output waits.
const UNSHIPPED_BYTES_MAX: usize = 32 << 20;

impl<C> Replica<C> {
    /// Handles a request, which gets exactly one [`Output::Respond`]. `ports` are those of the node's protocols.
    pub fn on_request(&mut self, cx: Context<'_>, caller: C, frame: &Bytes, ports: &[u16]) {
        let (request, items) = match Request::decode(frame) {
            Ok(decoded) => decoded,
            Err(why) => return self.respond(caller, &Response::Refused(why)),
        };
        if request == Request::Describe {
            let mut status = Box::new(self.status());
            status.ports = ports.to_vec();
            return self.respond(caller, &Response::Status(status));
        }
        if let Some(response) = self.obstacle(&request) {
            return self.respond(caller, &response);
        }
        match request {
            Request::Open(nonce) => self.propose(cx, caller, Entry::Open(nonce), items),
            Request::Calls(calls) => self.propose(cx, caller, Entry::Calls(calls), items),
            Request::Messages(source, number) => {
                self.propose(cx, caller, Entry::Messages(source, number), items)
            }
            Request::Queries { is_stale: true } => self.answer_queries(caller, items),
            Request::Queries { is_stale: false } => self.queries.push((caller, frame.slice_ref(items))),
            Request::Saved(saved) => _ = self.log(cx, Entry::Saved(saved), Task::Commit(caller)),
            Request::Snapshot => match self.storer() {
                Some(node) => _ = self.log(cx, Entry::Mark(node.0), Task::Commit(caller)),
                None => self
                    .respond(caller, &Response::Again("no follower is in sync to take the snapshot".into())),
            },
            Request::Describe => unreachable!("it is answered above"),
        }
    }

    fn obstacle(&self, request: &Request) -> Option<Response> {
        let is_stale = *request == Request::Queries { is_stale: true };
        let (to_partitions, to_topics) =
            self.state().map_or((0, 0), |state| state.own.books.unshipped_bytes());
        let unshipped = match request {
            Request::Calls(_) => to_partitions + to_topics,
            // Partitions that send to each other must not wait for each other.
            Request::Messages(..) => to_topics,
            _ => 0,
        };
        let why = match &self.phase {
            _ if !self.role.leads && !is_stale => "does not lead it",
            Phase::Stopped(halt) => return Some(Response::Stopped(self.explain(halt))),
            Phase::Saving(_) if is_stale => "is taking a snapshot",
            Phase::Applying(_) | Phase::Saving(_) if self.is_current => match () {
                () if self.waiters.len() + self.queries.len() + self.tasks.len() >= WAITERS_MAX => {
                    "has too many requests"
                }
                () if unshipped > UNSHIPPED_BYTES_MAX => "holds too much output that has not arrived",
                () => return None,
            },
            _ => "is building its state",
        };
        let cause = self.obstacles.values().next().map(|cause| format!(" ({cause})")).unwrap_or_default();
        Some(Response::Again(format!("node {} {why}{cause}", self.node)))
    }

    /// Appends a request. A command that some replica could not read stays out of the log, where it would stop them.
    fn propose(&mut self, cx: Context<'_>, caller: C, entry: Entry, items: &[u8]) {
        let awaited = Awaited::of(&entry).expect("it is a request's");
        let (head, version) = (self.head(entry), Some(self.status.version).filter(|version| *version > 0));
        let (since, version, mut is_whole) =
            (self.program.since, version.unwrap_or(self.program.version), true);
        let commands = Items(items).flatten().map(|command| {
            let is_known = since(command, &mut self.turn.aligned).is_some_and(|since| since <= version);
            is_whole &= is_known;
            is_known.then_some(command)
        });
        let batch = head.encode(cx.wall_ms, items.len(), commands);
        if !is_whole && matches!(awaited, Awaited::Messages(..)) {
            let why = format!("{self} does not know a command in its version {version}; upgrade its nodes");
            return self.respond(caller, &Response::Again(why));
        }
        let ticket = self.run(Place::Own, append(cx, batch), Task::Request(awaited));
        if let Some((earlier, _)) = self.waiters.insert(awaited, (caller, ticket)) {
            self.respond(earlier, &Response::Again("the request has come again".into()));
        }
    }

    pub(super) fn on_appended(&mut self, ticket: u32, task: Task<C>, answer: &Answer) {
        self.has_barrier &= !matches!(task, Task::Barrier(_));
        match (task, offset_of(answer)) {
            (Task::Request(awaited), Err(why))
                if self.waiters.get(&awaited).is_some_and(|of| of.1 == ticket) =>
            {
                let (caller, _) = self.waiters.remove(&awaited).expect("it was just seen");
                self.respond(caller, &Response::Again(why));
            }
            (Task::Barrier(queries), Ok(offset)) => self.barriers.push_back((offset, queries)),
            (Task::Barrier(queries), Err(why)) => {
                queries
                    .into_iter()
                    .for_each(|(caller, _)| self.respond(caller, &Response::Again(why.clone())));
            }
            (Task::Commit(caller), offset) => {
                self.respond(
                    caller,
                    &offset.map_or_else(Response::Again, |offset| Response::Marked(offset + 1)),
                );
            }
            _ => {}
        }
    }

    /// Answers the queries whose barrier is applied, and logs one for those that have come since. A lease would save that
    /// commit, but a leader that was replaced by plan still has its lease.
    pub(super) fn serve_queries(&mut self, cx: Context<'_>) {
        while self
            .state()
            .zip(self.barriers.front())
            .is_some_and(|(state, (offset, _))| state.own.next > *offset)
        {
            let queries = self.barriers.pop_front().into_iter().flat_map(|(_, queries)| queries);
            queries.for_each(|(caller, items)| self.answer_queries(caller, &items));
        }
        if !self.queries.is_empty() && !std::mem::replace(&mut self.has_barrier, true) {
            let task = Task::Barrier(std::mem::take(&mut self.queries));
            self.log(cx, Entry::Barrier, task);
        }
    }

    fn answer_queries(&mut self, caller: C, items: &[u8]) {
        let Phase::Applying(state) = &self.phase else { unreachable!("queries wait for the state") };
        self.outputs.push_back(Output::Respond(caller, state.query(&mut self.turn, items)));
    }
}
