//! Describes a mirror that has stopped or waits.

use highwater_mirror::status::MirrorStatus;

use super::{ClusterProblem, Critical, Warning};

pub fn mirror_problem(MirrorStatus { name, error, topics, .. }: &MirrorStatus) -> Option<ClusterProblem> {
    let problem = if let Some(topic) = topics.iter().find(|topic| topic.needs_operator()) {
        let detail = format!("Topic {}: {}.", topic.name, topic.reason.as_deref().unwrap_or_default());
        ClusterProblem::new(Critical, format!("Mirror {name} has a {} topic", topic.state), detail)
    } else {
        let mut reasons =
            topics.iter().filter(|topic| topic.state != "skipped").flat_map(|topic| &topic.reason);
        ClusterProblem::new(
            Warning,
            format!("Mirror {name} waits"),
            format!("The cause: {}.", error.as_ref().or(reasons.next())?),
        )
    };
    Some(problem.remedy("See all its topics", format!("highwater mirror status {name}")))
}
