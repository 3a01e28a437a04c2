//! Reads a source and reports what needs attention before a link copies it, for `quorate link check`. It changes nothing.
//!
//! This module gathers the facts, and `rules` judges them. A part that cannot be read becomes a finding, so that a report
//! without findings always means that everything was checked.

mod report;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt;
use quorate_macros::boxed;
use quorate_metadata::COPIED_SETTINGS;
use quorate_types::{Endpoint, LinkName, NodeId, Offset, PartitionId, TopicName};

pub use self::report::{CheckFinding, CheckReport, CheckSeverity};
use crate::client::SourceClient;
use crate::coordinator::topics::select_topics;
use crate::host::LinkHost;
use crate::source::{
    Connection, FetchRequest, LogEdge, SourceMetadata, SourcePartition, SourceResult, SourceTopic,
};
use crate::text::printable;

/// How long the check may read the first batches of topics.
const SAMPLING_TIME: Duration = Duration::from_secs(20);
/// The position of the magic byte, which is the same in all message formats.
const MAGIC_AT: usize = 16;

/// The link that a check assumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckRequest {
    /// The link's name, which selects the credentials. The link need not exist.
    pub link: LinkName,
    /// The Kafka addresses of some of the source's brokers.
    pub bootstrap: Vec<Endpoint>,
    /// The patterns for the topics to copy.
    pub topics: Vec<String>,
    /// The patterns for the topics to leave out.
    pub exclude: Vec<String>,
    /// The patterns for the groups to copy.
    pub groups: Vec<String>,
}

type Topics<'a> = [(&'a TopicName, &'a SourceTopic)];

/// Checks a source. This sends about ten requests to each broker, and fetches one batch of each topic for at most 20 s.
///
/// # Errors
/// If no broker describes the cluster.
#[boxed]
pub async fn check(host: &dyn LinkHost, request: &CheckRequest) -> SourceResult<CheckReport> {
    let mut client = SourceClient::new(
        host.connector(),
        request.link.clone(),
        request.bootstrap.clone(),
        None,
    );
    let metadata = client.metadata(None).await?;
    let features = client.features().unwrap_or_default();
    let image = host.image();

    let report = CheckReport {
        cluster_id: metadata.cluster_id.clone(),
        brokers: metadata.brokers.len() as u32,
        ..CheckReport::default()
    };
    let mut check = Check {
        host,
        client,
        metadata: &metadata,
        report,
    };
    if image
        .cluster_id()
        .is_some_and(|id| id.to_string() == metadata.cluster_id)
    {
        let remedy = "give the address of another cluster with --source";
        check
            .report
            .add(CheckSeverity::Blocker, "the source is this cluster", remedy);
        return Ok(check.report);
    }

    let topics = check.select_topics(request).await;
    check.report.check_features(features);
    check
        .report
        .check_topics(&topics, features, &request.link, &image);
    check.read_settings(&topics).await;
    check.read_first_batches(&topics).await;
    check.report.bytes = check.read_size(&topics).await;
    check.read_groups(&request.groups).await;
    check.read_broker_settings().await;

    let acls = check
        .client
        .ask_any(&(), |connection, ()| connection.acls())
        .await;
    let users = check
        .client
        .ask_any(&(), |connection, ()| connection.users())
        .await;
    if let Err(error) = &users {
        check.report.add_unchecked("the users", error);
    }
    check
        .report
        .check_security(acls, users.unwrap_or_default(), image.security());
    Ok(check.report)
}

struct Check<'a> {
    host: &'a dyn LinkHost,
    client: SourceClient,
    metadata: &'a SourceMetadata,
    report: CheckReport,
}

impl<'a> Check<'a> {
    async fn select_topics(
        &mut self,
        request: &CheckRequest,
    ) -> Vec<(&'a TopicName, &'a SourceTopic)> {
        let metadata = self.metadata;
        let names = select_topics(self.host, metadata, &request.topics, &request.exclude).await;
        if names.is_empty() {
            let remedy = "check --topics, and that the link's user may describe the topics, because the source hides all others";
            self.report
                .add(CheckSeverity::Warning, "no topic matches", remedy);
        }
        self.report.topics = names.len() as u32;

        let mut topics = Vec::new();
        for name in names {
            match metadata.topic(name, None) {
                Ok(topic) => topics.push((name, topic)),
                Err(error) => self.report.add_unreadable(name, "topics", &error),
            }
        }
        self.report.partitions = topics
            .iter()
            .map(|(_, topic)| topic.partitions.len() as u64)
            .sum();
        topics
    }

