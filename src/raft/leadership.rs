//! Tells the owner of the state who leads. This code runs on the control core.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use super::contact::Contacts;
use super::owner::{OwnerEvent, StateOwner};
use super::serve::LeaderContact;
use super::types::{self, node_id};
use super::{RaftError, RaftGroup};

/// Reports leader changes and the shutdown of Raft to the control loop. Also stops the heartbeat timer
/// while the leader is the only member, so that an idle node does no work.
///
/// openraft keeps reporting a dead leader until a new one is elected. That can take a long time if pre-votes keep
/// failing. This task therefore has its own timeout, `silence`. A follower reports "no leader" once it has not heard
/// from the leader for that long. The leader does the same once it has not heard from a majority for that long.
pub(super) async fn watch(
    group: RaftGroup,
    owner: StateOwner,
    heard: Rc<Cell<LeaderContact>>,
    contacts: Rc<Contacts>,
    silence: Duration,
) {
    let mut metrics = group.server_metrics();
    let mut last_reported = None;
    loop {
        let (term, named, me, alone, needs_others) = {
            let now = metrics.borrow_and_update();
            let leads = now.current_leader == Some(now.id);
            let alone = leads && now.membership_config.nodes().count() == 1;
            let needs_others = leads && now.membership_config.membership().voter_ids().count() > 1;
            (
                now.vote.leader_id.term,
                leader_in(&now.vote.into(), now.current_leader),
                now.id,
                alone,
                needs_others,
            )
        };
        // The metrics change with each heartbeat, and setting the switch wakes openraft.
        if group.runtime_config().is_tick_enabled() == alone {
            group.runtime_config().tick(!alone);
        }
        let follows = named.is_some_and(|named| named != me);
        let unheard = if needs_others {
            // `None` means that this node was just elected, so it has heard a majority.
            contacts.quorum_age(&group.metrics().borrow_watched()).unwrap_or_default()
        } else {
            heard.get().at.elapsed()
        };
        let silence = silence + contacts.slack();
        let is_silent = (follows || needs_others) && unheard >= silence;
        let leader = named.filter(|_| !is_silent).and_then(node_id);
        if last_reported != Some((term, leader)) {
            last_reported = Some((term, leader));
            match leader {
                Some(leader) => {
                    highwater_base::info!(term, "node {leader} leads the log of topics and settings")
                }
                None if needs_others => highwater_base::warn!(
                    term,
                    "this node is the metadata leader, but no majority of the voters answers"
                ),
                None if is_silent => highwater_base::warn!(term, "no heartbeats from the metadata leader"),
                None => highwater_base::debug!(term, "no leader of the metadata is known"),
            }
            if owner.tell(OwnerEvent::Leadership { term, leader }).await.is_err() {
                return;
            }
        }
        let look_again = async {
            match is_silent {
                _ if !follows && !needs_others => std::future::pending().await,
                true => tokio::time::sleep(silence / 4).await,
                false => tokio::time::sleep(silence - unheard).await,
            }
        };
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() {
                break;
            },
            () = look_again => {}
        }
    }
    let metrics = group.metrics();
    let ended = metrics.borrow_watched().running_state.clone();
    let reason = ended.err().map_or_else(|| "it has stopped".into(), |error| error.to_string());
    // If the control loop has ended, no node is left to stop.
    let _ = owner.tell(OwnerEvent::Failed(RaftError::Fatal(reason))).await;
}

/// Returns the leader that openraft reports (`named`), but only if the stored `vote` is a committed vote for that node.
/// The check is needed because openraft reports a new leader before storing the new term's vote.
pub(super) fn leader_in(vote: &types::Vote, named: Option<u64>) -> Option<u64> {
    named.filter(|named| vote.committed && vote.leader_id.voted_for == *named)
}
