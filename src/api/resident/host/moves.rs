//! Passes a partition from the resident of one shard to that of another.
//!
//! The replica has moved already. The old resident still handles the calls that it has, sees its appends committed,
//! saves and ends. Only then does the new one begin, from that save. So a partition never has two residents, and calls
//! keep their order. The node moves nothing else meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use highwater_shards::front::Cx;
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::time::Instant;

use super::{Host, MOVE, Resident};
use crate::metadata::image::Image;

/// How long a resident that keeps appending may hold on to a partition that has moved.
const LEAVE_MAX: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_micros(200);

#[derive(Debug, Default)]
pub(super) struct Moves {
    shard: ShardId,
    /// The number of moves on this node, and of those whose old resident has ended. All shards share the second.
    seen: u64,
    ended: Arc<AtomicU64>,
    current: Option<(PartitionId, Side)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Side {
    /// Holds the time at which the resident ends at the latest, once it has had all its calls.
    Leaving(Option<Instant>),
    Arriving,
}

impl Moves {
    pub fn of_shard(&self, shard: ShardId) -> Self {
        Self { shard, ended: Arc::clone(&self.ended), ..Self::default() }
    }

    pub fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId) {
        self.seen += 1;
        let side = (self.shard == from).then_some(Side::Leaving(None));
        self.current = side.or((self.shard == to).then_some(Side::Arriving)).map(|side| (partition, side));
    }

    pub fn is_under_way(&self) -> bool {
        self.current.is_some()
    }

    /// Whether the partition's calls are for this shard's resident now.
    pub fn is_here(&self, view: &Image, partition: PartitionId) -> bool {
        match self.current {
            Some((moving, side)) if moving == partition => side != Side::Arriving,
            _ => view.local_shard(partition) == Some(self.shard),
        }
    }

    pub fn may_begin(&self, partition: PartitionId) -> bool {
        self.current.is_none_or(|(moving, _)| moving != partition)
    }
}

impl<R: Resident> Host<R> {
    #[inline]
    pub(super) fn go_on_moving(&mut self, cx: &mut Cx<'_, Self>) {
        match self.moves.current {
            None => {}
            Some((partition, Side::Leaving(due))) => self.leave(cx, partition, due),
            Some(_) if self.moves.ended.load(Ordering::Acquire) < self.moves.seen => {
                cx.set_timer(MOVE, cx.now + LOOK_AGAIN);
            }
            Some(_) => {
                self.moves.current = None;
                self.on_new_view(cx);
                self.review_retention(cx);
            }
        }
    }

    fn leave(&mut self, cx: &mut Cx<'_, Self>, partition: PartitionId, due: Option<Instant>) {
        if self.held.contains_key(&partition) {
            return;
        }
        let is_appending = |host: &Self| host.tenant.appends.values().any(|&of| of == partition);
        if let Some(&token) = self.tokens.get(&partition) {
            let (followed, due) = (&self.followed[&token], due.unwrap_or(cx.now + LEAVE_MAX));
            let lags = followed.has_caught_up().is_ok() && followed.next < followed.appended;
            if (lags || is_appending(self)) && cx.now < due {
                self.moves.current = Some((partition, Side::Leaving(Some(due))));
                return cx.set_timer(MOVE, due);
            }
            self.end(cx, token);
        }
        // The next resident must find these records in the log.
        if !is_appending(self) {
            self.moves.current = None;
            self.moves.ended.store(self.moves.seen, Ordering::Release);
        }
    }
}
