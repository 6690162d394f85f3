//! The admin page's view of all cores: their busiest partitions and append latencies.

use highwater_shards::observation::Trace;
use serde_json::{Value, json};

use super::query::{CoreDetail, Query, ReplicaFigures};
use super::{Page, off_core, topic_name};
use crate::metadata::image::Image;

impl Page {
    pub async fn cores(&self) -> String {
        let image = self.local.image();
        let answers = self.ask_all(&image, Query::Cores).await;
        off_core(move || {
            let (nodes, missing) = answers.decode::<Vec<CoreDetail>>();
            let nodes = nodes.iter().map(|(id, cores)| {
                json!({ "id": id, "cores": Value::from_iter(cores.iter().map(|one| core(&image, one))) })
            });
            json!({ "nodes": Value::from_iter(nodes), "missing": missing }).to_string()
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
