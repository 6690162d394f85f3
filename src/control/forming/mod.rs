//! Cluster formation: a node with an empty disk either joins a cluster, or founds one together with all other seeds.
//! The seeds are the nodes listed in `cluster.seeds`. The founders are a cluster's initial members.
//!
//! This module runs on the control core and is pure: it resolves no names and opens no connections. [`Forming`] works
//! in rounds. In each round, it asks every seed for its identity and for the founders that it proposes. The rounds end
//! in one of three ways:
//!
//! - A seed is already in a cluster. This node joins that cluster. But if the cluster already lists this node and its
//!   current disk among the founders, this node starts as one of those founders.
//! - All seeds answer, none is in a cluster, and all agree with this node's proposal *from an earlier round*. This node
//!   then founds the cluster with them.
//! - No further round can help. The result is [`Fatal`].
//!
//! Founding takes more than one round, because a seed's disk may be wiped between its answers to two other seeds. One
//! of the two would see the old disk and the other the new disk, and each would found its own cluster.
//!
//! At most one cluster is ever founded. The proof is by contradiction:
//!
//! 1. A node proposes one set of founders at a time. To found a cluster, it must first propose the set, and
//!    *afterwards* hear every other seed propose the same set. A response counts only if the node sent the request
//!    after it made its own proposal.
//! 2. Suppose that node x founded a cluster with set S, and node y with a different set T. Neither disk has been wiped
//!    since, so S is the final proposal of x, and T is the final proposal of y.
//! 3. By step 1, x made its final proposal and then heard y propose S. So y switched to T only later: the final
//!    proposal of y came after that of x.
//! 4. By symmetry, the final proposal of x came after that of y. This contradicts step 3.
//!
//! The proof also holds if a node's disk was wiped, whether the sets contain the old disk or the new one.
//!
//! The proof covers only the seeds. If all of them have lost their disks, as a sole seed easily does, other members may
//! still run. So members keep calling their absent seeds ([`RollCall`]), and a seed listens for [`LISTEN_TIME`] before
//! it founds. A seed that no member reaches in that time does found a second cluster, which [`OtherClusters`] reports.
//!
//! Only the result is stored. A node that crashes during formation makes a new proposal after its restart.

mod identity;
mod listening;
mod other_clusters;
mod roll_call;
mod rounds;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
pub mod wire;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

pub use self::identity::{ClusterId, Digest, Founders, Member, NotAClusterId, show};
use self::listening::Listening;
use self::rounds::{RoundOutcome, SeedQuery};
use self::wire::{JoinAnswer, JoinRefusal};
#[doc(hidden)]
pub use self::{
    listening::LISTEN_TIME,
    other_clusters::{OtherCluster, OtherClusters},
    roll_call::{Absentee, CALL_INTERVAL, RollCall, RollCallContext},
};
use highwater_metadata::image::Endpoint;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::FormationState as Standing;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{IdentityQueryResult as Heard, NodeIdentityReport as Who};

/// Maximum number of seeds. Every seed becomes a Raft voter, and more voters would only slow down commits.
pub const SEEDS_MAX: usize = 9;
/// Maximum length of a host name, in bytes.
pub const HOST_BYTES_MAX: usize = 253;
/// Maximum number of addresses of one seed. Answers from further addresses are ignored.
pub const ADDRESSES_MAX: usize = 16;
/// Timeout for one round of asking all seed nodes who they are. Each single request has a shorter timeout.
pub const ROUND_TIME_MAX: Duration = Duration::from_secs(5);
/// Timeout of a join request. It is long because the cluster may have to elect a leader first.
pub const JOIN_TIME_MAX: Duration = Duration::from_secs(15);
/// Initial backoff between rounds. It doubles after each round, up to [`BACKOFF_MAX`]. With jitter, the actual
/// pause is 50 to 100 % of the backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff between two rounds of querying the seed nodes.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long a newly started node waits for the seeds to accept its replaced disk, before it gives up. An operator may
/// have approved the replacement without all seeds knowing yet.
const REPLACED_WITHIN: Duration = Duration::from_secs(5);
/// Minimum delay before a node logs a new reason why it is not in a cluster yet. The delay counts from the previous
/// message, or from the start.
const LOG_DELAY: Duration = Duration::from_secs(1);
/// Minimum delay before a waiting node logs the same reason again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// A node's identity, and whether it is in a cluster: the answer to [`wire::CALL_WHO`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeIdentityReport {
    /// The id, disk and address of the node that answers.
    pub member: Member,
    /// The configured seeds, sorted.
    pub seeds: Vec<Endpoint>,
    /// Whether the node that answers is in a cluster.
    pub standing: FormationState,
}

