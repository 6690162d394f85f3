//! Decides whether a node joins a cluster, creates one, waits or fails, given one round of responses from the seed
//! nodes. This module is pure.

use highwater_shards::ids::NodeId;

use super::identity::{ClusterId, Digest, Founders, Member, show};
use super::{CallId, Fatal, FormationState, IdentityQueryResult, NodeIdentityReport, Rejection, SEEDS_MAX};
use highwater_metadata::image::Endpoint;

/// An address queried in this round, and its responses.
#[derive(Debug)]
pub(super) struct SeedQuery {
    target: Endpoint,
    /// Whether the address is a seed. If not, an operator supplied the address or a member called from it, and it is
    /// used only to join an existing cluster.
    is_seed: bool,
    /// The id of the request that was sent to this address. It is `None` for this node's own address, which is not
    /// queried.
    pub(super) call: Option<CallId>,
    heard: Option<Result<Vec<IdentityQueryResult>, String>>,
}

impl SeedQuery {
    pub(super) fn new(target: Endpoint, is_seed: bool, call: CallId) -> Self {
        Self { target, is_seed, call: Some(call), heard: None }
    }

    pub(super) fn myself(target: Endpoint, is_seed: bool) -> Self {
        Self { target, is_seed, call: None, heard: Some(Ok(vec![IdentityQueryResult::Myself])) }
    }

    pub(super) fn heard(&mut self, from: Result<Vec<IdentityQueryResult>, String>) {
        self.heard = Some(from);
    }

    pub(super) fn is_done(&self) -> bool {
        self.heard.is_some()
    }

    fn answers(&self) -> impl Iterator<Item = &IdentityQueryResult> {
        let all = self.heard.as_ref().and_then(|heard| heard.as_ref().ok());
        all.into_iter().flatten().take(super::ADDRESSES_MAX)
    }

    /// Returns the identity of each node that answered at this host name. A host name can resolve to several nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &NodeIdentityReport> {
        self.answers().filter_map(|heard| match heard {
            IdentityQueryResult::Who(who) => Some(&**who),
            IdentityQueryResult::Myself
            | IdentityQueryResult::Rejected(_)
            | IdentityQueryResult::Failed(_) => None,
        })
    }
}

/// The result of querying all seeds once.
#[derive(Debug)]
pub(super) enum RoundOutcome {
    Fatal(Fatal),
    /// The other initial members have already created the cluster, and counted this node among them. The node's disk id
    /// still matches, so no join request is needed.
    Founded {
        cluster: ClusterId,
        founders: Founders,
    },
    /// A cluster exists, and can be joined through the members in `through`.
    Formed {
        cluster: ClusterId,
        through: Vec<(NodeId, Endpoint)>,
    },
    /// Every seed responded, and none is in a cluster. `founders` lists the seeds as the initial members of a new
    /// cluster.
    ///
    /// Each other seed reports a hash of the member list that it proposes. `agree` holds that hash if all report the
    /// same.
    AllFresh {
        founders: Founders,
        agree: Option<Digest>,
    },
    /// Another round is needed. The text explains why this node is not in a cluster yet.
    Waiting(String),
}

