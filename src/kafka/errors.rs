//! The one mapping from our errors to Kafka's codes. Each API has a closed set of codes: Java clients throw on any
//! other, which usually ends the application.

use quorate_types::ErrorCode as E;
use quorate_types::{ErrorCode, RequestError};

/// No error.
pub(crate) const NONE: i16 = 0;
/// A message may quote the request, and older versions cannot encode strings of more than 32,767 bytes.
const MAX_MESSAGE_CHARS: usize = 8_000;

/// APIs that clients judge differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorsOf {
    /// With the version of the request.
    Produce(i16),
    /// With the version of the request.
    Fetch(i16),
    /// With the version of the request.
    ListOffsets(i16),
    OffsetForLeaderEpoch,
    DeleteRecords,
    Metadata,
    OffsetCommit,
    /// JoinGroup, SyncGroup, Heartbeat and LeaveGroup.
    Group,
    /// InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn and EndTxn. Older versions have no `PRODUCER_FENCED`.
    Transaction {
        knows_fenced: bool,
    },
    /// With the version of the request.
    TxnOffsetCommit(i16),
    /// DeleteGroups and OffsetDelete.
    GroupAdmin,
    /// Everything that changes or describes topics, settings and the cluster.
    Admin,
}

const PRODUCE: &[E] = &[
    E::ClusterAuthorizationFailed,
    E::TopicAuthorizationFailed,
    E::NotLeaderOrFollower,
    E::FencedLeaderEpoch,
    E::UnknownLeaderEpoch,
    E::UnknownTopicOrPartition,
    E::UnknownTopicId,
    E::RequestTimedOut,
    E::NotEnoughReplicas,
    E::KafkaStorageError,
    E::CorruptMessage,
    E::InvalidRecord,
    E::InvalidTimestamp,
    E::MessageTooLarge,
    E::UnsupportedCompressionType,
    E::UnsupportedVersion,
    E::InvalidRequiredAcks,
    E::OutOfOrderSequenceNumber,
    E::InvalidProducerEpoch,
    E::TransactionalIdAuthorizationFailed,
    E::InvalidProducerIdMapping,
    E::InvalidTxnState,
];
const FETCH: &[E] = &[
    E::TopicAuthorizationFailed,
    E::NotLeaderOrFollower,
    E::FencedLeaderEpoch,
    E::UnknownLeaderEpoch,
    E::UnknownTopicOrPartition,
    E::UnknownTopicId,
    E::OffsetOutOfRange,
    E::OffsetNotAvailable,
    E::KafkaStorageError,
    E::CorruptMessage,
];
const OFFSETS: &[E] = &[
    E::InvalidRequest,
    E::TopicAuthorizationFailed,
    E::NotLeaderOrFollower,
    E::LeaderNotAvailable,
    E::FencedLeaderEpoch,
    E::UnknownLeaderEpoch,
    E::UnknownTopicOrPartition,
    E::OffsetNotAvailable,
    E::KafkaStorageError,
    E::RequestTimedOut,
    E::UnsupportedVersion,
];
const DELETE_RECORDS: &[E] = &[
    E::TopicAuthorizationFailed,
    E::NotLeaderOrFollower,
    E::UnknownTopicOrPartition,
    E::OffsetOutOfRange,
    E::PolicyViolation,
    E::KafkaStorageError,
    E::RequestTimedOut,
    E::UnsupportedVersion,
];
const OFFSET_COMMIT: &[E] = &[
    E::GroupAuthorizationFailed,
    E::TopicAuthorizationFailed,
    E::NotCoordinator,
    E::CoordinatorNotAvailable,
    E::RequestTimedOut,
    E::UnknownTopicOrPartition,
    E::OffsetMetadataTooLarge,
    E::InvalidCommitOffsetSize,
    E::InvalidRequest,
    E::InvalidGroupId,
    E::PolicyViolation,
    E::UnknownMemberId,
    E::IllegalGeneration,
    E::StaleMemberEpoch,
    E::FencedInstanceId,
];

const GROUP: &[E] = &[
    E::GroupAuthorizationFailed,
    E::NotCoordinator,
    E::CoordinatorNotAvailable,
    E::InvalidGroupId,
    E::GroupMaxSizeReached,
    E::PolicyViolation,
    E::MessageTooLarge,
    E::UnknownMemberId,
    E::IllegalGeneration,
    E::RebalanceInProgress,
    E::MemberIdRequired,
    E::FencedInstanceId,
    E::InconsistentGroupProtocol,
    E::InvalidSessionTimeout,
];