/// Whether a node is in a cluster. New variants are added at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FormationState {
    /// The node is in no cluster.
    Fresh {
        /// The node's proposal for the initial members of a new cluster, as a hash of the member list. `None` until the
        /// node has a proposal.
        proposes: Option<Digest>,
    },
    /// The node permanently belongs to `cluster`, which it either helped to create or joined later. A node that joined
    /// learns the initial members from [`JoinAnswer::Welcome`].
    Formed {
        /// The cluster that the node is in.
        cluster: ClusterId,
        /// The nodes that created the cluster; empty if a standalone node created it.
        founders: Founders,
    },
}

/// Settings for bootstrapping or joining a cluster.
#[derive(Clone, Debug)]
pub struct FormingConfig {
    /// This node's identity and advertised address. The node recognizes itself in `seeds` by this address.
    pub member: Member,
    /// The addresses of the seed nodes, from `cluster.seeds`. This node can be a seed without being listed here, if all
    /// other seeds list it.
    pub seeds: Vec<Endpoint>,
    /// Seed of the random number generator, which adds jitter between rounds and picks the member that receives a join
    /// request.
    pub seed: u64,
}

/// Identifies a request to a peer; never reused within one incarnation of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CallId(pub u64);

/// An event that the driver passes to [`Forming::handle`].
#[derive(Debug)]
pub enum Input {
    /// The time that `poll_timeout` returned has come.
    Timeout,
    /// The responses to an [`Output::Ask`], which asks a seed node who it is. The seed's host name may resolve to
    /// several addresses, of which at most [`ADDRESSES_MAX`] count.
    Heard {
        /// The id from the [`Output::Ask`] that is answered.
        call: CallId,
        /// The outcome of querying each IP address of the seed node, or why its host name did not resolve.
        from: Result<Vec<IdentityQueryResult>, String>,
    },
    /// The result of [`Output::Join`].
    JoinAnswered {
        /// The id of the [`Output::Join`] call.
        call: CallId,
        /// The member's answer, or why the call failed.
        answer: Result<JoinAnswer, String>,
    },
    /// Another node asked for this node's identity ([`wire::CALL_WHO`]), which shows that the other node is running.
    AskedBy(NodeId),
    /// An operator supplied the address of a cluster member. The node tries to join through this address as well as
    /// through the seeds. The address replaces any that was supplied earlier.
    JoinThrough(Endpoint),
}

/// The result of an identity request to one address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IdentityQueryResult {
    /// The node at the address answered with its identity.
    Who(Box<NodeIdentityReport>),
    /// The address belongs to this process itself.
    Myself,
    /// Authentication succeeded, but one of the two nodes then rejected the other.
    Rejected(Rejection),
    /// The node was unreachable or its response was invalid, for the given reason.
    Failed(String),
}

/// Why a node refuses all communication with a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejection {
    /// The other node uses this node's id but has a different disk id.
    SameNodeId,
    /// The cluster has a different disk id on record for this node.
    DiskReplaced,
}

