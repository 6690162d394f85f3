//! Takes the requests of clients and of other replicas.

use bytes::Bytes;
use highwater_shards::mail::Answer;

use super::{
    AwaitedEntry, Output, PushLevel, QueryGroup, ServiceContext, ServiceOpPurpose, ServiceOpTarget,
    ServicePhase, ServiceReplica, append, offset_of,
};
use crate::pushes::AddressChange;
use crate::wire::{
    CallGroupHeader, CallerOrigin, PushPoll, RequestItems, ServiceEntry, ServiceRequest, ServiceResponse,
    TypeSizes, UNKNOWN_REQUEST, put,
};

/// The most requests that wait at one replica.
const WAITERS_MAX: usize = 4096;
/// A partition takes no calls while so much of its output waits.
const UNSHIPPED_BYTES_MAX: usize = 32 << 20;

impl<C> ServiceReplica<C> {
    /// Handles a request, which gets exactly one [`Output::Respond`]. `ports` are those of the node's protocols.
    pub fn on_request(&mut self, cx: ServiceContext<'_>, caller: C, frame: &Bytes, ports: &[u16]) {
        let (request, sizes, items) = match ServiceRequest::decode(frame) {
            Ok(decoded) => decoded,
            Err(why) => return self.respond(caller, &ServiceResponse::Refused(why)),
        };
        if request == ServiceRequest::Describe {
            let mut status = Box::new(self.status());
            status.ports = ports.to_vec();
            let details = self.state().map(|state| state.details(cx.wall_ms)).unwrap_or_default();
            let response = put(Vec::new(), &(ServiceResponse::Status(status), details));
            return self.outputs.push_back(Output::Respond(caller, response.into()));
        }
        if let Some(response) = self.obstacle(&request).or_else(|| self.check_type_sizes(&request, sizes?)) {
            return self.respond(caller, &response);
        }
        let queries = || QueryGroup { items: frame.slice_ref(items), is_typed: sizes.is_some() };
        match request {
            ServiceRequest::OpenFrom(_, origin) if self.may_have_predecessor(origin) => {
                let why = format!(
                    "node {} is closing the addresses that node {} had before it restarted",
                    self.node, origin.node
                );
                self.respond(caller, &ServiceResponse::Again(why));
            }
            ServiceRequest::Open(nonce) | ServiceRequest::OpenFrom(nonce, _) => {
                self.propose(cx, caller, ServiceEntry::Open(nonce), items)
            }
            ServiceRequest::Calls(calls) if sizes.is_some() => self.on_typed_calls(cx, caller, calls, items),
            ServiceRequest::Calls(calls) => self.propose(cx, caller, ServiceEntry::Calls(calls), items),
            ServiceRequest::Messages(source, number) => {
                self.propose(cx, caller, ServiceEntry::Messages(source, number), items)
            }
            ServiceRequest::Queries { is_stale: true } => self.answer_queries(caller, &queries()),
            ServiceRequest::Queries { is_stale: false } => self.queries.push((caller, queries())),
            ServiceRequest::Saved(saved) => {
                _ = self.log(cx, ServiceEntry::Saved(saved), ServiceOpPurpose::Commit(caller))
            }
            ServiceRequest::Snapshot => match self.snapshot_node() {
                Some(node) => _ = self.log(cx, ServiceEntry::Mark(node.0), ServiceOpPurpose::Commit(caller)),
                None => self.respond(
                    caller,
                    &ServiceResponse::Again("no follower is in sync to take the snapshot".into()),
                ),
            },
            ServiceRequest::Poll(poll) => self.on_poll(cx, caller, poll),
            ServiceRequest::Upgrade => {
                // The version does not depend on the level.
                let _ = self.require_feature_level(cx);
                self.log(cx, ServiceEntry::Version(self.program.version), ServiceOpPurpose::Commit(caller));
            }
            ServiceRequest::Release { is_retry } => match self.require_feature_level(cx) {
                Ok(()) => {
                    _ = self.log(cx, ServiceEntry::Release { is_retry }, ServiceOpPurpose::Commit(caller))
                }
                Err(why) => self.respond(caller, &ServiceResponse::Again(why.into())),
            },
            ServiceRequest::Typed(_) => {
                self.respond(caller, &ServiceResponse::Refused(UNKNOWN_REQUEST.into()))
            }
            ServiceRequest::Describe => unreachable!("it is answered above"),
        }
    }

