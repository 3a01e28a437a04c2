//! Maps Quorate's errors to Kafka's error codes.
//!
//! Clients expect a fixed set of codes from each API. The Java client throws an exception on any other code, which
//! usually terminates the application.

use std::cell::Cell;

use quorate_types::ErrorCode as E;
use quorate_types::{ErrorCode, RequestError};

/// No error.
pub(crate) const NONE: i16 = 0;
/// Maximum length of an error message. A message may quote the request, and older versions cannot encode strings of
/// more than 32,767 bytes.
const MAX_MESSAGE_CHARS: usize = 8_000;

tokio::task_local! {
    /// Whether [`code`] or [`reported`] has been called for the request that is being handled.
    static HAS_ERRORS: Cell<bool>;
}

/// Runs the handler of a request, and also returns whether it has put an error into the response. A response has no common
/// field for that, because each API reports errors in its own places.
pub(crate) async fn observe<F: Future>(handler: F) -> (F::Output, bool) {
    let observed = async { (handler.await, HAS_ERRORS.with(Cell::get)) };
    HAS_ERRORS.scope(Cell::new(false), observed).await
}

/// Returns the number of a code that is sent without a translation, and notes the error for [`observe`].
pub(crate) fn reported(code: ErrorCode) -> i16 {
    note_error();
    code.number()
}

fn note_error() {
    let _unobserved = HAS_ERRORS.try_with(|has_errors| has_errors.set(true));
}

