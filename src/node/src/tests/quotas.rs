//! Byte quotas hold when many connections use them at the same time (SEC-30).

use std::time::Duration;

use futures::future::{join_all, select_ok};
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::{AlterClientQuotasRequest, FetchRequest};
use quorate_types::Endpoint;
use tokio::time::Instant;

use crate::tests::kafka::{KafkaClient, batch, fetch, produce, start_kafka, text};
use crate::tests::{Running, eventually, stop};

const BYTES_PER_SECOND: f64 = 100_000.0;
static RECORD: [u8; 50_000] = [0; 50_000];
const CONNECTIONS: usize = 6;
/// The last request waits for five records, less the one second that a full bucket holds.
const LEAST_TIME: Duration = Duration::from_millis(1_500);

/// Changes a quota of every user.
async fn alter_quota(client: &mut KafkaClient, change: OpData) {
    let every_user = EntityData::default()
        .with_entity_type(text("user"))
        .with_entity_name(None);
    let entry = EntryData::default()
        .with_entity(vec![every_user])
        .with_ops(vec![change]);
    let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
    assert_eq!(client.call(1, &request).await.entries[0].error_code, 0);
}

/// Sets a quota for every user, and opens the connections that share it.
pub(crate) async fn connect_with_quota(
    node: &Running,
    at: &Endpoint,
    quota: &str,
) -> Vec<KafkaClient> {
    let change = OpData::default()
        .with_key(text(quota))
        .with_value(BYTES_PER_SECOND);

    let mut clients = join_all((0..CONNECTIONS).map(|_| KafkaClient::connect(at))).await;
    alter_quota(&mut clients[0], change).await;
    eventually("the quota is in the image", async || {
        if node.quorum.image().security().quotas.all().is_empty() {
            return Err("there is no quota".to_owned());
        }
        Ok(())
    })
    .await;
    clients
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_wait_in_line() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic_id) = start_kafka(root.path()).await;
    let mut clients = connect_with_quota(&running[0], &at, "producer_byte_rate").await;
    let request = produce(9, topic_id, batch(&[&RECORD]));

    let start = Instant::now();
    let responses = join_all(clients.iter_mut().map(|client| client.call(9, &request))).await;

    assert!(start.elapsed() >= LEAST_TIME, "{:?}", start.elapsed());
    for response in responses {
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_gets_the_records_that_a_throttled_response_left_out() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic_id) = start_kafka(root.path()).await;
    let mut clients = connect_with_quota(&running[0], &at, "consumer_byte_rate").await;
    let full = fetch(12, topic_id, 0).with_session_epoch(0);
    let mut requests = Vec::new();
    for client in &mut clients[..3] {
        let session_id = client.call(12, &full).await.session_id;
        let incremental = full.clone().with_session_id(session_id);
        requests.push(incremental.with_topics(Vec::new()).with_max_wait_ms(30_000));
    }
    for (client, request) in clients.iter_mut().zip(&requests) {
        client
            .send(12, &request.clone().with_session_epoch(1))
            .await;
    }

    // The first reader pays nothing, and the second waits 8 s. The third would wait too long, so it gets no records.
    let records = batch(&[&vec![0; 900_000]]);
    let response = clients[3].call(9, &produce(9, topic_id, records)).await;
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    let receives = clients[..3].iter_mut().enumerate().map(|(number, client)| {
        Box::pin(async move {
            let response = client.receive::<FetchRequest>(12, client.correlation).await;
            let records = response.responses[0].partitions[0].records.as_ref();
            records.unwrap().is_empty().then_some(number).ok_or(())
        })
    });
    let (throttled, _) = select_ok(receives).await.unwrap();

    let mut admin = KafkaClient::connect(&at).await;
    let removal = OpData::default()
        .with_key(text("consumer_byte_rate"))
        .with_remove(true);
    alter_quota(&mut admin, removal).await;
    let request = requests[throttled].clone().with_session_epoch(2);
    let response = clients[throttled].call(12, &request).await;
    let records = response.responses[0].partitions[0].records.as_ref();
    assert!(records.unwrap().len() > 900_000);
    drop(clients);
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetches_that_began_before_the_debt_wait_in_line() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic_id) = start_kafka(root.path()).await;
    let mut clients = connect_with_quota(&running[0], &at, "consumer_byte_rate").await;
    let long_poll = fetch(12, topic_id, 0).with_max_wait_ms(30_000);
    for client in &mut clients {
        client.send(12, &long_poll).await;
    }

    let start = Instant::now();
    let mut producer = KafkaClient::connect(&at).await;
    producer
        .call(9, &produce(9, topic_id, batch(&[&RECORD])))
        .await;
    for client in &mut clients {
        let response = client.receive::<FetchRequest>(12, client.correlation).await;
        let records = &response.responses[0].partitions[0].records;
        assert!(records.as_ref().unwrap().len() > RECORD.len());
    }

    assert!(start.elapsed() >= LEAST_TIME, "{:?}", start.elapsed());
    stop(running).await;
}
