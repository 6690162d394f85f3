//! Keeps a member that has started from voting and following until it knows what it may have acknowledged before.
//!
//! This driver runs on the control core. It asks the other voters for their [`MemberPosition`], and [`rules`] decides.
//! Meanwhile it holds back the calls by which this member would count towards a majority, and its own candidacy.

mod rules;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use highwater_metadata::collect::Collect as _;
use highwater_shards::ids::NodeId;
use highwater_shards::marks::{self, RareBranch};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use self::rules::{ColdStart, ColdStartOutcome};
use super::RaftGroup;
use super::lease;
use super::log::LogReader;
use super::types::{LogId, Vote, node_id, raft_id};
use super::wire::{self, Body, MemberPosition, POSITION, PRE_VOTE, PositionRequest, VoteRequest};
use crate::network::AnyNetwork;
use highwater_net::{CallError, Class};

/// The candidate of a vote that only raises the term. No node has this id.
const NOBODY: u64 = u64::MAX;
/// 2025-01-01 in seconds since 1970. Terms that count from here fit Kafka's 31 bits until 2093.
const TERM_ORIGIN_UNIX_S: u64 = 1_735_689_600;

/// How long the others are told that a voter is given up. It must not shorten a later wait.
const GIVEN_UP_FOR: Duration = Duration::from_secs(5);

/// How long a member waits for missing voters.
#[derive(Clone, Copy, Debug)]
pub(super) struct ElectionWait {
    pub wait: Duration,
    /// The wall clock at the start, as the time since 1970.
    pub wall: Duration,
}

/// The log that a candidate needs for this member's vote.
#[derive(Clone, Copy, Debug)]
struct VoteFloor(Option<LogId>);

/// Admits a member's votes and acknowledgements.
pub(super) struct VoteGate {
    /// `None` while the member waits.
    floor: Cell<Option<VoteFloor>>,
    /// Not a `watch`, which wakes its waiters in random order: a seed of the simulator must be one run.
    opened: Notify,
    /// How long a call is held back before it is refused.
    hold: Duration,
    state: RefCell<VoteGateState>,
}

#[derive(Default)]
struct VoteGateState {
    /// The last leader or candidate that was held back.
    caller: Option<NodeId>,
    /// See [`MemberPosition::active`].
    active: Option<BTreeSet<NodeId>>,
    /// See [`MemberPosition::given_up`].
    given_up: Option<(BTreeSet<NodeId>, Instant)>,
    waits_for: Option<String>,
}

impl VoteGateState {
    fn given_up(&self) -> BTreeSet<NodeId> {
        let recent = self.given_up.as_ref().filter(|(_, at)| at.elapsed() < GIVEN_UP_FOR);
        recent.map(|(nodes, _)| nodes.clone()).unwrap_or_default()
    }
}

impl VoteGate {
    pub fn closed(hold: Duration) -> Self {
        Self { floor: Cell::new(None), opened: Notify::new(), hold, state: RefCell::default() }
    }

    pub fn open(&self) {
        self.open_above(None);
    }

    fn open_above(&self, floor: Option<LogId>) {
        self.floor.set(Some(VoteFloor(floor)));
        self.opened.notify_waiters();
    }

    /// Waits briefly until this member may follow a leader. `caller` is `None` for the member's own candidacy.
    pub async fn admit(&self, caller: Option<NodeId>) -> Result<(), String> {
        if self.floor.get().is_some() {
            return Ok(());
        }
        if caller.is_some() {
            self.state.borrow_mut().caller = caller;
        }
        match timeout(self.hold, self.opened.notified()).await {
            Ok(()) => Ok(()),
            Err(_) => Err("this node has just started, and waits for the other voters".into()),
        }
    }

    /// Like [`Self::admit`], for a vote for a candidate whose log ends at `last_log`.
    pub async fn admit_vote(&self, caller: Option<NodeId>, last_log: Option<LogId>) -> Result<(), String> {
        self.admit(caller).await?;
        match self.floor.get() {
            Some(VoteFloor(floor)) if last_log < floor => {
                marks::reach(RareBranch::CandidateBelowFloor);
                Err("another voter has a better log than the candidate".into())
            }
            _ => Ok(()),
        }
    }

