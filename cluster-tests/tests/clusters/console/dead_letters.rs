//! A queue's page links to its dead letters, and retries them (Q20).

use std::path::Path;

use cluster_tests::{CommandResult, DevCluster, eventually};
use quorate_client::{ProducerRecord, QueueStart, WorkerOptions};
use serde_json::json;

use super::browser::Browser;
use super::{TOPIC, pictures};
use crate::BINARY;

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_button_retries_the_dead_letters_of_a_queue() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let node = &cluster.addresses[0];
    let command = format!("queue create mailers --topic {TOPIC} --bootstrap {node}");
    let result = CommandResult::of(Path::new(BINARY), &command).await;
    assert_eq!(result.code, Some(0), "{result:?}");

    let client = cluster.client();
    let record = ProducerRecord {
        value: Some(b"nobody"),
        ..ProducerRecord::default()
    };
    client.produce_record(TOPIC, None, &record).await.unwrap();
    let options = WorkerOptions {
        start: Some(QueueStart::Earliest),
        ..WorkerOptions::new("mailers", [TOPIC])
    };
    let mut worker = client.worker(options).unwrap();
    let job = worker.poll().await.unwrap().unwrap().remove(0);
    worker
        .reject_with_reason([job.id], "not an address")
        .await
        .unwrap();
    let command = format!(
        "consume mailers-dead-letters --from beginning --exit-at-end --format json --bootstrap {node}"
    );
    eventually("the letter", || async {
        let result = CommandResult::of(Path::new(BINARY), &command).await;
        if result.stdout.contains("not an address") {
            Ok(())
        } else {
            Err(format!("{result:?}"))
        }
    })
    .await;

    let mut browser = Browser::start().await;
    let page = format!("http://{node}/groups/mailers");
    browser.open(&page).await;
    browser.click("Show the letters of this queue").await;
    browser.wait_for_text("nobody").await;

    browser.open(&page).await;
    browser.click("Retry dead letters").await;
    browser.wait_for_text("Retried 1 dead letter.").await;
    browser
        .save_picture(&pictures().join("dead-letters.png"))
        .await;
    assert_eq!(
        browser.value(include_str!("accessible.js")).await,
        json!([])
    );
    let again = worker.poll().await.unwrap().unwrap().remove(0);
    assert_eq!(again.record.offset, job.record.offset);

    browser.click("Retry dead letters").await;
    browser.wait_for_text("Retried 0 dead letters.").await;
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
