//! The admin page's view of all cores: their busiest partitions and append latencies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::NodeId;
use highwater_shards::observation::{TURN_BOUNDS, Trace};
use highwater_shards::sort;
use serde_json::{Value, json};

use super::query::{CoreDetail, PageQuery, ReplicaFigures, StallFigures};
use super::{AdminPage, ROWS_MAX, off_core, topic_name};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;

/// Up to this many cores in a cluster, each gets a column.
const COLUMNS_MAX: usize = 16;
/// In a larger cluster, this many neighbouring cores do.
const GROUP: usize = 8;

/// Which cores are described in full. Of the others, only `busy_percent` says anything.
#[derive(Clone, Copy)]
pub enum DetailScope {
    All,
    /// The neighbours of this core, or of the busiest.
    Around(Option<(NodeId, usize)>),
    /// A page of those whose slowest append took longest.
    Slowest,
}

type CoresByNode = BTreeMap<NodeId, Vec<CoreDetail>>;

impl DetailScope {
    fn choose(self, nodes: &CoresByNode) -> BTreeSet<(NodeId, usize)> {
        let cores = nodes
            .iter()
            .flat_map(|(&id, cores)| cores.iter().enumerate().map(move |(at, one)| ((id, at), one)));
        let mut cores: Vec<_> = cores.collect();
        match self {
            Self::Around(focus) if cores.len() > COLUMNS_MAX => {
                let busiest = || cores.iter().max_by(|a, b| a.1.figures.busy.total_cmp(&b.1.figures.busy));
                let focus = cores.iter().find(|(core, _)| Some(*core) == focus).or_else(busiest);
                let group = focus.map(|&((node, at), _)| (node, at / GROUP));
                cores.retain(|&((node, at), _)| Some((node, at / GROUP)) == group);
            }
            Self::Slowest => {
                sort::by_key(&mut cores, |(_, one)| {
                    Reverse(one.traces.as_ref().map(|(_, slowest)| slowest.committed_us))
                });
                cores.truncate(ROWS_MAX);
            }
            Self::All | Self::Around(_) => {}
        }
        cores.into_iter().map(|(core, _)| core).collect_tree()
    }
}

impl AdminPage {
    pub async fn cores(&self, detail: DetailScope) -> String {
        let image = self.local.image();
        let (answers, turns, stalls) = tokio::join!(
            self.ask_all(&image, PageQuery::Cores),
            self.ask_all(&image, PageQuery::Turns),
            self.ask_all(&image, PageQuery::Stalls)
        );
        off_core(move || {
            let ((mut nodes, missing), turns) =
                (answers.decode::<Vec<CoreDetail>>(), turns.decode::<Vec<Vec<u64>>>().0);
            let (stalls, _) = stalls.decode::<Vec<Option<StallFigures>>>();
            if matches!(detail, DetailScope::Slowest) {
                nodes.values_mut().flatten().for_each(|one| one.busiest.clear());
            }
            let chosen = detail.choose(&nodes);
            let nodes = nodes.iter().map(|(id, cores)| {
                let busy = cores
                    .iter()
                    .map(|one| (!one.figures.is_silent).then_some((one.figures.busy * 100.0) as u8));
                let cores = cores.iter().enumerate().filter(|(at, _)| chosen.contains(&(*id, *at))).map(
                    |(at, one)| {
                        let mut row = core(&image, one);
                        row["turns"] = json!(turns.get(id).and_then(|shards| shards.get(at)));
                        row["stall"] = json!(stalls.get(id).and_then(|shards| shards.get(at)));
                        row
                    },
                );
                json!({ "id": id, "cores": Value::from_iter(cores), "busy_percent": Value::from_iter(busy) })
            });
            let bounds = TURN_BOUNDS.map(|bound| bound.as_micros());
            json!({ "nodes": Value::from_iter(nodes), "missing": missing, "turn_bounds_us": bounds })
                .to_string()
        })
        .await
    }
}

fn core(image: &Image, core: &CoreDetail) -> Value {
    let block = |ReplicaFigures { state, bytes_in, .. }: &ReplicaFigures| {
        json!({
            "topic": topic_name(image, state.partition),
            "partition": state.partition.index,
            "is_leader": state.is_leader,
            "bytes_in": bytes_in,
        })
    };
    let trace = |trace: &Trace| {
        json!({
            "topic": topic_name(image, trace.partition),
            "partition": trace.partition.index,
            "bytes": trace.bytes,
            "appended_us": trace.appended_us,
            "flushed_us": trace.flushed_us,
            "followers": trace.followers,
            "committed_us": trace.committed_us,
        })
    };
    let mut row = json!(core.figures);
    row["busiest"] = core.busiest.iter().map(block).collect();
    row["samples"] = core.samples.into();
    (row["median"], row["slowest"]) =
        core.traces.as_ref().map(|(median, slowest)| (trace(median), trace(slowest))).unwrap_or_default();
    row
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::query::CoreFigures;

    #[test]
    fn a_wide_cluster_describes_only_the_neighbours_of_one_core() {
        let core = |busy| CoreDetail {
            figures: CoreFigures { busy, ..CoreFigures::default() },
            busiest: Vec::new(),
            samples: 0,
            traces: None,
        };
        let mut nodes: CoresByNode = (1..=12).map(|id| (NodeId(id), vec![core(0.1); 64])).collect();
        nodes.get_mut(&NodeId(5)).unwrap()[20] = core(0.9);
        let group = |node, first: usize| (first..first + 8).map(|at| (NodeId(node), at)).collect();
        assert_eq!(DetailScope::Around(None).choose(&nodes), group(5, 16));
        assert_eq!(DetailScope::Around(Some((NodeId(2), 63))).choose(&nodes), group(2, 56));
        assert_eq!(
            [DetailScope::Slowest, DetailScope::All].map(|detail| detail.choose(&nodes).len()),
            [100, 768]
        );
    }
}
