//! What this member knows of its contact with the others: how far they are, and when they last answered its heartbeats.
//!
//! This code runs on the control core. openraft's timers are fixed, and it has one heartbeat in flight for each member. So
//! the rules that depend on distance are here. Each adds the [slack](round_trip::slack) of a measured round trip:
//!
//! - An answer to a heartbeat counts however late it is, and proves contact as of when the heartbeat was sent.
//! - A leader and its followers refuse pre-votes for a lease after their last contact.
//! - A leader that has not heard a majority for a lease pauses, so that its followers' leases end too.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::round_trip::{self, RoundTrip};
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use super::RaftConfig;
use super::types::{TypeConfig, Vote, node_id};
use super::watch::FairReceiver;

/// The round trip of a member that has stopped answering is forgotten after this time.
const MEASURED_FOR: Duration = Duration::from_secs(10);

type Metrics = RaftMetrics<TypeConfig>;

pub(super) struct Contacts {
    /// openraft's leader lease.
    pub lease: Duration,
    /// How long a leader without a majority pauses, and then tries again. It is enough for an election.
    pause: Duration,
    /// It is set once the group runs.
    pub metrics: OnceCell<FairReceiver<Metrics>>,
    /// The last vote with which this member has led, and since when.
    leadership: Cell<Option<(Vote, Instant)>>,
    followers: RefCell<BTreeMap<NodeId, FollowerContact>>,
    /// The round trips that gossip has measured. A follower has no others.
    pub gossiped: RefCell<Vec<(NodeId, Duration)>>,
    /// The vote of a leader whose port was found closed.
    pub given_up: Cell<Option<Vote>>,
}

struct FollowerContact {
    /// When the newest heartbeat was sent that the follower has answered.
    sent: Instant,
    round_trip: RoundTrip,
}

impl Contacts {
    pub fn new(config: &RaftConfig) -> Self {
        Self {
            lease: config.election_max,
            pause: 2 * config.election_max + config.election_min,
            metrics: OnceCell::new(),
            leadership: Cell::new(None),
            followers: RefCell::default(),
            gossiped: RefCell::default(),
            given_up: Cell::new(None),
        }
    }

    /// Whether the leader with `vote` may send now. Call this before each of its messages.
    pub fn admit(&self, vote: Vote) -> bool {
        if self.leadership.get().is_none_or(|(known, _)| known < vote) {
            self.leadership.set(Some((vote, Instant::now())));
            self.followers.borrow_mut().clear();
        }
        let Some(late) = self.unheard().and_then(|time| time.checked_sub(self.lease)) else { return true };
        let slack = self.slack();
        late.checked_sub(slack).is_none_or(|late| late.as_nanos() / (self.pause + slack).as_nanos() % 2 == 1)
    }

    /// Notes that `node` has accepted a heartbeat that was sent at `sent`.
    pub fn on_answer(&self, node: NodeId, vote: Vote, sent: Instant) {
        if self.leadership.get().is_some_and(|(known, _)| known == vote) {
            let mut followers = self.followers.borrow_mut();
            let follower =
                followers.entry(node).or_insert(FollowerContact { sent, round_trip: RoundTrip::default() });
            follower.sent = follower.sent.max(sent);
            follower.round_trip.record(sent.elapsed());
        }
    }

    /// Forgets a node's answers, because another disk may have its id now.
    pub fn forget(&self, node: NodeId) {
        self.followers.borrow_mut().remove(&node);
    }

    /// Returns the round trips to the members that answer. A member is listed twice if gossip has measured it too.
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let followers = self.followers.borrow();
        let recent = followers.iter().filter(|(_, follower)| follower.sent.elapsed() < MEASURED_FOR);
        let measured = recent.filter_map(|(node, follower)| Some((*node, follower.round_trip.get()?)));
        measured.chain(self.gossiped.borrow().iter().copied()).collect()
    }

    pub fn round_trip_max(&self) -> Option<Duration> {
        self.round_trips().into_iter().map(|(_, time)| time).max()
    }

    /// Returns the slack for the farthest member.
    pub fn slack(&self) -> Duration {
        round_trip::slack(self.round_trip_max().unwrap_or_default())
    }

    fn leads_since(&self, metrics: &Metrics) -> Option<Instant> {
        let (vote, since) = self.leadership.get()?;
        (metrics.heartbeat.is_some() && vote == Vote::from(metrics.vote)).then_some(since)
    }

    /// Returns the age of the newest message of this leader that the member `id` has acknowledged.
    pub fn silence(&self, metrics: &Metrics, id: u64) -> Option<Duration> {
        let in_time =
            metrics.heartbeat.as_ref()?.get(&id)?.as_ref().map(|sent| openraft::Instant::elapsed(&**sent));
        let late =
            self.leads_since(metrics).and_then(|_| Some(self.followers.borrow().get(&node_id(id)?)?.sent));
        in_time.into_iter().chain(late.map(|sent| sent.elapsed())).min()
    }

    /// Returns the age of the newest message of this leader that a majority has acknowledged.
    pub fn quorum_age(&self, metrics: &Metrics) -> Option<Duration> {
        metrics.heartbeat.as_ref()?;
        let age_of =
            |id: &u64| if *id == metrics.id { Some(Duration::ZERO) } else { self.silence(metrics, *id) };
        let mut configs = metrics.membership_config.membership().get_joint_config().iter();
        configs.try_fold(Duration::ZERO, |oldest, voters| {
            let mut ages = Vec::from_iter(voters.iter().filter_map(age_of));
            ages.sort_unstable();
            Some(oldest.max(*ages.get(voters.len() / 2)?))
        })
    }

    /// Returns for how long this member has led without a majority's answer, or `None` if it does not lead.
    fn unheard(&self) -> Option<Duration> {
        let metrics = self.metrics.get()?.borrow_watched();
        let since = self.leads_since(&metrics)?;
        Some(self.quorum_age(&metrics).unwrap_or_else(|| since.elapsed()))
    }

    /// Whether this member refuses a pre-vote that openraft grants. `followed` is the vote of its leader, and how long
    /// that has been silent.
    pub fn keeps_lease(&self, followed: Option<(Vote, Duration)>) -> bool {
        if let Some(unheard) = self.unheard() {
            return unheard < self.lease + self.slack();
        }
        let Some((vote, silent)) = followed.filter(|(vote, _)| self.given_up.get() != Some(*vote)) else {
            return false;
        };
        // Gossip has no round trip for a leader that it takes for dead.
        let leader = node_id(vote.leader_id.voted_for);
        let gossiped = self.gossiped.borrow().iter().find(|(node, _)| Some(*node) == leader).copied();
        gossiped.is_some_and(|(_, time)| (self.lease..self.lease + round_trip::slack(time)).contains(&silent))
    }
}
