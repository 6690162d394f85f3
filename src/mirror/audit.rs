//! Compares the copies that are in doubt with their source, in the background.

use std::rc::Rc;

use crate::compare::{Comparison, Cursor};
use crate::follower::{Follower, Stage};
use crate::offsets::Place;
use crate::reader::Fetches;
use crate::throttle::Throttle;
use crate::{Node, Result, World};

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
        follower.note_audit(None).await?;
        if outcome.is_err() || doubt.is_none() {
            return outcome.map(drop);
        }
    }
}