    pub fn set_active(&self, nodes: BTreeSet<NodeId>) {
        self.state.borrow_mut().active = Some(nodes);
    }

    pub fn give_up(&self, nodes: BTreeSet<NodeId>) {
        self.state.borrow_mut().given_up = Some((nodes, Instant::now()));
    }

    pub fn waits_for(&self) -> Option<String> {
        self.state.borrow().waits_for.clone()
    }

    /// Answers another member's question. `applied` may be ahead of the log while a snapshot is installed.
    pub async fn position(
        &self,
        group: &RaftGroup,
        log: &LogReader,
        applied: Option<LogId>,
    ) -> Result<MemberPosition, String> {
        // The stored vote of a leader that has restarted still says that it leads.
        let vote = group.with_raft_state(|state| *state.vote_ref()).await.map_err(|it| it.to_string())?;
        let acked = group.metrics().borrow_watched().last_quorum_acked;
        let state = self.state.borrow();
        Ok(MemberPosition {
            quorum_age: acked.map(|at| at.into_inner().elapsed()),
            active: state.active.clone(),
            given_up: state.given_up(),
            ..MemberPosition::new(vote.into(), log.last().max(applied))
        })
    }
}

/// Asks the other voters until the gate can be opened.
#[derive(Clone)]
pub(super) struct VoterPoller {
    pub me: NodeId,
    pub gate: Rc<VoteGate>,
    pub group: RaftGroup,
    pub log: LogReader,
    pub net: AnyNetwork,
    /// The pause between two questions to the same member.
    pub pause: Duration,
    /// The deadline of a question. A wait that is shorter than this is not worth a warning.
    pub contact_timeout: Duration,
}

impl VoterPoller {
    /// Opens the gate if no voter has to be asked. Otherwise returns the task that will open it.
    pub async fn begin(self, wait: Option<ElectionWait>) -> Option<impl Future<Output = ()>> {
        let configs = self.group.with_raft_state(|state| {
            let configs = state.membership_state.effective().membership().get_joint_config().iter();
            configs
                .map(|voters| voters.iter().copied().filter_map(node_id).collect_tree())
                .collect::<Vec<_>>()
        });
        // An error means that the group has ended, which an event reports.
        let configs: Vec<BTreeSet<NodeId>> = configs.await.ok()?;
        let is_voter = configs.iter().any(|voters| voters.contains(&self.me));
        let start = wait.map(|wait| (ColdStart::new(self.me, configs, wait.wait), wait));
        let Some((mut start, wait)) = start.filter(|(start, _)| start.verdict(Duration::ZERO).is_none())
        else {
            self.gate.open();
            return None;
        };
        Some(async move {
            let began = Instant::now();
            let ColdStartOutcome { mut term, overdue } = self.ask_all(&mut start, began, wait.wait).await;
            self.gate.state.borrow_mut().waits_for = None;
            if is_voter && !overdue.is_empty() {
                marks::reach(RareBranch::VoterOverdue);
                highwater_base::warn!(
                    "electing a metadata leader without {}: if a node has started from an older copy of its data \
                     directory, the latest changes may be lost",
                    list(&overdue)
                );
                self.gate.give_up(overdue);
                // The missing voters may have terms that nobody here knows of. With a term above them all, no entry
                // of theirs passes for one of ours (rule R66). Elections take more than a second on average.
                let seconds = (wait.wall + began.elapsed()).as_secs().saturating_sub(TERM_ORIGIN_UNIX_S);
                term = seconds.max(term.max(self.term()) + 1);
            }
            self.raise_term(term).await;
            // The voter with the best log may end before it is elected, so this is bounded too.
            let _ = timeout(wait.wait, self.catch_up(&mut start, began)).await;
            self.gate.open();
        })
    }

    /// Ends the lease that openraft grants to the stored vote's leader at each start, if that node no longer leads.
    /// Otherwise a group whose members all restart would first wait for the whole `lease`.
    pub async fn end_stale_lease(self, lease: Duration) {
        let Some(vote) = self.log.vote().filter(|vote| vote.committed) else { return };
        let Some(leader) = node_id(vote.leader_id.voted_for).filter(|leader| *leader != self.me) else {
            return;
        };
        let its_vote = async {
            loop {
                match self.ask(leader).await {
                    Some(position) => return position.vote,
                    None => sleep(self.pause).await,
                }
            }
        };
        if timeout(lease, its_vote).await.is_ok_and(|its_vote| its_vote != vote) {
            lease::end(&self.group, vote).await;
        }
    }

