//! Schemas that are imported from another cluster, by a command or by a link (SR-15, LK-18).

use cluster_tests::{Cluster, eventually};
use quorate_client::{Method, RegistryClient, RegistryError};
use serde_json::{Value, json};

use super::setup::{
    assert_fails, create_link, create_topic, describe, joined, quorate, start, sync,
};

fn url(cluster: &Cluster) -> String {
    format!("http://{}", cluster.processes.addresses()[0])
}

async fn call(
    cluster: &Cluster,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<Value, RegistryError> {
    let registry = RegistryClient::for_cluster(&cluster.client);
    registry.request_json(method, path, body.as_ref()).await
}

/// Registers an Avro record with the subject's name, and returns its ID.
async fn register(cluster: &Cluster, subject: &str) -> Result<u64, RegistryError> {
    let schema = json!({ "type": "record", "name": subject, "fields": [] });
    let body = json!({ "schema": schema.to_string() });
    let path = format!("/subjects/{subject}/versions");
    let response = call(cluster, Method::POST, &path, Some(body)).await?;
    Ok(response["id"].as_u64().unwrap())
}

async fn assert_same(source: &Cluster, target: &Cluster, path: &str) {
    let expected = call(source, Method::GET, path, None).await.unwrap();
    assert_eq!(
        call(target, Method::GET, path, None).await.unwrap(),
        expected
    );
}

#[tokio::test]
async fn an_import_keeps_everything_and_can_be_repeated() {
    let (source, target) = tokio::join!(start(1), start(1));
    for subject in ["old", "later", "part"] {
        register(&source, subject).await.unwrap();
    }
    let referrer = json!({
        "schema": r#"{"type":"array","items":"part"}"#,
        "references": [{ "name": "part", "subject": "part", "version": 1 }],
        "metadata": { "properties": { "owner": "billing" } },
    });
    let level = json!({ "compatibility": "FULL" });
    for (method, path, body) in [
        (Method::POST, "/subjects/a%2Fb/versions", Some(referrer)),
        (Method::DELETE, "/subjects/old", None),
        (Method::PUT, "/config/part", Some(level.clone())),
        (Method::PUT, "/config", Some(level)),
    ] {
        call(&source, method, path, body).await.unwrap();
    }

    let command = format!("schema import {} -o json", url(&source));
    let import = async || {
        let output = quorate(&target, &command).await.success();
        let report: Value = serde_json::from_str(&output).unwrap();
        ["added_versions", "changed_versions", "changed_levels"].map(|key| report[key].clone())
    };
    assert_eq!(import().await, [4, 0, 2]);
    assert_eq!(import().await, [0, 0, 0]);
    let deletion = call(&source, Method::DELETE, "/subjects/later", None);
    deletion.await.unwrap();
    assert_eq!(import().await, [0, 1, 0]);
    for path in ["/schemas?deleted=true", "/config", "/config/part"] {
        assert_same(&source, &target, path).await;
    }

    let error = register(&target, "new").await.unwrap_err();
    assert_eq!(error.error_code(), Some(42205));
    quorate(&target, "schema import --finish").await.success();
    // The source may have assigned the ID 5 to a schema that was not copied.
    assert_eq!(register(&target, "new").await.unwrap(), 1_000_005);

    assert_fails(&target, &command, "--force").await;
    register(&source, "new").await.unwrap();
    let command = format!("{command} --force --finish");
    assert_fails(&target, &command, "ID 5 at the source, but 1000005 here").await;
}

#[tokio::test]
async fn a_link_copies_schemas_through_a_reversal_and_a_disaster() {
    let (east, west) = tokio::join!(start(1), start(1));
    create_topic(&east, "orders", 1, &[]).await;
    register(&east, "first").await.unwrap();

    let create = |source: &Cluster, registry: &str| {
        let brokers = joined(&source.processes.kafka_addresses());
        format!("link create dr --source {brokers} --registry {registry}")
    };
    assert_fails(&west, &create(&east, "https://a:b@c"), "password").await;
    assert_fails(&east, &create(&west, &url(&west)), "already assigned").await;

    create_link(&west, &east, &format!("--registry {}", url(&east))).await;
    assert_eq!(describe(&west).await["settings"]["registry"], url(&east));
    let copied_id = register(&east, "second").await.unwrap();
    sync(&west).await;
    assert_same(&east, &west, "/schemas").await;
    assert!(register(&west, "early").await.is_err());

    let nodes = joined(&east.processes.addresses());
    let registry = url(&west);
    let reverse = format!("link reverse dr --source-cluster {nodes}");
    assert_fails(&west, &reverse, "imported").await;
    let reverse = format!("{reverse} --registry {registry}");
    quorate(&west, &reverse).await.success();
    assert!(register(&west, "third").await.unwrap() > copied_id);
    sync(&east).await;
    assert_same(&west, &east, "/schemas").await;

    // The link is unlikely to copy this schema before the promotion.
    let lost_id = register(&west, "lost").await.unwrap();
    quorate(&east, "link promote dr --force").await.success();
    let id = eventually("a registration", || register(&east, "fourth")).await;
    assert!(id > lost_id);

    // The promotion removes the URL from the link.
    let nodes = joined(&west.processes.addresses());
    let reverse = format!("link reverse dr --source-cluster {nodes}");
    assert_fails(&east, &reverse, "imported").await;

    // An opposite link that the operator has created does not copy schemas either.
    create_link(&west, &east, "").await;
    assert_fails(&east, &reverse, "imported").await;
}
