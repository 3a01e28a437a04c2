//! The Kafka APIs that this server supports, and their versions.

use std::ops::RangeInclusive;

use crate::reader::Encoding;

/// An API with its number in Kafka's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i16)]
pub(crate) enum ApiKey {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    OffsetCommit = 8,
    OffsetFetch = 9,
    FindCoordinator = 10,
    JoinGroup = 11,
    Heartbeat = 12,
    LeaveGroup = 13,
    SyncGroup = 14,
    DescribeGroups = 15,
    ListGroups = 16,
    SaslHandshake = 17,
    ApiVersions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    OffsetForLeaderEpoch = 23,
    AddPartitionsToTxn = 24,
    AddOffsetsToTxn = 25,
    EndTxn = 26,
    WriteTxnMarkers = 27,
    TxnOffsetCommit = 28,
    DescribeAcls = 29,
    CreateAcls = 30,
    DeleteAcls = 31,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    AlterReplicaLogDirs = 34,
    DescribeLogDirs = 35,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    ElectLeaders = 43,
    IncrementalAlterConfigs = 44,
    AlterPartitionReassignments = 45,
    ListPartitionReassignments = 46,
    OffsetDelete = 47,
    DescribeClientQuotas = 48,
    AlterClientQuotas = 49,
    DescribeUserScramCredentials = 50,
    AlterUserScramCredentials = 51,
    DescribeQuorum = 55,
    DescribeCluster = 60,
    DescribeProducers = 61,
    DescribeTransactions = 65,
    ListTransactions = 66,
    ConsumerGroupHeartbeat = 68,
    ConsumerGroupDescribe = 69,
    ListConfigResources = 74,
    DescribeTopicPartitions = 75,
    ShareGroupHeartbeat = 76,
    ShareGroupDescribe = 77,
    ShareFetch = 78,
    ShareAcknowledge = 79,
    DescribeShareGroupOffsets = 90,
    AlterShareGroupOffsets = 91,
    DeleteShareGroupOffsets = 92,
}

/// An API and its supported versions.
pub(crate) struct Api {
    pub(crate) key: ApiKey,
    pub(crate) versions: RangeInclusive<i16>,
    /// The first version with compact lengths and tagged fields (KIP-482).
    flexible_from: i16,
}

const fn api(key: ApiKey, versions: RangeInclusive<i16>, flexible_from: i16) -> Api {
    Api {
        key,
        versions,
        flexible_from,
    }
}