/// Decides from the seeds' responses whether this node joins a cluster, creates one, waits, or fails.
///
/// Only a seed can take part in creating a cluster. This node counts as a seed in either of two cases:
///
/// - This node's address is in `seeds`.
/// - This node's address is in the seed list of every responding seed, and `may_found` is true. At least one seed
///   must have responded, and `seeds` must have fewer than [`SEEDS_MAX`] entries.
pub(super) fn judge(me: &Member, may_found: bool, seeds: &[Endpoint], asked: &[SeedQuery]) -> RoundOutcome {
    let rejected = asked.iter().find_map(|asked| {
        asked.answers().find_map(|heard| match heard {
            IdentityQueryResult::Rejected(why) => Some((asked.target.clone(), why)),
            _ => None,
        })
    });
    if let Some((at, why)) = rejected {
        return RoundOutcome::Fatal(match why {
            Rejection::SameNodeId => Fatal::NodeIdTaken { node: me.node, at },
            Rejection::DiskReplaced => Fatal::UnderOldIdentity { node: me.node, at },
        });
    }
    if let Some(fatal) = asked.iter().flat_map(SeedQuery::nodes).find_map(|who| identity_conflict(me, who)) {
        return RoundOutcome::Fatal(fatal);
    }
    if let Some(verdict) = decide_existing_cluster(me, asked) {
        return verdict;
    }
    // Nodes may leave themselves out of their own seeds. All others have to name such a node.
    let others = || asked.iter().filter(|asked| asked.is_seed).flat_map(SeedQuery::nodes);
    let is_named = || others().next().is_some() && others().all(|who| who.seeds.contains(&me.at));
    let is_seed = seeds.contains(&me.at) || (may_found && seeds.len() < SEEDS_MAX && is_named());
    let seeds = &with(seeds, &me.at);
    if !is_seed {
        let mut reasons: Vec<String> =
            asked.iter().filter_map(|asked| member_of(me, seeds, asked).err()).collect();
        // A seed that did not answer may be in a cluster, so its reason comes first.
        let at = if asked.iter().any(|asked| asked.nodes().next().is_some()) { 0 } else { reasons.len() };
        reasons.insert(
            at,
            format!(
                "no seed is in a cluster yet, and this node ({}) is not among `cluster.seeds`: only seeds can found one",
                show(&me.at)
            ),
        );
        return RoundOutcome::Waiting(reasons.join("; "));
    }
    decide_new_cluster(me, seeds, asked)
}

fn identity_conflict(me: &Member, who: &NodeIdentityReport) -> Option<Fatal> {
    let at = || who.member.at.clone();
    match (who.member.node == me.node, who.member.disk == me.disk) {
        (true, false) => Some(Fatal::NodeIdTaken { node: me.node, at: at() }),
        (false, true) => Some(Fatal::DiskCopied { other: who.member.node, at: at() }),
        (true, true) | (false, false) => None,
    }
}

/// Decides how this node enters an existing cluster. Returns `None` if no queried node reports being in a cluster.
///
/// - If two different clusters are reported, this node fails.
/// - If this node is an initial member and its disk id still matches, it starts without a join request.
/// - Otherwise this node asks to join.
fn decide_existing_cluster(me: &Member, asked: &[SeedQuery]) -> Option<RoundOutcome> {
    let formed = asked.iter().flat_map(SeedQuery::nodes).filter_map(|who| match &who.standing {
        FormationState::Formed { cluster, founders } => Some((who, *cluster, founders)),
        FormationState::Fresh { .. } => None,
    });
    let formed: Vec<(&NodeIdentityReport, ClusterId, &Founders)> = formed.collect();
    let &(first, cluster, _) = formed.first()?;
    if let Some((other, second, _)) = formed.iter().find(|(_, other, _)| *other != cluster) {
        return Some(RoundOutcome::Fatal(Fatal::TwoClusters {
            first: cluster,
            first_at: first.member.at.clone(),
            second: *second,
            second_at: other.member.at.clone(),
        }));
    }
    for (_, _, founders) in &formed {
        match founders.get(me.node) {
            Some(founder) if founder.disk == me.disk => {
                return Some(RoundOutcome::Founded { cluster, founders: (*founders).clone() });
            }
            // The cluster decides whether this disk may replace a lost one.
            Some(_) | None => {}
        }
    }
    let mut through: Vec<(NodeId, Endpoint)> =
        formed.iter().map(|(who, ..)| (who.member.node, who.member.at.clone())).collect();
    through.dedup();
    Some(RoundOutcome::Formed { cluster, through })
}

/// Decides whether the seeds can create a new cluster. The caller has checked that no responding seed belongs to a
/// cluster.
fn decide_new_cluster(me: &Member, seeds: &[Endpoint], asked: &[SeedQuery]) -> RoundOutcome {
    let mut members: Vec<(Member, &Endpoint)> = Vec::new();
    let mut proposals = Vec::new();
    let mut reasons = Vec::new();
    for asked in asked.iter().filter(|asked| asked.is_seed) {
        match member_of(me, seeds, asked) {
            Ok((member, proposes)) => {
                if let Some((_, other)) = members.iter().find(|(known, _)| known.node == member.node) {
                    reasons.push(format!(
                        "{} and {} both answer as node {}: give every node a `cluster.node_id` of its own",
                        show(other),
                        show(&asked.target),
                        member.node
                    ));
                }
                if let Some((_, other)) = members.iter().find(|(known, _)| known.disk == member.disk) {
                    reasons.push(format!(
                        "{} and {} have the same disk id: one data directory is a copy of the other's",
                        show(other),
                        show(&asked.target)
                    ));
                }
                if member != *me {
                    proposals.push(proposes);
                }
                members.push((member, &asked.target));
            }
            Err(reason) => reasons.push(reason),
        }
    }
    let ready = members.len();
    let founders = Founders::new(members.into_iter().map(|(member, _)| member).collect());
    match founders.filter(|_| reasons.is_empty()) {
        Some(founders) => {
            // The only seed agrees with itself.
            let agree = proposals.first().copied().unwrap_or_else(|| Some(founders.digest()));
            let agree = agree.filter(|first| proposals.iter().all(|other| *other == Some(*first)));
            RoundOutcome::AllFresh { founders, agree }
        }
        None => {
            let of = seeds.len();
            RoundOutcome::Waiting(format!(
                "{ready} of {of} seeds are ready to found the cluster; {}",
                reasons.join("; ")
            ))
        }
    }
}

