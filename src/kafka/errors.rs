//! Kafka's error codes. All of the node's own errors are mapped to them here, and nowhere else.
//!
//! This module is pure. The error code determines how a client reacts. Most clients retry after the retriable codes
//! ([`ErrorCode::RequestTimedOut`], [`ErrorCode::NotLeaderOrFollower`], [`ErrorCode::KafkaStorageError`] …) and give up
//! after the others.

use highwater_shards::mail::PartitionError;

use highwater_metadata::groups::request::GroupError;
use highwater_metadata::request::{Refusal, Why};
use highwater_metadata::security::acl::ResourceType;
use highwater_metadata::transactions::TxnError;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal,)*) => {
        /// The error codes that this node uses, from the list "Error Codes" of Kafka's protocol guide.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        #[repr(i16)]
        pub enum ErrorCode {
            $(
                #[doc = concat!("Kafka's error code ", stringify!($code), ".")]
                $(#[$doc])*
                $name = $code,
            )*
        }

        impl ErrorCode {
            /// All error codes that this node uses, in ascending order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the code as it appears in responses.
            pub const fn wire(self) -> i16 {
                self as i16
            }

            /// Returns the variant's name, such as `NotLeaderOrFollower`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }
        }
    };
}

codes! {
    UnknownServerError = -1,
    #[default]
    None = 0,
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    ReplicaNotAvailable = 9,
    MessageTooLarge = 10,
    OffsetMetadataTooLarge = 12,
    CoordinatorLoadInProgress = 14,
    CoordinatorNotAvailable = 15,
    NotCoordinator = 16,
    InvalidTopic = 17,
    NotEnoughReplicas = 19,
    NotEnoughReplicasAfterAppend = 20,
    InvalidRequiredAcks = 21,
    IllegalGeneration = 22,
    InconsistentGroupProtocol = 23,
    InvalidGroupId = 24,
    UnknownMemberId = 25,
    InvalidSessionTimeout = 26,
    RebalanceInProgress = 27,
    InvalidCommitOffsetSize = 28,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    InvalidTimestamp = 32,
    UnsupportedSaslMechanism = 33,
    IllegalSaslState = 34,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    InvalidPartitions = 37,
    InvalidReplicationFactor = 38,
    InvalidReplicaAssignment = 39,
    InvalidConfig = 40,
    NotController = 41,
    InvalidRequest = 42,
    UnsupportedForMessageFormat = 43,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    InvalidProducerEpoch = 47,
    InvalidTxnState = 48,
    InvalidProducerIdMapping = 49,
    InvalidTransactionTimeout = 50,
    ConcurrentTransactions = 51,
    TransactionCoordinatorFenced = 52,
    TransactionalIdAuthorizationFailed = 53,
    SecurityDisabled = 54,
    OperationNotAttempted = 55,
    KafkaStorageError = 56,
    LogDirNotFound = 57,
    SaslAuthenticationFailed = 58,
    UnknownProducerId = 59,
    NonEmptyGroup = 68,
    GroupIdNotFound = 69,
    FetchSessionIdNotFound = 70,
    InvalidFetchSessionEpoch = 71,
    FencedLeaderEpoch = 74,
    UnknownLeaderEpoch = 75,
    UnsupportedCompressionType = 76,
    OffsetNotAvailable = 78,
    MemberIdRequired = 79,
    PreferredLeaderNotAvailable = 80,
    GroupMaxSizeReached = 81,
    FencedInstanceId = 82,
    EligibleLeadersNotAvailable = 83,
    ElectionNotNeeded = 84,
    NoReassignmentInProgress = 85,
    GroupSubscribedToTopic = 86,
    InvalidRecord = 87,
    UnstableOffsetCommit = 88,
    ThrottlingQuotaExceeded = 89,
    ProducerFenced = 90,
    ResourceNotFound = 91,
    DuplicateResource = 92,
    UnacceptableCredential = 93,
    InvalidUpdateVersion = 95,
    UnknownTopicId = 100,
    DuplicateBrokerRegistration = 101,
    BrokerIdNotRegistered = 102,
    TransactionalIdNotFound = 105,
    IneligibleReplica = 107,
    FencedMemberEpoch = 110,
    UnreleasedInstanceId = 111,
    UnsupportedAssignor = 112,
    StaleMemberEpoch = 113,
    MismatchedEndpointType = 114,
    UnsupportedEndpointType = 115,
    TransactionAbortable = 120,
    InvalidRecordState = 121,
    ShareSessionNotFound = 122,
    InvalidShareSessionEpoch = 123,
    InvalidRegularExpression = 128,
    ShareSessionLimitReached = 133,
}