    async fn read_settings(&mut self, topics: &Topics<'_>) {
        let names: Vec<TopicName> = topics.iter().map(|(name, _)| (*name).clone()).collect();
        let settings = self
            .client
            .topic_settings(names.clone(), &COPIED_SETTINGS)
            .await;
        let overrides = self.client.ask_any(&names, |connection, names| {
            connection.topic_overrides(names)
        });
        let (settings, overrides) = match (settings, overrides.await) {
            (Ok(settings), Ok(overrides)) => (settings, overrides),
            (Err(error), _) | (_, Err(error)) => {
                return self.report.add_unchecked("the settings of topics", &error);
            }
        };

        for ((name, settings), overrides) in names.iter().zip(settings).zip(overrides) {
            match (settings, overrides) {
                (Ok(settings), Ok(overrides)) => {
                    self.report.check_copied_settings(name, settings);
                    self.report.check_overrides(name, &overrides);
                }
                (Err(error), _) | (_, Err(error)) => {
                    self.report
                        .add_unreadable(name, "the settings of topics", &error)
                }
            }
        }
    }

    /// Finds the leaders and log starts of all partitions. Returns the partition of each topic that begins earliest, because
    /// it is the most likely to have old records.
    async fn oldest_partitions(
        &mut self,
        topics: &Topics<'_>,
    ) -> Vec<(NodeId, (SourcePartition, Offset))> {
        let mut errors = BTreeMap::new();
        let mut partitions = Vec::new();
        for (name, topic) in topics {
            for index in 0..topic.partitions.len() as u32 {
                match self
                    .metadata
                    .locate(name, topic.id, PartitionId::new(index))
                {
                    Ok(partition) => partitions.push(partition),
                    Err(error) => drop(errors.insert((*name).clone(), error)),
                }
            }
        }

        let starts = self
            .client
            .list_offsets(partitions.clone(), LogEdge::Start)
            .await;
        let ends = self
            .client
            .list_offsets(partitions.clone(), LogEdge::HighWatermark)
            .await;
        let mut candidates = Vec::new();
        for (((broker, partition), start), end) in partitions.into_iter().zip(starts).zip(ends) {
            match (start, end) {
                (Ok(start), Ok(end)) => candidates.push((start >= end, broker, (partition, start))),
                (Err(error), _) | (_, Err(error)) => drop(errors.insert(partition.topic, error)),
            }
        }
        for (name, error) in errors {
            self.report
                .add_unreadable(name, "partitions of topics", &error);
        }

        candidates.sort_by_key(|(is_empty, _, (_, start))| (*is_empty, *start));
        let mut names = BTreeSet::new();
        candidates.retain(|(_, _, (partition, _))| names.insert(partition.topic.clone()));
        candidates
            .into_iter()
            .map(|(_, broker, position)| (broker, position))
            .collect()
    }

    /// Fetches one batch of each topic, which shows its message format and whether the link's user may read it.
    async fn read_first_batches(&mut self, topics: &Topics<'_>) {
        let mut by_broker: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for (broker, position) in self.oldest_partitions(topics).await {
            by_broker.entry(broker).or_default().push(position);
        }

        let deadline = self.host.now() + SAMPLING_TIME;
        while !by_broker.is_empty() && self.host.now() < deadline {
            let next = by_broker
                .iter_mut()
                .filter_map(|(broker, positions)| Some((*broker, positions.pop()?)));
            let positions: Vec<_> = next.collect();
            by_broker.retain(|_, positions| !positions.is_empty());

            let results = self
                .client
                .ask_each(positions.clone(), |connection, positions| {
                    read_magic(connection, positions).boxed()
                })
                .await;
            for ((_, (partition, _)), result) in positions.iter().zip(results) {
                match result {
                    Ok(magic) => self.report.check_format(&partition.topic, magic),
                    Err(error) => self.report.add_unreadable(
                        &partition.topic,
                        "the records of topics",
                        &error,
                    ),
                }
            }
        }

        for (partition, _) in by_broker.values().flatten() {
            let summary = "there was no time to check the message format of topics, and the permission to read them";
            let remedy = "check fewer topics at a time with --topics";
            self.report
                .add_about(&partition.topic, CheckSeverity::Warning, summary, remedy);
        }
    }

