//! The appends that wait at a leader, first for the log and then for the high watermark. This module does no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_shards::ids::NodeId;
use tokio::sync::oneshot;

use crate::log::Entry;
use crate::replica_state::{Fault, NO_LEADER, StandaloneReplicaState};

/// Waiting appends share one `Log::append` until it has this size.
const BATCH_BYTES: usize = 4 << 20;

type OffsetReply = oneshot::Sender<Result<u64>>;

#[derive(Default)]
pub(crate) struct Appends {
    queued: VecDeque<(Vec<Bytes>, OffsetReply)>,
    writing: Vec<(Range<u64>, OffsetReply)>,
    written: VecDeque<(Range<u64>, OffsetReply)>,
    /// Whether a task hands the queued appends to the log.
    pub has_writer: bool,
}

impl Appends {
    pub fn push(&mut self, payloads: Vec<Bytes>, reply: OffsetReply) {
        self.queued.push_back((payloads, reply));
    }

    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns the entries for the next `Log::append`, at the offset `end`.
    pub fn begin_write(&mut self, epoch: u32, end: u64) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some((payloads, reply)) = self.queued.pop_front()
        {
            let first = end + entries.len() as u64;
            self.writing.push((first..first + payloads.len() as u64, reply));
            bytes += payloads.iter().map(Bytes::len).sum::<usize>();
            entries.extend(payloads.into_iter().map(|payload| Entry { epoch, payload }));
        }
        entries
    }

    pub fn end_write(&mut self, outcome: Result<()>) {
        match outcome {
            Ok(()) => self.written.extend(self.writing.drain(..)),
            Err(error) => fail(self.writing.drain(..), &error.unknown()),
        }
    }

    /// Answers the appends whose fate is decided. It must see every state: under another leader, the high watermark may
    /// cover other entries at their offsets.
    pub fn answer(&mut self, id: u64, state: &StandaloneReplicaState) {
        let is_committed = |(offsets, _): &(Range<u64>, _)| offsets.end <= state.progress.high_watermark;
        while state.leads()
            && self.written.front().is_some_and(is_committed)
            && let Some((offsets, reply)) = self.written.pop_front()
        {
            let _ = reply.send(Ok(offsets.start));
        }
        let any_waits = self.has_queued() || !self.writing.is_empty() || !self.written.is_empty();
        if any_waits && let Some(error) = obstacle(id, state) {
            fail(self.queued.drain(..), &error);
            fail(self.writing.drain(..).chain(self.written.drain(..)), &error.unknown());
        }
    }
}

fn fail<T>(appends: impl Iterator<Item = (T, OffsetReply)>, error: &Error) {
    // A caller may have given up.
    appends.for_each(|(_, reply)| drop(reply.send(Err(error.clone()))));
}

pub(crate) fn led_elsewhere(id: u64, leader: Option<NodeId>) -> Error {
    let why = match leader {
        Some(leader) => format!("node {leader} leads partition {id} now"),
        None => format!("partition {id} has no leader now: try again"),
    };
    Error::new(ErrorKind::NotAvailable, why).led_by(leader)
}

/// Returns why a replica can commit no append.
fn obstacle(id: u64, state: &StandaloneReplicaState) -> Option<Error> {
    let leader = state.progress.assignment.leader;
    if !state.is_leader() {
        return Some(led_elsewhere(id, Some(leader).filter(|leader| *leader != NO_LEADER)));
    }
    let (kind, why) = if state.is_closed {
        (ErrorKind::NotAvailable, format!("node {leader} has closed its replica of partition {id}"))
    } else if state.progress.fault == Some(Fault::Hangs) {
        (ErrorKind::NotAvailable, format!("the log of partition {id} hangs on node {leader}"))
    } else if state.lacks_replicas() {
        (ErrorKind::NotEnoughReplicas, format!("too few replicas of partition {id} are in sync"))
    } else {
        return None;
    };
    Some(Error::new(kind, why))
}
