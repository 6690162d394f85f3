//! The problems of damaged replicas. Each names the safest next step first.

use super::ProblemSeverity::{Critical, Notice, Warning};
use super::{ClusterProblem, DiagnosisInput, NodeRow, READ_LOG, START, counted};
use crate::damage::{DamageFinding, RepairAdvice, nodes};
use crate::text::command;

/// The most partitions that get a problem of their own.
const NAMED_MAX: usize = 5;

impl DiagnosisInput<'_> {
    pub(super) fn of_damage(&self) -> Vec<ClusterProblem> {
        let mut partitions: Vec<&DamageFinding> = self.survey.replicas.iter().collect();
        partitions.dedup_by_key(|finding| finding.name());
        let mut problems: Vec<_> = partitions.iter().take(NAMED_MAX).map(|it| self.of_replica(it)).collect();
        if let Some(next) = partitions.get(NAMED_MAX) {
            let more = counted(partitions.len() - NAMED_MAX, "more partition");
            let title = format!("Damage or a comparison of logs concerns {more}");
            let problem =
                ClusterProblem::new(self.of_replica(next).severity, title, format!("{}.", next.summary()));
            problems.push(problem.remedy("List them", self.by_admin("cluster status")));
        }
        problems.extend(self.of_set_aside());
        problems.extend(self.nodes.iter().flat_map(|node| self.past_damage_problems(node)));
        problems
    }

    fn of_set_aside(&self) -> Option<ClusterProblem> {
        let all = self.survey.set_aside.as_ref()?;
        let (first, folders) = (all.folders.first()?, all.folders.len() + all.unlisted as usize);
        let title = format!("Committed records are set aside in {}", counted(folders, "folder"));
        let detail = format!("No log has them, so consumers do not get them. First, {}.", first.summary());
        let flags = format!(" --to TOPIC{}{}", self.addresses.admin, self.addresses.bootstrap);
        let problem = ClusterProblem::new(Critical, title, detail)
            .remedy("List them", self.by_admin("log set-aside list"))
            .remedy("Write them into a topic", command("log set-aside export", first.topic_name(), &flags));
        Some(problem)
    }

    fn of_replica(&self, finding: &DamageFinding) -> ClusterProblem {
        let (title, others) = (finding.summary(), nodes(&finding.waits_for));
        let accept_loss = |flags: &str| finding.accept_loss(&format!("{flags}{}", self.addresses.admin));
        let effect = match finding.is_elected() {
            false => "",
            true if !finding.is_damaged() => "Clients of the partition wait. ",
            true if finding.topic.starts_with("__") => {
                "Groups or transactions that it stores may stand still. "
            }
            true => "Clients of the partition may wait or fail. ",
        };
        match finding.next {
            RepairAdvice::RestoreOrAcceptLoss => {
                let detail =
                    format!("{effect}No replica has these records. Its files are in {}.", finding.folder);
                ClusterProblem::new(Critical, title, detail)
                    .remedy(
                        "If a backup has the files, put them back and check again",
                        self.by_admin("log verify"),
                    )
                    .remedy("Otherwise, see what you would give up", accept_loss(""))
            }
            RepairAdvice::StartNodes => {
                let problem =
                    ClusterProblem::new(Critical, title, format!("{effect}Records may be left on {others}."))
                        .remedy("On each of these hosts, start the node", START);
                match finding.is_elected() && finding.is_damaged() {
                    true => {
                        problem.remedy("Last resort, if their disks are lost too", accept_loss(" --force"))
                    }
                    false => problem,
                }
            }
            RepairAdvice::UpgradeNodes => ClusterProblem::new(
                Critical,
                title,
                format!("{effect}The release of {others} cannot send records for a repair."),
            )
            .remedy(
                "On each of these hosts, install this release and restart",
                "sudo systemctl restart highwater",
            ),
            RepairAdvice::Wait => {
                ClusterProblem::new(Warning, title, format!("{effect}This ends by itself."))
                    .remedy("If this lasts, read the log on its host", READ_LOG)
            }
        }
    }

    /// Returns the problems of a node that has met damage since its start.
    fn past_damage_problems(&self, node: &NodeRow) -> Vec<ClusterProblem> {
        let (id, Some(figures)) = (node.id, &node.figures) else { return Vec::new() };
        let inspect = command("log inspect", &figures.data_dir, "");
        let has_met_damage = figures.cores.iter().any(|core| core.damaged_batches > 0);
        let Some(counts) = self.survey.nodes.get(&id) else {
            // An older release repairs nothing.
            let detail = "A batch failed its check when it was read from a segment.";
            let problem = ClusterProblem::new(Critical, format!("Node {id} has damaged records"), detail)
                .remedy("Let other nodes serve its consumers", self.by_admin(&format!("cluster drain {id}")))
                .remedy("On its host, find the damage", inspect);
            return has_met_damage.then_some(problem).into_iter().collect();
        };
        // An older release counts what it has set aside, and does not list it.
        let is_listed = self.survey.set_aside.as_ref().is_some_and(|all| !all.unknown.contains_key(&id));
        let set_aside = (counts.set_aside_offsets > 0 && !is_listed).then(|| {
            let offsets = counted(counts.set_aside_offsets as usize, "committed offset");
            let detail =
                format!("A leader lacked {offsets}. The records are in the folders partitions/*.set-aside.");
            ClusterProblem::new(Warning, format!("Node {id} has set records aside"), detail)
                .remedy("On its host, list them", inspect)
        });
        let repaired = (counts.damaged == 0 && (has_met_damage || counts.repairs > 0)).then(|| {
            let segments = counted(counts.repairs as usize, "segment");
            let detail = format!("It has written {segments} anew since its start. Its disk may be failing.");
            ClusterProblem::new(Notice, format!("Node {id} had damaged files"), detail)
                .remedy("Check all its segments", self.by_admin(&format!("log verify --node {id}")))
        });
        set_aside.into_iter().chain(repaired).collect()
    }
}
