//! Failures that only a bucket has: wrong keys, a wrong name, and a server that does not respond. `.ci/store` runs these.

use cluster_tests::store::{
    TestStore, check_records, local_start, remote_end, wait_until_uploaded, write_records,
};
use cluster_tests::{Cluster, CommandResult, eventually};
use quorate_client::Detail;
use quorate_types::NodeId;

use crate::store::setup::{ROUND, SMALL_TAIL, binary, fill, start_cluster};

/// Starts a node, and asserts that a finding has the store's error code, and that no output has the node's secret key.
async fn check_finding(store: &TestStore, location: &str, secret: &str, code: &str) {
    let launcher = store.launcher(&binary(), &[("AWS_SECRET_ACCESS_KEY", secret)]);
    let cluster = Cluster::start_one_in(&launcher, &["--store", location], |_| {}).await;
    eventually(&format!("a finding with {code}"), || async {
        let description = cluster
            .client
            .describe_state(Detail::Summary)
            .await
            .map_err(|error| error.to_string())?;
        let findings = format!("{:?}", description.findings);
        if findings.contains(code) {
            Ok(())
        } else {
            Err(findings)
        }
    })
    .await;

    let node = NodeId::new(1);
    let mut outputs = vec![cluster.log_of(node)];
    let create = "topic create a --config remote.storage.enable=true";
    for command in [
        "cluster status",
        "cluster events",
        "cluster status --output json",
        create,
    ] {
        let arguments = format!("{command} --bootstrap {}", cluster.address_of(node));
        let result = CommandResult::of(&binary(), &arguments).await;
        outputs.push(result.stdout + &result.stderr);
    }
    assert!(
        outputs.last().unwrap().contains(code),
        "the refusal lacks {code}"
    );
    assert!(
        outputs.iter().all(|output| !output.contains(secret)),
        "the secret key is shown"
    );
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_node_with_wrong_keys_starts_and_reports_the_error() {
    let store = TestStore::from_env();
    // `.ci/run` also searches its own output for this password.
    check_finding(
        &store,
        store.location(),
        "marked-password",
        "SignatureDoesNotMatch",
    )
    .await;
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_node_without_its_bucket_starts_and_reports_the_error() {
    let secret = std::env::var("AWS_SECRET_ACCESS_KEY").unwrap();
    check_finding(
        &TestStore::from_env(),
        "s3://no-such-bucket/prefix",
        &secret,
        "NoSuchBucket",
    )
    .await;
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn writes_continue_during_an_outage_and_uploads_catch_up() {
    const TOPIC: &str = "outage";
    let cluster = start_cluster(1).await;
    let client = &cluster.client;
    cluster.create_topic(TOPIC, 1, 1, &SMALL_TAIL).await;
    fill(&cluster, TOPIC, 1, 1).await;

    cluster.store.disconnect();
    write_records(client, TOPIC, 1, ROUND..3 * ROUND, None).await;
    // A finding takes half a minute, so `timing/store` checks that.
    eventually("uploads to fall behind", || async {
        let description = client
            .describe_topic(TOPIC)
            .await
            .map_err(|error| error.to_string())?;
        let remote = description.partitions[0]
            .log
            .as_ref()
            .and_then(|log| log.remote.as_ref());
        let is_behind = remote.is_some_and(|remote| remote.upload_lag_ms > 3_000);
        is_behind.then_some(()).ok_or(format!("{remote:?}"))
    })
    .await;
    assert_eq!(remote_end(client, TOPIC, 0).await, ROUND);
    assert!(
        local_start(client, TOPIC, 0).await <= ROUND,
        "records were deleted before their upload"
    );
    check_records(client, TOPIC, 0, ROUND..3 * ROUND).await;

    cluster.store.reconnect();
    wait_until_uploaded(client, TOPIC, 1, 3 * ROUND).await;
    cluster.wait_until_only_remote(TOPIC, 0, 2 * ROUND).await;
    check_records(client, TOPIC, 0, 0..3 * ROUND).await;
}
