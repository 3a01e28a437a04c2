//! `quorate cluster status --protection`: which topics would survive the loss of this cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, Detail};
use quorate_proto::v1;
use quorate_types::ByteSize;
use quorate_types::words::duration;
use serde_json::{Value, json};

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::output::{self, Column, counted, with_commas};

/// A standby protects a topic only if it has fetched all records that are older than this.
const MAX_AGE: Duration = Duration::from_secs(60);

/// Whether a topic has a copy outside this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Unprotected,
    /// Its uploads fail, or a standby fetches all its partitions but is not known to have caught up within [`MAX_AGE`].
    Behind,
    /// It may have a standby, but some of its leaders have not responded.
    Unknown,
    Protected,
}

impl Verdict {
    fn name(self) -> &'static str {
        match self {
            Self::Unprotected => "no",
            Self::Behind => "behind",
            Self::Unknown => "unknown",
            Self::Protected => "yes",
        }
    }
}

/// The fetches of one link from the partitions of a topic.
#[derive(Debug, Default, PartialEq, Eq)]
struct Standby {
    partitions: usize,
    /// The longest time since the last fetch of any of these partitions.
    age: Duration,
    lag: u64,
    is_behind: bool,
}

struct ProtectionRow<'a> {
    topic: &'a v1::TopicProtection,
    standbys: BTreeMap<&'a str, Standby>,
}

impl<'a> ProtectionRow<'a> {
    fn new(topic: &'a v1::TopicProtection) -> Self {
        let mut standbys = BTreeMap::<_, Standby>::new();
        for fetch in topic
            .partitions
            .iter()
            .flat_map(|partition| &partition.standbys)
        {
            let standby = standbys.entry(fetch.link.as_str()).or_default();
            standby.partitions += 1;
            standby.age = standby.age.max(Duration::from_millis(fetch.age_ms));
            standby.lag = standby.lag.saturating_add(fetch.lag);
            let caught_up_age = fetch.caught_up_age_ms.map(Duration::from_millis);
            standby.is_behind |= caught_up_age.is_none_or(|age| age > MAX_AGE);
        }
        Self { topic, standbys }
    }

    fn unknown_partitions(&self) -> usize {
        (self.topic.partition_count as usize).saturating_sub(self.topic.partitions.len())
    }

    fn verdict(&self) -> Verdict {
        let topic = self.topic;
        if topic.link.is_some() {
            return Verdict::Protected;
        }
        if topic.partitions.is_empty() {
            return Verdict::Unknown;
        }

        let verdict_of = |standby: &Standby| {
            if standby.partitions < topic.partitions.len() || standby.age > MAX_AGE {
                Verdict::Unprotected
            } else if standby.is_behind {
                Verdict::Behind
            } else if self.unknown_partitions() > 0 {
                Verdict::Unknown
            } else {
                Verdict::Protected
            }
        };
        let verdicts = self.standbys.values().map(verdict_of);
        verdicts.fold(self.store_verdict(), Verdict::max)
    }

    fn store_verdict(&self) -> Verdict {
        if !self.topic.has_remote_storage {
            Verdict::Unprotected
        } else if self.has_failing_uploads() {
            Verdict::Behind
        } else if self.unknown_partitions() > 0 {
            Verdict::Unknown
        } else {
            Verdict::Protected
        }
    }

    fn has_failing_uploads(&self) -> bool {
        let mut uploads = self
            .topic
            .partitions
            .iter()
            .flat_map(|partition| &partition.uploads);
        uploads.any(|uploads| uploads.error.is_some())
    }

    fn pending_bytes(&self) -> u64 {
        let uploads = self
            .topic
            .partitions
            .iter()
            .flat_map(|partition| &partition.uploads);
        uploads.map(|uploads| uploads.pending_bytes).sum()
    }

