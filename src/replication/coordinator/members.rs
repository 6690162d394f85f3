//! How nodes find each other, and who votes in their Raft store.
//!
//! A Raft member that has lost its folder must not return under its id. So a node draws a new member id for each new
//! folder, whose upper half is the node's id, and the Raft leader exchanges the members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::HostPort;
use highwater_base::entropy::entropy;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_net::Class;
use highwater_net::body::{Schema, open, seal};
use highwater_net::peers::Peers;
use highwater_raft::Status;
use highwater_shards::ids::NodeId;
use highwater_store::folder::FsFolder;
use serde::{Deserialize, Serialize};

use super::state::{ClusterState, Command};

pub(super) const NODE_ID_MAX: u32 = 0xfffe;
/// The call for a node's [`MemberCard`].
pub(super) const CARD: Schema = Schema { name: "card of a coordinator", kind: 0x03f1, schema: 1 };
const CARD_FILE: Schema = Schema { kind: 27, ..CARD };
const FILE_NAME: &str = "coordinator";
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(100);
/// A member is gone once gossip says so and the Raft leader has not heard it for so long.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// The first members of the Raft store, with their addresses. They also name the cluster.
pub(super) type Founders = BTreeMap<NodeId, SocketAddr>;

/// What a node keeps beside its Raft store, and shows to nodes that have no cluster yet.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MemberCard {
    pub member: NodeId,
    pub store_address: SocketAddr,
    pub starts: u32,
    seeds: Vec<String>,
    pub founders: Option<Founders>,
}

fn node_of(member: NodeId) -> NodeId {
    NodeId(member.0 >> 16)
}

pub(super) fn environment(what: impl std::fmt::Display, error: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Environment, format!("{what}: {error}"))
}

impl MemberCard {
    /// Reads or makes the card in `folder`, and counts this start.
    pub fn load(folder: &Path, node: NodeId, store_address: SocketAddr, seeds: &[HostPort]) -> Result<Self> {
        let path = folder.join(FILE_NAME);
        let refuse = |kind, why| {
            let advice =
                "If the other nodes run, empty that folder, and the node joins them again with its logs";
            Error::new(kind, format!("{}: {why}. {advice}", folder.display()))
        };
        let mut card = match std::fs::read(&path) {
            Ok(bytes) => {
                open(CARD_FILE, &bytes).map_err(|error| refuse(ErrorKind::Damaged, error.to_string()))?
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let drawn =
                    u16::from_ne_bytes(entropy().map_err(|error| environment("the member id", error))?);
                let member = NodeId(node.0 << 16 | u32::from(drawn));
                Self { member, store_address, starts: 0, seeds: Vec::new(), founders: None }
            }
            Err(error) => return Err(environment(path.display(), error)),
        };
        if node_of(card.member) != node {
            let why = format!("{} belongs to node {}, not to {node}", folder.display(), node_of(card.member));
            return Err(Error::new(ErrorKind::Invalid, why));
        }
        if card.store_address != store_address {
            let why = format!("the Raft store cannot move from {} to {store_address}", card.store_address);
            return Err(refuse(ErrorKind::Invalid, why));
        }
        card.starts += 1;
        card.seeds = seeds.iter().map(HostPort::to_string).collect();
        card.seeds.sort();
        card.save(folder).map(|()| card)
    }

    pub fn save(&self, folder: &Path) -> Result<()> {
        let save = || {
            let folder = FsFolder::make(&std::path::absolute(folder)?)?;
            folder.replace(FILE_NAME, &seal(CARD_FILE, self))?;
            folder.sync_parent()
        };
        save().map_err(|error| environment(folder.display(), error))
    }

    /// Asks the seeds until one has a cluster. If all answer that they have none, they are the founders.
    pub async fn find_founders(
        &self,
        peers: &Peers,
        seeds: &[HostPort],
        waits_for: impl Fn(String),
    ) -> Founders {
        loop {
            let mut founders = Founders::new();
            let mut missing = Vec::new();
            for seed in seeds {
                let answer = peers
                    .call_endpoint(&seed.into(), Class::Urgent, CARD.kind, Bytes::new(), CALL_TIMEOUT)
                    .await;
                match answer
                    .map_err(Error::other)
                    .and_then(|(_, body)| open::<Self>(CARD, &body).map_err(Error::other))
                {
                    Ok(Self { founders: Some(founders), .. }) => return founders,
                    Ok(card) if card.seeds != self.seeds => missing.push(format!("{seed} has other seeds")),
                    Ok(card) if founders.keys().any(|known| node_of(*known) == node_of(card.member)) => {
                        missing.push(format!("{seed} has the id of another seed"));
                    }
                    Ok(card) => drop(founders.insert(card.member, card.store_address)),
                    Err(error) => missing.push(format!("{seed}: {error}")),
                }
            }
            if missing.is_empty() && founders.contains_key(&self.member) {
                return founders;
            }
            waits_for(format!("the seeds have not formed a cluster. {}", missing.join("; ")));
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// What the Raft leader knows of the members. Its methods are pure.
pub(super) struct MemberEvidence<'a> {
    pub status: &'a Status,
    /// The members that gossip believes to run, with the addresses of their stores.
    pub alive: &'a BTreeMap<NodeId, SocketAddr>,
    pub led_for: Duration,
}

pub(super) enum MemberChange {
    Add(NodeId, SocketAddr),
    Remove(NodeId),
}

impl MemberEvidence<'_> {
    fn is_gone(&self, member: NodeId) -> bool {
        let silence = self.status.silent.get(&member).unwrap_or(&self.led_for);
        member != self.status.node && !self.alive.contains_key(&member) && *silence > SILENCE_MAX
    }

    fn members_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.status.members.keys().copied().filter(move |member| node_of(*member) == node)
    }

    pub fn fences(&self, view: &ClusterState) -> Vec<Command> {
        let live = view.nodes.iter().filter(|(_, known)| !known.is_fenced);
        let dead = live.filter(|(node, _)| self.members_of(**node).all(|member| self.is_gone(member)));
        dead.map(|(node, known)| Command::Fence { node: *node, run: known.run }).collect()
    }

    /// Returns the next step that gives a running member its vote. A second process with a node's id waits until the
    /// first is gone.
    pub fn change(&self) -> Option<MemberChange> {
        let mut waiting = self.alive.iter().filter(|(member, _)| !self.status.voters.contains(member));
        waiting.find_map(|(&new, &address)| match self.members_of(node_of(new)).find(|old| *old != new) {
            Some(old) => self.is_gone(old).then_some(MemberChange::Remove(old)),
            None => Some(MemberChange::Add(new, address)),
        })
    }
}
