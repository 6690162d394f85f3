//! Keeps a copy equal where the source has compacted records before they were fetched.
//!
//! A copy that has got every offset has every tombstone and marker. Any other one may lack some, at times that no setting
//! tells. So its leader notes a *doubt* before it appends what follows, and compares the two sides once it has caught up.

use std::rc::Rc;

use bytes::Bytes;
use futures_util::lock::Mutex;
use highwater_metadata::mirrors::{Audit, CopyNote};
use highwater_shards::ids::{LeaderEpoch, Offset};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::transaction::Outcome;
use highwater_shards::transaction::marker::TxnMarker;

use crate::batches::{Batch, before_gap};
use crate::compare::{Comparison, Cursor};
use crate::follower::{Follower, Stage};
use crate::offsets::Place;
use crate::reader::Fetches;
use crate::throttle::Throttle;
use crate::{Node, Result, Trouble, World};

/// A leader's [`Audit`], which is ahead of the metadata.
#[derive(Default)]
pub struct AuditState {
    pub current: Audit,
    /// Whether the metadata has the last doubt and gap.
    pub is_noted: bool,
    /// Counts the doubts. Each makes a comparison void that has begun before it.
    doubts: u64,
    /// A comparison has to reach this offset.
    doubt_end: Option<Offset>,
    /// Whether the copy has caught up since the last doubt.
    pub is_level: bool,
    /// Held while a note is on its way. It says whether one that has failed may still arrive.
    noting: Rc<Mutex<bool>>,
}

impl AuditState {
    pub fn new(current: Audit, is_noted: bool) -> Self {
        Self { current, is_noted, ..Self::default() }
    }

    /// The source has removed records before `end` that the copy never had.
    pub fn on_thinned(&mut self, end: Offset) {
        self.is_noted &= self.current.doubt.replace(Offset::ZERO) == Some(Offset::ZERO);
        (self.doubts, self.doubt_end, self.is_level) = (self.doubts + 1, Some(end), false);
    }
}

/// Stores the follower's audit, and a leader epoch of the source.
pub async fn note<W: World>(follower: &Follower<W>, source_epoch: Option<LeaderEpoch>) -> Result<()> {
    let noting = Rc::clone(&follower.state.borrow().audit.noting);
    let mut is_unsettled = noting.lock().await;
    if *is_unsettled {
        // The late note would undo those that follow it. A new leader epoch refuses it.
        follower.note(CopyNote::Floor(Offset::ZERO)).await?;
        return Err("the partition begins a new leader epoch".into());
    }
    let audit = follower.state.borrow().audit.current;
    let outcome = follower.note(CopyNote::Progress { source_epoch, audit: audit.into() }).await;
    *is_unsettled = outcome.is_err();
    let state = &mut follower.state.borrow_mut().audit;
    state.is_noted = outcome.is_ok() && state.current == audit;
    outcome
}

/// Compares a copy that is in doubt, if it is ready for that. A difference makes the topic fail.
pub async fn compare<W: World>(
    node: &Node<W>,
    throttle: &Throttle,
    follower: &Rc<Follower<W>>,
) -> Result<()> {
    let (theirs, compared, doubts, doubt_end) = {
        let mut state = follower.state.borrow_mut();
        let is_ready = state.stage == Stage::Fetching && state.audit.is_level;
        let Some((theirs, compared)) =
            state.place.clone().zip(state.audit.current.doubt).filter(|_| is_ready)
        else {
            return Ok(());
        };
        let next = state.next;
        (theirs, compared, state.audit.doubts, *state.audit.doubt_end.get_or_insert(next))
    };
    let ours =
        Place { leader: crate::Peer::Node(node.settings.node), epoch: follower.epoch, ..theirs.clone() };
    let comparison =
        Comparison { fetches: Fetches { node, throttle }, sides: [ours, theirs], is_by_key: true };
    let end = match comparison.stable_end().await? {
        Ok(end) if end < doubt_end => return Ok(()),
        Ok(end) => end,
        Err(difference) => return follower.fail(difference).await,
    };
    let cursor = Cursor { compared: compared.into(), ..Default::default() };
    loop {
        let outcome = comparison.round(&cursor, end).await;
        if let Some(difference) = outcome.iter().flatten().next() {
            return follower
                .fail(format!("the source has compacted what the copy had yet to fetch, and {difference}"))
                .await;
        }
        let doubt = Some(cursor.compared.get()).filter(|compared| *compared < end || outcome.is_err());
        {
            let audit = &mut follower.state.borrow_mut().audit;
            if audit.doubts != doubts || audit.current.doubt == doubt {
                return outcome.map(drop);
            }
            audit.current.doubt = doubt;
        }
        note(follower, None).await?;
        if outcome.is_err() || doubt.is_none() {
            return outcome.map(drop);
        }
    }
}

/// What [`lost_transactions`] finds.
pub struct OpenTransactions {
    pub count: usize,
    /// An abort marker for each one that the source has no record of any more.
    pub aborts: Vec<Bytes>,
}

/// Looks at the transactions that are open in a copy, which has committed all that it has fetched before `batches`.
///
/// A source removes a marker only after all records of its transaction. While one is left, the marker will still come.
/// Otherwise it may be in a gap of `batches`, and the producer's next commit would commit these records too. They were
/// aborted or have been replaced, so aborting them is right either way.
pub(crate) async fn lost_transactions<W: World>(
    node: &Node<W>,
    follower: &Follower<W>,
    place: &Place,
    batches: &[Batch],
) -> Result<OpenTransactions, Trouble> {
    let Answer::Producers(producers) = node.world.run(follower.id, Op::DescribeProducers).await else {
        unreachable!("it was asked for")
    };
    let (source_start, next) = {
        let state = follower.state.borrow();
        (state.source_start, state.next)
    };
    let (fetches, mut open) =
        (Fetches { node, throttle: &Throttle::default() }, OpenTransactions { count: 0, aborts: Vec::new() });
    for active in producers.map_err(|error| follower.refusal(error))? {
        let Some(first) = active.open_since else { continue };
        open.count += 1;
        let is_own = |batch: &Batch| {
            batch.base >= first
                && batch.header.records > 0
                && batch.header.transactional().is_some_and(|of| of.id == active.producer.id)
        };
        let (mut is_left, mut at) = (before_gap(batches, next).iter().any(is_own), first.max(source_start));
        while !is_left && at < next {
            let earlier = fetches.batches(place, at).await?;
            is_left = earlier.iter().any(|batch| batch.base < next && is_own(batch));
            at = earlier.last().map_or(next, |last| last.end);
        }
        if !is_left {
            let marker = TxnMarker {
                outcome: Outcome::Abort,
                coordinator_epoch: active.coordinator_epoch.unwrap_or_default(),
            };
            open.aborts.push(marker.batch(active.producer, batches[0].header.max_timestamp_ms));
        }
    }
    Ok(open)
}
