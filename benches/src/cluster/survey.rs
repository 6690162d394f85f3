//! Finds the cluster's nodes, their disks and their admin ports, before any load.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use highwater::cli::{AccessArgs, AdminArgs};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::CLIENT_ID;
use super::metrics::Scrape;
use crate::cli::ClusterArgs;
use crate::kafka::client::SetupClient;
use crate::kafka::describe::{self, DiskUse, ListedCluster, ListedNode, SettingsOf};
use crate::parallel::in_parallel;
use crate::report::note;
use crate::socket::resolve;
use crate::units::named;
use crate::waiting::check_signals;

const KAFKA_PORT: i32 = 9092;
const ADMIN_PORT: i32 = 9094;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a cluster may take to notice that a node is dead.
const FENCING_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct SurveyedNode {
    #[serde(flatten)]
    pub listed: ListedNode,
    pub disk: Option<DiskUse>,
    pub floor_bytes: Option<u64>,
    pub shards: Option<usize>,
    /// The cores to which the shards are pinned. Only an admin port that serves its page to this host tells them.
    pub cores: Option<Vec<u64>>,
    pub version: Option<String>,
    pub io: Option<String>,
    /// The longest round trip to another node, without load.
    pub round_trip_s: Option<f64>,
    /// The time of a TCP handshake from the load generator, without load.
    pub handshake_s: Option<f64>,
    pub settings: BTreeMap<String, String>,
    #[serde(skip)]
    pub admin: Option<AdminArgs>,
    /// Whether the node has gone down since the survey.
    #[serde(skip)]
    pub is_lost: bool,
}

impl SurveyedNode {
    pub fn address(&self) -> String {
        self.listed.address(self.listed.port)
    }

    pub fn connect(&self) -> Result<SetupClient> {
        SetupClient::connect(&[self.address()], CLIENT_ID, TIMEOUT)
    }

    /// Kernels answer a handshake, so its time is that of the network alone.
    pub fn time_handshake(&self) -> Option<f64> {
        let address = resolve(&self.address()).ok()?;
        let began = Instant::now();
        let _open = TcpStream::connect_timeout(&address, HANDSHAKE_TIMEOUT).ok()?;
        Some(began.elapsed().as_secs_f64())
    }

    fn of(listed: &ListedNode) -> Result<SurveyedNode> {
        let mut node = SurveyedNode { listed: listed.clone(), ..SurveyedNode::default() };
        if !listed.is_down {
            let mut client = node.connect().with_context(|| format!("node {} does not answer", listed.id))?;
            node.handshake_s = node.time_handshake();
            node.disk = describe::disk(&mut client, CLIENT_ID, 0).ok();
            node.settings =
                describe::settings(&mut client, SettingsOf::Broker, &listed.broker_id.to_string())
                    .unwrap_or_default();
        }
        Ok(node)
    }

    fn learn(&mut self, AdminAnswers { admin, metrics, overview, .. }: AdminAnswers) {
        self.floor_bytes = metrics.values("disk_floor_bytes").next().map(|bytes| bytes as u64);
        // Unlike DescribeLogDirs, the balancer leaves out the blocks that a file system reserves.
        let sizes = metrics.values("disk_bytes").zip(metrics.values("disk_free_bytes")).next();
        if let (Some(disk), Some((total, free))) = (&mut self.disk, sizes)
            && disk.free_bytes.abs_diff(free as u64) < disk.free_bytes / 100
        {
            disk.total_bytes = total as u64;
        }
        self.shards = Some(metrics.values("shard_up").count());
        self.version = metrics.by("build_info", "version").into_keys().next();
        self.io = metrics.by("io_backend", "backend").into_keys().next();
        self.round_trip_s = metrics.values("peer_round_trip_seconds").reduce(f64::max);
        let own = overview["nodes"]
            .as_array()
            .and_then(|nodes| nodes.iter().find(|node| node["id"] == self.listed.id));
        let shards = own.and_then(|node| node["figures"]["cores"].as_array());
        self.cores = shards.map(|shards| shards.iter().filter_map(|shard| shard["cpu"].as_u64()).collect());
        self.admin = Some(admin);
    }
}

struct AdminAnswers {
    admin: AdminArgs,
    node: Option<i64>,
    metrics: Scrape,
    overview: Value,
}

impl AdminAnswers {
    /// If clients need TLS, so does the admin port, unless it is open or on loopback.
    fn of(address: &str, access: &AccessArgs, cluster_id: &str) -> Result<AdminAnswers> {
        let at = |address: &str| AdminAnswers::at(address, access, cluster_id);
        if address.contains("://") || access.tls_config()?.is_none() {
            return at(address);
        }
        at(&format!("https://{address}")).or_else(|error| at(address).or(Err(error)))
    }

    fn at(address: &str, access: &AccessArgs, cluster_id: &str) -> Result<AdminAnswers> {
        let timeout_s = TIMEOUT.as_secs() as u32;
        let admin = AdminArgs { admin: address.to_owned(), json: false, timeout_s, access: access.clone() };
        let status: Value = admin.get("/cluster")?;
        ensure!(status["cluster_id"] == cluster_id, "{address} belongs to another cluster");
        let (metrics, overview) = (Scrape::take(&admin)?, admin.get("/api/overview").unwrap_or_default());
        Ok(AdminAnswers { admin, node: status["node"].as_i64(), metrics, overview })
    }
}

