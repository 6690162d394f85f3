//! Keeps a cluster that was founded by mistake from taking records, until an operator says that it is to stay.
//!
//! This code runs on the control core. [`RosterNotice`] decides, and a file keeps the verdict across restarts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;

use super::{ClusterDriver, ClusterEffect, ClusterPhase, OnChanged, TaskSlots};
use crate::control::addresses::roster_notice::{CALL_ROSTER, RosterNotice};
use crate::control::membership::change::MembershipChangeError;
use crate::data_dir::replace_file;
use crate::metadata::image::Image;
use crate::net::{Class, Incoming, Network as _};

/// Lifts the refusal on another member.
pub(super) const CALL_KEEP: u16 = 0x0207;
const KEEP_TIME_MAX: Duration = Duration::from_secs(5);
const NOTICES_MAX: usize = 8;
/// It has the other cluster's id, or [`KEPT`].
const FILE_NAME: &str = "founded-by-mistake";
const KEPT: &str = "kept";

pub(super) struct MistakeState {
    file: PathBuf,
    verdict: Option<String>,
    is_stored: bool,
    notices: TaskSlots,
}

impl MistakeState {
    pub fn read(data_dir: &Path) -> Self {
        let file = data_dir.join(FILE_NAME);
        Self {
            verdict: std::fs::read_to_string(&file).ok(),
            is_stored: true,
            file,
            notices: TaskSlots::default(),
        }
    }

    /// Returns the cluster that this node belongs in, while it refuses records.
    pub fn other(&self) -> Option<&str> {
        self.verdict.as_deref().filter(|verdict| *verdict != KEPT)
    }

    /// A node stores this at most twice in its life, so the control core waits for the disk.
    fn set(&mut self, verdict: &str) -> Result<(), String> {
        let stored = replace_file(&self.file, verdict);
        (self.verdict, self.is_stored) = (Some(verdict.into()), stored.is_ok());
        stored.map_err(|error| format!("cannot write {}: {error}", self.file.display()))
    }
}

impl ClusterDriver {
    /// Has a controller list its nodes to a node of another cluster that has the id of one.
    pub(super) fn send_roster(&self, node: NodeId, image: &Image) {
        let (Some(peers), ClusterPhase::Running(running)) = (self.peers.clone(), &self.state) else { return };
        let leads = running.addresses.is_member() && running.members.controller() == Some(self.member.node);
        if !leads || node == self.member.node {
            return;
        }
        let notice = RosterNotice::new(running.cluster, &running.members.log_state(), image);
        if let Some(at) =
            notice.members.iter().find(|member| member.node == node).map(|member| member.at.clone())
            && let Some(slot) = self.mistake.notices.take(NOTICES_MAX)
        {
            spawn_local(async move {
                // The next meeting repeats it.
                peers.visit(&at, None, CALL_ROSTER, notice.encode().into()).await;
                drop(slot);
            });
        }
    }

    pub(super) fn on_roster(&mut self, call: Incoming) -> Option<ClusterEffect> {
        let ClusterPhase::Running(running) = &self.state else { return None };
        let notice = RosterNotice::decode(&call.body).ok()?;
        call.answer(Bytes::new());
        if let Some(verdict) = self.mistake.verdict.clone() {
            // The disk may have been full. The first failure was reported.
            if !self.mistake.is_stored {
                _ = self.mistake.set(&verdict);
            }
            return None;
        }
        if notice.cluster == running.cluster || !notice.shows_mistake_of(&running.members.log_state()) {
            return None;
        }
        let unwritten = self.mistake.set(&notice.cluster.to_string()).err();
        self.why_mistaken().into_iter().chain(unwritten).for_each(|why| highwater_base::error!("{why}"));
        Some(ClusterEffect::FoundedByMistake(true))
    }

    pub fn why_mistaken(&self) -> Option<String> {
        Some(format!(
            "there are two clusters, and this one was founded by mistake, so it takes no records: another cluster, {}, \
             lists all its nodes with other disks. Copy this one's records out, stop its nodes, move their data \
             directories away, run `highwater cluster replace` for each on the other cluster, and start them again. If \
             this cluster is to stay, run `highwater cluster keep`",
            self.mistake.other()?
        ))
    }

    /// Lifts the refusal on all members.
    pub(crate) fn keep_cluster(&mut self, reply: OnChanged) -> Option<ClusterEffect> {
        let (ClusterPhase::Running(running), Some(_)) = (&self.state, &self.mistake.verdict) else {
            reply(Err(MembershipChangeError::refused("this node does not take its cluster for a mistake")));
            return None;
        };
        let mut others = running.raft.status().members;
        others.remove(&self.member.node);
        let (own, peers) = (self.mistake.set(KEPT), self.peers.clone());
        spawn_local(async move {
            let tell = async |node: NodeId| {
                let called =
                    peers.as_ref()?.call(node, Class::Urgent, CALL_KEEP, Bytes::new(), KEEP_TIME_MAX);
                Some(format!("node {node} may still refuse records: {}", called.await.err()?))
            };
            let failures = join_all(others.into_keys().map(tell)).await;
            reply(match own.err().into_iter().chain(failures.into_iter().flatten()).next() {
                Some(why) => Err(MembershipChangeError::not_now(why)),
                None => Ok("this cluster takes records again".into()),
            });
        });
        Some(ClusterEffect::FoundedByMistake(false))
    }

    pub(super) fn on_keep(&mut self, call: Incoming) -> ClusterEffect {
        match self.mistake.set(KEPT) {
            Ok(()) => call.answer(Bytes::new()),
            Err(why) => call.refuse(&why),
        }
        ClusterEffect::FoundedByMistake(false)
    }
}