    fn store_text(&self) -> String {
        let topic = self.topic;
        if !topic.has_remote_storage {
            return if topic.is_compacted {
                "no (compacted)"
            } else {
                "no"
            }
            .to_owned();
        }

        let pending = ByteSize(self.pending_bytes());
        if self.has_failing_uploads() {
            format!("failing, {pending} waiting")
        } else if self.unknown_partitions() > 0 {
            "yes, progress unknown".to_owned()
        } else if pending.0 > 0 {
            format!("yes, {pending} waiting")
        } else {
            "yes".to_owned()
        }
    }

    fn standby_text(&self) -> String {
        let count = self.topic.partition_count;
        let describe = |(link, standby): (&&str, &Standby)| {
            let scope = if standby.partitions < count as usize {
                format!(" {} of {count} partitions", standby.partitions)
            } else {
                String::new()
            };
            let age = duration(standby.age);
            format!(
                "link {link} fetched{scope} {age} ago, lag {}",
                with_commas(standby.lag)
            )
        };

        let source = self.topic.link.iter();
        let mut parts: Vec<_> = source
            .map(|link| format!("is a mirror of link {link}"))
            .collect();
        parts.extend(self.standbys.iter().map(describe));
        if self.unknown_partitions() > 0 {
            let partitions = counted(self.unknown_partitions() as u64, "partition", "partitions");
            parts.push(format!("no response for {partitions}"));
        }
        if parts.is_empty() {
            return "none seen".to_owned();
        }
        parts.join("; ")
    }
}

pub(super) async fn describe(client: &Client) -> Result<v1::Protection, Failure> {
    let to_failure = |error| client_failure("cannot describe the protection of the topics", &error);
    let mut protection = client.describe_protection().await.map_err(to_failure)?;

    // While a link cannot read its source, its mirrors may be the only copies.
    let links = client.describe_links(None, Detail::Summary).await;
    let links = links.map_err(to_failure)?.links;
    for topic in &mut protection.topics {
        topic.link.take_if(|name| {
            links
                .iter()
                .any(|link| link.name == *name && !link.problems.is_empty())
        });
    }
    Ok(protection)
}

/// The topics, with the unprotected ones first.
fn rows(protection: &v1::Protection) -> Vec<ProtectionRow<'_>> {
    let mut rows: Vec<_> = protection.topics.iter().map(ProtectionRow::new).collect();
    rows.sort_by_cached_key(ProtectionRow::verdict);
    rows
}

pub(super) fn to_json(protection: &v1::Protection) -> Value {
    let topic_to_json = |row: &ProtectionRow<'_>| {
        let standbys = row.standbys.iter().map(|(link, standby)| {
            json!({
                "link": link,
                "partitions": standby.partitions,
                "last_fetch_age_ms": standby.age.as_millis(),
                "lag": standby.lag,
            })
        });
        json!({
            "topic": row.topic.name,
            "protected": row.verdict().name(),
            "partitions": row.topic.partition_count,
            "unknown_partitions": row.unknown_partitions(),
            "compacted": row.topic.is_compacted,
            "remote_storage": row.topic.has_remote_storage,
            "pending_bytes": row.topic.has_remote_storage.then(|| row.pending_bytes()),
            "mirror_of_link": row.topic.link,
            "standbys": standbys.collect::<Vec<_>>(),
        })
    };
    rows(protection).iter().map(topic_to_json).collect()
}