/// An action that [`Forming`] asks its driver to perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Resolve the seed's host name again and send [`wire::CALL_WHO`] to each address; answer with [`Input::Heard`].
    Ask {
        /// The id to pass back in [`Input::Heard`].
        call: CallId,
        /// The host and port to query.
        seed: Endpoint,
    },
    /// Asks the driver to send a join request ([`wire::CALL_JOIN`]) to a cluster member. The driver reports the result
    /// with [`Input::JoinAnswered`].
    Join {
        /// The id to pass back in [`Input::JoinAnswered`].
        call: CallId,
        /// The member to send the request to.
        node: NodeId,
        /// The member's address.
        at: Endpoint,
        /// The cluster that the member reported being in.
        cluster: ClusterId,
    },
    /// Store the cluster id and the founders durably, then begin the
    /// metadata log with exactly these members. This is the last output.
    Found {
        /// The id of the new cluster, derived from the founders.
        cluster: ClusterId,
        /// The first voters of the metadata log, including this node.
        founders: Founders,
    },
    /// Store the cluster id and the founders durably, then start with an empty metadata log and catch up from the
    /// leader. This is the last output.
    Joined {
        /// The cluster that admitted the node.
        cluster: ClusterId,
        /// The nodes that created the cluster; empty if a standalone node created it.
        founders: Founders,
    },
    /// Log this text, which tells the operator why this node is waiting. This output is rate-limited.
    Waiting(String),
    /// The node must stop because of a fatal error. This is the last output.
    Fatal(Fatal),
}

/// Why this node cannot get into any cluster, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// Another node uses this node's id but has a different disk id.
    #[error(
        "{} answers under the id of this node, {node}: give every node a `cluster.node_id` of its own; if it is an \
         old process of this node, from before its data directory was emptied, stop that process first",
        show(at)
    )]
    NodeIdTaken {
        /// This node's id, which another node also uses.
        node: NodeId,
        /// The other node's address.
        at: Endpoint,
    },
    /// The cluster has a different disk id on record for this node: the data directory was emptied or replaced.
    #[error(
        "{} knows node {node} with another disk. If this is a new node, give it another `cluster.node_id` and empty its data \
         directory. Otherwise this data directory was emptied or replaced. Put the old one back; or, if it \
         is lost, accept this one with `highwater cluster replace {node}` on a running node, then start this node again",
        show(at)
    )]
    UnderOldIdentity {
        /// This node's id.
        node: NodeId,
        /// The address of a peer that has a different disk id on record for this node.
        at: Endpoint,
    },
    /// Never returned; kept so that code that names this variant still compiles. If a node's disk was replaced, the
    /// error is [`Self::UnderOldIdentity`].
    #[error("node {node} founded cluster {cluster} with another disk: put the old data directory back")]
    DiskReplaced {
        /// This node's id.
        node: NodeId,
        /// The cluster that the node founded.
        cluster: ClusterId,
    },
    /// Another node has this node's disk id: one data directory is a copy of the other.
    #[error(
        "node {other} at {} has the same disk id as this node: one data directory is a copy of the other's. Start this \
         node with an empty one",
        show(at)
    )]
    DiskCopied {
        /// The id of the peer whose data directory has the same unique id as the local data directory.
        other: NodeId,
        /// The other node's address.
        at: Endpoint,
    },
    /// The seeds belong to different clusters.
    #[error(
        "the seeds belong to two clusters: {} to {first}, {} to {second}. Name the nodes of one of them in `cluster.seeds`",
        show(first_at),
        show(second_at)
    )]
    TwoClusters {
        /// The id of the first of the two conflicting clusters.
        first: ClusterId,
        /// The address of a seed node whose cluster id is in the field `first`.
        first_at: Endpoint,
        /// The id of the second of the two conflicting clusters.
        second: ClusterId,
        /// The address of a seed node whose cluster id is in the field `second`.
        second_at: Endpoint,
    },
    /// The cluster permanently refused this node's request to join.
    #[error("cluster {cluster} refused this node: {why}")]
    Refused {
        /// The cluster that this node asked to join.
        cluster: ClusterId,
        /// The reason that the cluster gave.
        why: JoinRefusal,
    },
}

#[derive(Debug)]
enum FormingPhase {
    /// The node backs off before querying the seeds again.
    BackingOff,
    /// The node waits until all seeds have answered or the round times out.
    QueryingSeeds(Vec<SeedQuery>),
    /// The node waits until its join request is answered or times out.
    Joining {
        call: CallId,
        cluster: ClusterId,
        at: Endpoint,
    },
    Done,
}