    /// Any writer can claim an origin, so a claim only makes its own session wait. The metadata ends the addresses.
    fn may_have_predecessor(&self, origin: CallerOrigin) -> bool {
        self.state()
            .is_none_or(|state| state.own.effects.channels().is_some_and(|of| of.has_predecessor(origin)))
    }

    fn on_typed_calls(&mut self, cx: ServiceContext<'_>, caller: C, calls: CallGroupHeader, items: &[u8]) {
        if self.role.level == PushLevel::Reached {
            return self.propose(cx, caller, ServiceEntry::TypedCalls(calls), items);
        }
        if self.role.level == PushLevel::Supported
            && RequestItems(items).any(|(_, is_marked)| is_marked)
            && let Err(why) = self.require_feature_level(cx)
        {
            return self.respond(caller, &ServiceResponse::Again(why.into()));
        }
        self.propose(cx, caller, ServiceEntry::Calls(calls), items);
    }

    fn on_poll(&mut self, cx: ServiceContext<'_>, caller: C, poll: PushPoll) {
        if self.status.applied <= poll.opened_at {
            return self.respond(caller, &ServiceResponse::Again(format!("node {} is behind", self.node)));
        }
        let ServicePhase::Applying(state) = &self.phase else {
            return self.polls.on_poll(cx.now, caller, poll, None);
        };
        match state.own.effects.channels() {
            None => self.respond(caller, &ServiceResponse::Evicted),
            channels => self.polls.on_poll(cx.now, caller, poll, channels),
        }
    }

    /// Refuses a caller that would misread the service, or be misread by it.
    fn check_type_sizes(&self, request: &ServiceRequest, sizes: TypeSizes) -> Option<ServiceResponse> {
        let own = Some(self.program.sizes).filter(|own| *own != sizes)?;
        let (command, answer) =
            (("Command", sizes.command, own.command), ("Answer", sizes.answer, own.answer));
        let used: &[_] = match request {
            ServiceRequest::Queries { .. } => &[("Query", sizes.query, own.query), answer],
            ServiceRequest::Messages(..) => &[command],
            _ => &[command, answer],
        };
        let (name, theirs, own) = used.iter().find(|(_, theirs, own)| theirs != own)?;
        Some(ServiceResponse::Refused(format!(
            "the layout of `{name}` has {theirs} bytes in the caller, and {own} on node {}; build both with one definition",
            self.node
        )))
    }

    /// Whether the partition has no version yet, or one whose commands have another size than this program's.
    fn awaits_version(&self, request: &ServiceRequest) -> bool {
        let version = self.status.version;
        let logged = self.state().and_then(|state| state.own.effects.extension.as_ref()?.command_size);
        let is_resized =
            logged.is_some_and(|logged| logged.0 == version && logged.1 != self.program.sizes.command);
        match request {
            ServiceRequest::Queries { is_stale: true } => false,
            ServiceRequest::Calls(_) | ServiceRequest::Messages(..) if is_resized => true,
            _ => version == 0 && self.first_version > 1,
        }
    }

    fn obstacle(&self, request: &ServiceRequest) -> Option<ServiceResponse> {
        let is_stale = *request == ServiceRequest::Queries { is_stale: true };
        let (to_partitions, to_topics) =
            self.state().map_or((0, 0), |state| state.own.effects.unshipped_bytes());
        let unshipped = match request {
            ServiceRequest::Calls(_) => to_partitions + to_topics,
            // Partitions that send to each other must not wait for each other.
            ServiceRequest::Messages(..) => to_topics,
            _ => 0,
        };
        let why = match &self.phase {
            _ if !self.role.leads && !is_stale => "does not lead it",
            ServicePhase::Stopped(halt) => return Some(ServiceResponse::Stopped(self.explain(halt))),
            ServicePhase::Saving(_) if is_stale => "is taking a snapshot",
            ServicePhase::Applying(_) | ServicePhase::Saving(_) if self.is_current => match () {
                () if self.waiters.len() + self.queries.len() + self.tasks.len() >= WAITERS_MAX => {
                    "has too many requests"
                }
                () if unshipped > UNSHIPPED_BYTES_MAX => "holds too much output that has not arrived",
                () if self.awaits_version(request) => "waits for the partition to get its version",
                () => return None,
            },
            _ => "is building its state",
        };
        let cause = self.last_errors.values().next().map(|cause| format!(" ({cause})")).unwrap_or_default();
        Some(ServiceResponse::Again(format!("node {} {why}{cause}", self.node)))
    }