impl From<PartitionError> for ErrorCode {
    fn from(error: PartitionError) -> Self {
        match error {
            PartitionError::NotOwned | PartitionError::NotLeader => Self::NotLeaderOrFollower,
            PartitionError::FencedLeaderEpoch => Self::FencedLeaderEpoch,
            PartitionError::UnknownLeaderEpoch => Self::UnknownLeaderEpoch,
            PartitionError::OffsetOutOfRange => Self::OffsetOutOfRange,
            PartitionError::OffsetNotAvailable => Self::OffsetNotAvailable,
            PartitionError::CorruptBatch => Self::CorruptMessage,
            PartitionError::InvalidBatch | PartitionError::KeyMissing => Self::InvalidRecord,
            PartitionError::UnsupportedFormat => Self::UnsupportedForMessageFormat,
            PartitionError::BatchTooLarge => Self::MessageTooLarge,
            PartitionError::InvalidTimestamp | PartitionError::TimestampTooOld => Self::InvalidTimestamp,
            PartitionError::OutOfOrderSequence => Self::OutOfOrderSequenceNumber,
            // After this code, clients abort and raise their epoch. The one above is fatal for librdkafka.
            PartitionError::SequenceBeforeMarker => Self::UnknownProducerId,
            PartitionError::InvalidProducerEpoch => Self::InvalidProducerEpoch,
            PartitionError::NotInTransaction => Self::InvalidTxnState,
            PartitionError::WrongProducerId => Self::InvalidProducerIdMapping,
            PartitionError::FencedCoordinator => Self::TransactionCoordinatorFenced,
            PartitionError::NotEnoughReplicas => Self::NotEnoughReplicas,
            // After this code, every client retries at the same leader, and knows that nothing was stored.
            PartitionError::BehindRefusal | PartitionError::FoundedByMistake => Self::NotEnoughReplicas,
            PartitionError::NotEnoughReplicasAfterAppend => Self::NotEnoughReplicasAfterAppend,
            // After this code, clients retry in the same order. An
            // overloaded shard may be able to accept the records by then.
            PartitionError::TimedOut | PartitionError::Overloaded => Self::RequestTimedOut,
            PartitionError::ReadOnly => Self::InvalidTopic,
            PartitionError::Denied => Self::TopicAuthorizationFailed,
            PartitionError::StorageFull | PartitionError::StorageFailed => Self::KafkaStorageError,
            // Consumers retry a storage error for ever, and report this one.
            PartitionError::Damaged { .. } => Self::CorruptMessage,
            _ => Self::UnknownServerError,
        }
    }
}

impl From<GroupError> for ErrorCode {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::NotCoordinator => Self::NotCoordinator,
            GroupError::GroupDenied => Self::GroupAuthorizationFailed,
            GroupError::TopicDenied => Self::TopicAuthorizationFailed,
            GroupError::Loading => Self::CoordinatorLoadInProgress,
            GroupError::NotAvailable => Self::CoordinatorNotAvailable,
            GroupError::InvalidGroup => Self::InvalidGroupId,
            GroupError::UnknownMember => Self::UnknownMemberId,
            GroupError::FencedInstance => Self::FencedInstanceId,
            GroupError::IllegalGeneration => Self::IllegalGeneration,
            GroupError::InconsistentProtocol => Self::InconsistentGroupProtocol,
            GroupError::InvalidSessionTimeout => Self::InvalidSessionTimeout,
            GroupError::Rebalancing => Self::RebalanceInProgress,
            GroupError::MemberIdRequired => Self::MemberIdRequired,
            GroupError::CommitTooLarge => Self::InvalidCommitOffsetSize,
            GroupError::GroupFull => Self::GroupMaxSizeReached,
            GroupError::UnknownGroup => Self::GroupIdNotFound,
            GroupError::NotEmpty => Self::NonEmptyGroup,
            GroupError::Subscribed => Self::GroupSubscribedToTopic,
            GroupError::FencedEpoch => Self::FencedMemberEpoch,
            GroupError::UnreleasedInstance => Self::UnreleasedInstanceId,
            GroupError::StaleEpoch => Self::StaleMemberEpoch,
            GroupError::InvalidPattern => Self::InvalidRegularExpression,
            GroupError::UnsupportedVersion => Self::UnsupportedVersion,
        }
    }
}