/// Checks that a seed node can be an initial member of a new cluster. Returns the node's identity, and the hash of the
/// member list that it proposes.
///
/// An error gives the reason why not, such as a host name that resolves to two nodes.
fn member_of(me: &Member, seeds: &[Endpoint], asked: &SeedQuery) -> Result<(Member, Option<Digest>), String> {
    let name = show(&asked.target);
    let mut found: Option<(&Member, Option<&NodeIdentityReport>)> = None;
    let mut failed: Option<&str> = None;
    match &asked.heard {
        None => return Err(format!("{name} did not answer in time")),
        Some(Err(why)) => return Err(format!("{name}: {why}")),
        Some(Ok(_)) => {}
    }
    for heard in asked.answers() {
        let next = match heard {
            // `judge` has already ended a round with a rejection.
            IdentityQueryResult::Rejected(_) => continue,
            IdentityQueryResult::Failed(why) => {
                failed = failed.or(Some(why));
                continue;
            }
            IdentityQueryResult::Myself => (me, None),
            IdentityQueryResult::Who(who) if who.member.disk == me.disk => (me, None),
            IdentityQueryResult::Who(who) => (&who.member, Some(&**who)),
        };
        if let Some((known, _)) = found
            && known != next.0
        {
            return Err(format!(
                "{name} resolves to more than one node ({} and {}): name each by an address of its own",
                show(&known.at),
                show(&next.0.at)
            ));
        }
        found = Some(next);
    }
    let Some((member, who)) = found else {
        return Err(format!("{name}: {}", failed.unwrap_or("the name has no address")));
    };
    // If a name resolves to different nodes in different places,
    // two nodes could each take themselves for the only seed.
    if member.at != asked.target {
        return Err(format!(
            "{name} is node {}, which advertises {1}: set its `cluster.cluster_addr_advertised` to {name}, or name it {1} in \
             the `cluster.seeds` of all nodes",
            member.node,
            show(&member.at)
        ));
    }
    let Some(who) = who else { return Ok((member.clone(), None)) };
    if let Some(difference) = difference(&with(&who.seeds, &who.member.at), seeds) {
        return Err(format!(
            "{name} (node {}) has different `cluster.seeds`: {difference}; make them the same",
            member.node
        ));
    }
    let FormationState::Fresh { proposes } = &who.standing else {
        return Err(format!("{name} is in a cluster already"));
    };
    Ok((member.clone(), *proposes))
}

/// Returns `seeds` with `node` added, unless it is already listed.
fn with(seeds: &[Endpoint], node: &Endpoint) -> Vec<Endpoint> {
    seeds.iter().chain(Some(node).filter(|node| !seeds.contains(node))).cloned().collect()
}

/// Names the seeds that are in only one of the two lists. Returns `None` if the lists are the same.
fn difference(theirs: &[Endpoint], ours: &[Endpoint]) -> Option<String> {
    let only = |a: &[Endpoint], b: &[Endpoint]| -> Vec<String> {
        a.iter().filter(|seed| !b.contains(seed)).map(show).collect()
    };
    let (there, here) = (only(theirs, ours), only(ours, theirs));
    let parts = [(there, "only it names"), (here, "only this node names")];
    let parts: Vec<String> = parts
        .iter()
        .filter(|(seeds, _)| !seeds.is_empty())
        .map(|(seeds, who)| format!("{who} {}", seeds.join(", ")))
        .collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}
