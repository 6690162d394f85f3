//! The admin page's overview, which shows all nodes with their statistics, and any problems of the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use serde_json::json;
use tokio::time::Instant;

use super::problems::floor::floor_problem;
use super::problems::io_backend::fallback_problem;
use super::problems::other_cluster::identity_problems;
use super::problems::{AddressFlags, ClusterProblem, DiagnosisInput, NodeCondition, NodeRow};
use super::query::{CoreFigures, NodeFigures, PageQuery};
use super::{AdminPage, NodeAnswers, off_core};
use crate::control::outages::outages;
use crate::damage::DamageSurvey;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::{DiskId, Image, NodeInfo};
use crate::net::CallError;
use crate::runtime::cluster::IdentityReport;
use crate::runtime::mismatches::named;
use crate::runtime::{Command, Snapshot};

/// How long an overview is served before a new one is made.
const CACHE_TTL: Duration = Duration::from_millis(250);

impl AdminPage {
    /// Returns the overview as JSON, or `None` if the node is stopping. If it `is_brief`, it has no streams, and one core
    /// for each node that stands for all.
    pub async fn overview(&self, is_brief: bool) -> Option<String> {
        let mut latest = self.overview[usize::from(is_brief)].lock().await;
        if let Some((_, json)) = latest.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return Some(json.clone());
        }
        let snapshot = self.local.command(|reply| Command::Snapshot { reply }).await?;
        let identity = self.local.command(|reply| Command::Identity { reply }).await?;
        // Fenced nodes are asked too, to tell one that is starting from one that is down.
        let queries = snapshot.image.nodes.keys().map(|node| (*node, PageQuery::Node)).collect();
        let (answers, damage, set_aside, io, space, bucket, mirrors, hosts, links) = tokio::join!(
            self.ask(queries),
            self.ask_all(&snapshot.image, PageQuery::Damage),
            self.set_aside(&snapshot.image, true),
            self.ask_all(&snapshot.image, PageQuery::Io),
            self.ask_space(&snapshot.image),
            self.bucket_problem(&snapshot.image),
            self.mirror_overview(),
            self.critical_hosts(&snapshot),
            self.links()
        );
        let (this, addresses) = (self.node, self.addresses.clone());
        let json = off_core(move || {
            let survey = damage.survey(&snapshot.image, set_aside);
            let [silent, far] = super::problems::links::link_problems(&links);
            let floor = floor_problem(&space, &addresses);
            render(
                this,
                &snapshot,
                &answers,
                (&survey, [bucket, floor, silent, far], fallback_problem(&io.decode().0)),
                (&identity, &hosts, mirrors),
                &addresses,
                is_brief,
            )
        })
        .await;
        *latest = Some((Instant::now(), json.clone()));
        Some(json)
    }

    #[cfg(feature = "mirror")]
    async fn mirror_overview(&self) -> MirrorOverview {
        let all = self.mirrors().await;
        MirrorOverview {
            problems: all.iter().filter_map(super::problems::mirrors::mirror_problem).collect(),
            json: json!(all),
        }
    }

    #[cfg(not(feature = "mirror"))]
    async fn mirror_overview(&self) -> MirrorOverview {
        MirrorOverview { problems: Vec::new(), json: json!([]) }
    }

    #[cfg_attr(not(feature = "remote"), expect(unused_variables, reason = "there is no bucket"))]
    async fn bucket_problem(&self, image: &Image) -> Option<ClusterProblem> {
        #[cfg(feature = "remote")]
        if self.local.bucket_status().is_some() {
            return super::problems::bucket::bucket_problem(
                &self.ask_all(image, PageQuery::Bucket).await.decode().0,
            );
        }
        None
    }
}

struct MirrorOverview {
    problems: Vec<ClusterProblem>,
    json: serde_json::Value,
}

