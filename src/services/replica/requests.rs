//! Takes the requests of clients and of other replicas.

use bytes::Bytes;
use highwater_shards::mail::Answer;

use super::{
    Awaited, Context, Output, Phase, Place, PushLevel, QueryGroup, Replica, Task, append, offset_of,
};
use crate::pushes::AddressChange;
use crate::wire::{Calls, Entry, PushPoll, Request, RequestItems, Response, TypeSizes, UNKNOWN_REQUEST, put};

/// The most requests that wait at one replica.
const WAITERS_MAX: usize = 4096;
/// A partition takes no calls while so much of its output waits.
const UNSHIPPED_BYTES_MAX: usize = 32 << 20;

impl<C> Replica<C> {
    /// Handles a request, which gets exactly one [`Output::Respond`]. `ports` are those of the node's protocols.
    pub fn on_request(&mut self, cx: Context<'_>, caller: C, frame: &Bytes, ports: &[u16]) {
        let (request, sizes, items) = match Request::decode(frame) {
            Ok(decoded) => decoded,
            Err(why) => return self.respond(caller, &Response::Refused(why)),
        };
        if request == Request::Describe {
            let mut status = Box::new(self.status());
            status.ports = ports.to_vec();
            let details = self.state().map(|state| state.details(cx.wall_ms)).unwrap_or_default();
            let response = put(Vec::new(), &(Response::Status(status), details));
            return self.outputs.push_back(Output::Respond(caller, response.into()));
        }
        if let Some(response) = self.obstacle(&request).or_else(|| self.misfit(&request, sizes?)) {
            return self.respond(caller, &response);
        }
        let queries = || QueryGroup { items: frame.slice_ref(items), is_typed: sizes.is_some() };
        match request {
            Request::Open(nonce) => self.propose(cx, caller, Entry::Open(nonce), items),
            Request::Calls(calls) if sizes.is_some() => self.on_typed_calls(cx, caller, calls, items),
            Request::Calls(calls) => self.propose(cx, caller, Entry::Calls(calls), items),
            Request::Messages(source, number) => {
                self.propose(cx, caller, Entry::Messages(source, number), items)
            }
            Request::Queries { is_stale: true } => self.answer_queries(caller, &queries()),
            Request::Queries { is_stale: false } => self.queries.push((caller, queries())),
            Request::Saved(saved) => _ = self.log(cx, Entry::Saved(saved), Task::Commit(caller)),
            Request::Snapshot => match self.storer() {
                Some(node) => _ = self.log(cx, Entry::Mark(node.0), Task::Commit(caller)),
                None => self
                    .respond(caller, &Response::Again("no follower is in sync to take the snapshot".into())),
            },
            Request::Poll(poll) => self.on_poll(cx, caller, poll),
            Request::Upgrade => {
                // The version does not depend on the level.
                let _ = self.need_level(cx);
                self.log(cx, Entry::Version(self.program.version), Task::Commit(caller));
            }
            Request::Release { is_retry } => match self.need_level(cx) {
                Ok(()) => _ = self.log(cx, Entry::Release { is_retry }, Task::Commit(caller)),
                Err(why) => self.respond(caller, &Response::Again(why.into())),
            },
            Request::Typed(_) => self.respond(caller, &Response::Refused(UNKNOWN_REQUEST.into())),
            Request::Describe => unreachable!("it is answered above"),
        }
    }

    fn on_typed_calls(&mut self, cx: Context<'_>, caller: C, calls: Calls, items: &[u8]) {
        if self.role.level == PushLevel::Reached {
            return self.propose(cx, caller, Entry::TypedCalls(calls), items);
        }
        if self.role.level == PushLevel::Supported
            && RequestItems(items).any(|(_, is_marked)| is_marked)
            && let Err(why) = self.need_level(cx)
        {
            return self.respond(caller, &Response::Again(why.into()));
        }
        self.propose(cx, caller, Entry::Calls(calls), items);
    }

    fn on_poll(&mut self, cx: Context<'_>, caller: C, poll: PushPoll) {
        if self.status.applied <= poll.opened_at {
            return self.respond(caller, &Response::Again(format!("node {} is behind", self.node)));
        }
        let Phase::Applying(state) = &self.phase else {
            return self.polls.on_poll(cx.now, caller, poll, None);
        };
        match state.own.books.channels() {
            None => self.respond(caller, &Response::Evicted),
            channels => self.polls.on_poll(cx.now, caller, poll, channels),
        }
    }

    /// Refuses a caller that would misread the service, or be misread by it.
    fn misfit(&self, request: &Request, sizes: TypeSizes) -> Option<Response> {
        let own = Some(self.program.sizes).filter(|own| *own != sizes)?;
        let (command, answer) =
            (("Command", sizes.command, own.command), ("Answer", sizes.answer, own.answer));
        let used: &[_] = match request {
            Request::Queries { .. } => &[("Query", sizes.query, own.query), answer],
            Request::Messages(..) => &[command],
            _ => &[command, answer],
        };
        let (name, theirs, own) = used.iter().find(|(_, theirs, own)| theirs != own)?;
        Some(Response::Refused(format!(
            "the layout of `{name}` has {theirs} bytes in the caller, and {own} on node {}; build both with one definition",
            self.node
        )))
    }

    /// Whether the partition has no version yet, or one whose commands have another size than this program's.
    fn awaits_version(&self, request: &Request) -> bool {
        let version = self.status.version;
        let logged = self.state().and_then(|state| state.own.books.extension.as_ref()?.command_size);
        let is_resized =
            logged.is_some_and(|logged| logged.0 == version && logged.1 != self.program.sizes.command);
        match request {
            Request::Queries { is_stale: true } => false,
            Request::Calls(_) | Request::Messages(..) if is_resized => true,
            _ => version == 0 && self.first_version > 1,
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
                () if self.awaits_version(request) => "waits for the partition to get its version",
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
            (self.program.since, version.unwrap_or(self.first_version), true);
        let is_typed = matches!(head.entry, Entry::TypedCalls(_));
        let commands = RequestItems(items).map(|(item, is_marked)| {
            let is_known = match is_marked {
                true => is_typed && AddressChange::decode(item, self.turn.index).is_some(),
                false => since(item, &mut self.turn.aligned).is_some_and(|since| since <= version),
            };
            is_whole &= is_known;
            (is_known.then_some(item), is_marked)
        });
        let batch = head.encode(self.clock.time_ms(cx), items.len(), commands);
        if !is_whole && matches!(awaited, Awaited::Messages(..)) {
            let why = format!("{self} does not know a command in its version {version}; upgrade its nodes");
            return self.respond(caller, &Response::Again(why));
        }
        let ticket = self.run(Place::Own, append(cx, batch), Task::Request(awaited));
        if let Some((earlier, _)) = self.waiters.insert(awaited, (caller, ticket)) {
            self.respond(earlier, &Response::Again("a retry replaces the request".into()));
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

    fn answer_queries(&mut self, caller: C, group: &QueryGroup) {
        let Phase::Applying(state) = &self.phase else { unreachable!("queries wait for the state") };
        self.outputs
            .push_back(Output::Respond(caller, state.query(&mut self.turn, &group.items, group.is_typed)));
    }
}
