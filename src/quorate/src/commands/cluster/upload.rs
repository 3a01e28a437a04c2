//! `quorate cluster upload`: puts all waiting records and the metadata into the object store (TS-33).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::{ByteSize, format_duration};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted, with_commas};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time between two lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of topics or partitions that the text output names in one list.
const MAX_NAMES: usize = 20;

/// The upload of one partition.
#[derive(Default)]
struct PartitionUpload {
    topic: String,
    /// The high watermark in the first response of a leader.
    target: Option<i64>,
    /// The leader's high watermark and uploads in the last response that had them.
    last: Option<(i64, v1::PartitionUploads)>,
    /// Whether that was the latest response.
    has_responded: bool,
}

impl PartitionUpload {
    fn is_done(&self) -> bool {
        let progress = self.target.zip(self.last.as_ref());
        progress.is_some_and(|(target, (_, uploads))| uploads.end_offset >= target)
    }

    /// Whether its leader is not uploading up to the target, because it was elected after the request.
    fn needs_request(&self) -> bool {
        let requested_end = self
            .last
            .as_ref()
            .map(|(_, uploads)| uploads.requested_end_offset);
        self.has_responded && !self.is_done() && requested_end < self.target
    }

    /// Why the partition is not done.
    fn obstacle(&self) -> String {
        let Some((_, uploads)) = self.last.as_ref().filter(|_| self.has_responded) else {
            return "it has no leader that responds".to_owned();
        };
        match (&uploads.error, uploads.open_transaction_offset) {
            (Some(error), _) => error.clone(),
            (None, Some(offset)) if Some(offset) < self.target => {
                format!("a transaction is open at offset {offset}; see `quorate transaction list`")
            }
            (None, _) => format!("{} are still waiting", ByteSize(uploads.pending_bytes)),
        }
    }
}

/// The uploads of all partitions with remote storage, by topic ID and partition number.
#[derive(Default)]
struct Uploads(BTreeMap<(Vec<u8>, i32), PartitionUpload>);

impl Uploads {
    /// Takes in a response, and returns whether it shows any progress. Topics that have been deleted are dropped.
    fn update(&mut self, protection: &v1::Protection) -> bool {
        let mut previous = std::mem::take(&mut self.0);
        let mut has_progress = false;

        for topic in protection
            .topics
            .iter()
            .filter(|topic| topic.has_remote_storage)
        {
            let responses: BTreeMap<_, _> = topic
                .partitions
                .iter()
                .filter_map(|partition| {
                    let uploads = partition.uploads.as_ref()?;
                    Some((partition.partition, (partition.high_watermark, uploads)))
                })
                .collect();

            for number in (0..).take(topic.partition_count as usize) {
                let key = (topic.topic_id.to_vec(), number);
                let mut upload = previous.remove(&key).unwrap_or_default();
                upload.topic.clone_from(&topic.name);
                upload.has_responded = responses.contains_key(&number);

                if let Some(&(high_watermark, uploads)) = responses.get(&number) {
                    let previous_end = upload.last.as_ref().map(|(_, last)| last.end_offset);
                    has_progress |= !upload.is_done() && previous_end < Some(uploads.end_offset);
                    upload.target.get_or_insert(high_watermark);
                    upload.last = Some((high_watermark, uploads.clone()));
                }
                self.0.insert(key, upload);
            }
        }
        has_progress
    }

    fn unfinished(&self) -> impl Iterator<Item = (i32, &PartitionUpload)> {
        let uploads = self.0.iter().map(|((_, number), upload)| (*number, upload));
        uploads.filter(|(_, upload)| !upload.is_done())
    }

    fn progress_line(&self) -> String {
        let unfinished = self.unfinished().flat_map(|(_, upload)| &upload.last);
        let bytes = unfinished.map(|(_, uploads)| uploads.pending_bytes).sum();
        let partitions = counted(self.unfinished().count() as u64, "partition", "partitions");
        format!("uploading: {} left in {partitions}", ByteSize(bytes))
    }