    /// Appends a request. A command that some replica could not read stays out of the log, where it would stop them.
    fn propose(&mut self, cx: ServiceContext<'_>, caller: C, entry: ServiceEntry, items: &[u8]) {
        let awaited = AwaitedEntry::of(&entry).expect("it is a request's");
        let (head, version) = (self.head(entry), Some(self.status.version).filter(|version| *version > 0));
        let (since, version, mut is_whole) =
            (self.program.since, version.unwrap_or(self.first_version), true);
        let is_typed = matches!(head.entry, ServiceEntry::TypedCalls(_));
        let commands = RequestItems(items).map(|(item, is_marked)| {
            let is_known = match is_marked {
                true => is_typed && AddressChange::decode(item, self.turn.index).is_some(),
                false => since(item, &mut self.turn.aligned).is_some_and(|since| since <= version),
            };
            is_whole &= is_known;
            (is_known.then_some(item), is_marked)
        });
        let batch = head.encode(self.clock.time_ms(cx), items.len(), commands);
        if !is_whole && matches!(awaited, AwaitedEntry::Messages(..)) {
            let why = format!("{self} does not know a command in its version {version}; upgrade its nodes");
            return self.respond(caller, &ServiceResponse::Again(why));
        }
        let ticket = self.run(ServiceOpTarget::Own, append(cx, batch), ServiceOpPurpose::Request(awaited));
        if let Some((earlier, _)) = self.waiters.insert(awaited, (caller, ticket)) {
            self.respond(earlier, &ServiceResponse::Again("a retry replaces the request".into()));
        }
    }

    pub(super) fn on_appended(&mut self, ticket: u32, task: ServiceOpPurpose<C>, answer: &Answer) {
        self.has_barrier &= !matches!(task, ServiceOpPurpose::Barrier(_));
        match (task, offset_of(answer)) {
            (ServiceOpPurpose::Request(awaited), Err(why))
                if self.waiters.get(&awaited).is_some_and(|of| of.1 == ticket) =>
            {
                let (caller, _) = self.waiters.remove(&awaited).expect("it was just seen");
                self.respond(caller, &ServiceResponse::Again(why));
            }
            (ServiceOpPurpose::Barrier(queries), Ok(offset)) => self.barriers.push_back((offset, queries)),
            (ServiceOpPurpose::Barrier(queries), Err(why)) => {
                queries
                    .into_iter()
                    .for_each(|(caller, _)| self.respond(caller, &ServiceResponse::Again(why.clone())));
            }
            (ServiceOpPurpose::Commit(caller), offset) => {
                self.respond(
                    caller,
                    &offset.map_or_else(ServiceResponse::Again, |offset| ServiceResponse::Marked(offset + 1)),
                );
            }
            _ => {}
        }
    }

    /// Answers the queries whose barrier is applied, and logs one for those that have come since. A lease would save that
    /// commit, but a leader that was replaced by plan still has its lease.
    pub(super) fn serve_queries(&mut self, cx: ServiceContext<'_>) {
        while self
            .state()
            .zip(self.barriers.front())
            .is_some_and(|(state, (offset, _))| state.own.next > *offset)
        {
            let queries = self.barriers.pop_front().into_iter().flat_map(|(_, queries)| queries);
            queries.for_each(|(caller, items)| self.answer_queries(caller, &items));
        }
        if !self.queries.is_empty() && !std::mem::replace(&mut self.has_barrier, true) {
            let task = ServiceOpPurpose::Barrier(std::mem::take(&mut self.queries));
            self.log(cx, ServiceEntry::Barrier, task);
        }
    }

    fn answer_queries(&mut self, caller: C, group: &QueryGroup) {
        let ServicePhase::Applying(state) = &self.phase else { unreachable!("queries wait for the state") };
        self.outputs
            .push_back(Output::Respond(caller, state.query(&mut self.turn, &group.items, group.is_typed)));
    }
}