/// The state machine by which a node founds or joins a cluster. After each [`Self::handle`], drain
/// [`Self::poll_output`]. No output follows `Found`, `Joined` or `Fatal`.
#[derive(Debug)]
pub struct Forming {
    member: Member,
    /// The addresses of the seeds, sorted and without duplicates.
    seeds: Vec<Endpoint>,
    join_through: Option<Endpoint>,
    /// Whether this node may be among the founders of a cluster.
    may_found: bool,
    /// The only cluster that this node may join.
    only: Option<ClusterId>,
    rng: Xoshiro256PlusPlus,
    phase: FormingPhase,
    timer: Instant,
    /// The initial members that this node proposes for a new cluster. Peers learn the proposal when they query this
    /// node. The proposal never changes while this node is querying the seeds.
    proposal: Option<Founders>,
    pause: Duration,
    /// The peers known to be running: those that answered in the last round, and those that contacted this node after
    /// it.
    ///
    /// The set needs no size limit, because only nodes that know the cluster's secret can reach this node.
    heard: BTreeSet<NodeId>,
    listening: Listening,
    call_next: u64,
    outputs: VecDeque<Output>,
    /// When cluster formation began. Set by the first call to `handle`.
    since: Option<Instant>,
    last_report: Option<(Instant, String)>,
}

impl Forming {
    /// Creates the state machine. The first [`Input::Timeout`] is due immediately.
    pub fn new(config: FormingConfig) -> Self {
        let mut seeds = config.seeds;
        sort::by(&mut seeds, |a, b| (&a.host, a.port).cmp(&(&b.host, b.port)));
        seeds.dedup();
        assert!(seeds.len() <= SEEDS_MAX, "the configuration bounds the seeds");
        Self {
            member: config.member,
            seeds,
            join_through: None,
            may_found: true,
            only: None,
            rng: Xoshiro256PlusPlus::seed_from_u64(config.seed),
            phase: FormingPhase::BackingOff,
            timer: Instant::ZERO,
            proposal: None,
            pause: BACKOFF_MIN,
            heard: BTreeSet::new(),
            listening: Listening::default(),
            call_next: 0,
            outputs: VecDeque::new(),
            since: None,
            last_report: None,
        }
    }

    /// Restricts this node to joining an existing cluster; it never creates one. Used for nodes that may not vote.
    #[must_use]
    pub fn joins_only(self) -> Self {
        Self { may_found: false, ..self }
    }

    /// Restricts this node to joining `cluster`, if one is given. Any other would delete the node's partition logs.
    #[doc(hidden)]
    #[must_use]
    pub fn only_into(self, cluster: Option<ClusterId>) -> Self {
        Self { only: cluster, ..self }
    }

    /// Returns the answer to [`wire::CALL_WHO`] while this node is in no cluster.
    pub fn who(&self) -> NodeIdentityReport {
        let proposes = self.proposal.as_ref().map(Founders::digest);
        NodeIdentityReport {
            member: self.member.clone(),
            seeds: self.seeds.clone(),
            standing: FormationState::Fresh { proposes },
        }
    }

    /// Handles one input. Inputs are ignored once the node has founded a cluster, joined one, or failed.
    pub fn handle(&mut self, now: Instant, input: Input) {
        let since = *self.since.get_or_insert(now);
        self.listening.advance(now);
        match (input, &mut self.phase) {
            (_, FormingPhase::Done) => {}
            (Input::Timeout, _) if now < self.timer => {}
            (Input::Timeout, FormingPhase::BackingOff) => self.begin_round(now),
            (Input::Timeout, FormingPhase::QueryingSeeds(_)) => self.end_round(now),
            (Input::Timeout, FormingPhase::Joining { at, .. }) => {
                let what = format!("{} did not answer the join request in time", show(at));
                self.report_waiting(now, since, what);
                self.pause(now);
            }
            (Input::Heard { call, from }, FormingPhase::QueryingSeeds(asked)) => {
                // Answers to an earlier round do not count: they may be from before this node made its proposal.
                if let Some(asked) = asked.iter_mut().find(|asked| asked.call == Some(call)) {
                    asked.heard(from);
                }
                if asked.iter().all(SeedQuery::is_done) {
                    self.end_round(now);
                }
            }
            (Input::JoinAnswered { call, answer }, FormingPhase::Joining { call: open, .. })
                if call == *open =>
            {
                self.on_join_answer(now, since, answer);
            }
            (Input::Heard { .. } | Input::JoinAnswered { .. }, _) => {}
            (Input::AskedBy(node), FormingPhase::BackingOff) => {
                // The other node has probably just started, so the next round begins before the pause would end.
                if self.heard.insert(node) {
                    self.timer = self.timer.min(now + BACKOFF_MIN / 2);
                }
            }
            (Input::AskedBy(_), _) => {}
            (Input::JoinThrough(at), phase) => {
                self.join_through = Some(at);
                if matches!(phase, FormingPhase::BackingOff) {
                    self.timer = now;
                }
            }
        }
    }