    /// The number of finished partitions that have received more records, which are not in the store.
    fn count_growing(&self) -> usize {
        let finished = self.0.values().filter(|upload| upload.is_done());
        let responses = finished.flat_map(|upload| &upload.last);
        responses
            .filter(|(high_watermark, uploads)| *high_watermark > uploads.end_offset)
            .count()
    }
}

pub(super) async fn run(global: &Global, client: &Client, timeout: Duration) -> Outcome {
    let result = client.upload_records().await;
    let mut protection = result.map_err(|error| client_failure("nothing was uploaded", &error))?;
    if !protection.has_store {
        let failure = Failure::new("nothing was uploaded", "the cluster has no object store");
        return Err(failure.hint(
            "start every node with --store, or save the metadata to a file with `quorate cluster backup`",
        ));
    }

    let mut uploads = Uploads::default();
    let mut progress_at = Instant::now();
    let mut notice_at = Instant::now();
    loop {
        if uploads.update(&protection) {
            progress_at = Instant::now();
        }
        if uploads.unfinished().next().is_none() || progress_at.elapsed() >= timeout {
            break;
        }
        if notice_at.elapsed() >= PROGRESS_INTERVAL {
            output::notice(uploads.progress_line());
            notice_at = Instant::now();
        }

        sleep(POLL_INTERVAL).await;
        // Each request also covers newer records, so repeating it needlessly would create many small objects.
        let result = if uploads.0.values().any(PartitionUpload::needs_request) {
            client.upload_records().await
        } else {
            client.describe_protection().await
        };
        protection =
            result.map_err(|error| client_failure("the upload may be incomplete", &error))?;
    }

    // The metadata comes last, so that it names all the objects.
    let backup = client.upload_metadata().await;
    let backup_path = backup.as_deref().ok();
    match global.output {
        OutputFormat::Json => print_json(&protection, &uploads, backup_path)?,
        OutputFormat::Text => print_text(&protection, &uploads, backup_path)?,
    }

    backup.map_err(|error| client_failure("the metadata was not uploaded", &error))?;
    match uploads.unfinished().count() {
        0 => Ok(()),
        count => {
            let partitions = counted(count as u64, "partition", "partitions");
            let what = format!("the store lacks records of {partitions}");
            let why = format!("there was no progress for {}", format_duration(timeout));
            Err(Failure::new(what, why)
                .hint("see `quorate cluster status`, and then repeat the command"))
        }
    }
}

/// The topics without remote storage that are compacted, or those that are not.
fn local_topics(protection: &v1::Protection, is_compacted: bool) -> Vec<&str> {
    let topics = protection.topics.iter();
    topics
        .filter(|topic| !topic.has_remote_storage && topic.is_compacted == is_compacted)
        .map(|topic| topic.name.as_str())
        .collect()
}

fn print_json(
    protection: &v1::Protection,
    uploads: &Uploads,
    backup_path: Option<&str>,
) -> Outcome {
    let unfinished: Vec<_> = uploads
        .unfinished()
        .map(|(number, upload)| json!({ "topic": upload.topic, "partition": number, "reason": upload.obstacle() }))
        .collect();
    output::json(&json!({
        "uploaded_partitions": uploads.0.len() - unfinished.len(),
        "unfinished_partitions": unfinished,
        "partitions_with_newer_records": uploads.count_growing(),
        "metadata_backup": backup_path,
        "compacted_topics": local_topics(protection, true),
        "topics_without_remote_storage": local_topics(protection, false),
    }))
}

