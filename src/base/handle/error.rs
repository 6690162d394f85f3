//! The errors that the engine's public API returns.

use highwater_shards::ids::NodeId;
use highwater_shards::mail::PartitionError;

use crate::error::{ExitStatus, Failure};
use highwater_metadata::request::{Refusal, Why};

/// The result type of engine and Raft store handles.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    message: String,
    leader: Option<NodeId>,
    reason: Option<Reason>,
}

/// The kinds of errors that a program may want to tell apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// There is no such topic or partition.
    Unknown,
    /// The topic already exists.
    Exists,
    /// The request is not valid for the engine or the topic.
    Invalid,
    /// The partition has no leader, or the leader is unreachable.
    NotAvailable,
    /// Too few replicas are in sync.
    NotEnoughReplicas,
    /// The disk is full.
    StorageFull,
    /// Stored data could not be read or written. If no replica has it, the message names the offsets.
    Damaged,
    /// No response arrived in time.
    TimedOut,
    /// The engine has stopped, or the `Remote` is closed.
    Stopped,
    /// A queue is full, so the operation was not begun.
    Overloaded,
    /// The host lacks something that the engine needs: a port, a core, memory or a permission.
    Environment,
    /// The login is refused, or the ACLs do not allow the operation.
    Denied,
    /// A partition of a service has ended the caller's session, and with it the knowledge of which calls it has applied.
    Evicted,
    /// A partition of a service stands still until an operator acts. The message says how.
    ServiceStopped,
    /// The connection of a session is closed.
    Disconnected,
    /// An error of your program; see [`Error::other`].
    Other,
    /// An election has lost records that this reader has got. It goes on where the new leader's log differs.
    Truncated,
}

/// Tells apart errors of one [`ErrorKind`] that a program has to handle in different ways.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Reason {
    /// Another writer has opened the transactional id. Drop the writer and its group, so that the other gets the partitions.
    Fenced,
    /// A commit is refused, because the group reads its records again. Go on with `Group::next`.
    ReadAgain,
    /// A commit is refused, because the member no longer has the partition. Go on with `Group::next`.
    PartitionLost,
    /// The record is larger than the topic's `max.message.bytes`. Other records can still be written.
    RecordTooLarge,
    /// The topic refuses the record's timestamp, or needs a key. Other records can still be written.
    RecordRefused,
    /// The transaction has no room for the record. Commit it, and add the record to the next one.
    TransactionFull,
    /// The topic is a mirror's copy, and takes no writes until it is promoted.
    ReadOnly,
    /// The handle's topic was deleted. Open a new handle once there is such a topic again.
    TopicDeleted,
    /// The consumer's position was past the end of the log. It goes on at the end.
    PastEnd,
    /// The call would have blocked one of the engine's own threads. Await the operation there.
    WouldBlock,
    /// The node has ended because of a panic, which may be the program's own. The stored data is not at fault.
    Panicked,
    /// A stop could not finish all work that had been accepted. The message says which.
    Unfinished,
}

/// Whether a failed write may have reached the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// None of the records is in the log.
    NotWritten,
    /// The records may have been written despite the error.
    Unknown,
}