/// The code to tell the client. One that the API does not have becomes `UNKNOWN_SERVER_ERROR`.
pub(crate) fn code(api: ErrorsOf, code: ErrorCode) -> ErrorCode {
    let translated = match api {
        ErrorsOf::Produce(_) | ErrorsOf::Fetch(_) => at_leader(api, code),
        ErrorsOf::ListOffsets(version) => match code {
            E::OffsetNotAvailable if version <= 4 => E::LeaderNotAvailable,
            _ => at_leader(api, code),
        },
        ErrorsOf::OffsetForLeaderEpoch => at_leader(api, code),
        // The topic is compacted.
        ErrorsOf::DeleteRecords if code == E::InvalidRequest => E::PolicyViolation,
        ErrorsOf::DeleteRecords => at_leader(api, code),
        ErrorsOf::Metadata => match code {
            E::UnknownTopicOrPartition
            | E::UnknownTopicId
            | E::InvalidTopic
            | E::LeaderNotAvailable
            | E::ListenerNotFound
            | E::TopicAuthorizationFailed => code,
            // The topic cannot be created before more brokers have joined. Clients give up after the more exact code.
            E::InvalidReplicationFactor => E::UnknownTopicOrPartition,
            // The topic may be there in a moment.
            _ => E::LeaderNotAvailable,
        },
        ErrorsOf::OffsetCommit => match code {
            E::PartitionNotOwned => E::StaleMemberEpoch,
            // Tools that reset offsets expect this one.
            E::NonEmptyGroup => E::UnknownMemberId,
            E::FencedMemberEpoch => E::IllegalGeneration,
            E::GroupMaxSizeReached => E::InvalidCommitOffsetSize,
            _ => of_coordinator(code),
        },
        // Clients take this one only from a commit.
        ErrorsOf::Group if code == E::RequestTimedOut => E::CoordinatorNotAvailable,
        ErrorsOf::Group => of_coordinator(code),
        ErrorsOf::Transaction { knows_fenced } => of_transaction(code, knows_fenced),
        ErrorsOf::TxnOffsetCommit(version) => match code {
            E::PartitionNotOwned
            | E::StaleMemberEpoch
            | E::FencedMemberEpoch
            | E::GroupIdNotFound => E::IllegalGeneration,
            // Clients do not expect this code here. kafkajs, which uses the first versions, retries only one other.
            E::ConcurrentTransactions if version < 2 => E::UnknownTopicOrPartition,
            E::ConcurrentTransactions => E::CoordinatorLoadInProgress,
            _ => of_transaction(code, false),
        },
        // Kafka's coordinator answers a timeout like this, and its admin client retries only then.
        ErrorsOf::GroupAdmin => match code {
            E::RequestTimedOut | E::ThrottlingQuotaExceeded | E::LeaderNotAvailable => {
                E::CoordinatorNotAvailable
            }
            _ => code,
        },
        ErrorsOf::Admin => match code {
            E::ThrottlingQuotaExceeded | E::LeaderNotAvailable => E::RequestTimedOut,
            _ => code,
        },
    };
    if codes_of(api).is_none_or(|codes| codes.contains(&translated)) {
        translated
    } else {
        E::UnknownServerError
    }
}

/// The codes that clients know in responses to the API; `None` if they take any.
fn codes_of(api: ErrorsOf) -> Option<&'static [ErrorCode]> {
    match api {
        ErrorsOf::Produce(_) => Some(PRODUCE),
        ErrorsOf::Fetch(_) => Some(FETCH),
        ErrorsOf::ListOffsets(_) | ErrorsOf::OffsetForLeaderEpoch => Some(OFFSETS),
        ErrorsOf::DeleteRecords => Some(DELETE_RECORDS),
        ErrorsOf::OffsetCommit => Some(OFFSET_COMMIT),
        ErrorsOf::Group => Some(GROUP),
        // `code` names those of Metadata. The tools of Apache Kafka show every code with its message.
        ErrorsOf::Metadata | ErrorsOf::GroupAdmin | ErrorsOf::Admin => None,
        // Clients end the transaction after any code that they do not retry.
        ErrorsOf::Transaction { .. } | ErrorsOf::TxnOffsetCommit(_) => None,
    }
}

/// Codes of APIs that a partition's leader answers.
fn at_leader(api: ErrorsOf, code: ErrorCode) -> ErrorCode {
    let translated = match code {
        // Other codes of a missing leader are final for some clients.
        E::BrokerNotAvailable | E::LeaderNotAvailable | E::ReplicaNotAvailable => {
            E::NotLeaderOrFollower
        }
        // The login has ended during the request. The next one closes the connection.
        E::SaslAuthenticationFailed => E::NotLeaderOrFollower,
        E::ThrottlingQuotaExceeded => E::RequestTimedOut,
        E::DataLoss => E::OffsetOutOfRange,
        E::ProducerFenced => E::InvalidProducerEpoch,
        E::CoordinatorNotAvailable => E::NotEnoughReplicas,
        E::InconsistentTopicId => E::UnknownTopicId,
        // No topic can have such a name.
        E::InvalidTopic => E::UnknownTopicOrPartition,
        // Kafka sends neither. Clients take the first for success, and some stop permanently after the second.
        E::DuplicateSequenceNumber | E::UnknownProducerId => E::OutOfOrderSequenceNumber,
        // Older clients do not know it.
        E::KafkaStorageError if matches!(api, ErrorsOf::Produce(..=3) | ErrorsOf::Fetch(..=5)) => {
            E::NotLeaderOrFollower
        }
        _ => code,
    };
    // A temporary error must not become `UNKNOWN_SERVER_ERROR`, which most clients do not retry.
    if translated.is_retriable() && codes_of(api).is_some_and(|codes| !codes.contains(&translated))
    {
        return E::NotLeaderOrFollower;
    }
    translated
}