    /// Adds up the largest replica of each partition. Returns `None` unless all partitions are reported.
    async fn read_size(&mut self, topics: &Topics<'_>) -> Option<u64> {
        let mut sizes = BTreeMap::new();
        for (name, topic) in topics {
            sizes.insert(*name, vec![None; topic.partitions.len()]);
        }

        let replicas = self
            .client
            .ask_all(|connection| connection.replica_sizes())
            .await;
        for replica in replicas
            .into_iter()
            .flat_map(|(_, replicas)| replicas.unwrap_or_default())
        {
            let partitions = sizes.get_mut(&replica.topic);
            if let Some(size) =
                partitions.and_then(|sizes| sizes.get_mut(replica.partition.get() as usize))
            {
                *size = Some(replica.bytes).max(*size);
            }
        }
        let mut sizes = sizes.into_values().flatten();
        sizes.try_fold(0, |total: u64, size| Some(total.saturating_add(size?)))
    }

    async fn read_groups(&mut self, patterns: &[String]) {
        if patterns.is_empty() {
            return;
        }
        let groups = match self.client.list_groups().await {
            Ok(groups) => groups,
            Err(error) => return self.report.add_unchecked("the groups", &error),
        };

        let ids = groups.keys().map(|group| group.id.to_string()).collect();
        let selected = self.host.select(patterns, ids).await;
        let groups = groups
            .into_iter()
            .filter(|(group, _)| selected.contains(group.id.as_str()));
        let groups: Vec<_> = groups.map(|(group, brokers)| (brokers[0], group)).collect();
        self.report.groups = groups.len() as u32;
        self.report.check_group_count(self.host.max_groups());
        if groups.is_empty() {
            let remedy = "check --groups, and that the link's user may describe the groups, because the source hides all others";
            self.report
                .add(CheckSeverity::Note, "no group matches", remedy);
        }

        let require_stable = false;
        let offsets = self
            .client
            .group_offsets(groups.clone(), require_stable)
            .await;
        for ((_, group), offsets) in groups.iter().zip(offsets) {
            if let Err(error) = offsets {
                self.report.add_unreadable(
                    printable(group.id.as_str()),
                    "the offsets of groups",
                    &error,
                );
            }
        }

        let lists = self
            .client
            .ask_all(|connection| connection.unsupported_groups())
            .await;
        let unsupported = lists
            .into_iter()
            .flat_map(|(_, groups)| groups.unwrap_or_default());
        let unsupported: BTreeMap<_, _> = unsupported.collect();
        for id in self
            .host
            .select(patterns, unsupported.keys().cloned().collect())
            .await
        {
            if let Some(defect) = unsupported.get(&id) {
                self.report.check_group(&id, *defect);
            }
        }
    }

    async fn read_broker_settings(&mut self) {
        let brokers = self.metadata.brokers.keys().take(1);
        let brokers = brokers.map(|broker| (*broker, *broker)).collect();
        let results = self.client.ask_each(brokers, |connection, brokers| {
            async move { Ok(vec![connection.broker_overrides(brokers[0]).await]) }.boxed()
        });

        for result in results.await {
            match result {
                Ok(overrides) => self.report.check_broker_settings(&overrides),
                Err(error) => self.report.add_unchecked("the settings of brokers", &error),
            }
        }
    }
}

/// Reads the magic byte of the first batch at each position, if there is one. A broker would return the batches of
/// several partitions only if the limit had room for them, so each gets a request of its own.
async fn read_magic(
    connection: &mut dyn Connection,
    positions: &[(SourcePartition, Offset)],
) -> SourceResult<Vec<SourceResult<Option<u8>>>> {
    let mut results = Vec::new();
    for position in positions {
        let request = FetchRequest {
            partitions: vec![position.clone()],
            max_bytes: 1,
            max_wait: Duration::ZERO,
        };
        for fetched in connection.fetch(&request).await?.partitions {
            results.push(fetched.map(|fetched| fetched.records.bytes.get(MAGIC_AT).copied()));
        }
    }
    Ok(results)
}