/// An API, or a family of APIs, whose error codes clients interpret in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiFamily {
    /// Holds the request version.
    Produce(i16),
    /// Holds the request version.
    Fetch(i16),
    /// Holds the request version.
    ListOffsets(i16),
    OffsetForLeaderEpoch,
    DeleteRecords,
    Metadata,
    OffsetCommit,
    /// JoinGroup, SyncGroup, Heartbeat and LeaveGroup.
    Group,
    /// ConsumerGroupHeartbeat and ShareGroupHeartbeat.
    ConsumerGroupHeartbeat,
    /// The error of fetching from one partition in ShareFetch.
    ShareFetch,
    /// The errors of acknowledgments, and those of a whole ShareFetch or ShareAcknowledge request.
    ShareAcknowledge,
    /// InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn and EndTxn. Older versions have no `PRODUCER_FENCED`.
    Transaction {
        knows_fenced: bool,
    },
    /// Holds the request version.
    TxnOffsetCommit(i16),
    /// DeleteGroups and OffsetDelete.
    GroupAdmin,
    /// All APIs that change or describe topics, settings and the cluster.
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
    E::PolicyViolation,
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
const SHARE_FETCH: &[E] = &[
    E::TopicAuthorizationFailed,
    E::NotLeaderOrFollower,
    E::UnknownTopicOrPartition,
    E::UnknownTopicId,
];
const SHARE_ACKNOWLEDGE: &[E] = &[
    E::GroupAuthorizationFailed,
    E::TopicAuthorizationFailed,
    E::NotLeaderOrFollower,
    E::UnknownTopicOrPartition,
    E::UnknownTopicId,
    E::ShareSessionNotFound,
    E::InvalidShareSessionEpoch,
    E::ShareSessionLimitReached,
    E::InvalidRecordState,
    E::InvalidRequest,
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
    E::UnknownTopicId,
    E::OffsetMetadataTooLarge,
    E::InvalidCommitOffsetSize,
    E::InvalidRequest,
    E::InvalidGroupId,
    E::PolicyViolation,
    E::UnknownMemberId,
    E::IllegalGeneration,
    E::StaleMemberEpoch,
    E::FencedInstanceId,
    E::UnsupportedVersion,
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

/// Clients recover from the first six codes, and end the application after any other (G4).
const CONSUMER_GROUP_HEARTBEAT: &[E] = &[
    E::NotCoordinator,
    E::CoordinatorNotAvailable,
    E::CoordinatorLoadInProgress,
    E::UnknownMemberId,
    E::FencedMemberEpoch,
    E::TopicAuthorizationFailed,
    E::InvalidRequest,
    E::InvalidRegularExpression,
    E::UnsupportedAssignor,
    E::UnreleasedInstanceId,
    E::FencedInstanceId,
    E::GroupMaxSizeReached,
    E::GroupAuthorizationFailed,
    E::GroupIdNotFound,
];

/// Returns the code to send to the client. A code that is not valid for the API becomes `UNKNOWN_SERVER_ERROR`.
pub(crate) fn code(api: ApiFamily, code: ErrorCode) -> ErrorCode {
    note_error();

    let translated = match api {
        ApiFamily::Produce(_) | ApiFamily::Fetch(_) => leader_code(api, code),
        ApiFamily::ListOffsets(version) => match code {
            E::OffsetNotAvailable if version <= 4 => E::LeaderNotAvailable,
            _ => leader_code(api, code),
        },
        ApiFamily::OffsetForLeaderEpoch | ApiFamily::ShareFetch | ApiFamily::ShareAcknowledge => {
            leader_code(api, code)
        }
        // The topic is compacted.
        ApiFamily::DeleteRecords if code == E::InvalidRequest => E::PolicyViolation,
        ApiFamily::DeleteRecords => leader_code(api, code),
        ApiFamily::Metadata => match code {
            E::UnknownTopicOrPartition
            | E::UnknownTopicId
            | E::InvalidTopic
            | E::LeaderNotAvailable
            | E::ListenerNotFound
            | E::TopicAuthorizationFailed => code,
            // The topic cannot be created until more brokers have joined. Clients would give up on the precise code.
            E::InvalidReplicationFactor => E::UnknownTopicOrPartition,
            // The topic may exist in a moment, so the client should retry.
            _ => E::LeaderNotAvailable,
        },
        ApiFamily::OffsetCommit => match code {
            E::PartitionNotOwned | E::FencedMemberEpoch => E::StaleMemberEpoch,
            // Tools that reset offsets expect this code.
            E::NonEmptyGroup | E::InconsistentGroupProtocol => E::UnknownMemberId,
            // Only requests that identify topics by ID get this code.
            E::UnknownTopicId => code,
            E::GroupMaxSizeReached => E::InvalidCommitOffsetSize,
            _ => coordinator_code(code),
        },
        // Clients accept a timeout only in the response to an offset commit.
        ApiFamily::Group if code == E::RequestTimedOut => E::CoordinatorNotAvailable,
        // A running gRPC member holds the instance ID (G8). The classic protocol has no closer code.
        ApiFamily::Group if code == E::UnreleasedInstanceId => E::FencedInstanceId,
        ApiFamily::Group => coordinator_code(code),
        ApiFamily::ConsumerGroupHeartbeat => match code {
            // Clients simply retry this code, without looking for another coordinator.
            E::RequestTimedOut | E::ThrottlingQuotaExceeded => E::CoordinatorLoadInProgress,
            E::InvalidGroupId => E::InvalidRequest,
            E::PolicyViolation => E::GroupMaxSizeReached,
            // Kafka also reports a group of another type as not found.
            E::GroupIdNotFound | E::InconsistentGroupProtocol => E::GroupIdNotFound,
            _ => coordinator_code(code),
        },
        ApiFamily::Transaction { knows_fenced } => transaction_code(code, knows_fenced),
        ApiFamily::TxnOffsetCommit(version) => match code {
            E::PartitionNotOwned
            | E::StaleMemberEpoch
            | E::FencedMemberEpoch
            | E::GroupIdNotFound => E::IllegalGeneration,
            // Clients do not expect this code here. kafkajs uses versions 0 and 1, and retries only
            // UNKNOWN_TOPIC_OR_PARTITION.
            E::ConcurrentTransactions if version < 2 => E::UnknownTopicOrPartition,
            E::ConcurrentTransactions => E::CoordinatorLoadInProgress,
            _ => transaction_code(code, false),
        },
        // Kafka's coordinator reports a timeout as COORDINATOR_NOT_AVAILABLE, and the admin client would not retry the
        // original codes.
        ApiFamily::GroupAdmin => match code {
            E::RequestTimedOut | E::ThrottlingQuotaExceeded | E::LeaderNotAvailable => {
                E::CoordinatorNotAvailable
            }
            _ => code,
        },
        ApiFamily::Admin => match code {
            E::ThrottlingQuotaExceeded | E::LeaderNotAvailable => E::RequestTimedOut,
            _ => code,
        },
    };

    if valid_codes(api).is_none_or(|codes| codes.contains(&translated)) {
        translated
    } else {
        E::UnknownServerError
    }
}

/// Returns the codes that clients expect from the API, or `None` if they accept any code.
fn valid_codes(api: ApiFamily) -> Option<&'static [ErrorCode]> {
    match api {
        ApiFamily::Produce(_) => Some(PRODUCE),
        ApiFamily::Fetch(_) => Some(FETCH),
        ApiFamily::ListOffsets(_) | ApiFamily::OffsetForLeaderEpoch => Some(OFFSETS),
        ApiFamily::ShareFetch => Some(SHARE_FETCH),
        ApiFamily::ShareAcknowledge => Some(SHARE_ACKNOWLEDGE),
        ApiFamily::DeleteRecords => Some(DELETE_RECORDS),
        ApiFamily::OffsetCommit => Some(OFFSET_COMMIT),
        ApiFamily::Group => Some(GROUP),
        ApiFamily::ConsumerGroupHeartbeat => Some(CONSUMER_GROUP_HEARTBEAT),
        // The function `code` already restricts the codes of Metadata. Kafka's admin tools print any code with its
        // message.
        ApiFamily::Metadata | ApiFamily::GroupAdmin | ApiFamily::Admin => None,
        // Clients end the transaction after any code that they do not retry.
        ApiFamily::Transaction { .. } | ApiFamily::TxnOffsetCommit(_) => None,
    }
}

