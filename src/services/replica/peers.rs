//! The background work for which a leader asks other replicas how they are: choosing a version, and passing the lead on.

use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::Instant;

use super::{
    BackgroundWork, Output, ServiceContext, ServiceOpTarget, ServicePhase, ServiceReplica, WorkAttempt,
};
use crate::wire::{ServiceEntry, ServiceReplicaStatus, ServiceRequest, ServiceResponse, ServiceStage};

/// A leader that cannot answer for this long looks for a standby that can.
const UNREADY_TIMEOUT: Duration = Duration::from_millis(100);
const ASK_EVERY: Duration = Duration::from_millis(250);
/// How long an empty partition waits for silent nodes before it takes the lowest version that it has heard of.
const FIRST_VERSION_WAIT: Duration = Duration::from_secs(5);

fn describe(node: NodeId, index: u32) -> (ServiceOpTarget, Op) {
    (ServiceOpTarget::Node(node, index), Op::Call(ServiceRequest::Describe.encode(&[])))
}

pub(super) fn status_in(answer: &Answer) -> Option<Box<ServiceReplicaStatus>> {
    let Answer::Called(Ok(response)) = answer else { return None };
    if let (ServiceResponse::Status(status), _) = ServiceResponse::decode(response) {
        Some(status)
    } else {
        None
    }
}

impl<C> ServiceReplica<C> {
    /// Logs the first entry, which sets the first version, or goes on to this program's version.
    pub(super) fn choose_version(&mut self, cx: ServiceContext<'_>) {
        let (version, own) = (self.status.version, self.program.version);
        if version >= own
            || !self.is_free(&BackgroundWork::Upgrade)
            || (version > 0 && !self.program.upgrades_itself)
        {
            return;
        }
        if version == 0 {
            let since = *self.empty_since.get_or_insert(cx.now);
            if self.first_version == 1 || cx.now.since(since) > FIRST_VERSION_WAIT {
                return self.end_with(cx, BackgroundWork::Upgrade, ServiceEntry::Barrier);
            }
        }
        let steps = Vec::from_iter(self.role.hosts.iter().map(|(node, index)| describe(*node, *index)));
        let entry = if version == 0 { ServiceEntry::Barrier } else { ServiceEntry::Version(own) };
        self.begin(cx, BackgroundWork::Upgrade, steps, Some(entry));
    }

    /// Takes in another node's status. Fails if the partition has to stay at its version.
    pub(super) fn check_version(
        &mut self,
        node: NodeId,
        status: Option<&ServiceReplicaStatus>,
    ) -> Result<(), String> {
        let status = status.ok_or_else(|| format!("node {node} does not say which program it has"))?;
        if self.status.version == 0 {
            self.first_version = self.first_version.min(status.program_version.max(1));
            return Ok(());
        }
        if status.program_version < self.program.version {
            return Err(format!("node {node} still has an older program"));
        }
        // A program that cannot build the state will have to be taken back.
        if !matches!(status.stage, ServiceStage::Running | ServiceStage::Saving) {
            return Err(format!("node {node} has not built its state with the new program"));
        }
        Ok(())
    }

    /// Looks for a standby that is ready, while this leader is not. Returns when to call this again.
    pub(super) fn seek_successor(&mut self, cx: ServiceContext<'_>) -> Option<Instant> {
        let is_ready = self.is_current && self.state().is_some();
        if is_ready || !self.role.leads || self.role.successors.is_empty() {
            self.unready_since = None;
            return None;
        }
        let due = *self.unready_since.get_or_insert(cx.now) + UNREADY_TIMEOUT;
        if due > cx.now {
            return Some(due);
        }
        if self.is_free(&BackgroundWork::HandOver) {
            let steps =
                Vec::from_iter(self.role.successors.iter().map(|node| describe(*node, self.turn.index)));
            self.begin(cx, BackgroundWork::HandOver, steps, None);
        }
        None
    }

    pub(super) fn on_standby(
        &mut self,
        cx: ServiceContext<'_>,
        node: NodeId,
        status: Option<&ServiceReplicaStatus>,
        is_last: bool,
    ) {
        // A standby that is not ahead may yet stop where this replica has.
        let least = self.status.applied + u64::from(!matches!(self.phase, ServicePhase::Saving(_)));
        let is_ready = status.is_some_and(|of| of.stage == ServiceStage::Running && of.applied >= least);
        if is_ready && self.unready_since.is_some() {
            tracing::info!("{self}: passing the lead to node {node}, whose state is ready");
            let ticket = self.new_ticket();
            self.outputs.push_back(Output::HandOver(ticket, node));
        }
        if is_ready || is_last {
            self.attempts.insert(BackgroundWork::HandOver, WorkAttempt::new(cx.now + ASK_EVERY, Vec::new()));
        }
    }
}
