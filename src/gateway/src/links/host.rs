//! Gives the code of links access to this node: its clock, image, replicas and peers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_link::{Connector, LinkHost, SourceResult, convert_all};
use quorate_macros::boxed_methods;
use quorate_metadata::{Command, LinkChange, MetadataImage, Outcome};
use quorate_record::{ConversionError, MirrorRange, SourceRecords};
use quorate_replication::{ProduceError, ReadView};
use quorate_types::{
    LeaderEpoch, LinkName, NodeId, Offset, RequestError, Timestamp, TopicId, TopicPartition,
};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::gateway::Gateway;
use crate::links::peers::{DELETION_TIMEOUT, PeerRequest, ask, ask_all};
use crate::links::schemas::import_now;
use crate::name_pattern::{Alphabet, NamePattern};

/// How long the metadata quorum may take to decide a change.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a node tries to catch up with its own change. On a busy node, one attempt may time out, which must not fail a round.
const CATCH_UP_ATTEMPTS: u32 = 3;
/// How long a round waits for a node's high watermarks. It then asks again.
const RANGES_TIMEOUT: Duration = Duration::from_secs(2);

/// Compiles one of a link's patterns. Group IDs are not limited to ASCII.
pub(super) fn compile_pattern(pattern: &str) -> Result<NamePattern, RequestError> {
    NamePattern::new(pattern, Alphabet::Unicode)
}

/// The names that match any of the patterns, which were validated when the link was created or altered.
fn matching_names(patterns: &[String], mut names: Vec<String>) -> BTreeSet<String> {
    let mut matches = BTreeSet::new();
    // A compiled pattern can take a megabyte, so only one exists at a time.
    for pattern in patterns.iter().flat_map(|pattern| compile_pattern(pattern)) {
        matches.extend(names.extract_if(.., |name| pattern.is_match(name)));
    }
    matches
}

pub(super) struct NodeHost(pub(super) Gateway);

#[boxed_methods]
impl LinkHost for NodeHost {
    fn node(&self) -> NodeId {
        self.0.me()
    }

    fn now(&self) -> Duration {
        self.0.links().time_of(Instant::now())
    }

    fn time(&self) -> Timestamp {
        self.0.time()
    }

    fn image(&self) -> Arc<MetadataImage> {
        self.0.image()
    }

    fn max_groups(&self) -> u64 {
        self.0.config().max_groups
    }

    fn random_topic_id(&self) -> TopicId {
        TopicId::from(Uuid::new_v4())
    }

    fn connector(&self) -> Arc<dyn Connector> {
        Arc::clone(&self.0.links().connector)
    }

    fn read_view(&self, partition: &TopicPartition) -> Option<ReadView> {
        self.0.broker().read_view(partition)
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    async fn propose(&self, change: LinkChange) -> Option<Outcome> {
        let commands = vec![Command::AlterLinks(Box::new(change))];
        let outcomes = self.0.quorum().propose(commands, DECISION_TIMEOUT).await;
        let outcome = outcomes.ok()?.pop()?;

        // The quorum's leader has applied the change, but this node may not have yet.
        for _ in 0..CATCH_UP_ATTEMPTS {
            if self.0.fresh_image().await.is_some() {
                return Some(outcome);
            }
        }
        None
    }

    async fn select(&self, patterns: &[String], names: Vec<String>) -> BTreeSet<String> {
        if patterns.is_empty() || names.is_empty() {
            return BTreeSet::new();
        }

        let patterns = patterns.to_vec();
        let matching = move || matching_names(&patterns, names);
        match self.0.previews().run(matching).await {
            Ok(names) => names,
            // The runtime is shutting down. An empty result would mean that no topic is excluded.
            Err(_) => std::future::pending().await,
        }
    }

    async fn convert(
        &self,
        fetches: Vec<(SourceRecords, Offset)>,
    ) -> Vec<Result<Option<MirrorRange>, ConversionError>> {
        let conversion = self.0.record_work().run(move || convert_all(fetches));
        conversion.await.unwrap_or_default()
    }

    async fn append(
        &self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        range: MirrorRange,
    ) -> Result<(), ProduceError> {
        let broker = self.0.broker();
        broker.append_copy(partition, leader_epoch, range).await
    }

    async fn committed_ranges(&self, link: &LinkName) -> BTreeMap<TopicPartition, Range<Offset>> {
        let request = PeerRequest::CommittedRanges(link.clone());
        let responses = ask_all::<Vec<_>>(&self.0, &request, RANGES_TIMEOUT).await;

        // A replaced leader may not know that yet, and must not hide the progress of the new one.
        let mut ranges: Vec<(TopicPartition, Range<Offset>)> = responses
            .into_iter()
            .flat_map(|(_, ranges)| ranges.unwrap_or_default())
            .collect();
        ranges.sort_by_key(|(_, range)| range.end);
        ranges.into_iter().collect()
    }

    async fn delete_records(&self, starts: Vec<(TopicPartition, Offset)>) {
        let mut by_leader: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        let image = self.0.image();
        for (id, start) in starts {
            if let Some(leader) = image.partition(&id).and_then(|partition| partition.leader) {
                by_leader.entry(leader).or_default().push((id, start));
            }
        }

        let deletions = by_leader.into_iter().map(|(leader, starts)| async move {
            let request = PeerRequest::DeleteRecords(starts);
            ask::<()>(&self.0, leader, &request, DELETION_TIMEOUT).await
        });
        join_all(deletions).await;
    }

    async fn import_schemas(&self, link: &LinkName, deadline: Duration) -> SourceResult<()> {
        let time_left = deadline.saturating_sub(self.now());
        import_now(&self.0, link, Instant::now() + time_left).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_selected_if_any_pattern_matches_all_of_it() {
        let patterns = ["orders.*", "pay", "grüne-."].map(String::from);
        let names = ["old-orders", "orders.eu", "pay", "payments", "grüne-ö"].map(String::from);

        let matches = matching_names(&patterns, names.to_vec());
        assert_eq!(Vec::from_iter(matches), ["grüne-ö", "orders.eu", "pay"]);
    }
}
