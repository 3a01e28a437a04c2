//! A new replica copies only the tail of a log, and still knows the producers of the rest (TS-17, TS-18).

use cluster_tests::store::{
    RECORD_BYTES, TieredCluster, TransactionLoad, check_records, wait_until_uploaded, write_records,
};
use cluster_tests::{eventually, metric};
use quorate_client::ClientError;
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{NodeId, Offset, PartitionId};
use tonic::transport::Channel;

use crate::store::setup::{ROUND, start_cluster};

const TRANSACTIONS: &str = "transactions";

/// An idempotent producer that, unlike the client library, never hides an error by starting over with a new ID.
struct StrictProducer {
    service: ProducerClient<Channel>,
    topic: &'static str,
    identity: v1::InitProducerResponse,
}

impl StrictProducer {
    async fn new(cluster: &TieredCluster, topic: &'static str) -> Self {
        let node = &cluster.processes.addresses()[0];
        let service = ProducerClient::connect(format!("http://{node}"))
            .await
            .unwrap();
        let response = eventually("a producer ID", || async {
            service
                .clone()
                .init_producer(v1::InitProducerRequest::default())
                .await
        })
        .await;
        Self {
            service,
            topic,
            identity: response.into_inner(),
        }
    }

    /// Sends the batch with this sequence number, and returns its offset.
    async fn send(&self, sequence: i32) -> u64 {
        let records = vec![v1::Record::default()];
        let request = v1::ProduceRequest {
            topic: self.topic.to_owned(),
            partition: Some(0),
            payload: Some(Payload::Records(v1::RecordList { records })),
            producer_id: Some(self.identity.producer_id),
            producer_epoch: Some(self.identity.producer_epoch),
            base_sequence: Some(sequence),
            ..v1::ProduceRequest::default()
        };
        eventually("an acknowledgment", || async {
            match self
                .service
                .clone()
                .produce(request.clone())
                .await
                .map_err(ClientError::from)
            {
                Ok(response) => Ok(response.into_inner().base_offset.unwrap().unsigned_abs()),
                Err(error) if error.is_retriable() => Err(error),
                Err(error) => panic!("sequence {sequence}: {error}"),
            }
        })
        .await
    }

    /// Asserts that the leader recognizes the first batch, which is at offset 0, and accepts the second one at `end`.
    async fn check_is_known(&self, end: u64) {
        assert_eq!(self.send(0).await, 0, "a retry was appended again");
        assert_eq!(self.send(1).await, end);
    }
}

/// Moves a topic's only replica to another node, and returns that node once it leads.
pub async fn move_replica(cluster: &TieredCluster, topic: &str) -> NodeId {
    let target = cluster.leader(topic, 0).await.get() % 3 + 1;
    let request = v1::ReassignRequest {
        targets: vec![v1::PartitionTarget {
            topic: topic.to_owned(),
            replicas: vec![target],
            ..v1::PartitionTarget::default()
        }],
        ..v1::ReassignRequest::default()
    };

    eventually("the end of the move", || async {
        let description = cluster
            .client
            .describe_topic(topic)
            .await
            .map_err(|error| error.to_string())?;
        let partition = &description.partitions[0];
        if partition.replicas == [target] && partition.leader == Some(target) {
            return Ok(NodeId::new(target));
        }
        // The request is refused while the target is fenced, and repeating it does no harm.
        Err(format!(
            "{partition:?}, {:?}",
            cluster.client.reassign(&request).await
        ))
    })
    .await
}

async fn move_with_remote_records(cluster: &TieredCluster) {
    const TOPIC: &str = "tiered";
    let client = &cluster.client;
    // The old replica keeps all records, so only the store can spare the new one from copying them.
    cluster.create_topic(TOPIC, 1, 1, &[]).await;
    cluster.create_topic(TRANSACTIONS, 1, 1, &[]).await;
    let transactions = TransactionLoad::start(client, TRANSACTIONS, 1);
    let producer = StrictProducer::new(cluster, TOPIC).await;
    assert_eq!(producer.send(0).await, 0);

    let uploaded = 10 * ROUND;
    write_records(client, TOPIC, 1, 1..uploaded, None).await;
    wait_until_uploaded(client, TOPIC, 1, uploaded).await;
    wait_until_uploaded(client, TRANSACTIONS, 1, 1).await;

    let end = uploaded + ROUND;
    let write = write_records(client, TOPIC, 1, uploaded..end, Some(ROUND * RECORD_BYTES));
    let (node, _, ()) = tokio::join!(
        move_replica(cluster, TOPIC),
        move_replica(cluster, TRANSACTIONS),
        write
    );

    let copied = metric(&cluster.address_of(node), "quorate_moved_bytes_total")
        .await
        .unwrap();
    assert!(
        copied < uploaded * RECORD_BYTES / 2,
        "the new replica has copied {copied} bytes"
    );
    cluster.wait_until_only_remote(TOPIC, 0, uploaded).await;
    producer.check_is_known(end).await;
    transactions.finish().await;
    check_records(client, TOPIC, 0, 1..end).await;
}

async fn move_after_deleting_records(cluster: &TieredCluster) {
    const TOPIC: &str = "local";
    cluster
        .create_topic(TOPIC, 1, 1, &[("remote.storage.enable", "false")])
        .await;
    let producer = StrictProducer::new(cluster, TOPIC).await;
    assert_eq!(producer.send(0).await, 0);
    write_records(&cluster.client, TOPIC, 1, 1..20, None).await;

    let deletion = cluster
        .client
        .delete_records(TOPIC, PartitionId::new(0), Some(Offset::new(10)));
    assert_eq!(deletion.await.unwrap(), 10);
    // The second copy gets the producers from a replica that never had their batches.
    move_replica(cluster, TOPIC).await;
    move_replica(cluster, TOPIC).await;

    producer.check_is_known(20).await;
    check_records(&cluster.client, TOPIC, 0, 10..20).await;
}

#[tokio::test]
async fn a_new_replica_copies_only_the_tail_and_producers_continue() {
    let cluster = start_cluster(3).await;
    cluster.set("balance", "off").await;
    tokio::join!(
        move_with_remote_records(&cluster),
        move_after_deleting_records(&cluster)
    );
}
