//! Metrics of nodes whose files or programs differ from what the cluster uses.

use highwater_metadata::collect::Collect as _;

use super::{Exposition, MetricKind};
use crate::metadata::image::Image;
use crate::runtime::mismatches::{MismatchKind, mismatches};

pub(super) fn render(out: &mut Exposition, image: &Image) {
    let all = mismatches(image);
    let name = "highwater_setting_differs";
    out.family(name, MetricKind::Gauge, "1 for each key whose value in a node's file is not the cluster's.");
    for (key, nodes) in all.iter().filter_map(|it| Some((it.key.as_ref()?, &it.nodes))) {
        nodes.iter().for_each(|node| out.sample(name, &[("node", node), ("key", key)], 1));
    }
    let name = "highwater_node_cannot_serve";
    out.family(name, MetricKind::Gauge, "1 for each node that lacks what some of its replicas need.");
    let unserved = all.iter().filter(|it| it.kind <= MismatchKind::HoldsUnserved);
    for node in unserved.flat_map(|it| &it.nodes).collect_distinct() {
        out.sample(name, &[("node", node)], 1);
    }
}