    /// Notes that `node`, a member of `cluster`, has called this node, which then founds no other cluster. The next
    /// round asks the caller too, if its address `at` is known.
    #[doc(hidden)]
    pub fn handle_member_call(
        &mut self,
        now: Instant,
        node: NodeId,
        cluster: ClusterId,
        at: Option<Endpoint>,
    ) {
        self.listening.on_call(now, node, cluster, at);
    }

    /// Tells whether other hosts have connections to this node now.
    #[doc(hidden)]
    pub fn set_has_connections(&mut self, has_connections: bool) {
        self.listening.has_connections = has_connections;
    }

    /// Returns the next output. Drain to `None` after every input.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the time at which [`Input::Timeout`] is due, or `None` once formation has succeeded or failed.
    pub fn poll_timeout(&self) -> Option<Instant> {
        (!matches!(self.phase, FormingPhase::Done)).then_some(self.timer)
    }

    fn next_call(&mut self) -> CallId {
        self.call_next += 1;
        CallId(self.call_next)
    }

    fn begin_round(&mut self, now: Instant) {
        let left_out = Some(&self.member.at).filter(|at| self.may_found && !self.seeds.contains(at));
        let seeds = self.seeds.iter().chain(left_out).map(|seed| (seed.clone(), true)).collect::<Vec<_>>();
        let also = self.join_through.iter().chain(self.listening.addresses());
        let also = Vec::from_iter(also.filter(|at| !self.seeds.contains(at)).cloned());
        let mut all = Vec::with_capacity(seeds.len() + 1);
        for (target, is_seed) in seeds.into_iter().chain(also.into_iter().map(|at| (at, false))) {
            if target == self.member.at {
                all.push(SeedQuery::myself(target, is_seed));
            } else {
                let call = self.next_call();
                self.outputs.push_back(Output::Ask { call, seed: target.clone() });
                all.push(SeedQuery::new(target, is_seed, call));
            }
        }
        let done = all.iter().all(SeedQuery::is_done);
        self.phase = FormingPhase::QueryingSeeds(all);
        self.timer = now + ROUND_TIME_MAX;
        if done {
            self.end_round(now);
        }
    }

    fn end_round(&mut self, now: Instant) {
        let FormingPhase::QueryingSeeds(asked) = std::mem::replace(&mut self.phase, FormingPhase::BackingOff)
        else {
            return;
        };
        let since = self.since.unwrap_or(now);
        self.heard = asked.iter().flat_map(SeedQuery::nodes).map(|who| who.member.node).collect();
        for who in asked.iter().flat_map(SeedQuery::nodes) {
            if matches!(who.standing, FormationState::Fresh { .. }) {
                self.listening.forget(who.member.node);
            }
        }
        let verdict = match (rounds::judge(&self.member, self.may_found, &self.seeds, &asked), self.only) {
            (RoundOutcome::Formed { cluster, .. }, Some(theirs)) if cluster != theirs => {
                RoundOutcome::Fatal(Fatal::Refused {
                    cluster,
                    why: JoinRefusal::OtherCluster { ours: cluster, theirs },
                })
            }
            (RoundOutcome::AllFresh { .. } | RoundOutcome::Waiting(_), Some(only)) => {
                RoundOutcome::Waiting(format!(
                    "this node has partition logs of cluster {only}, and no seed answers as a member of that: start the \
                 other nodes. If none of them has its metadata, restore all from backups with `highwater restore node`"
                ))
            }
            (verdict, _) => verdict,
        };
        match verdict {
            RoundOutcome::Fatal(fatal @ Fatal::UnderOldIdentity { .. })
                if now.since(since) < REPLACED_WITHIN =>
            {
                self.report_waiting(now, since, fatal.to_string());
                self.pause(now);
            }
            RoundOutcome::Fatal(fatal) => self.finish(Output::Fatal(fatal)),
            RoundOutcome::Founded { cluster, founders } => self.finish(Output::Found { cluster, founders }),
            RoundOutcome::Formed { cluster, through } => {
                // The member to ask is chosen at random each time, so that
                // a member that cannot help does not keep this node out.
                let choice = self.rng.next_u64() % u64::try_from(through.len()).expect("a few");
                let (node, at) = through[usize::try_from(choice).expect("a few")].clone();
                let call = self.next_call();
                self.outputs.push_back(Output::Join { call, node, at: at.clone(), cluster });
                self.phase = FormingPhase::Joining { call, cluster, at };
                self.timer = now + JOIN_TIME_MAX;
            }
            RoundOutcome::AllFresh { founders, agree } => self.on_all_fresh(now, since, founders, agree),
            RoundOutcome::Waiting(what) => {
                self.report_waiting(now, since, what);
                self.pause(now);
            }
        }
    }

