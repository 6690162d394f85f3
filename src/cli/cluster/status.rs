//! Formats a node's `GET /cluster` response as a table.

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::NodeId;
use highwater_shards::log::room::Shortage;
use serde::{Deserialize, Serialize};

use crate::output::{Align, TextTable, count, list, or_dash, printable, size};
use highwater_control::forming::OtherCluster;
use highwater_control::membership::Obstacle;
use highwater_control::outages::Outage;

/// A member is shown as silent once the metadata leader has not heard from it for this many ms.
const SILENT_MS: u64 = 3_000;

/// The response to `GET /cluster`. Unknown fields are ignored, for compatibility across versions.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ClusterStatus {
    /// The node that has answered.
    pub node: Option<u32>,
    cluster_id: String,
    revision: u64,
    pub feature_level: u16,
    pub leader: Option<u32>,
    term: Option<u64>,
    topics: u64,
    partitions: u64,
    pub ready: bool,
    /// The reason why the node has not formed or joined a cluster yet.
    pub forming: Option<String>,
    pub nodes: Vec<BrokerRow>,
    members: Vec<RaftMemberRow>,
    other_clusters: Vec<OtherCluster>,
    /// Why the node that has answered takes no records.
    pub refusal: Option<String>,
    copies: Vec<String>,
    warnings: Vec<String>,
}

/// A node that is registered as a broker.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct BrokerRow {
    pub id: u32,
    pub host: String,
    pub port: u16,
    rack: Option<String>,
    #[serde(rename = "voter")]
    may_vote: bool,
    fenced: bool,
    drained: bool,
    #[serde(rename = "replaced")]
    is_replaced: bool,
    pub incarnation: u64,
    pub feature_level: u16,
}

/// A node that has a copy of the metadata log, as a voter or a learner.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RaftMemberRow {
    id: u32,
    address: String,
    votes: bool,
    /// How many metadata log entries the member lags behind. Only the leader reports this field and `silent_ms`.
    behind: Option<u64>,
    silent_ms: Option<u64>,
}

/// The response to `GET /cluster/links`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ClusterLinks {
    round_trips: Vec<LinkRow>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct LinkRow {
    from: u32,
    to: u32,
    us: u64,
}

impl ClusterLinks {
    pub(super) fn render(&self) -> String {
        let (all, ms) = (self.round_trips.iter(), |link: &LinkRow| link.us as f64 / 1000.0);
        let ends = all.clone().min_by_key(|link| link.us).zip(all.max_by_key(|link| link.us));
        let range = ends.map(|(shortest, longest)| {
            let (least, most, LinkRow { from, to, .. }) = (ms(shortest), ms(longest), longest);
            format!("round trips: {least:.1} to {most:.1} ms; the longest is from node {from} to node {to}\n")
        });
        range
            .into_iter()
            .chain(self.warnings.iter().map(|it| format!("warning: {}\n", printable(it))))
            .collect()
    }
}

/// The response to `GET /cluster/hosts`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hosts {
    /// The voters of each host that has several, and without which the others have no majority.
    pub critical: Vec<Vec<u32>>,
}

/// The response to `GET /cluster/space`. Nodes of older releases are not in it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ClusterSpace {
    nodes: BTreeMap<u32, NodeSpace>,
    #[serde(default)]
    shortages: BTreeMap<u32, Option<Shortage>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct NodeSpace {
    floor_bytes: u64,
    is_below_floor: bool,
}

impl ClusterSpace {
    pub(super) fn render(&self) -> String {
        let below = self.nodes.iter().filter(|(_, space)| space.is_below_floor);
        String::from_iter(below.map(|(id, space)| {
            let (cause, remedy) = match self.shortages.get(id).copied().flatten() {
                Some(shortage) => (shortage.to_string(), shortage.remedy()),
                None => (
                    format!("its free disk space is below the floor of {}", size(space.floor_bytes)),
                    Shortage::Bytes.remedy(),
                ),
            };
            format!(
                "node {id} refuses producers: {cause}; delete topics, shorten their retention or {remedy} \
                 (`highwater cluster disk` shows the largest)\n"
            )
        }))
    }
}

impl ClusterStatus {
    /// Returns the ids of the registered brokers, followed by the ids of the metadata voters and learners.
    fn ids(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().map(|node| node.id).chain(self.members.iter().map(|member| member.id))
    }

    pub(super) fn is_member(&self, id: u32) -> bool {
        self.ids().any(|other| other == id)
    }

    /// Returns the id of the first node that is fenced or has not registered as a broker yet.
    pub(super) fn first_down(&self) -> Option<u32> {
        self.ids().find(|id| !self.nodes.iter().any(|node| node.id == *id && !node.fenced))
    }

