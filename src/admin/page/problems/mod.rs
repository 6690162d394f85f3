//! Describes each of a cluster's problems in plain text, with the commands that fix it. This code does no I/O.

#[cfg(feature = "remote")]
pub mod bucket;
mod damage;
pub mod floor;
pub mod io_backend;
pub mod links;
#[cfg(feature = "mirror")]
pub mod mirrors;
mod mismatches;
pub mod other_cluster;

use std::net::{Ipv4Addr, SocketAddr};

use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use serde::Serialize;

use super::query::{CoreFigures, NodeFigures};
use super::topics::TopicHealth;
use crate::config::{AdminAccess, Config};
use crate::control::outages::{Domain, Outage};
use crate::damage::DamageSurvey;
use crate::metadata::image::{Image, PartitionState, Topic};
use crate::text::command;

/// An in-sync follower is reported as slow once its lag reaches this many microseconds.
const SLOW_US: u64 = 1_000_000;
/// A core is reported as saturated if it is busy for at least this fraction of the time.
const SATURATED: f32 = 0.9;
/// A disk is reported with a warning if its fraction of free space is below this value, and as critical if it is below
/// `DISK_CRITICAL`.
const DISK_LOW: f64 = 0.10;
const DISK_CRITICAL: f64 = 0.03;
const READ_LOG: &str = "journalctl -u highwater -n 100";
const START: &str = "sudo systemctl start highwater";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeCondition {
    #[default]
    Up,
    Drained,
    /// The node answers, but is not serving yet because it is still fenced.
    Starting,
    Stopping,
    /// The node does not answer, but is not fenced yet.
    Unreachable,
    Down,
}

#[derive(Debug, Default, Serialize)]
pub struct NodeRow {
    pub id: NodeId,
    pub address: String,
    pub rack: Option<String>,
    pub state: NodeCondition,
    pub voter: bool,
    pub leaders: usize,
    pub replicas: usize,
    pub figures: Option<NodeFigures>,
}

/// The address flags to append to a suggested CLI command, so that the command connects to this node. For example,
/// `admin` is `" --admin 10.0.0.1:9094"` and `bootstrap` is `" -b 10.0.0.1:9092"`. A field is empty if its address is
/// the default.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AddressFlags {
    admin: String,
    bootstrap: String,
}

