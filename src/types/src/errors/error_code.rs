//! The error codes that clients and other nodes see, with Kafka's names.

macro_rules! error_codes {
    ($(
        $(#[$doc:meta])* $variant:ident = ($name:literal, $number:literal), retriable: $retriable:literal;
    )*) => {
        /// An error code, with Kafka's name if Kafka has the same error.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum ErrorCode { $($(#[$doc])* $variant,)* }

        impl ErrorCode {
            /// Every code.
            pub const ALL: &'static [ErrorCode] = &[$(Self::$variant,)*];

            /// The code as it appears in `google.rpc.ErrorInfo.reason`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The code's number in Kafka's protocol; -1, as for an unknown error, if Kafka does not have it.
            pub const fn number(self) -> i16 {
                match self { $(Self::$variant => $number,)* }
            }

            /// Finds a code by its name.
            pub fn from_name(name: &str) -> Option<Self> {
                match name { $($name => Some(Self::$variant),)* _ => None }
            }

            /// Whether the same request may succeed later.
            pub const fn is_retriable(self) -> bool {
                match self { $(Self::$variant => $retriable,)* }
            }
        }
    };
}

error_codes! {
    /// The node does not know the topic or partition. Its metadata may lag behind.
    UnknownTopicOrPartition = ("UNKNOWN_TOPIC_OR_PARTITION", 3), retriable: true;
    /// No topic has this id. The topic may have been deleted.
    UnknownTopicId = ("UNKNOWN_TOPIC_ID", 100), retriable: true;
    /// The topic with this name has a different id.
    InconsistentTopicId = ("INCONSISTENT_TOPIC_ID", 103), retriable: true;
    /// A topic of this name already exists.
    TopicAlreadyExists = ("TOPIC_ALREADY_EXISTS", 36), retriable: false;
    /// The topic name is invalid.
    InvalidTopic = ("INVALID_TOPIC_EXCEPTION", 17), retriable: false;
    /// The partition count is out of range.
    InvalidPartitions = ("INVALID_PARTITIONS", 37), retriable: false;
    /// The replication factor is out of range or above the number of brokers.
    InvalidReplicationFactor = ("INVALID_REPLICATION_FACTOR", 38), retriable: false;
    /// A configuration key or value is wrong.
    InvalidConfig = ("INVALID_CONFIG", 40), retriable: false;
    /// The request is invalid.
    InvalidRequest = ("INVALID_REQUEST", 42), retriable: false;
    /// Another node leads the partition.
    NotLeaderOrFollower = ("NOT_LEADER_OR_FOLLOWER", 6), retriable: true;
    /// The partition currently has no leader.
    LeaderNotAvailable = ("LEADER_NOT_AVAILABLE", 5), retriable: true;
    /// The preferred replica cannot be elected, because it is out of sync or offline.
    PreferredLeaderNotAvailable = ("PREFERRED_LEADER_NOT_AVAILABLE", 80), retriable: true;
    /// No replica that is eligible for leadership is online.
    EligibleLeadersNotAvailable = ("ELIGIBLE_LEADERS_NOT_AVAILABLE", 83), retriable: true;
    /// The partition already has the leader that the election would choose.
    ElectionNotNeeded = ("ELECTION_NOT_NEEDED", 84), retriable: false;
    /// The request's leader epoch is older than the receiver's.
    FencedLeaderEpoch = ("FENCED_LEADER_EPOCH", 74), retriable: true;
    /// The request's leader epoch is newer than the receiver's.
    UnknownLeaderEpoch = ("UNKNOWN_LEADER_EPOCH", 75), retriable: true;
    /// There are fewer in-sync replicas than `min.insync.replicas`. Nothing was appended.
    NotEnoughReplicas = ("NOT_ENOUGH_REPLICAS", 19), retriable: true;
    /// The request timed out. The outcome is unknown: a produce may have been appended.
    RequestTimedOut = ("REQUEST_TIMED_OUT", 7), retriable: true;
    /// The offset is outside the log.
    OffsetOutOfRange = ("OFFSET_OUT_OF_RANGE", 1), retriable: false;
    /// An unclean election lost records that the consumer had read or was about to read (R7).
    DataLoss = ("DATA_LOSS", -1), retriable: false;
    /// A new leader does not know the high watermark yet (R10).
    OffsetNotAvailable = ("OFFSET_NOT_AVAILABLE", 78), retriable: true;
    /// A batch is malformed or its CRC is wrong.
    CorruptMessage = ("CORRUPT_MESSAGE", 2), retriable: false;
    /// A batch has invalid offsets, counts or timestamps.
    InvalidRecord = ("INVALID_RECORD", 87), retriable: false;
    /// A record's timestamp is further in the future than `message.timestamp.after.max.ms` allows.
    InvalidTimestamp = ("INVALID_TIMESTAMP", 32), retriable: false;
    /// A batch is larger than `max.message.bytes`.
    MessageTooLarge = ("MESSAGE_TOO_LARGE", 10), retriable: false;
    /// The compression codec is not known.
    UnsupportedCompressionType = ("UNSUPPORTED_COMPRESSION_TYPE", 76), retriable: false;
    /// There is a gap before the sequence number.
    OutOfOrderSequenceNumber = ("OUT_OF_ORDER_SEQUENCE_NUMBER", 45), retriable: false;
    /// The sequence number is older than the producer's last five batches.
    DuplicateSequenceNumber = ("DUPLICATE_SEQUENCE_NUMBER", 46), retriable: false;
    /// A newer instance of this producer has taken over.
    InvalidProducerEpoch = ("INVALID_PRODUCER_EPOCH", 47), retriable: false;
    /// The leader does not know the producer, or has forgotten it.
    UnknownProducerId = ("UNKNOWN_PRODUCER_ID", 59), retriable: false;
    /// The broker epoch is not the current one.
    StaleBrokerEpoch = ("STALE_BROKER_EPOCH", 77), retriable: false;
    /// The partition epoch is not the current one.
    InvalidUpdateVersion = ("INVALID_UPDATE_VERSION", 95), retriable: false;
    /// A proposed ISR member is not eligible (KIP-903).
    IneligibleReplica = ("INELIGIBLE_REPLICA", 107), retriable: false;
    /// A live node is registered under this id.
    DuplicateBrokerRegistration = ("DUPLICATE_BROKER_REGISTRATION", 101), retriable: true;
    /// No broker is registered under this id.
    BrokerIdNotRegistered = ("BROKER_ID_NOT_REGISTERED", 102), retriable: false;
    /// The node is not the active controller.
    NotController = ("NOT_CONTROLLER", 41), retriable: true;
    /// The broker has lost contact with the controller.
    BrokerNotAvailable = ("BROKER_NOT_AVAILABLE", 8), retriable: true;
    /// The replica's disk failed or lost data.
    KafkaStorageError = ("KAFKA_STORAGE_ERROR", 56), retriable: true;
    /// The replica is damaged and does not serve requests.
    ReplicaNotAvailable = ("REPLICA_NOT_AVAILABLE", 9), retriable: true;
    /// A quota or limit was reached, and the client should slow down.
    ThrottlingQuotaExceeded = ("THROTTLING_QUOTA_EXCEEDED", 89), retriable: true;
    /// The node does not support this request, or this version of it.
    UnsupportedVersion = ("UNSUPPORTED_VERSION", 35), retriable: false;
    /// The node belongs to another cluster.
    InconsistentClusterId = ("INCONSISTENT_CLUSTER_ID", 104), retriable: false;
    /// A repeated proposal is too old to be recognized, or comes from an earlier run of the node.
    StaleProposal = ("STALE_PROPOSAL", -1), retriable: false;
    /// The group id is invalid.
    InvalidGroupId = ("INVALID_GROUP_ID", 24), retriable: false;
    /// The group does not exist.
    GroupIdNotFound = ("GROUP_ID_NOT_FOUND", 69), retriable: false;
    /// The group has members.
    NonEmptyGroup = ("NON_EMPTY_GROUP", 68), retriable: false;
    /// Members of the group are subscribed to the topic.
    GroupSubscribedToTopic = ("GROUP_SUBSCRIBED_TO_TOPIC", 86), retriable: false;
    /// The group has reached its maximum number of members.
    GroupMaxSizeReached = ("GROUP_MAX_SIZE_REACHED", 81), retriable: false;
    /// The group does not have this member: it left, its session ended, or another member took its
    /// place.
    UnknownMemberId = ("UNKNOWN_MEMBER_ID", 25), retriable: false;
    /// The member's epoch is newer than the group's.
    FencedMemberEpoch = ("FENCED_MEMBER_EPOCH", 110), retriable: false;
    /// The partition was assigned to the member at a newer epoch, or the request's epoch is out of date.
    StaleMemberEpoch = ("STALE_MEMBER_EPOCH", 113), retriable: true;
    /// Another member with the same instance id took over.
    FencedInstanceId = ("FENCED_INSTANCE_ID", 82), retriable: false;
    /// A member with the same instance id is alive and has not left.
    UnreleasedInstanceId = ("UNRELEASED_INSTANCE_ID", 111), retriable: true;
    /// The assignor is not known.
    UnsupportedAssignor = ("UNSUPPORTED_ASSIGNOR", 112), retriable: false;
    /// Another node coordinates the group.
    NotCoordinator = ("NOT_COORDINATOR", 16), retriable: true;
    /// The group currently has no coordinator.
    CoordinatorNotAvailable = ("COORDINATOR_NOT_AVAILABLE", 15), retriable: true;
    /// The coordinator cannot determine the group's state yet.
    CoordinatorLoadInProgress = ("COORDINATOR_LOAD_IN_PROGRESS", 14), retriable: true;
    /// The member does not own the partition.
    PartitionNotOwned = ("PARTITION_NOT_OWNED", -1), retriable: false;
    /// The metadata of a committed offset is too long.
    OffsetMetadataTooLarge = ("OFFSET_METADATA_TOO_LARGE", 12), retriable: false;
    /// The group has changed since the caller read it.
    StaleGroupEpoch = ("STALE_GROUP_EPOCH", -1), retriable: true;
    /// `acks` is not -1, 0 or 1.
    InvalidRequiredAcks = ("INVALID_REQUIRED_ACKS", 21), retriable: false;
    /// The request's generation is not the group's current one.
    IllegalGeneration = ("ILLEGAL_GENERATION", 22), retriable: false;
    /// The members of the group must join again.
    RebalanceInProgress = ("REBALANCE_IN_PROGRESS", 27), retriable: false;
    /// A new member must join again, with the member id from the response.
    MemberIdRequired = ("MEMBER_ID_REQUIRED", 79), retriable: false;
    /// A session timeout is out of range.
    InvalidSessionTimeout = ("INVALID_SESSION_TIMEOUT", 26), retriable: false;
    /// The group has a different protocol type, or its members have no protocol in common.
    InconsistentGroupProtocol = ("INCONSISTENT_GROUP_PROTOCOL", 23), retriable: false;
    /// The request violates a configured limit or policy.
    PolicyViolation = ("POLICY_VIOLATION", 44), retriable: false;
    /// The requested brokers are not a valid set of replicas for the partition.
    InvalidReplicaAssignment = ("INVALID_REPLICA_ASSIGNMENT", 39), retriable: false;
    /// The partition is not being reassigned, so there is nothing to cancel.
    NoReassignmentInProgress = ("NO_REASSIGNMENT_IN_PROGRESS", 85), retriable: false;
    /// No ACL allows the caller this operation on the transactional id.
    TransactionalIdAuthorizationFailed = ("TRANSACTIONAL_ID_AUTHORIZATION_FAILED", 53), retriable: false;
    /// A newer instance of the producer has taken over, or the cluster has aborted the transaction.
    ProducerFenced = ("PRODUCER_FENCED", 90), retriable: false;
    /// The producer id does not belong to the transactional id, which may have expired.
    InvalidProducerIdMapping = ("INVALID_PRODUCER_ID_MAPPING", 49), retriable: false;
    /// The node cannot yet determine which transaction the request belongs to. The client should retry.
    ConcurrentTransactions = ("CONCURRENT_TRANSACTIONS", 51), retriable: true;
    /// An open transaction has an offset for the partition (KIP-447).
    UnstableOffsetCommit = ("UNSTABLE_OFFSET_COMMIT", 88), retriable: true;
    /// The transaction has not begun, or has already ended with the opposite outcome.
    InvalidTxnState = ("INVALID_TXN_STATE", 48), retriable: false;
    /// The transaction timeout is out of range.
    InvalidTransactionTimeout = ("INVALID_TRANSACTION_TIMEOUT", 50), retriable: false;
    /// The cluster does not know the transactional id.
    TransactionalIdNotFound = ("TRANSACTIONAL_ID_NOT_FOUND", 105), retriable: false;
    /// A transaction has too many offsets.
    InvalidCommitOffsetSize = ("INVALID_COMMIT_OFFSET_SIZE", 28), retriable: false;
    /// A pattern in the request is not a regular expression.
    InvalidRegularExpression = ("INVALID_REGULAR_EXPRESSION", 128), retriable: false;
    /// Nothing was done, because another part of the request was refused.
    OperationNotAttempted = ("OPERATION_NOT_ATTEMPTED", 55), retriable: false;
    /// The leader has no listener with the name of the one that the client connected to.
    ListenerNotFound = ("LISTENER_NOT_FOUND", 72), retriable: true;
    /// Security is off, and the caller has not logged in.
    SecurityDisabled = ("SECURITY_DISABLED", 54), retriable: false;
    /// No ACL allows the caller this operation on the topic.
    TopicAuthorizationFailed = ("TOPIC_AUTHORIZATION_FAILED", 29), retriable: false;
    /// No ACL allows the caller this operation on the group.
    GroupAuthorizationFailed = ("GROUP_AUTHORIZATION_FAILED", 30), retriable: false;
    /// No ACL allows the caller this operation on the cluster, or the operation requires a super user.
    ClusterAuthorizationFailed = ("CLUSTER_AUTHORIZATION_FAILED", 31), retriable: false;
    /// The credentials are wrong or no longer valid, or the cluster does not accept this kind of connection.
    SaslAuthenticationFailed = ("SASL_AUTHENTICATION_FAILED", 58), retriable: false;
    /// A SASL message came out of order.
    IllegalSaslState = ("ILLEGAL_SASL_STATE", 34), retriable: false;
    /// The resource, such as a user, already exists or appears twice in the request.
    DuplicateResource = ("DUPLICATE_RESOURCE", 92), retriable: false;
    /// A user's name, salt or number of iterations is not allowed.
    UnacceptableCredential = ("UNACCEPTABLE_CREDENTIAL", 93), retriable: false;
    /// The cluster does not support this SASL mechanism.
    UnsupportedSaslMechanism = ("UNSUPPORTED_SASL_MECHANISM", 33), retriable: false;
    /// There is no such resource, for example no such user.
    ResourceNotFound = ("RESOURCE_NOT_FOUND", 91), retriable: false;
    /// A conditional write was refused, because the log ends at another offset (R22).
    UnexpectedEndOffset = ("UNEXPECTED_END_OFFSET", -1), retriable: false;
    /// A conditional write was refused, because a record that the writer has not read has the same key (R26).
    KeyChanged = ("KEY_CHANGED", -1), retriable: false;
    /// A conditional write was refused, because the log cannot be searched from the offset that it names (R26).
    OffsetTooOld = ("OFFSET_TOO_OLD", -1), retriable: false;
    /// The idempotency key was already used for other records (R25).
    IdempotencyKeyReused = ("IDEMPOTENCY_KEY_REUSED", -1), retriable: false;
    /// The worker has no lock on the record that it acknowledges (KIP-932).
    InvalidRecordState = ("INVALID_RECORD_STATE", 121), retriable: false;
    /// The connection has no share session for this worker.
    ShareSessionNotFound = ("SHARE_SESSION_NOT_FOUND", 122), retriable: true;
    /// The request does not have the share session's next epoch.
    InvalidShareSessionEpoch = ("INVALID_SHARE_SESSION_EPOCH", 123), retriable: true;
    /// The node has no memory for another share session.
    ShareSessionLimitReached = ("SHARE_SESSION_LIMIT_REACHED", 133), retriable: true;
    /// An internal error of the server.
    UnknownServerError = ("UNKNOWN_SERVER_ERROR", -1), retriable: false;
}

impl ErrorCode {
    /// Whether this is an authentication or authorization failure.
    pub const fn is_access_refused(self) -> bool {
        matches!(
            self,
            Self::TopicAuthorizationFailed
                | Self::GroupAuthorizationFailed
                | Self::ClusterAuthorizationFailed
                | Self::TransactionalIdAuthorizationFailed
                | Self::SaslAuthenticationFailed
        )
    }
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_found_by_its_name() {
        for code in ErrorCode::ALL {
            assert_eq!(ErrorCode::from_name(code.name()), Some(*code));
        }
    }
}