    /// Describes why the metadata cannot do without node `id`, if that is plain to see.
    pub(super) fn needs_vote_of(&self, id: u32) -> Option<String> {
        self.members.iter().find(|member| member.id == id && member.votes)?;
        let votes = |node: &BrokerRow| self.members.iter().any(|member| member.id == node.id && member.votes);
        let others = || self.nodes.iter().filter(|node| node.id != id && node.may_vote);
        let up = others().filter(|node| !node.fenced).count();
        let down = Vec::from_iter(others().filter(|node| node.fenced && votes(node)).map(|node| node.id));
        match down.len() {
            0 => (up == 0).then(|| Obstacle::LastVoter(NodeId(id)).to_string()),
            _ => (up <= down.len())
                .then(|| format!("{} (down: {})", Obstacle::NoMajority(NodeId(id)), list(&down))),
        }
    }

    /// Describes each other cluster that the node meets.
    pub(super) fn other_clusters(&self) -> impl Iterator<Item = String> {
        // A refusal says which of them has to go.
        let others = self.other_clusters.iter().filter(|_| self.refusal.is_none());
        others.map(|other| printable(&format!("there are two clusters: {other}")))
    }

    pub(super) fn render(&self) -> String {
        if let Some(waits_for) = &self.forming {
            return format!("in no cluster yet: {}\n", printable(waits_for));
        }
        let leader = match self.leader {
            Some(leader) => format!("node {leader} leads the metadata"),
            None => "no leader of the metadata is known".into(),
        };
        let term = self.term.map_or_else(String::new, |term| format!(" in term {term}"));
        let mut out = format!(
            "cluster {}: {leader}{term}, revision {}; {}, {}{}\n",
            printable(&self.cluster_id),
            self.revision,
            count(self.topics, "topic"),
            count(self.partitions, "partition"),
            if self.ready { "" } else { "; the node that was asked is not ready" }
        );
        let mut table = TextTable::new(&[
            ("NODE", Align::Right),
            ("CLIENTS", Align::Left),
            ("PEERS", Align::Left),
            ("RACK", Align::Left),
            ("VOTES", Align::Left),
            ("BEHIND", Align::Right),
            ("STATE", Align::Left),
        ]);
        for id in BTreeSet::from_iter(self.ids()) {
            let node = self.nodes.iter().find(|node| node.id == id);
            let member = self.members.iter().find(|member| member.id == id);
            // A standalone node has no port for peers.
            let peer_address = member.map(|member| &member.address).filter(|it| !it.ends_with(":0"));
            table.row([
                id.to_string(),
                or_dash(node.map(|node| format!("{}:{}", printable(&node.host), node.port))),
                or_dash(peer_address.map(|address| printable(address))),
                or_dash(node.and_then(|node| node.rack.as_deref()).map(printable)),
                or_dash(member.map(|member| if member.votes { "yes" } else { "no" })),
                or_dash(member.and_then(|member| member.behind)),
                self.state(id, node, member)
                    + if node.is_some_and(|node| node.drained) { ", drained" } else { "" },
            ]);
        }
        out.push_str(&table.render(""));
        if self.leader.is_none() {
            out.push_str("only a leader knows the states; `highwater members` shows which nodes are alive\n");
        }
        out.extend(self.other_clusters().map(|other| format!("error: {other}\n")));
        out.extend(self.refusal.iter().map(|why| format!("error: {}\n", printable(why))));
        out.extend(
            self.copies.iter().chain(&self.warnings).map(|it| format!("warning: {}\n", printable(it))),
        );
        out
    }

    pub(super) fn render_outages(&self, outages: &[Outage], critical_hosts: &[Vec<u32>]) -> String {
        let mut losses =
            Vec::from_iter(critical_hosts.iter().map(|nodes| {
                format!("one host would stop everything: the voters {} run on it", list(nodes))
            }));
        // The outages leave out a rack that has all nodes.
        let first_rack = self.nodes.first().and_then(|node| node.rack.as_ref());
        let only_rack = first_rack.filter(|_| self.nodes.iter().all(|node| node.rack.as_ref() == first_rack));
        losses
            .extend(only_rack.map(|rack| format!("rack {rack} would stop everything: all nodes are in it")));
        losses.extend(outages.iter().map(|it| format!("{} would stop {}", it.without, it.effect())));
        let mut out = String::from_iter(losses.iter().map(|loss| format!("losing {}\n", printable(loss))));
        if outages.is_empty() && only_rack.is_none() {
            out += if critical_hosts.is_empty() { "" } else { "apart from that, " };
            out += "no single node or rack would stop anything\n";
        }
        out
    }

    fn state(&self, id: u32, node: Option<&BrokerRow>, member: Option<&RaftMemberRow>) -> String {
        let silent = member.and_then(|member| member.silent_ms).filter(|silent| *silent >= SILENT_MS);
        match (node, silent) {
            _ if self.leader == Some(id) => "leader".into(),
            (_, Some(silent)) => format!("silent for {} s", silent / 1000),
            (None, None) => "not registered".into(),
            (Some(node), None) if node.is_replaced => "replaced: start it again".into(),
            (Some(node), None) if node.fenced => "fenced".into(),
            (Some(_), None) if self.leader.is_none() => "unknown".into(),
            (Some(_), None) => "up".into(),
        }
    }
}
