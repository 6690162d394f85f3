//! Describes nodes that refuse producers for lack of disk space.

use super::super::query::SpaceSurvey;
use super::{AddressFlags, ClusterProblem, Critical};

/// Disks tend to fill together, so one problem stands for all.
pub fn floor_problem(survey: &SpaceSurvey, flags: &AddressFlags) -> Option<ClusterProblem> {
    let mut below = survey.nodes.iter().filter(|(_, space)| space.is_below_floor);
    let (first, space) = below.next()?;
    let title = match below.count() {
        0 => format!("Node {first} refuses producers for lack of disk space"),
        others => format!("{} nodes refuse producers for lack of disk space", others + 1),
    };
    let cause = match survey.shortages.get(first).copied().flatten() {
        Some(shortage) => {
            format!("Node {first} cannot write, because {shortage}: delete records or {}", shortage.remedy())
        }
        None => format!(
            "The free space of node {first} is below its floor of {} MiB (storage.free_bytes_min)",
            space.floor_bytes >> 20
        ),
    };
    let detail = format!(
        "{cause}. Reading, deleting and retention go on, and producers are admitted again once there is room. Deleted \
         records still take {} MiB there.",
        space.dead_bytes >> 20
    );
    let AddressFlags { admin, bootstrap } = flags;
    let shorten = format!("highwater topic alter TOPIC --set retention.ms=86400000{bootstrap}");
    let problem = ClusterProblem::new(Critical, title, detail)
        .remedy("Find the largest topics", format!("highwater cluster disk{admin}"))
        .remedy("Delete a topic's records that are older than a day", shorten);
    Some(problem)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use highwater_shards::ids::NodeId;

    use super::super::super::query::SpaceFigures;
    use super::*;

    #[test]
    fn only_nodes_below_their_floor_are_named() {
        let title = |below: [bool; 2]| {
            let figures =
                below.map(|is_below_floor| SpaceFigures { is_below_floor, ..SpaceFigures::default() });
            let nodes = BTreeMap::from([(NodeId(1), figures[0]), (NodeId(2), figures[1])]);
            floor_problem(&SpaceSurvey { nodes, ..SpaceSurvey::default() }, &AddressFlags::default())
                .map(|problem| problem.title)
        };
        assert_eq!(title([false, false]), None);
        assert_eq!(title([false, true]).unwrap(), "Node 2 refuses producers for lack of disk space");
        assert_eq!(title([true, true]).unwrap(), "2 nodes refuse producers for lack of disk space");
    }
}