pub struct Survey {
    pub is_highwater: bool,
    pub nodes: Vec<SurveyedNode>,
    /// Which of Highwater's nodes give no metrics, and what to do about it.
    pub lack_of_metrics: Option<String>,
}

impl Survey {
    pub fn take(args: &ClusterArgs, access: &AccessArgs) -> Result<Survey> {
        let with_port = |host: &String| match host.contains(':') && !host.ends_with(']') {
            true => host.clone(),
            false => format!("{host}:{KAFKA_PORT}"),
        };
        let (cluster, nodes) = reach_nodes(&Vec::from_iter(args.bootstrap.brokers.iter().map(with_port)))?;
        let mut survey = Survey { is_highwater: cluster.is_highwater, nodes, lack_of_metrics: None };
        ensure!(survey.live().count() > 0, "no node of the cluster serves clients yet");
        if survey.is_highwater {
            survey.find_admin_ports(&args.admin, access, &cluster.id);
        }
        Ok(survey)
    }

    pub fn live(&self) -> impl Iterator<Item = &SurveyedNode> {
        self.nodes.iter().filter(|node| !node.listed.is_down && !node.is_lost)
    }

    /// Waits until each node answers or counts as down, and notes which ones are lost or back.
    pub fn refresh(&mut self) -> Result<()> {
        let (now, _) = reach_nodes(&Vec::from_iter(self.live().map(SurveyedNode::address)))?;
        for node in &mut self.nodes {
            node.is_lost = !now.nodes.iter().any(|it| it.id == node.listed.id && !it.is_down);
        }
        Ok(())
    }

    /// Nodes that `given` cannot cover are looked for at its port. A context, for example, names only one node.
    fn admin_addresses(&self, given: &[String]) -> Vec<String> {
        if given.len() >= self.live().count() {
            return given.to_vec();
        }
        let port = given.first().and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        let usual = self.live().map(|node| node.listed.address(port.unwrap_or(ADMIN_PORT)));
        usual.filter(|address| !given.contains(address)).chain(given.iter().cloned()).collect()
    }

    fn find_admin_ports(&mut self, given: &[String], access: &AccessArgs, cluster_id: &str) {
        let addresses = self.admin_addresses(given);
        let mut why = String::new();
        for answers in in_parallel(&addresses, |address| AdminAnswers::of(address, access, cluster_id)) {
            match answers {
                Ok(answers) => {
                    if let Some(node) =
                        self.nodes.iter_mut().find(|node| answers.node == Some(node.listed.id.into()))
                    {
                        node.learn(answers);
                    }
                }
                // After the semicolon stands advice for the commands of `highwater`.
                Err(error) => why = format!(" ({})", error.to_string().split(';').next().unwrap_or_default()),
            }
        }
        let silent =
            Vec::from_iter(self.live().filter(|node| node.admin.is_none()).map(|node| node.listed.id));
        self.lack_of_metrics = (!silent.is_empty()).then(|| {
            format!(
                "No metrics come from {}{why}, so the limit may stay unknown. Set each node's `admin.addr` to an \
                 address that this host reaches, and list them all in --admin unless their port is {ADMIN_PORT}",
                named("node", &silent)
            )
        });
    }
}

/// Waits until each node answers or counts as down. A node that does neither would be given partitions.
fn reach_nodes(brokers: &[String]) -> Result<(ListedCluster, Vec<SurveyedNode>)> {
    let (began, mut is_told) = (Instant::now(), false);
    loop {
        check_signals()?;
        let cluster = describe::cluster(&mut SetupClient::connect(brokers, CLIENT_ID, TIMEOUT)?)?;
        match in_parallel(&cluster.nodes, SurveyedNode::of).into_iter().collect::<Result<_>>() {
            Ok(nodes) => return Ok((cluster, nodes)),
            Err(error) if began.elapsed() > FENCING_TIME_MAX => {
                return Err(error.context("this host must reach every node that the cluster takes for alive"));
            }
            Err(error) if !std::mem::replace(&mut is_told, true) => {
                note(&format!("{error}; waiting for the cluster to notice"))
            }
            Err(_) => std::thread::sleep(Duration::from_millis(500)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_admin_address_tells_the_port_of_all_nodes() {
        let listed = ["a", "b"].map(|host| ListedNode { host: host.to_owned(), ..ListedNode::default() });
        let nodes = listed.map(|listed| SurveyedNode { listed, ..SurveyedNode::default() }).into();
        let survey = Survey { is_highwater: true, nodes, lack_of_metrics: None };
        assert_eq!(survey.admin_addresses(&[]), ["a:9094", "b:9094"]);
        assert_eq!(survey.admin_addresses(&["b:7".into()]), ["a:7", "b:7"]);
        assert_eq!(survey.admin_addresses(&["c:7".into(), "c:8".into()]), ["c:7", "c:8"]);
    }
}