impl From<TxnError> for ErrorCode {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::NotCoordinator => Self::NotCoordinator,
            TxnError::Loading => Self::CoordinatorLoadInProgress,
            TxnError::NotAvailable => Self::CoordinatorNotAvailable,
            TxnError::Concurrent => Self::ConcurrentTransactions,
            TxnError::Fenced => Self::ProducerFenced,
            TxnError::WrongProducerId => Self::InvalidProducerIdMapping,
            TxnError::InvalidState => Self::InvalidTxnState,
            TxnError::InvalidRequest => Self::InvalidRequest,
            TxnError::NotFound => Self::TransactionalIdNotFound,
            TxnError::InvalidPattern => Self::InvalidRegularExpression,
            TxnError::NotLeader => Self::NotLeaderOrFollower,
            _ => Self::UnknownServerError,
        }
    }
}

impl From<Why> for ErrorCode {
    fn from(why: Why) -> Self {
        match why {
            Why::Denied(ResourceType::Topic) => Self::TopicAuthorizationFailed,
            Why::Denied(ResourceType::Group) => Self::GroupAuthorizationFailed,
            Why::Denied(ResourceType::TransactionalId) => Self::TransactionalIdAuthorizationFailed,
            Why::Denied(_) => Self::ClusterAuthorizationFailed,
            Why::UnsupportedMechanism => Self::UnsupportedSaslMechanism,
            Why::SecurityDisabled => Self::SecurityDisabled,
            Why::UnacceptableCredential => Self::UnacceptableCredential,
            Why::ResourceNotFound => Self::ResourceNotFound,
            Why::DuplicateResource => Self::DuplicateResource,
            Why::TopicExists => Self::TopicAlreadyExists,
            Why::UnknownTopic => Self::UnknownTopicOrPartition,
            Why::UnknownTopicId => Self::UnknownTopicId,
            Why::InvalidTopicName => Self::InvalidTopic,
            Why::InvalidPartitions => Self::InvalidPartitions,
            Why::InvalidReplicationFactor => Self::InvalidReplicationFactor,
            Why::InvalidAssignment => Self::InvalidReplicaAssignment,
            Why::InvalidConfig => Self::InvalidConfig,
            Why::InvalidRequest => Self::InvalidRequest,
            Why::LimitReached => Self::PolicyViolation,
            Why::TimedOut => Self::RequestTimedOut,
            Why::StorageFailed => Self::KafkaStorageError,
            Why::NoController => Self::NotController,
            Why::Conflict => Self::InvalidUpdateVersion,
            Why::IneligibleNode => Self::IneligibleReplica,
            Why::UnknownNode => Self::BrokerIdNotRegistered,
            Why::DuplicateNode => Self::DuplicateBrokerRegistration,
            Why::NodeInUse => Self::InvalidRequest,
            Why::FencedLeaderEpoch => Self::FencedLeaderEpoch,
            Why::NoReassignment => Self::NoReassignmentInProgress,
            Why::ElectionNotNeeded => Self::ElectionNotNeeded,
            Why::PreferredLeaderNotAvailable => Self::PreferredLeaderNotAvailable,
            Why::EligibleLeadersNotAvailable => Self::EligibleLeadersNotAvailable,
            _ => Self::UnknownServerError,
        }
    }
}

/// Maximum length of an error message, in bytes. The limit is needed because a message can quote client input.
const MESSAGE_BYTES_MAX: usize = 1000;

/// Returns the error code and the message that clients get for a refusal.
pub fn refused(refusal: Refusal) -> (ErrorCode, Option<String>) {
    let mut message = refusal.message;
    if message.len() > MESSAGE_BYTES_MAX {
        let cut = (0..=MESSAGE_BYTES_MAX).rev().find(|&at| message.is_char_boundary(at)).unwrap_or(0);
        message.truncate(cut);
    }
    (refusal.why.into(), Some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_those_of_kafkas_own_list() {
        for code in ErrorCode::ALL {
            let Some(theirs) = kafka_protocol::ResponseError::try_from_code(code.wire()) else {
                assert_eq!(*code, ErrorCode::None);
                continue;
            };
            assert_eq!(format!("{theirs:?}").replace("Exception", ""), code.name());
        }
        assert_eq!(ErrorCode::from(PartitionError::Overloaded).wire(), 7);
        assert_eq!(ErrorCode::from(PartitionError::NotOwned).wire(), 6);
    }

    #[test]
    fn long_words_are_cut_at_a_character() {
        let (code, message) = refused(Refusal::new(Why::InvalidConfig, "ü".repeat(501)));
        assert_eq!((code, message), (ErrorCode::InvalidConfig, Some("ü".repeat(500))));
    }
}