pub(super) fn print(protection: &v1::Protection) -> Outcome {
    let rows = rows(protection);
    if rows.is_empty() {
        return Ok(());
    }

    let columns: [Column<ProtectionRow<'_>>; 4] = [
        Column::name("TOPIC", |row| row.topic.name.clone()),
        Column::words("PROTECTED", |row| row.verdict().name().to_owned()),
        Column::words("IN THE STORE", ProtectionRow::store_text),
        Column::words("STANDBY", ProtectionRow::standby_text),
    ];
    output::line(format!("\n{}\n", output::table(&columns, &rows)))?;

    let count = |verdict| rows.iter().filter(|row| row.verdict() == verdict).count() as u64;
    let total = counted(rows.len() as u64, "topic", "topics");
    let unprotected = count(Verdict::Unprotected);
    let verb = if unprotected == 1 { "has" } else { "have" };
    output::line(format!(
        "{} of {total} {verb} neither a standby nor a copy in the store.",
        with_commas(unprotected)
    ))?;
    for (verdict, text) in [
        (
            Verdict::Behind,
            "The standby has not caught up in the last minute with",
        ),
        (
            Verdict::Unknown,
            "Because leaders do not respond, that is unknown for",
        ),
    ] {
        if count(verdict) > 0 {
            output::line(format!(
                "{text} {}.",
                counted(count(verdict), "topic", "topics")
            ))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A topic with two partitions. Each item is a leader's response, with the seconds since each link's last fetch.
    fn topic(responses: &[&[(&str, u64)]]) -> v1::TopicProtection {
        let fetch = |(link, seconds): &(&str, u64)| v1::StandbyFetch {
            link: (*link).to_owned(),
            age_ms: seconds * 1_000,
            lag: 5,
            caught_up_age_ms: Some(seconds * 1_000),
        };
        let partition = |fetches: &&[(&str, u64)]| v1::PartitionProtection {
            standbys: fetches.iter().map(fetch).collect(),
            ..v1::PartitionProtection::default()
        };
        v1::TopicProtection {
            partition_count: 2,
            partitions: responses.iter().map(partition).collect(),
            ..v1::TopicProtection::default()
        }
    }

    #[test]
    fn the_store_protects_a_topic_only_while_its_uploads_work() {
        let mut topic = topic(&[&[], &[]]);
        topic.has_remote_storage = true;
        assert_eq!(ProtectionRow::new(&topic).verdict(), Verdict::Protected);

        topic.partitions[0].uploads = Some(v1::PartitionUploads {
            error: Some("access denied".to_owned()),
            ..v1::PartitionUploads::default()
        });
        assert_eq!(ProtectionRow::new(&topic).verdict(), Verdict::Behind);
    }

    #[test]
    fn a_standby_counts_only_if_it_has_recently_fetched_every_partition() {
        let verdict =
            |responses: &[&[(&str, u64)]]| ProtectionRow::new(&topic(responses)).verdict();

        assert_eq!(
            verdict(&[&[("a", 0)], &[("a", 60), ("b", 90)]]),
            Verdict::Protected
        );
        assert_eq!(verdict(&[&[("a", 0)], &[("a", 61)]]), Verdict::Unprotected);
        assert_eq!(verdict(&[&[("a", 0)], &[("b", 0)]]), Verdict::Unprotected);
        assert_eq!(verdict(&[&[], &[]]), Verdict::Unprotected);
        assert_eq!(verdict(&[&[]]), Verdict::Unprotected);
        assert_eq!(verdict(&[&[("a", 0)]]), Verdict::Unknown);
        assert_eq!(verdict(&[]), Verdict::Unknown);
    }

    #[test]
    fn a_standby_that_is_behind_in_one_partition_does_not_protect_the_topic() {
        let mut topic = topic(&[&[("a", 0)], &[("a", 0)]]);
        for caught_up_age_ms in [None, Some(60_001)] {
            topic.partitions[1].standbys[0].caught_up_age_ms = caught_up_age_ms;
            assert_eq!(ProtectionRow::new(&topic).verdict(), Verdict::Behind);
        }
    }

    #[test]
    fn the_output_says_what_is_known_about_a_standby() {
        let text =
            |responses: &[&[(&str, u64)]]| ProtectionRow::new(&topic(responses)).standby_text();

        assert_eq!(
            text(&[&[("a", 2)], &[("a", 90)]]),
            "link a fetched 1 min 30 s ago, lag 10"
        );
        assert_eq!(
            text(&[&[("a", 2)]]),
            "link a fetched 1 of 2 partitions 2 s ago, lag 5; no response for 1 partition"
        );
    }
}