fn render(
    this: NodeId,
    snapshot: &Snapshot,
    answers: &NodeAnswers,
    (survey, causes, fallback): (&DamageSurvey, [Option<ClusterProblem>; 4], Option<ClusterProblem>),
    (identity, critical_hosts, mirrors): (&IdentityReport, &[Vec<NodeId>], MirrorOverview),
    addresses: &AddressFlags,
    is_brief: bool,
) -> String {
    let (image, mut nodes) = (&*snapshot.image, nodes(snapshot, answers));
    let waits_for = snapshot.forming.as_deref().or(snapshot.waits_for.as_deref()).filter(|_| !snapshot.ready);
    let facts = DiagnosisInput {
        image,
        nodes: &nodes,
        has_controller: snapshot.control.leader.is_some(),
        waits_for,
        survey,
        addresses,
    };
    let (health, mut problems) = facts.diagnose(causes.into_iter().flatten().chain(mirrors.problems));
    problems.splice(..0, identity_problems(identity));
    let voters = nodes.iter().filter(|node| node.voter).map(|node| node.id).collect_tree();
    let outages = outages(image, &voters);
    problems.extend(facts.rack_problem(&outages));
    problems.extend(fallback);
    let outages = outages.iter().map(|it| json!({"without": it.without.to_string(), "stops": it.effect()}));
    let of_hosts = critical_hosts.iter().map(|nodes| {
        let without = format!("the host of {}", named(nodes));
        json!({"without": without, "stops": "everything: the voters lose their majority"})
    });
    for figures in nodes.iter_mut().flat_map(|node| &mut node.figures).filter(|_| is_brief) {
        (figures.cores, figures.streams) = (vec![summed(&figures.cores)], Vec::new());
    }
    let view = json!({
        "node": this,
        "cluster_id": &*image.cluster_id,
        "metadata_leader": snapshot.control.leader,
        "topics": image.topic_count(),
        "partitions": image.partition_count(),
        "health": health,
        "damage": {
            "damaged": survey.total(|node| node.damaged),
            "unrepairable": survey.total(|node| node.unrepairable),
            "comparing": survey.total(|node| node.comparing),
        },
        "mirrors": mirrors.json,
        "problems": problems,
        "outages": Vec::from_iter(of_hosts.chain(outages)),
        "nodes": nodes,
        "flags": addresses,
    });
    view.to_string()
}

/// Adds up a node's cores. The busiest stands for all in `busy`, and the median one in `ack_us`.
fn summed(cores: &[CoreFigures]) -> CoreFigures {
    let mut times: Vec<u64> = cores.iter().filter_map(|core| core.ack_us).collect();
    times.sort_unstable();
    let mut sum = CoreFigures { ack_us: times.get(times.len() / 2).copied(), ..CoreFigures::default() };
    for core in cores {
        (sum.busy, sum.is_silent) = (sum.busy.max(core.busy), sum.is_silent || core.is_silent);
        sum.connections += core.connections;
        sum.leaders += core.leaders;
        sum.replicas += core.replicas;
        sum.size_bytes += core.size_bytes;
        sum.damaged_batches += core.damaged_batches;
        sum.records_in += core.records_in;
        sum.bytes_in += core.bytes_in;
        sum.bytes_out += core.bytes_out;
        sum.bytes_written += core.bytes_written;
    }
    sum
}

fn nodes(snapshot: &Snapshot, answers: &NodeAnswers) -> Vec<NodeRow> {
    let (image, raft) = (&snapshot.image, snapshot.raft.as_ref().map(|(status, _)| status));
    let (mut figures, _) = answers.decode::<NodeFigures>();
    let mut leaders: BTreeMap<NodeId, usize> = BTreeMap::new();
    for leader in image.topics().flat_map(|topic| &topic.partitions).filter_map(|state| state.leader) {
        *leaders.entry(leader).or_default() += 1;
    }
    let loads: BTreeMap<_, _> = image.loads().collect_tree();
    let mut nodes = Vec::new();
    for (id, answer) in &answers.0 {
        let info = &image.nodes[id];
        // A dead node that was removed stays in the image until other nodes have its replicas. One whose disk is
        // being replaced is no member either, but is expected back.
        if info.fenced && info.disk != DiskId::ANY && raft.is_some_and(|raft| !raft.members.contains_key(id))
        {
            continue;
        }
        nodes.push(NodeRow {
            id: *id,
            address: crate::control::forming::show(&info.client),
            rack: info.rack.clone(),
            // A node of another release refuses the query, and is alive all the same.
            state: state(info, matches!(answer, Ok(_) | Err(CallError::Refused(_) | CallError::Full))),
            voter: raft.is_some_and(|raft| raft.voters.contains(id)),
            leaders: leaders.get(id).copied().unwrap_or(0),
            replicas: loads.get(id).map_or(0, |load| load.replicas as usize),
            figures: figures.remove(id),
        });
    }
    nodes
}

fn state(info: &NodeInfo, is_alive: bool) -> NodeCondition {
    match is_alive {
        false if info.is_active() => NodeCondition::Unreachable,
        false => NodeCondition::Down,
        true if info.stopping => NodeCondition::Stopping,
        true if info.fenced => NodeCondition::Starting,
        true if info.drained => NodeCondition::Drained,
        true => NodeCondition::Up,
    }
}