impl Error {
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, outcome: Outcome::NotWritten, message: message.into(), leader: None, reason: None }
    }

    /// Wraps an error of your program. Call it in `impl From<YourError> for highwater::Error`, and `?` ends a
    /// session with your error.
    pub fn other(error: impl std::fmt::Display) -> Self {
        Self::new(ErrorKind::Other, error.to_string())
    }

    #[doc(hidden)]
    pub fn unknown(self) -> Self {
        Self { outcome: Outcome::Unknown, ..self }
    }

    #[doc(hidden)]
    pub fn not_written(self) -> Self {
        Self { outcome: Outcome::NotWritten, ..self }
    }

    #[doc(hidden)]
    pub fn because(self, reason: Reason) -> Self {
        Self { reason: Some(reason), ..self }
    }

    #[doc(hidden)]
    pub fn reworded(self, message: impl Into<String>) -> Self {
        Self { message: message.into(), ..self }
    }

    /// Names the partition in the message.
    #[doc(hidden)]
    pub fn about(self, topic: &str, partition: u32) -> Self {
        Self { message: format!("{topic}/{partition}: {}", self.message), ..self }
    }

    #[doc(hidden)]
    pub fn stopped() -> Self {
        let words = match crate::fork::is_child() {
            false => "the engine has stopped, or the `Remote` is closed",
            true => {
                "the engine has stopped, the `Remote` is closed, or this process has inherited it by a fork: a forked \
                 child needs a `Remote` of its own"
            }
        };
        Self::new(ErrorKind::Stopped, words)
    }

    #[doc(hidden)]
    pub fn no_topic(topic: &str) -> Self {
        Self::new(ErrorKind::Unknown, format!("there is no topic `{topic}`: create it first"))
    }

    #[doc(hidden)]
    pub fn no_service(name: &str) -> Self {
        Self::new(
            ErrorKind::Unknown,
            format!("there is no service `{name}`: nodes add it with `Config::service`"),
        )
    }

    #[doc(hidden)]
    pub fn denied(topic: &str) -> Self {
        Self::new(
            ErrorKind::Denied,
            format!("no ACL allows this user that on `{topic}`; `highwater acl list` shows them"),
        )
    }

    #[doc(hidden)]
    pub fn led_by(self, leader: Option<NodeId>) -> Self {
        Self { leader, ..self }
    }

    /// Returns the node to ask instead, if the operation has failed because this node does not lead.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    #[doc(hidden)]
    pub fn deleted(topic: &str) -> Self {
        Self::new(ErrorKind::Unknown, format!("topic `{topic}` was deleted after this handle was opened"))
            .because(Reason::TopicDeleted)
    }

    #[doc(hidden)]
    pub fn refused(refusal: Refusal) -> Self {
        let kind = match refusal.why {
            Why::TopicExists => ErrorKind::Exists,
            Why::UnknownTopic | Why::UnknownTopicId => ErrorKind::Unknown,
            Why::TimedOut => ErrorKind::TimedOut,
            Why::StorageFailed => ErrorKind::StorageFull,
            Why::NoController => ErrorKind::NotAvailable,
            _ => ErrorKind::Invalid,
        };
        Self::new(kind, refusal.message)
    }

    /// Returns what kind of error this is.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the reason, if the kind alone does not say what the program has to do.
    pub fn reason(&self) -> Option<Reason> {
        self.reason
    }

    /// Whether the same operation may succeed later.
    pub fn is_retriable(&self) -> bool {
        use ErrorKind::{NotAvailable, NotEnoughReplicas, Overloaded, StorageFull, TimedOut};
        matches!(self.kind, NotAvailable | NotEnoughReplicas | Overloaded | StorageFull | TimedOut)
            && !matches!(self.reason, Some(Reason::ReadAgain | Reason::PartitionLost | Reason::TopicDeleted))
    }

    /// Returns whether the records of a failed write may be in the log.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }
}

/// Turns an outcome into an item of a stream that ends with the engine.
pub fn until_stopped<T>(outcome: Result<T>) -> Option<Result<T>> {
    Some(outcome).filter(|outcome| !matches!(outcome, Err(error) if error.kind == ErrorKind::Stopped))
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let kind = match failure.status {
            ExitStatus::Ok | ExitStatus::Refused | ExitStatus::Usage => ErrorKind::Invalid,
            ExitStatus::Environment => ErrorKind::Environment,
            ExitStatus::Unreachable => ErrorKind::NotAvailable,
            ExitStatus::Storage | ExitStatus::Damaged => ErrorKind::Damaged,
        };
        Self::new(kind, failure.message)
    }
}

impl From<PartitionError> for Error {
    fn from(error: PartitionError) -> Self {
        use PartitionError as E;
        let kind = match error {
            E::NotOwned
            | E::NotLeader
            | E::FencedLeaderEpoch
            | E::UnknownLeaderEpoch
            | E::FoundedByMistake
            | E::OffsetNotAvailable => ErrorKind::NotAvailable,
            E::NotEnoughReplicas | E::NotEnoughReplicasAfterAppend => ErrorKind::NotEnoughReplicas,
            E::TimedOut => ErrorKind::TimedOut,
            E::Denied => ErrorKind::Denied,
            E::Overloaded => ErrorKind::Overloaded,
            E::StorageFull => ErrorKind::StorageFull,
            E::StorageFailed | E::Damaged { .. } => ErrorKind::Damaged,
            _ => ErrorKind::Invalid,
        };
        // A deposed leader answers `NotLeader` also for records that its successor has.
        let written =
            matches!(error, E::NotLeader | E::NotEnoughReplicasAfterAppend | E::TimedOut | E::StorageFull);
        let reason = match error {
            E::BatchTooLarge => Some(Reason::RecordTooLarge),
            E::KeyMissing | E::InvalidTimestamp | E::TimestampTooOld => Some(Reason::RecordRefused),
            E::InvalidProducerEpoch => Some(Reason::Fenced),
            E::ReadOnly => Some(Reason::ReadOnly),
            _ => None,
        };
        let new = Self { reason, ..Self::new(kind, error.to_string()) };
        if written { new.unknown() } else { new }
    }
}
