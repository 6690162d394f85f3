//! Gathers the status of the mirrors from all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_mirror::leftovers::Leftover;
use highwater_mirror::status::{self, MirrorStatus, NodeReports};
use highwater_shards::ids::NodeId;

use super::query::PageQuery;
use super::{AdminPage, off_core};
use crate::metadata::image::Image;

impl AdminPage {
    pub async fn mirror_reports(&self, image: &Image) -> BTreeMap<NodeId, NodeReports> {
        self.ask_all(image, PageQuery::Mirrors).await.decode().0
    }

    pub async fn mirrors(&self) -> Vec<MirrorStatus> {
        let image = self.local.image();
        if image.mirrors.specs.is_empty() {
            return Vec::new();
        }
        let (mut reports, leftovers) =
            tokio::join!(self.mirror_reports(&image), self.ask_all(&image, PageQuery::MirrorLeftovers));
        for (node, all) in leftovers.decode::<Vec<(Arc<str>, Vec<Leftover>)>>().0 {
            for (mirror, leftovers) in all {
                let mut own = reports.get_mut(&node).into_iter().flatten().flatten();
                if let Some(report) = own.find(|report| report.mirror == mirror) {
                    report.leftovers = leftovers;
                }
            }
        }
        off_core(move || image.mirrors.specs.iter().map(|spec| status::of(spec, &image, &reports)).collect())
            .await
    }
}
