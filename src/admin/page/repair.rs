//! Asks all nodes what they know of damage, and passes an operator's commands to check or give up records on to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::ids::NodeId;
use serde::de::DeserializeOwned;

use super::query::{PageQuery, RepairCommand, SCHEMA};
use super::{AdminPage, NodeAnswers, off_core};
use crate::damage::{DamageSurvey, NoReportReason};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::net::CallError;
use crate::net::body::open;
use crate::set_aside::SetAsideInventory;

impl AdminPage {
    /// Sends each node its command, if it has one, and returns what all nodes know afterwards.
    pub async fn survey(
        &self,
        image: Arc<Image>,
        mut commands: BTreeMap<NodeId, RepairCommand>,
    ) -> DamageSurvey {
        let running = image.nodes.values().filter(|node| !node.fenced);
        let queries = running.map(|node| (node.id, PageQuery::Repair(commands.remove(&node.id)))).collect();
        let (answers, set_aside) = tokio::join!(self.ask(queries), self.set_aside(&image, false));
        off_core(move || answers.survey(&image, set_aside)).await
    }
}

impl NodeAnswers {
    /// Decodes the answers to [`PageQuery::Damage`] or [`PageQuery::Repair`].
    pub(super) fn survey(&self, image: &Image, set_aside: SetAsideInventory) -> DamageSurvey {
        DamageSurvey { set_aside: Some(set_aside), ..DamageSurvey::of(image, self.reports(image)) }
    }

    /// Decodes answers of the form `Result<T, NoReportReason>`. A node that was not asked is down.
    pub(super) fn reports<T: DeserializeOwned>(
        &self,
        image: &Image,
    ) -> BTreeMap<NodeId, Result<T, NoReportReason>> {
        let mut reports: BTreeMap<_, _> =
            image.nodes.keys().map(|node| (*node, Err(NoReportReason::Down))).collect_tree();
        for (node, answer) in &self.0 {
            let report = match answer {
                Ok(bytes) => open(SCHEMA, bytes).unwrap_or(Err(NoReportReason::TooOld)),
                Err(CallError::Refused(_)) => Err(NoReportReason::TooOld),
                Err(_) => Err(NoReportReason::NoAnswer),
            };
            reports.insert(*node, report);
        }
        reports
    }
}