fn print_text(
    protection: &v1::Protection,
    uploads: &Uploads,
    backup_path: Option<&str>,
) -> Outcome {
    let total = uploads.0.len();
    let unfinished = uploads.unfinished().count();
    output::line(format!(
        "records     uploaded in {} of {} with remote storage",
        with_commas((total - unfinished) as u64),
        counted(total as u64, "partition", "partitions")
    ))?;
    output::line(match backup_path {
        Some(path) => format!("metadata    uploaded to {path}"),
        None => "metadata    not uploaded".to_owned(),
    })?;

    let mut gaps: Vec<_> = uploads
        .unfinished()
        .take(MAX_NAMES)
        .map(|(number, upload)| {
            format!(
                "the end of {}-{number}: {}",
                upload.topic,
                upload.obstacle()
            )
        })
        .collect();
    if unfinished > MAX_NAMES {
        let others = counted(
            (unfinished - MAX_NAMES) as u64,
            "more partition",
            "more partitions",
        );
        gaps.push(format!("the end of {others}"));
    }
    let growing = uploads.count_growing();
    if growing > 0 {
        gaps.push(format!(
            "newer records in {}: stop the producers, and repeat the command",
            counted(growing as u64, "partition", "partitions")
        ));
    }
    for (label, names) in [
        (
            "compacted topics, which cannot have remote storage",
            local_topics(protection, true),
        ),
        (
            "topics without remote.storage.enable",
            local_topics(protection, false),
        ),
    ] {
        let list = names[..names.len().min(MAX_NAMES)].join(", ");
        match names.len() {
            0 => {}
            1..=MAX_NAMES => gaps.push(format!("{label}: {list}")),
            count => gaps.push(format!("{label}: {list} and {} more", count - MAX_NAMES)),
        }
    }

    if gaps.is_empty() {
        return Ok(());
    }
    output::line(format!("\nNot in the store:\n  {}", gaps.join("\n  ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response about a topic with one partition, whose leader reports its high watermark, its uploaded end and the
    /// requested end.
    fn response(offsets: Option<[i64; 3]>) -> v1::Protection {
        let partition = offsets.map(|[high_watermark, end_offset, requested_end_offset]| {
            v1::PartitionProtection {
                high_watermark,
                uploads: Some(v1::PartitionUploads {
                    end_offset,
                    requested_end_offset,
                    ..v1::PartitionUploads::default()
                }),
                ..v1::PartitionProtection::default()
            }
        });
        v1::Protection {
            topics: vec![v1::TopicProtection {
                partition_count: 1,
                has_remote_storage: true,
                partitions: partition.into_iter().collect(),
                ..v1::TopicProtection::default()
            }],
            has_store: true,
        }
    }

    #[test]
    fn later_records_are_reported_but_not_waited_for() {
        let mut uploads = Uploads::default();
        uploads.update(&response(Some([10, 0, 10])));
        assert!(!uploads.update(&response(Some([15, 0, 10]))));
        assert_eq!(uploads.unfinished().count(), 1);

        assert!(uploads.update(&response(Some([20, 10, 10]))));
        assert_eq!(
            (uploads.unfinished().count(), uploads.count_growing()),
            (0, 1)
        );

        // A busy partition must not hide that the others are stuck.
        assert!(!uploads.update(&response(Some([30, 20, 10]))));
    }

    #[test]
    fn only_a_new_leader_gets_another_request() {
        let mut uploads = Uploads::default();
        let mut needs_request = |offsets| {
            uploads.update(&response(offsets));
            assert_eq!(uploads.unfinished().count(), 1);
            uploads.0.values().any(PartitionUpload::needs_request)
        };

        assert!(!needs_request(None));
        assert!(needs_request(Some([10, 0, 0])));
        assert!(!needs_request(Some([12, 0, 11])));
        assert!(!needs_request(None));
        assert!(needs_request(Some([12, 0, 0])));
    }

    #[test]
    fn a_deleted_topic_is_not_waited_for() {
        let mut uploads = Uploads::default();
        uploads.update(&response(Some([10, 0, 10])));
        uploads.update(&v1::Protection::default());
        assert_eq!(uploads.unfinished().count(), 0);
    }
}
