//! The admin page's view of all cores: their busiest partitions and append latencies.

use highwater_shards::observation::{TURN_BOUNDS, Trace};
use serde_json::{Value, json};

use super::query::{CoreDetail, Query, ReplicaFigures};
use super::{Page, off_core, topic_name};
use crate::metadata::image::Image;

impl Page {
    pub async fn cores(&self) -> String {
        let image = self.local.image();
        let (answers, turns) =
            tokio::join!(self.ask_all(&image, Query::Cores), self.ask_all(&image, Query::Turns));
        off_core(move || {
            let ((nodes, missing), turns) =
                (answers.decode::<Vec<CoreDetail>>(), turns.decode::<Vec<Vec<u64>>>().0);
            let nodes = nodes.iter().map(|(id, cores)| {
                let cores = cores.iter().enumerate().map(|(shard, one)| {
                    let mut row = core(&image, one);
                    row["turns"] = json!(turns.get(id).and_then(|shards| shards.get(shard)));
                    row
                });
                json!({ "id": id, "cores": Value::from_iter(cores) })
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
