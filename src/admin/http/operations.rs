//! These HTTP routes serve the operator's CLI commands. They have the same access rules and error format as the routes
//! in the `cluster` module.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `GET /cluster/layout`, `/cluster/moving` | | lists nodes and partitions; the latter lists only moving partitions |
//! | `/cluster/drain`, `/cluster/undrain` | `{"node": 3}` | marks the node as drained, or clears the mark |
//! | `/partitions/reassign` | `[{"topic": "t", "partition": 0, "replicas": [1]}]` | starts moves; `null` cancels |
//! | `/partitions/rebalance` | the same, each with the planner's `reason` | starts moves, and pins nothing |
//! | `/partitions/pin`, `/partitions/unpin` | `[{"topic": "t", "partition": 0}]` | keeps the balancer off them, or not |
//! | `/cluster/balance/pause`, `/cluster/balance/resume` | `{}` | stops the balancer, or lets it go on |
//! | `/partitions/elect`, `/partitions/elect-unclean` | `[{"topic": "t", "partition": 0}]` | elects leaders |
//! | `/nodes/order` | `{"node": 3, "order": "reload"}` | passes a command to the program that runs that node |
//! | `/metadata/backup` | `{}` | answers `{"base64": ...}` with a snapshot of the metadata |
//! | `/metadata/restore` | `{"base64": ...}` | recreates missing metadata from the snapshot |

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use highwater_base::blocking::spawn_blocking;
use highwater_shards::ids::{NodeId, PartitionIndex};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::{RouteResponse, cluster, typed};
use crate::control::membership::change::MembershipChangeError;
use crate::layout::ClusterLayout;
use crate::metadata::apply::REPLICAS_MAX;
use crate::metadata::balance::{BalanceChange, BalanceMove, MoveReason};
use crate::metadata::image::{FeatureLevel, Image};
use crate::metadata::request::{
    ElectionKind, NodeChange, PartitionRef, Reassignment, Refusal, Reply, Request, Why,
};
use crate::metadata::snapshot;
use crate::runtime::restore::restore;
use crate::runtime::{Command, Order, ask};

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) enum AdminOperation {
    Node(NodeChange),
    Reassign,
    Rebalance,
    Pin(bool),
    Pause(bool),
    Elect(ElectionKind),
    Order,
    Backup,
    Restore,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeBody {
    node: NodeId,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PartitionBody {
    topic: String,
    partition: PartitionIndex,
    replicas: Option<Vec<NodeId>>,
    reason: Option<MoveReason>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SupervisorCommandBody {
    node: Option<NodeId>,
    order: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupBody {
    base64: String,
}

impl AdminOperation {
    pub fn of(path: &str) -> Option<Self> {
        Some(match path {
            "/cluster/drain" => Self::Node(NodeChange::Drain),
            "/cluster/undrain" => Self::Node(NodeChange::Undrain),
            "/partitions/reassign" => Self::Reassign,
            "/partitions/rebalance" => Self::Rebalance,
            "/partitions/pin" => Self::Pin(true),
            "/partitions/unpin" => Self::Pin(false),
            "/cluster/balance/pause" => Self::Pause(true),
            "/cluster/balance/resume" => Self::Pause(false),
            "/partitions/elect" => Self::Elect(ElectionKind::Preferred),
            "/partitions/elect-unclean" => Self::Elect(ElectionKind::Unclean),
            "/nodes/order" => Self::Order,
            "/metadata/backup" => Self::Backup,
            "/metadata/restore" => Self::Restore,
            _ => return None,
        })
    }

    pub fn body_bytes_max(self) -> usize {
        match self {
            Self::Restore => 64 << 20,
            Self::Reassign | Self::Rebalance | Self::Pin(_) | Self::Elect(_) => 512 << 10,
            Self::Node(_) | Self::Pause(_) | Self::Order | Self::Backup => cluster::BODY_BYTES_MAX,
        }
    }

    pub async fn answer(self, body: &[u8], commands: &mpsc::Sender<Command>) -> RouteResponse {
        respond(self.carry_out(body, commands).await)
    }

    fn balance_changes(
        self,
        body: &[u8],
        image: &Image,
    ) -> Result<Vec<BalanceChange>, MembershipChangeError> {
        let one = |PartitionBody { topic: name, partition: index, replicas, reason }| {
            let topic = image.topic(&name).filter(|topic| topic.partition(index).is_some());
            let topic = topic.ok_or_else(|| {
                MembershipChangeError::refused(format!("there is no partition {name}:{index}"))
            })?;
            if let Self::Pin(is_pinned) = self {
                return Ok(BalanceChange::Pin { topic: topic.id, indexes: index.0..index.0 + 1, is_pinned });
            }
            let fields = replicas.filter(|replicas| replicas.len() <= REPLICAS_MAX).zip(reason);
            let (replicas, reason) =
                fields.ok_or_else(|| invalid("a move needs valid `replicas` and a `reason`"))?;
            let nodes = Vec::from_iter(replicas.iter().map(|node| node.0));
            highwater_base::info!("an operator moves {name}:{index} to nodes {nodes:?}: {reason}");
            Ok(BalanceChange::Move(topic.partition_id(index), BalanceMove::new(replicas, reason)))
        };
        match self {
            // There is nothing to undo, which is no reason to raise the feature level.
            Self::Pause(false) | Self::Pin(false) if image.feature_level < FeatureLevel::BALANCE => {
                Ok(Vec::new())
            }
            Self::Pause(is_paused) => Ok(vec![BalanceChange::Pause(is_paused)]),
            _ => read::<Vec<_>>(body)?.into_iter().map(one).collect(),
        }
    }

    async fn carry_out(
        self,
        body: &[u8],
        commands: &mpsc::Sender<Command>,
    ) -> Result<String, MembershipChangeError> {
        let request = match self {
            Self::Node(change) => {
                Request::ChangeNode { node: read::<NodeBody>(body)?.node, change, timeout: TIMEOUT }
            }
            Self::Reassign => Request::Reassign { partitions: partitions(body)?, timeout: TIMEOUT },
            Self::Rebalance | Self::Pin(_) | Self::Pause(_) => {
                let (image, _) =
                    ask(commands, |reply| Command::Metadata { reply }).await.ok_or_else(stopping)?;
                Request::Balance(self.balance_changes(body, &image)?)
            }
            Self::Elect(kind) => {
                let partitions = Some(partitions(body)?.into_iter().map(|it| it.partition).collect());
                Request::ElectLeaders { kind, partitions, timeout: TIMEOUT }
            }
            Self::Order => {
                let SupervisorCommandBody { node, order } = read(body)?;
                let body = order.to_string().into();
                let answer =
                    ask(commands, |reply| Command::Order { node, order: Order { body, reply } }).await;
                let answer = answer.ok_or_else(stopping)?.map_err(MembershipChangeError::refused)?;
                return Ok(String::from_utf8_lossy(&answer).into_owned());
            }
            Self::Backup => {
                let (image, _) =
                    ask(commands, |reply| Command::Metadata { reply }).await.ok_or_else(stopping)?;
                return run_off_core(move || {
                    json!({"base64": BASE64_STANDARD.encode(snapshot::encode(&image))}).to_string()
                })
                .await;
            }
            Self::Restore => {
                let body = body.to_vec();
                let backup = run_off_core(move || {
                    let bytes = BASE64_STANDARD.decode(read::<BackupBody>(&body)?.base64).map_err(invalid)?;
                    snapshot::decode(&bytes).map_err(invalid)
                });
                return Ok(json!(restore(&backup.await??, commands).await.ok_or_else(stopping)?).to_string());
            }
        };
        let results = match ask(commands, |reply| Command::Request { request, reply }).await {
            Some(Reply::ChangeNode(result)) => vec![result],
            Some(Reply::Reassign(results)) => results,
            Some(Reply::ElectLeaders(all)) => all?.into_iter().map(named).collect(),
            _ => return Err(stopping()),
        };
        let matters =
            |refusal: &Refusal| !matches!(refusal.why, Why::ElectionNotNeeded | Why::NoReassignment);
        match results.into_iter().filter_map(Result::err).find(matters) {
            Some(refusal) => Err(refusal.into()),
            None => Ok(json!({ "done": "done" }).to_string()),
        }
    }
}

pub(super) async fn layout(only_moving: bool, commands: &mpsc::Sender<Command>) -> RouteResponse {
    let Some((image, placement)) = ask(commands, |reply| Command::Metadata { reply }).await else {
        return respond(Err(stopping()));
    };
    let render = move || {
        serde_json::to_string(&ClusterLayout::of(&image, placement, only_moving))
            .expect("its keys are numbers")
    };
    respond(run_off_core(render).await)
}

/// Runs `work` on another thread, so that large metadata does not stall the control core.
pub(super) async fn run_off_core<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, MembershipChangeError> {
    spawn_blocking(work).await.map_err(|_| stopping())
}

pub(super) fn respond(result: Result<String, MembershipChangeError>) -> RouteResponse {
    match result {
        Ok(body) => typed(StatusCode::OK, "application/json", body),
        Err(unchanged) => cluster::answer(&Err(unchanged)),
    }
}

/// Prefixes a refusal's message with `topic:index`. The original message has only the partition's internal id.
fn named((at, result): (PartitionRef, Result<(), Refusal>)) -> Result<(), Refusal> {
    result.map_err(|refusal| Refusal::new(refusal.why, format!("{}:{}: {refusal}", at.topic, at.index)))
}

fn partitions(body: &[u8]) -> Result<Vec<Reassignment>, MembershipChangeError> {
    let one = |it: PartitionBody| Reassignment {
        partition: PartitionRef { topic: it.topic, index: it.partition },
        replicas: it.replicas,
    };
    Ok(read::<Vec<_>>(body)?.into_iter().map(one).collect())
}

pub(super) fn read<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, MembershipChangeError> {
    serde_json::from_slice(body).map_err(invalid)
}

fn invalid(error: impl std::fmt::Display) -> MembershipChangeError {
    MembershipChangeError::refused(format!("invalid request body: {error}"))
}

pub(super) fn stopping() -> MembershipChangeError {
    MembershipChangeError::not_now("the node is stopping")
}