    /// Admits only candidates with the best log, until this member has that log itself. The voter that has it is asked
    /// again and again, because it may lose an uncommitted tail.
    async fn catch_up(&self, start: &mut ColdStart, began: Instant) {
        while let Some((floor, node)) = start.best_log().filter(|(best, _)| Some(*best) > self.log.last()) {
            self.gate.open_above(Some(floor));
            sleep(self.pause).await;
            let asked = began.elapsed();
            // A later answer may only lower the floor: this member has acknowledged nothing more before it restarted.
            if let Some(position) = self.ask(node).await.filter(|it| it.last_log < Some(floor)) {
                start.handle_answer(asked, node, position);
            }
        }
    }

    async fn ask_all(&self, start: &mut ColdStart, began: Instant, wait: Duration) -> ColdStartOutcome {
        let ask_after = |pause, node| async move {
            sleep(pause).await;
            (node, began.elapsed(), self.ask(node).await)
        };
        let mut asked = start.missing();
        let mut requests: FuturesUnordered<_> =
            asked.iter().map(|node| ask_after(Duration::ZERO, *node)).collect();
        loop {
            let (node, at, answer) = requests.next().await.expect("each question is followed by another");
            requests.push(ask_after(self.pause, node));
            match answer {
                Some(position) => start.handle_answer(at, node, position),
                None => start.handle_silence(node),
            }
            let (now, mut state) = (began.elapsed(), self.gate.state.borrow_mut());
            start.handle_given_up(&state.given_up());
            if let Some(caller) = state.caller.take() {
                start.handle_call(now);
                // This member's log may be too short to know its leader as a voter.
                if caller != self.me && asked.insert(caller) {
                    requests.push(ask_after(Duration::ZERO, caller));
                }
            }
            if let Some(verdict) = start.verdict(now) {
                return verdict;
            }
            if start.deadline().is_some_and(|deadline| now + wait >= deadline + self.contact_timeout) {
                let what = format!(
                    "waiting up to {wait:?} for {} before this node takes part in the metadata log, since a missing \
                     voter may have the latest changes: start it",
                    list(&start.missing())
                );
                if state.waits_for.as_ref() != Some(&what) {
                    highwater_base::warn!("{what}");
                    state.waits_for = Some(what);
                }
            }
        }
    }

    async fn ask(&self, node: NodeId) -> Option<MemberPosition> {
        match self.call(node, POSITION, &PositionRequest).await {
            // An older release does not know the call. A pre-vote changes nothing, and its answer has the essentials.
            Err(CallError::Refused(_)) => {
                let request = VoteRequest::new(Vote::new(0, raft_id(self.me)), None);
                let answer = self.call(node, PRE_VOTE, &request).await.ok()?;
                Some(MemberPosition::new(answer.vote, answer.last_log_id))
            }
            answer => answer.ok(),
        }
    }

    async fn call<B: Body>(&self, to: NodeId, kind: u16, body: &B) -> Result<B::Answer, CallError> {
        let bytes =
            self.net.request(to, Class::Urgent, kind, wire::encode(kind, body), self.contact_timeout).await?;
        wire::decode_answer::<B>(kind, &bytes).map_err(|error| CallError::Refused(error.to_string()))
    }

    fn term(&self) -> u64 {
        self.log.vote().map_or(0, |vote| vote.leader_id.term)
    }

    /// Durably gives up this member's vote in all terms up to `term`. It can still follow the leader of that term.
    async fn raise_term(&self, term: u64) {
        if term > self.term() {
            let (vote, last_log_id) = (Vote::new(term, NOBODY), self.log.last());
            // An error means that the group has ended, which an event reports.
            let _ =
                lease::vote(&self.group, VoteRequest { vote, last_log_id, leadership_transfer: true }).await;
        }
    }
}

fn list(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}