fn of_coordinator(code: ErrorCode) -> ErrorCode {
    match code {
        E::ThrottlingQuotaExceeded
        | E::LeaderNotAvailable
        | E::StaleGroupEpoch
        | E::SaslAuthenticationFailed => E::CoordinatorNotAvailable,
        E::GroupIdNotFound => E::UnknownMemberId,
        E::UnknownTopicId | E::InconsistentTopicId | E::InvalidTopic => E::UnknownTopicOrPartition,
        _ => code,
    }
}

fn of_transaction(code: ErrorCode, knows_fenced: bool) -> ErrorCode {
    match of_coordinator(code) {
        // All clients try again after this one. After others, some look for a coordinator although they need none.
        E::RequestTimedOut | E::CoordinatorNotAvailable => E::CoordinatorLoadInProgress,
        E::ProducerFenced if !knows_fenced => E::InvalidProducerEpoch,
        other => other,
    }
}

/// The number and the message of an error.
pub(crate) fn told(api: ErrorsOf, error: RequestError) -> (i16, String) {
    let mut message = error.message;
    if let Some((end, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS) {
        message.truncate(end);
    }
    (code(api, error.code).number(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a client learns from an error, as far as it decides between "try again" and "give up".
    #[test]
    fn retriable_errors_stay_retriable() {
        let apis = [
            ErrorsOf::Produce(3),
            ErrorsOf::Produce(13),
            ErrorsOf::Fetch(4),
            ErrorsOf::Fetch(18),
            ErrorsOf::ListOffsets(1),
            ErrorsOf::ListOffsets(10),
            ErrorsOf::OffsetForLeaderEpoch,
            ErrorsOf::DeleteRecords,
        ];
        for api in apis {
            for error in E::ALL.iter().copied().filter(|error| error.is_retriable()) {
                let told = code(api, error);
                assert!(told.is_retriable(), "{api:?}: {error} became {told}");
            }
        }
        let of_coordinators = [
            E::NotCoordinator,
            E::CoordinatorNotAvailable,
            E::ThrottlingQuotaExceeded,
            E::RequestTimedOut,
            E::LeaderNotAvailable,
        ];
        for error in of_coordinators {
            for api in [ErrorsOf::OffsetCommit, ErrorsOf::Group] {
                let told = code(api, error);
                assert!(told.is_retriable(), "{api:?}: {error} became {told}");
            }
        }
    }

    #[test]
    fn a_deletion_of_a_group_that_times_out_is_retried_at_the_coordinator() {
        let translated = code(ErrorsOf::GroupAdmin, E::RequestTimedOut);
        assert_eq!(translated, E::CoordinatorNotAvailable);
    }

    #[test]
    fn codes_that_decide_what_clients_do_next_are_those_of_kafka() {
        let cases = [
            // Java looks for the leader only after this code.
            (
                ErrorsOf::DeleteRecords,
                E::LeaderNotAvailable,
                E::NotLeaderOrFollower,
            ),
            (
                ErrorsOf::Metadata,
                E::InvalidReplicationFactor,
                E::UnknownTopicOrPartition,
            ),
            (
                ErrorsOf::Produce(9),
                E::InvalidTopic,
                E::UnknownTopicOrPartition,
            ),
            (
                ErrorsOf::Produce(12),
                E::UnknownProducerId,
                E::OutOfOrderSequenceNumber,
            ),
        ];
        for (api, error, expected) in cases {
            assert_eq!(code(api, error), expected, "{api:?}: {error}");
        }
    }

    #[test]
    fn a_message_that_quotes_a_long_name_fits_every_version() {
        let error = RequestError::new(E::InvalidRequest, "🦀".repeat(32_767));
        let (_, message) = told(ErrorsOf::Admin, error);
        assert!(i16::try_from(message.len()).is_ok());
    }

    /// Java clients throw on these, which ends most applications.
    #[test]
    fn no_client_gets_a_code_that_its_api_does_not_have() {
        for error in ErrorCode::ALL {
            let fetched = code(ErrorsOf::Fetch(18), *error);
            let unexpected = [E::LeaderNotAvailable, E::RequestTimedOut, E::InvalidTopic];
            assert!(!unexpected.contains(&fetched), "Fetch: {error}");
            let never = [E::ThrottlingQuotaExceeded, E::BrokerNotAvailable];
            for api in [
                ErrorsOf::Produce(13),
                ErrorsOf::Fetch(18),
                ErrorsOf::OffsetCommit,
                ErrorsOf::Group,
            ] {
                assert!(!never.contains(&code(api, *error)), "{api:?}: {error}");
            }
        }
    }
}
