//! Invariant checkers for the Raft group, one file per invariant. The checkers observe:
//! - the messages between the nodes
//! - the events that Raft delivers to each node's application, such as committed entries
//! - the content of each node's disk at startup

pub mod bootstrap;
pub mod entries;
pub mod history;
pub mod leaders;
pub mod votes;

use highwater::raft::wire::{self, AppendEntriesRequest, VoteRequest};
use highwater::raft::{APPEND, SNAPSHOT_CHUNK, VOTE};

use super::net::{CallInTransit, ReplyInTransit};
use crate::checkers::CheckResult;

/// All checkers of the Raft group.
#[derive(Debug, Default)]
pub struct RaftCheckers {
    pub leaders: leaders::ElectionSafetyChecker,
    pub votes: votes::VoteChecker,
    pub entries: entries::LogMatchingChecker,
    pub founding: bootstrap::BootstrapChecker,
    pub history: history::RaftHistoryChecker,
}

impl RaftCheckers {
    /// Checks a call that arrives at a node.
    pub fn on_call(&mut self, call: &CallInTransit) -> CheckResult {
        match call.kind {
            APPEND => {
                let Ok(rpc) = wire::decode::<AppendEntriesRequest<_>>(call.kind, &call.body) else {
                    return Ok(());
                };
                self.leaders.acts(&rpc.vote)?;
                self.on_entries(rpc.prev_log_id, &rpc.entries)
            }
            SNAPSHOT_CHUNK => match wire::decode::<wire::Chunk>(call.kind, &call.body) {
                Ok(chunk) => self.leaders.acts(&chunk.vote),
                Err(_) => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Checks consecutive entries of a log. `before` is the id of the entry before them, if it is known.
    pub fn on_entries(
        &mut self,
        mut before: Option<highwater::raft::types::LogId>,
        entries: &[highwater::raft::types::LogEntry],
    ) -> CheckResult {
        for entry in entries {
            self.founding.on_entry(entry)?;
            self.entries.on_entry(before, entry)?;
            before = Some(entry.log_id);
        }
        Ok(())
    }

    /// Checks an answer that arrives at its caller.
    pub fn on_reply(&mut self, reply: &ReplyInTransit) -> CheckResult {
        let (VOTE, Ok(bytes)) = (reply.call.kind, &reply.answer) else { return Ok(()) };
        let asked = wire::decode::<VoteRequest<_>>(VOTE, &reply.call.body);
        let answer = wire::decode_answer::<VoteRequest<_>>(VOTE, bytes);
        match (asked, answer) {
            (Ok(asked), Ok(answer)) if answer.vote_granted => self.votes.granted(reply.call.to, &asked.vote),
            _ => Ok(()),
        }
    }
}