/// Translates a code for the APIs that a partition's leader serves.
fn leader_code(api: ApiFamily, code: ErrorCode) -> ErrorCode {
    let translated = match code {
        // Some clients treat these three codes as fatal, although they only mean that there is no leader.
        E::BrokerNotAvailable | E::LeaderNotAvailable | E::ReplicaNotAvailable => {
            E::NotLeaderOrFollower
        }
        // The login expired during the request. The client's next request will close the connection.
        E::SaslAuthenticationFailed => E::NotLeaderOrFollower,
        E::ThrottlingQuotaExceeded => E::RequestTimedOut,
        E::DataLoss => E::OffsetOutOfRange,
        E::ProducerFenced => E::InvalidProducerEpoch,
        E::CoordinatorNotAvailable => E::NotEnoughReplicas,
        E::InconsistentTopicId => E::UnknownTopicId,
        // A topic with an illegal name cannot exist.
        E::InvalidTopic => E::UnknownTopicOrPartition,
        // Kafka sends neither code. Clients treat the first as success, and some stop permanently after the second.
        E::DuplicateSequenceNumber | E::UnknownProducerId => E::OutOfOrderSequenceNumber,
        // Older clients do not know this code.
        E::KafkaStorageError
            if matches!(api, ApiFamily::Produce(..=3) | ApiFamily::Fetch(..=5)) =>
        {
            E::NotLeaderOrFollower
        }
        _ => code,
    };

    // A temporary error must not become `UNKNOWN_SERVER_ERROR`, which most clients do not retry.
    if translated.is_retriable()
        && valid_codes(api).is_some_and(|codes| !codes.contains(&translated))
    {
        return E::NotLeaderOrFollower;
    }
    translated
}