impl AddressFlags {
    pub fn of(config: &Config) -> Self {
        // Certificates name hosts, so the addresses have to come with the login, from the operator's context.
        if config.admin_access() == AdminAccess::Login {
            return Self::default();
        }
        let flag = |name: &str, mut at: SocketAddr, default_port: u16| {
            if at.ip().is_unspecified() {
                at.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            if at == SocketAddr::from((Ipv4Addr::LOCALHOST, default_port)) {
                String::new()
            } else {
                format!(" {name} {at}")
            }
        };
        let plain = config.listeners().into_iter().find(|listener| !listener.protocol.has_tls());
        Self {
            admin: config.admin.addr.map(|at| flag("--admin", at, 9094)).unwrap_or_default(),
            bootstrap: plain.map(|listener| flag("-b", listener.addr, 9092)).unwrap_or_default(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum ProblemSeverity {
    Critical,
    Warning,
    Notice,
}

use ProblemSeverity::{Critical, Notice, Warning};

#[derive(Debug, Serialize)]
pub struct ClusterProblem {
    severity: ProblemSeverity,
    title: String,
    detail: String,
    remedies: Vec<ProblemRemedy>,
}

#[derive(Debug, Serialize)]
struct ProblemRemedy {
    when: &'static str,
    command: String,
}

impl ClusterProblem {
    fn new(severity: ProblemSeverity, title: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { severity, title: title.into(), detail: detail.into(), remedies: Vec::new() }
    }

    fn remedy(mut self, when: &'static str, command: impl Into<String>) -> Self {
        self.remedies.push(ProblemRemedy { when, command: command.into() });
        self
    }
}

pub struct DiagnosisInput<'a> {
    pub image: &'a Image,
    pub nodes: &'a [NodeRow],
    pub has_controller: bool,
    /// The reason why this node is not ready, if there is one.
    pub waits_for: Option<&'a str>,
    pub survey: &'a DamageSurvey,
    pub addresses: &'a AddressFlags,
}

impl DiagnosisInput<'_> {
    /// Returns the counts of unhealthy partitions, and the cluster's problems. The most severe problems come first.
    /// Within one severity, causes come before their effects.
    pub fn diagnose(
        &self,
        others: impl IntoIterator<Item = ClusterProblem>,
    ) -> (TopicHealth, Vec<ClusterProblem>) {
        let mut problems: Vec<ClusterProblem> =
            self.nodes.iter().filter_map(|node| self.of_state(node)).collect();
        problems.extend(self.of_controller());
        problems.extend(others);
        problems.extend(self.disk_problem());
        problems.extend(self.of_removed());
        problems.extend(self.of_damage());
        for node in self.nodes {
            let Some(figures) = &node.figures else { continue };
            problems.extend(self.of_cores(node.id, figures));
            problems.extend(self.of_follower(node.id));
        }
        let health = self.of_partitions(&mut problems);
        if problems.is_empty() {
            problems.extend(self.of_balance().filter(|_| health.moving == 0));
        }
        problems.extend(self.of_pause());
        problems.extend(self.of_mismatches());
        sort::by_key(&mut problems, |problem| problem.severity);
        (health, problems)
    }

    fn by_admin(&self, words: &str) -> String {
        format!("highwater {words}{}", self.addresses.admin)
    }

    fn by_kafka(&self, words: &str) -> String {
        format!("highwater {words}{}", self.addresses.bootstrap)
    }

    fn of_controller(&self) -> Option<ClusterProblem> {
        let problem = match self.waits_for {
            Some(what) => ClusterProblem::new(
                Critical,
                "This node is not ready",
                format!("It serves no clients yet: {what}."),
            ),
            None if self.has_controller => return None,
            None => ClusterProblem::new(
                Critical,
                "There is no controller",
                "No partition can change its leader until a majority of the voters run and reach each other.",
            ),
        };
        let command = if self.waits_for.is_some() { "cluster status" } else { "members" };
        Some(problem.remedy("See which nodes are missing, then start them", self.by_admin(command)))
    }

    fn of_state(&self, node: &NodeRow) -> Option<ClusterProblem> {
        let NodeRow { id, address, .. } = node;
        let problem = |severity, what: &str, detail: &str| {
            ClusterProblem::new(severity, format!("Node {id} {what}"), detail)
        };
        let gone = |what, detail: String| {
            problem(Critical, what, &detail).remedy("On its host, start it if it has stopped", START)
        };
        Some(match node.state {
            NodeCondition::Up => return None,
            NodeCondition::Unreachable => {
                let led = counted(node.leaders, "partition");
                gone("does not answer", format!("It runs at {address} and leads {led}. Others take over once the controller has fenced it."))
                    .remedy("On its host, read its log", READ_LOG)
            }
            NodeCondition::Down => {
                let held = counted(node.replicas, "replica");
                gone(
                    "is down",
                    format!("It ran at {address} and holds {held}. It catches up by itself when it returns."),
                )
                .remedy(
                    "If its disk is lost, let it return with an empty one",
                    self.by_admin(&format!("cluster replace {id}")),
                )
                .remedy("If it is gone for good", self.by_admin(&format!("cluster remove {id}")))
            }
            NodeCondition::Starting => problem(
                Warning,
                "is not serving yet",
                "It is fenced until it has recovered its logs and reached the controller.",
            )
            .remedy("If this lasts, read the log on its host", READ_LOG),
            NodeCondition::Stopping => {
                problem(Notice, "is stopping", "It is handing its partitions to other nodes.")
            }
            NodeCondition::Drained => {
                problem(Notice, "is drained", "Other nodes lead in its place, and it gets no new replicas.")
                    .remedy("When the maintenance is over", self.by_admin(&format!("cluster undrain {id}")))
            }
        })
    }

    fn of_removed(&self) -> Option<ClusterProblem> {
        let is_removed = |id| !self.image.serves(id) && self.nodes.iter().all(|node| node.id != id);
        let (id, load) = self.image.loads().find(|(id, _)| is_removed(*id))?;
        let left = counted(load.replicas as usize, "replica");
        let detail =
            format!("Other nodes have yet to take {left}. If too few nodes are left for that, add one.");
        let problem =
            ClusterProblem::new(Warning, format!("Node {id} was removed, but is not replaced yet"), detail);
        Some(problem.remedy("On a new host, with a new node id and the same seeds", START))
    }

    /// Returns a problem if any disk is low on space. Disks tend to fill together, so only the fullest is described.
    fn disk_problem(&self) -> Option<ClusterProblem> {
        let free = |figures: &NodeFigures| figures.disk_free_bytes as f64 / figures.disk_bytes as f64;
        let all = self.nodes.iter().filter_map(|node| Some((node.id, node.figures.as_ref()?)));
        let low: Vec<_> =
            all.filter(|(_, figures)| figures.disk_bytes > 0 && free(figures) < DISK_LOW).collect();
        let (id, fullest) = low.iter().min_by(|a, b| free(a.1).total_cmp(&free(b.1)))?;
        let title = format!("The disk of node {id} is {:.0}% full", 100.0 * (1.0 - free(fullest)));
        let (gib, folder) = (fullest.disk_free_bytes as f64 / f64::from(1 << 30), &fullest.data_dir);
        let mut detail = format!("{gib:.1} GiB are free under {folder}. A full disk refuses producers.");
        if low.len() > 1 {
            detail += &format!(" Space is also low on {}.", counted(low.len() - 1, "other node"));
        }
        let shorten = self.by_kafka("topic alter TOPIC --set retention.ms=86400000");
        let problem = ClusterProblem::new(
            if free(fullest) < DISK_CRITICAL { Critical } else { Warning },
            title,
            detail,
        )
        .remedy("Find the largest topics", self.by_admin("cluster disk"))
        .remedy("Delete a topic's records that are older than a day", shorten);
        Some(problem)
    }

    fn of_cores(&self, id: NodeId, figures: &NodeFigures) -> Vec<ClusterProblem> {
        let first =
            |is: fn(&CoreFigures) -> bool| figures.cores.iter().find(|core| is(core)).map(|core| core.shard);
        let silent = first(|core| core.is_silent).map(|shard| {
            ClusterProblem::new(
                Critical,
                format!("Core {shard} of node {id} does not answer"),
                "Its thread is stuck or gets no processor time.",
            )
            .remedy("Let other nodes lead", self.by_admin(&format!("cluster drain {id}")))
        });
        let saturated = first(|core| core.busy >= SATURATED).map(|shard| {
            ClusterProblem::new(
                Warning,
                format!("Core {shard} of node {id} is saturated"),
                "Requests queue up there. The view Cores shows its busiest partitions.",
            )
            .remedy("Move one of them to other nodes", self.by_admin("partition move TOPIC:0 --to 1,2,3"))
        });
        [silent, saturated].into_iter().flatten().collect()
    }

    fn of_follower(&self, id: NodeId) -> Option<ClusterProblem> {
        let streams = self.nodes.iter().flat_map(|node| &node.figures).flat_map(|figures| &figures.streams);
        let lag_us = streams.filter(|stream| stream.to.node == id).map(|stream| stream.to.lag_us).max()?;
        (lag_us >= SLOW_US).then(|| {
            let seconds = lag_us as f64 / 1e6;
            let detail = format!(
                "It is {seconds:.1} s behind and still in the ISR, so producers with acks=all wait for it."
            );
            ClusterProblem::new(Warning, format!("Node {id} is a slow follower"), detail)
                .remedy("On its host, check the disk and the kernel", "highwater tune check")
                .remedy(
                    "Move its replicas to other nodes",
                    self.by_admin(&format!("cluster drain {id} --replicas")),
                )
        })
    }

    fn of_partitions(&self, problems: &mut Vec<ClusterProblem>) -> TopicHealth {
        let topics: Vec<(&Topic, TopicHealth)> = self
            .image
            .topics()
            .map(|topic| (&**topic, TopicHealth::of(self.image, topic, &topic.partitions)))
            .collect();
        let total =
            |of: fn(&TopicHealth) -> usize| topics.iter().map(|(_, health)| of(health)).sum::<usize>();
        // Returns the problem and its first topic, if any partition has it.
        let find = |of: fn(&TopicHealth) -> usize, severity, what: &str, effect: &str| {
            let affected: Vec<&Topic> =
                topics.iter().filter(|(_, health)| of(health) > 0).map(|(topic, _)| *topic).collect();
            let (first, count) = (*affected.first()?, total(of));
            let title =
                format!("{} {} {what}", counted(count, "partition"), if count == 1 { "is" } else { "are" });
            Some((
                ClusterProblem::new(
                    severity,
                    title,
                    format!("{effect} Affected topics: {}.", names(&affected)),
                ),
                first,
            ))
        };
        let effect = "They can be neither read nor written until a node with all their records returns.";
        problems.extend(find(|health| health.offline, Critical, "offline", effect).map(
            |(problem, topic)| {
                let describe = command("topic describe", &topic.name, &self.addresses.bootstrap);
                let problem = problem.remedy("See which nodes hold them, then start these", describe);
                let has_candidate = |state: &PartitionState| {
                    state.leader.is_none() && state.replicas.iter().any(|node| self.image.can_lead(*node))
                };
                let Some(index) = topic.partitions.iter().position(has_candidate) else { return problem };
                let flags = format!(" --unclean{}", self.addresses.admin);
                let elect = command("partition elect", &format!("{}:{index}", topic.name), &flags);
                problem.remedy("Last resort, which can lose acknowledged records", elect)
            },
        ));
        let effect = "Producers with acks=all are refused until more replicas are in sync.";
        problems.extend(find(|health| health.under_min_isr, Critical, "below min ISR", effect).map(
            |(problem, topic)| {
                let flags = format!(" --set min.insync.replicas=1{}", self.addresses.bootstrap);
                let lower = command("topic alter", &topic.name, &flags);
                problem.remedy("If the nodes cannot return soon, accept records with a single copy", lower)
            },
        ));
        let effect = "Clients are served, but records have fewer copies than they should.";
        problems.extend(find(|health| health.under_replicated, Warning, "under-replicated", effect).map(
            |(problem, _)| {
                problem.remedy("See which node is behind, and how far", self.by_admin("cluster lag"))
            },
        ));
        TopicHealth {
            offline: total(|health| health.offline),
            under_min_isr: total(|health| health.under_min_isr),
            under_replicated: total(|health| health.under_replicated),
            moving: total(|health| health.moving),
        }
    }

    /// Returns a notice if the cluster has several racks and depends on one of them.
    pub fn rack_problem(&self, outages: &[Outage]) -> Option<ClusterProblem> {
        let worst = outages.iter().find(|it| it.stops_all && matches!(it.without, Domain::Rack(_)))?;
        let title = format!("Without {}, the voters have no majority", worst.without);
        let detail = "Its loss would stop every partition. Voters spread by themselves once nodes that may vote run in three racks.";
        Some(
            ClusterProblem::new(Notice, title, detail)
                .remedy("See what each node and rack would stop", self.by_admin("cluster status")),
        )
    }

    fn of_pause(&self) -> Option<ClusterProblem> {
        self.image.balance.is_paused.then(|| {
            ClusterProblem::new(
                Notice,
                "Balancing is paused",
                "No replica leaves a dead node or a full disk by itself.",
            )
            .remedy("Let it go on", self.by_admin("cluster balance resume"))
        })
    }

    fn of_balance(&self) -> Option<ClusterProblem> {
        let candidates = || self.nodes.iter().filter(|node| self.image.can_lead(node.id));
        let (most, least) =
            (candidates().max_by_key(|node| node.leaders)?, candidates().min_by_key(|node| node.leaders)?);
        (most.leaders > 2 * least.leaders + 4).then(|| {
            let detail = format!(
                "Node {} leads {} partitions, and node {} leads {}.",
                most.id, most.leaders, least.id, least.leaders
            );
            ClusterProblem::new(Notice, "Leadership is uneven", detail)
                .remedy("Show a plan; --execute carries it out", self.by_admin("cluster rebalance"))
        })
    }
}

fn counted(count: usize, noun: &str) -> String {
    let mut digits = count.to_string();
    for at in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    format!("{digits} {noun}{}", if count == 1 { "" } else { "s" })
}

fn names(topics: &[&Topic]) -> String {
    let shown: Vec<&str> = topics.iter().take(3).map(|topic| &*topic.name).collect();
    match topics.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {}", shown.join(", "), counted(more, "other")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use highwater_shards::repair::RepairState;

    use super::super::query::StreamFigures;
    use super::*;
    use crate::damage::NoReportReason;
    use crate::damage::samples::{damaged, survey, whole};
    use crate::metadata::image::{FeatureLevel, NodeInfo};

    /// Returns an image with one partition per `(ISR, replicas being added)` pair. Every partition is on nodes 1 to 3.
    fn image(partitions: &[(&[u32], &[u32])]) -> Image {
        let ids = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let state = |&(isr, adding): &(&[u32], &[u32])| PartitionState {
            leader: isr.first().copied().map(NodeId),
            replicas: ids(&[1, 2, 3]),
            isr: ids(isr),
            adding: ids(adding),
            ..PartitionState::default()
        };
        let config = Arc::new([("min.insync.replicas".to_owned(), "2".to_owned())].into());
        let mut image = Image::default();
        let info = |id| NodeInfo { id, feature_level: FeatureLevel::HIGHEST, ..NodeInfo::default() };
        image.nodes.extend(ids(&[1, 2, 3]).into_iter().map(|id| (id, Arc::new(info(id)))));
        image.put_topic(Topic {
            id: Default::default(),
            // A command that took this name for a flag would not parse.
            name: "--execute".into(),
            partitions: partitions.iter().map(state).collect(),
            config,
        });
        image
    }

    fn node(id: u32, state: NodeCondition) -> NodeRow {
        NodeRow { id: NodeId(id), state, figures: Some(NodeFigures::default()), ..NodeRow::default() }
    }

    fn titles(image: &Image, nodes: &[NodeRow], has_controller: bool) -> Vec<String> {
        let problems = problems(image, nodes, has_controller, &DamageSurvey::default());
        problems.into_iter().map(|problem| problem.title).collect()
    }

    /// Returns the problems. Also checks that the CLI accepts every suggested command.
    fn problems(
        image: &Image,
        nodes: &[NodeRow],
        has_controller: bool,
        survey: &DamageSurvey,
    ) -> Vec<ClusterProblem> {
        let addresses = &AddressFlags { admin: " --admin h:1".into(), bootstrap: " -b h:2".into() };
        let (_, problems) =
            DiagnosisInput { image, nodes, has_controller, waits_for: None, survey, addresses }
                .diagnose(None);
        for ProblemRemedy { command, .. } in problems.iter().flat_map(|problem| &problem.remedies) {
            if command.starts_with("highwater ") {
                <highwater::cli::Cli as clap::Parser>::try_parse_from(command.split(' ')).expect(command);
            }
        }
        problems
    }

    #[test]
    fn damage_is_one_problem_for_each_partition_and_a_loss_is_never_the_first_step() {
        let steps = |third| {
            let survey = survey([damaged(RepairState::Unrepairable), damaged(RepairState::Waiting), third]);
            let [problem] = &problems(&image(&[]), &[], true, &survey)[..] else { panic!("not one problem") };
            assert_eq!(
                problem.title,
                "--all:0 is damaged on node 1 and lacks offsets 10 to 19 (unrepairable)"
            );
            problem.remedies.iter().map(|remedy| remedy.command.clone()).collect::<Vec<_>>()
        };
        assert_eq!(
            steps(whole()),
            ["highwater log verify --admin h:1", "highwater partition accept-loss --admin h:1 -- --all:0"]
        );
        assert_eq!(
            steps(Err(NoReportReason::Down)),
            [START, "highwater partition accept-loss --force --admin h:1 -- --all:0"]
        );
    }

    #[test]
    fn damage_that_was_repaired_is_a_notice() {
        let mut survey = survey([whole(), whole(), whole()]);
        let counts = survey.nodes.get_mut(&NodeId(2)).unwrap();
        (counts.repairs, counts.set_aside_offsets) = (1, 5);
        let problems =
            problems(&image(&[]), &[node(1, NodeCondition::Up), node(2, NodeCondition::Up)], true, &survey);
        let problems: Vec<_> = problems.iter().map(|problem| (problem.severity, &*problem.title)).collect();
        assert_eq!(
            problems,
            [(Warning, "Node 2 has set records aside"), (Notice, "Node 2 had damaged files")]
        );
    }

    #[test]
    fn a_move_is_no_problem_and_uneven_leadership_waits_for_its_end() {
        let nodes = [NodeRow { leaders: 9, ..node(1, NodeCondition::Up) }, node(2, NodeCondition::Up)];
        assert!(titles(&image(&[(&[1, 2], &[3])]), &nodes, true).is_empty());
        assert_eq!(titles(&image(&[(&[1, 2, 3], &[])]), &nodes, true), ["Leadership is uneven"]);
    }

    #[test]
    fn causes_come_before_their_effects() {
        let image = image(&[(&[], &[]), (&[1], &[]), (&[1, 2], &[]), (&[1, 2], &[])]);
        let nodes = [
            node(1, NodeCondition::Drained),
            node(2, NodeCondition::Unreachable),
            node(3, NodeCondition::Down),
        ];
        let expected = [
            "Node 2 does not answer",
            "Node 3 is down",
            "There is no controller",
            "1 partition is offline",
            "1 partition is below min ISR",
            "2 partitions are under-replicated",
            "Node 1 is drained",
        ];
        assert_eq!(titles(&image, &nodes, false), expected);
    }

    #[test]
    fn figures_name_the_disk_the_core_and_the_slow_follower() {
        let mut stream = StreamFigures::default();
        (stream.to.node, stream.to.lag_us) = (NodeId(2), SLOW_US);
        let core = CoreFigures { busy: 0.95, damaged_batches: 1, is_silent: true, ..CoreFigures::default() };
        let figures = NodeFigures {
            disk_bytes: 100,
            disk_free_bytes: 8,
            cores: vec![core],
            streams: vec![stream],
            ..NodeFigures::default()
        };
        let nodes =
            [NodeRow { figures: Some(figures), ..node(1, NodeCondition::Up) }, node(2, NodeCondition::Up)];
        let expected = [
            "Node 1 has damaged records",
            "Core 0 of node 1 does not answer",
            "The disk of node 1 is 92% full",
            "Core 0 of node 1 is saturated",
            "Node 2 is a slow follower",
        ];
        assert_eq!(titles(&image(&[]), &nodes, true), expected);
    }
}