    fn on_all_fresh(&mut self, now: Instant, since: Instant, founders: Founders, agree: Option<Digest>) {
        let cluster = founders.cluster_id();
        if let Some(objection) = self.listening.objection(self.member.node, cluster) {
            // The other seeds may not have been called, and cannot found without this node's proposal.
            self.proposal = None;
            self.report_waiting(now, since, objection);
            return self.pause(now);
        }
        let is_agreed = self.proposal.as_ref() == Some(&founders) && agree == Some(founders.digest());
        if is_agreed && self.listening.is_over() {
            return self.finish(Output::Found { cluster, founders });
        }
        self.proposal = Some(founders);
        if !is_agreed {
            let what = "all seeds are ready; waiting until they propose the same founders";
            self.report_waiting(now, since, what.into());
        }
        // The other seeds make the same proposal within their next round.
        self.pause = BACKOFF_MIN;
        self.pause(now);
    }

    fn on_join_answer(&mut self, now: Instant, since: Instant, answer: Result<JoinAnswer, String>) {
        let FormingPhase::Joining { cluster, at, .. } =
            std::mem::replace(&mut self.phase, FormingPhase::BackingOff)
        else {
            return;
        };
        let what = match answer {
            Ok(JoinAnswer::Welcome { cluster: welcomed, founders }) if welcomed == cluster => {
                let me = founders.get(self.member.node);
                return match me {
                    Some(me) if me.disk == self.member.disk => {
                        self.finish(Output::Found { cluster, founders });
                    }
                    _ => self.finish(Output::Joined { cluster, founders }),
                };
            }
            Ok(JoinAnswer::Welcome { cluster: other, .. }) => {
                format!("{} is in cluster {cluster} but accepted this node into cluster {other}", show(&at))
            }
            Ok(JoinAnswer::Refused(why)) => {
                return self.finish(Output::Fatal(Fatal::Refused { cluster, why }));
            }
            Ok(JoinAnswer::NotNow(why)) => format!("{} cannot let this node join yet: {why}", show(&at)),
            Err(why) => format!("{} did not answer the join request: {why}", show(&at)),
        };
        self.report_waiting(now, since, what);
        self.pause(now);
    }

    fn finish(&mut self, output: Output) {
        self.outputs.push_back(output);
        self.phase = FormingPhase::Done;
    }

    fn pause(&mut self, now: Instant) {
        self.phase = FormingPhase::BackingOff;
        let half = u64::try_from(self.pause.as_nanos() / 2).expect("a second");
        self.timer = now + Duration::from_nanos(half + self.rng.next_u64() % (half + 1));
        self.pause = (self.pause * 2).min(BACKOFF_MAX);
    }

    fn report_waiting(&mut self, now: Instant, since: Instant, what: String) {
        let due = match &self.last_report {
            None => now.since(since) >= LOG_DELAY,
            Some((at, last_report)) => {
                now.since(*at) >= if *last_report == what { LOG_REPEAT_INTERVAL } else { LOG_DELAY }
            }
        };
        if due {
            self.last_report = Some((now, what.clone()));
            self.outputs.push_back(Output::Waiting(what));
        }
    }
}
