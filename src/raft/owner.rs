//! Connects the Raft driver to the component that holds the replicated state. That component is called the owner, and
//! is one of:
//! - the control loop, which holds the cluster metadata
//! - a [`Store`](super::Store), which holds an application's state machine
//!
//! The rest of the Raft driver treats entries and states as opaque.

use std::io;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use highwater_shards::ids::{NodeId, Revision};
use tokio::sync::{mpsc, oneshot};

use super::{Event, RaftError};
use highwater_control::{Input, ProposalId};
use highwater_metadata::command::Entry;
use highwater_metadata::envelope::{self, EnvelopeError, Schema};
use highwater_metadata::image::Image;
use highwater_metadata::snapshot;
use highwater_store::error::StoreErrorCause;

/// The reason reported when this node proposed a change and then caught up from a snapshot that already includes it.
/// The change was applied, but this node never saw the log entry and so does not know the result.
#[cfg_attr(not(internals), doc(hidden))]
pub const REPLACED_BY_SNAPSHOT: &str =
    "the change was applied, but its outcome is unknown: a snapshot replaced its log entry";

const PROGRAM: Schema = Schema { name: "state of a Raft store", kind: 21, schema: 1 };

/// The replicated state, as stored in a snapshot.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum SnapshotState {
    Metadata(Box<Image>),
    Program(Bytes),
}

impl SnapshotState {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Metadata(image) => snapshot::encode(image),
            Self::Program(bytes) => envelope::seal(PROGRAM, bytes),
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        match snapshot::decode(bytes) {
            Err(EnvelopeError::Kind { .. }) => envelope::open(PROGRAM, bytes).map(Self::Program),
            image => image.map(|image| Self::Metadata(Box::new(image))),
        }
    }

    /// Checks that the cluster metadata is at `revision`. Does nothing if this state is not cluster metadata.
    pub fn check(&self, revision: Revision) -> Result<(), String> {
        match self {
            Self::Metadata(image) if image.revision != revision => {
                Err(format!("its image has revision {}, but its log has {revision}", image.revision))
            }
            _ => Ok(()),
        }
    }

    pub fn into_image(self) -> Result<Box<Image>, String> {
        match self {
            Self::Metadata(image) => Ok(image),
            Self::Program(_) => Err("the snapshot belongs to a Raft store, not to a node".into()),
        }
    }
}

/// A replicated state that is rebuilt from the snapshot and the log. Errors describe why the stored data is unusable.
pub(super) trait RecoverableState {
    fn restore(&mut self, revision: Revision, state: SnapshotState) -> Result<(), String>;
    fn replay(&mut self, revision: Revision, entry: &[u8]) -> Result<(), StoreErrorCause>;
}

impl RecoverableState for Image {
    fn restore(&mut self, _: Revision, state: SnapshotState) -> Result<(), String> {
        *self = *state.into_image()?;
        Ok(())
    }

    fn replay(&mut self, revision: Revision, entry: &[u8]) -> Result<(), StoreErrorCause> {
        self.apply(revision, &Entry::decode(entry)?);
        Ok(())
    }
}

/// An event that the Raft group sends to the owner of the replicated state. Events are delivered in order.
pub(super) enum OwnerEvent {
    /// An entry was committed. `proposal` is set if this node proposed it.
    Committed {
        revision: Revision,
        proposal: Option<ProposalId>,
        entry: Bytes,
    },
    ProposalFailed {
        proposal: ProposalId,
        reason: String,
    },
    /// This node's proposal was applied, but a snapshot has replaced its entry.
    ProposalReplaced(ProposalId),
    /// A snapshot from the leader replaces the state.
    Installed {
        revision: Revision,
        state: SnapshotState,
    },
    Leadership {
        term: u64,
        leader: Option<NodeId>,
    },
    Failed(RaftError),
}

pub(super) enum ToStore {
    Report(OwnerEvent),
    /// Requests the store's serialized state. The reply reflects all entries delivered before this request.
    RequestState(oneshot::Sender<Bytes>),
}

#[derive(Clone)]
pub(super) enum StateOwner {
    Control(mpsc::Sender<Event>),
    Store(mpsc::Sender<ToStore>),
}

impl StateOwner {
    /// Sends an event, such as a committed entry, to the task that owns the replicated state. Waits while that task's
    /// queue is full.
    ///
    /// # Errors
    /// Fails if that task has stopped. Also fails if a metadata entry cannot be decoded for delivery, because skipping
    /// the entry would let replicas diverge.
    pub async fn tell(&self, report: OwnerEvent) -> io::Result<()> {
        match self {
            Self::Control(events) => events.send(event_of(report)?).await.map_err(ended),
            Self::Store(store) => store.send(ToStore::Report(report)).await.map_err(ended),
        }
    }

    /// Requests a copy of the replicated state, and returns a future for the reply. `revision` must be that of the last
    /// entry sent with `tell`.
    pub async fn request_state(
        &self,
        revision: Revision,
    ) -> LocalBoxFuture<'static, io::Result<SnapshotState>> {
        // If the owner has ended, `reply` is dropped and the future fails.
        match self {
            Self::Control(events) => {
                let (reply, image) = oneshot::channel();
                let _ = events.send(Event::WantImage { revision, reply }).await;
                image.map(|image| image.map(SnapshotState::Metadata).map_err(ended)).boxed_local()
            }
            Self::Store(store) => {
                let (reply, bytes) = oneshot::channel();
                let _ = store.send(ToStore::RequestState(reply)).await;
                bytes.map(|bytes| bytes.map(SnapshotState::Program).map_err(ended)).boxed_local()
            }
        }
    }
}

fn ended<E>(_: E) -> io::Error {
    io::Error::other("the owner of the replicated state has ended")
}

fn event_of(report: OwnerEvent) -> io::Result<Event> {
    Ok(Event::Input(match report {
        OwnerEvent::Committed { revision, proposal, entry } => {
            Input::Committed { revision, proposal, entry: Entry::decode(&entry).map_err(io::Error::other)? }
        }
        OwnerEvent::ProposalFailed { proposal, reason } => Input::ProposalFailed { proposal, reason },
        OwnerEvent::ProposalReplaced(proposal) => {
            Input::ProposalFailed { proposal, reason: REPLACED_BY_SNAPSHOT.into() }
        }
        OwnerEvent::Installed { state, .. } => Input::Image(state.into_image().map_err(io::Error::other)?),
        OwnerEvent::Leadership { term, leader } => Input::Leadership { term, leader },
        OwnerEvent::Failed(error) => return Ok(Event::Failed(error)),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_read_is_not_skipped() {
        let (revision, entry) = (Revision(1), Bytes::from_static(b"something newer"));
        assert!(Image::default().replay(revision, &entry).is_err());
        assert!(event_of(OwnerEvent::Committed { revision, proposal: None, entry }).is_err());
    }
}