/// All supported APIs, sorted by key. ApiVersions advertises this table, so clients may use anything in it.
pub(crate) static APIS: [Api; 60] = [
    api(ApiKey::Produce, 0..=13, 9),
    api(ApiKey::Fetch, 0..=18, 12),
    api(ApiKey::ListOffsets, 0..=11, 6),
    api(ApiKey::Metadata, 0..=13, 9),
    api(ApiKey::OffsetCommit, 0..=10, 8),
    api(ApiKey::OffsetFetch, 0..=10, 6),
    api(ApiKey::FindCoordinator, 0..=6, 3),
    api(ApiKey::JoinGroup, 0..=9, 6),
    api(ApiKey::Heartbeat, 0..=4, 4),
    api(ApiKey::LeaveGroup, 0..=5, 4),
    api(ApiKey::SyncGroup, 0..=5, 4),
    api(ApiKey::DescribeGroups, 0..=6, 5),
    api(ApiKey::ListGroups, 0..=5, 3),
    api(ApiKey::SaslHandshake, 0..=1, 2),
    api(ApiKey::ApiVersions, 0..=4, 3),
    api(ApiKey::CreateTopics, 0..=7, 5),
    api(ApiKey::DeleteTopics, 0..=6, 4),
    api(ApiKey::DeleteRecords, 0..=2, 2),
    api(ApiKey::InitProducerId, 0..=5, 2),
    api(ApiKey::OffsetForLeaderEpoch, 2..=4, 4),
    api(ApiKey::AddPartitionsToTxn, 0..=3, 3),
    api(ApiKey::AddOffsetsToTxn, 0..=4, 3),
    api(ApiKey::EndTxn, 0..=5, 3),
    api(ApiKey::WriteTxnMarkers, 1..=2, 1),
    api(ApiKey::TxnOffsetCommit, 0..=5, 3),
    api(ApiKey::DescribeAcls, 1..=3, 2),
    api(ApiKey::CreateAcls, 1..=3, 2),
    api(ApiKey::DeleteAcls, 1..=3, 2),
    api(ApiKey::DescribeConfigs, 1..=4, 4),
    api(ApiKey::AlterConfigs, 0..=2, 2),
    api(ApiKey::AlterReplicaLogDirs, 1..=2, 2),
    api(ApiKey::DescribeLogDirs, 1..=5, 2),
    api(ApiKey::SaslAuthenticate, 0..=2, 2),
    api(ApiKey::CreatePartitions, 0..=3, 2),
    api(ApiKey::DeleteGroups, 0..=2, 2),
    api(ApiKey::ElectLeaders, 0..=2, 2),
    api(ApiKey::IncrementalAlterConfigs, 0..=1, 1),
    api(ApiKey::AlterPartitionReassignments, 0..=1, 0),
    api(ApiKey::ListPartitionReassignments, 0..=0, 0),
    api(ApiKey::OffsetDelete, 0..=0, 1),
    api(ApiKey::DescribeClientQuotas, 0..=1, 1),
    api(ApiKey::AlterClientQuotas, 0..=1, 1),
    api(ApiKey::DescribeUserScramCredentials, 0..=0, 0),
    api(ApiKey::AlterUserScramCredentials, 0..=0, 0),
    api(ApiKey::DescribeQuorum, 0..=2, 0),
    api(ApiKey::DescribeCluster, 0..=2, 0),
    api(ApiKey::DescribeProducers, 0..=0, 0),
    api(ApiKey::DescribeTransactions, 0..=0, 0),
    api(ApiKey::ListTransactions, 0..=2, 0),
    api(ApiKey::ConsumerGroupHeartbeat, 0..=1, 0),
    api(ApiKey::ConsumerGroupDescribe, 0..=1, 0),
    api(ApiKey::ListConfigResources, 0..=1, 0),
    api(ApiKey::DescribeTopicPartitions, 0..=0, 0),
    api(ApiKey::ShareGroupHeartbeat, 1..=1, 0),
    api(ApiKey::ShareGroupDescribe, 1..=1, 0),
    api(ApiKey::ShareFetch, 1..=2, 0),
    api(ApiKey::ShareAcknowledge, 1..=2, 0),
    api(ApiKey::DescribeShareGroupOffsets, 0..=1, 0),
    api(ApiKey::AlterShareGroupOffsets, 0..=0, 0),
    api(ApiKey::DeleteShareGroupOffsets, 0..=0, 0),
];

impl ApiKey {
    pub(crate) fn encoding(self, version: i16) -> Encoding {
        Api::find(self as i16).map_or(Encoding::Classic, |(_, api)| api.encoding(version))
    }
}

impl Api {
    /// Returns the API with this key, and its position in [`APIS`].
    pub(crate) fn find(number: i16) -> Option<(usize, &'static Self)> {
        APIS.binary_search_by_key(&number, |api| api.key as i16)
            .ok()
            .map(|api_index| (api_index, &APIS[api_index]))
    }

    pub(crate) fn encoding(&self, version: i16) -> Encoding {
        if version >= self.flexible_from {
            Encoding::Flexible
        } else {
            Encoding::Classic
        }
    }

    /// Whether the response header has tagged fields. The header of ApiVersions never does, because a client reads it
    /// before it knows the broker's versions.
    pub(crate) fn has_response_tags(&self, version: i16) -> bool {
        self.encoding(version) == Encoding::Flexible && self.key != ApiKey::ApiVersions
    }
}