/// Translates a code for the APIs that a coordinator serves.
fn coordinator_code(code: ErrorCode) -> ErrorCode {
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

/// Translates a code for the transaction APIs.
fn transaction_code(code: ErrorCode, knows_fenced: bool) -> ErrorCode {
    match coordinator_code(code) {
        // All clients simply retry COORDINATOR_LOAD_IN_PROGRESS. The original codes make some clients look up the
        // coordinator again needlessly.
        E::RequestTimedOut | E::CoordinatorNotAvailable => E::CoordinatorLoadInProgress,
        E::ProducerFenced if !knows_fenced => E::InvalidProducerEpoch,
        other => other,
    }
}

/// Returns the code and the message to send to the client.
pub(crate) fn code_and_message(api: ApiFamily, error: RequestError) -> (i16, String) {
    let mut message = error.message;
    if let Some((end, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS) {
        message.truncate(end);
    }
    (code(api, error.code).number(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The translation must not turn "try again" into "give up".
    #[test]
    fn retriable_errors_stay_retriable() {
        let apis = [
            ApiFamily::Produce(3),
            ApiFamily::Produce(13),
            ApiFamily::Fetch(4),
            ApiFamily::Fetch(18),
            ApiFamily::ListOffsets(1),
            ApiFamily::ListOffsets(10),
            ApiFamily::OffsetForLeaderEpoch,
            ApiFamily::DeleteRecords,
            ApiFamily::ShareFetch,
            ApiFamily::ShareAcknowledge,
        ];
        for api in apis {
            for error in E::ALL.iter().copied().filter(|error| error.is_retriable()) {
                let translated = code(api, error);
                assert!(
                    translated.is_retriable(),
                    "{api:?}: {error} became {translated}"
                );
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
            for api in [ApiFamily::OffsetCommit, ApiFamily::Group] {
                let translated = code(api, error);
                assert!(
                    translated.is_retriable(),
                    "{api:?}: {error} became {translated}"
                );
            }
        }
    }

    #[test]
    fn a_temporary_error_does_not_end_a_member_of_a_consumer_group() {
        use quorate_group::GroupError as G;

        let of_coordinator = [G::CutOff, G::Incomplete, G::Undecided, G::Overloaded];
        let of_gateway = [E::LeaderNotAvailable, E::SaslAuthenticationFailed];
        for error in of_coordinator.iter().map(G::code).chain(of_gateway) {
            let translated = code(ApiFamily::ConsumerGroupHeartbeat, error);
            assert!(
                CONSUMER_GROUP_HEARTBEAT[..3].contains(&translated),
                "{error} became {translated}"
            );
        }
    }

    #[test]
    fn a_classic_member_learns_that_its_instance_id_is_in_use() {
        let translated = code(ApiFamily::Group, E::UnreleasedInstanceId);
        assert_eq!(translated, E::FencedInstanceId);
    }

    #[test]
    fn a_deletion_of_a_group_that_times_out_is_retried_at_the_coordinator() {
        let translated = code(ApiFamily::GroupAdmin, E::RequestTimedOut);
        assert_eq!(translated, E::CoordinatorNotAvailable);
    }

    #[test]
    fn codes_that_decide_what_clients_do_next_are_those_of_kafka() {
        let cases = [
            // Java looks for the leader only after this code.
            (
                ApiFamily::DeleteRecords,
                E::LeaderNotAvailable,
                E::NotLeaderOrFollower,
            ),
            (
                ApiFamily::Metadata,
                E::InvalidReplicationFactor,
                E::UnknownTopicOrPartition,
            ),
            (
                ApiFamily::Produce(9),
                E::InvalidTopic,
                E::UnknownTopicOrPartition,
            ),
            (
                ApiFamily::Produce(12),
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
        let (_, message) = code_and_message(ApiFamily::Admin, error);
        assert!(i16::try_from(message.len()).is_ok());
    }

    /// Java clients throw on these, which ends most applications.
    #[test]
    fn no_client_gets_a_code_that_its_api_does_not_have() {
        for error in ErrorCode::ALL {
            let fetched = code(ApiFamily::Fetch(18), *error);
            let unexpected = [E::LeaderNotAvailable, E::RequestTimedOut, E::InvalidTopic];
            assert!(!unexpected.contains(&fetched), "Fetch: {error}");
            let never = [E::ThrottlingQuotaExceeded, E::BrokerNotAvailable];
            for api in [
                ApiFamily::Produce(13),
                ApiFamily::Fetch(18),
                ApiFamily::OffsetCommit,
                ApiFamily::Group,
            ] {
                assert!(!never.contains(&code(api, *error)), "{api:?}: {error}");
            }
        }
    }
}
