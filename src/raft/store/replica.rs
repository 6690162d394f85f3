//! Holds the state machine of a Raft `Store`. The state machine runs on the thread of the local Raft member. It is held
//! as a trait object, so that the Raft driver is not monomorphized for each state machine type.

use std::any::Any;

use bytes::Bytes;
use highwater_shards::ids::Revision;
use highwater_store::error::StoreErrorCause;

use super::StateMachine;
use crate::owner::{RecoverableState, SnapshotState};
use highwater_base::handle::Result;
use highwater_metadata::envelope::{self, Schema};

/// The format of a Raft log entry: a list of encoded commands. The list is empty if the entry serves only as a barrier
/// for linearizable reads.
pub(super) const COMMANDS: Schema = Schema { name: "commands of a Raft store", kind: 22, schema: 1 };
/// Maximum size of an encoded state in bytes.
const STATE_BYTES_MAX: usize = 1 << 31;

/// The callback that receives an operation's result. The value is type-erased, so the callback must downcast it.
pub(super) type ResultCallback = Box<dyn FnOnce(Result<&mut dyn Any>) + Send>;

pub(super) trait ErasedMachine: Any + Send {
    /// Decodes and applies a command, and passes the answer to `done`. The answer is passed as a type-erased
    /// `&mut Option<Answer>`, so that `done` can take ownership of it.
    fn apply_encoded(&mut self, command: &[u8], done: Option<ResultCallback>) -> postcard::Result<()>;
    fn save(&self) -> postcard::Result<Vec<u8>>;
    fn load(&mut self, saved: &[u8]) -> postcard::Result<()>;
}

impl<M: StateMachine> ErasedMachine for M {
    fn apply_encoded(&mut self, command: &[u8], done: Option<ResultCallback>) -> postcard::Result<()> {
        let answer = self.apply(postcard::from_bytes(command)?);
        if let Some(done) = done {
            done(Ok(&mut Some(answer)));
        }
        Ok(())
    }

    fn save(&self) -> postcard::Result<Vec<u8>> {
        // A snapshot replaces the log, so one that cannot be decoded would lose the state.
        postcard::to_stdvec(self).and_then(|saved| postcard::from_bytes::<M>(&saved).map(|_| saved))
    }

    fn load(&mut self, saved: &[u8]) -> postcard::Result<()> {
        postcard::from_bytes(saved).map(|state| *self = state)
    }
}

pub(super) struct VersionedMachine {
    pub machine: Box<dyn ErasedMachine>,
    /// The revision of the state. Applying a command or restoring a snapshot sets it.
    pub version: u64,
}

impl VersionedMachine {
    /// Applies a log entry, which is a batch of commands, to the state machine. The callbacks in `waiting` receive the
    /// commands' answers, in order. That list is empty if another member proposed the entry.
    pub fn apply(
        &mut self,
        revision: Revision,
        entry: &[u8],
        waiting: Vec<ResultCallback>,
    ) -> Result<(), String> {
        let commands: Vec<Bytes> = envelope::open(COMMANDS, entry).map_err(|error| error.to_string())?;
        let mut waiting = waiting.into_iter();
        for command in commands {
            self.machine
                .apply_encoded(&command, waiting.next())
                .map_err(|error| foreign("a command", &error))?;
            self.version = revision.0;
        }
        Ok(())
    }

    pub fn save(&self) -> Result<Bytes, String> {
        match self.machine.save() {
            Ok(bytes) if bytes.len() <= STATE_BYTES_MAX => Ok(bytes.into()),
            Ok(_) => Err("the state is larger than the 2 GiB that a snapshot holds".into()),
            Err(error) => Err(format!("postcard cannot encode and decode the state: {error}")),
        }
    }
}

impl RecoverableState for VersionedMachine {
    fn restore(&mut self, revision: Revision, state: SnapshotState) -> Result<(), String> {
        let SnapshotState::Program(saved) = state else {
            return Err("the snapshot belongs to a node, not to a Raft store".into());
        };
        self.version = revision.0;
        self.machine.load(&saved).map_err(|error| foreign("the snapshot", &error))
    }

    fn replay(&mut self, revision: Revision, entry: &[u8]) -> Result<(), StoreErrorCause> {
        self.apply(revision, entry, Vec::new()).map_err(StoreErrorCause::Damaged)
    }
}

fn foreign(what: &str, error: &postcard::Error) -> String {
    format!("this program's state machine cannot decode {what} ({error}): run the version that wrote it")
}
