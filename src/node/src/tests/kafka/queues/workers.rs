//! Workers that tests control one request at a time.

use std::collections::VecDeque;
use std::time::Duration;

use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::share_acknowledge_request::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch,
};
use kafka_protocol::messages::share_fetch_request::{self, FetchPartition, FetchTopic};
use kafka_protocol::messages::*;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_proto::v1::work_request::Message as WorkMessage;
use quorate_proto::v1::work_response::Message as WorkEvent;
use quorate_types::{Endpoint, ErrorCode};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use uuid::Uuid;

use crate::tests::kafka::queues::{ACCEPT, queue};
use crate::tests::kafka::{KafkaClient, batch, name, produce, text};
use crate::tests::{DEADLINE, eventually, url};

const GROUP_RESOURCE: i8 = 32;

/// Makes the queue start at the beginning, with locks that outlast any test. A failed delivery delays its record as long.
pub(super) async fn configure_queue(admin: &mut KafkaClient) {
    let settings = [
        ("share.auto.offset.reset", "earliest"),
        ("share.record.lock.duration.ms", "3600000"),
        ("share.release.backoff.mode", "fixed"),
        ("share.release.backoff.ms", "600000"),
        ("share.release.backoff.max.ms", "600000"),
    ];
    let settings = settings.map(|(name, value)| {
        AlterableConfig::default()
            .with_name(text(name))
            .with_value(Some(text(value)))
    });
    let resource = AlterConfigsResource::default()
        .with_resource_type(GROUP_RESOURCE)
        .with_resource_name(queue().0)
        .with_configs(settings.to_vec());
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    let response = admin.call(1, &request).await;
    assert_eq!(response.responses[0].error_code, 0, "{response:?}");
}

/// Writes records to the first partition of `t`.
pub(super) async fn write(client: &mut KafkaClient, topic: Uuid, values: &[&[u8]]) {
    write_to(client, topic, 0, values).await;
}

pub(super) async fn write_to(client: &mut KafkaClient, topic: Uuid, index: i32, values: &[&[u8]]) {
    let mut request = produce(9, topic, batch(values));
    request.topic_data[0].partition_data[0].index = index;
    eventually("the records are written", async || {
        let response = client.call(9, &request).await;
        succeeded(response.responses[0].partition_responses[0].error_code)
    })
    .await;
}

fn succeeded(code: i16) -> Result<(), String> {
    match code {
        0 => Ok(()),
        code => Err(format!("error {code}")),
    }
}

pub(super) async fn name_software(client: &mut KafkaClient, software: &str) {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(text(software))
        .with_client_software_version(text("1"));
    assert_eq!(client.call(3, &request).await.error_code, 0);
}

/// The first and last offsets of the ranges that a response has acquired.
pub(super) fn acquired(response: &ShareFetchResponse) -> Vec<(i64, i64)> {
    assert_eq!(response.error_code, 0, "{response:?}");
    let topics = response.responses.iter();
    let partitions = topics.flat_map(|topic| &topic.partitions);
    let ranges = partitions.flat_map(|partition| &partition.acquired_records);
    let ranges = ranges.map(|range| (range.first_offset, range.last_offset));
    ranges.collect()
}

/// A Kafka worker's session for one partition of `t`. It can use any connection.
#[derive(Clone)]
pub(super) struct KafkaWorker {
    member: &'static str,
    topic: Uuid,
    pub(super) partition: i32,
    epoch: i32,
}

impl KafkaWorker {
    pub(super) fn new(member: &'static str, topic: Uuid) -> Self {
        Self {
            member,
            topic,
            partition: 0,
            epoch: 0,
        }
    }

    pub(super) fn heartbeat_request(&self, epoch: i32) -> ShareGroupHeartbeatRequest {
        ShareGroupHeartbeatRequest::default()
            .with_group_id(queue())
            .with_member_id(text(self.member))
            .with_member_epoch(epoch)
            .with_subscribed_topic_names(Some(vec![name("t")]))
    }

    /// Returns the member epoch.
    pub(super) async fn join(&self, coordinator: &mut KafkaClient) -> i32 {
        eventually("the worker joins", async || {
            let response = coordinator.call(1, &self.heartbeat_request(0)).await;
            succeeded(response.error_code).map(|()| response.member_epoch)
        })
        .await
    }

    fn next_epoch(&mut self) -> i32 {
        self.epoch += 1;
        self.epoch - 1
    }

    /// The session's next request, for one record.
    pub(super) fn fetch_request(&mut self, max_wait: Duration) -> ShareFetchRequest {
        let partition = FetchPartition::default().with_partition_index(self.partition);
        let topic = FetchTopic::default()
            .with_topic_id(self.topic)
            .with_partitions(vec![partition]);
        ShareFetchRequest::default()
            .with_group_id(Some(queue()))
            .with_member_id(Some(text(self.member)))
            .with_share_session_epoch(self.next_epoch())
            .with_max_wait_ms(max_wait.as_millis().try_into().unwrap())
            .with_max_records(1)
            .with_topics(vec![topic])
    }

    /// Waits for a record, and returns its offset.
    pub(super) async fn fetch(&mut self, client: &mut KafkaClient) -> i64 {
        eventually("a record is delivered", async || {
            let request = self.fetch_request(Duration::from_secs(1));
            let ranges = acquired(&client.call(1, &request).await);
            let offset = ranges.first().map(|(first, _)| *first);
            offset.ok_or_else(|| "no record".to_owned())
        })
        .await
    }

    /// Closes the session, and leaves its records unfinished.
    pub(super) async fn close(mut self, client: &mut KafkaClient) {
        let request = self.fetch_request(Duration::ZERO);
        let response = client.call(1, &request.with_share_session_epoch(-1)).await;
        assert_eq!(response.error_code, 0);
    }

    /// Accepts a record with a ShareFetch request.
    pub(super) async fn accept_and_fetch(
        &mut self,
        client: &mut KafkaClient,
        offset: i64,
    ) -> ShareFetchResponse {
        let batch = share_fetch_request::AcknowledgementBatch::default()
            .with_first_offset(offset)
            .with_last_offset(offset)
            .with_acknowledge_types(vec![ACCEPT]);
        let mut request = self.fetch_request(Duration::from_millis(10));
        request.topics[0].partitions[0].acknowledgement_batches = vec![batch];
        client.call(1, &request).await
    }

    /// Accepts a record with a ShareAcknowledge request.
    pub(super) async fn accept(
        &mut self,
        client: &mut KafkaClient,
        offset: i64,
    ) -> Result<(), i16> {
        let batch = AcknowledgementBatch::default()
            .with_first_offset(offset)
            .with_last_offset(offset)
            .with_acknowledge_types(vec![ACCEPT]);
        let partition = AcknowledgePartition::default()
            .with_partition_index(self.partition)
            .with_acknowledgement_batches(vec![batch]);
        let topic = AcknowledgeTopic::default()
            .with_topic_id(self.topic)
            .with_partitions(vec![partition]);
        let request = ShareAcknowledgeRequest::default()
            .with_group_id(Some(queue()))
            .with_member_id(Some(text(self.member)))
            .with_share_session_epoch(self.next_epoch())
            .with_topics(vec![topic]);

        let response = client.call(1, &request).await;
        let code = match response.error_code {
            0 => response.responses[0].partitions[0].error_code,
            code => code,
        };
        if code == 0 { Ok(()) } else { Err(code) }
    }
}

pub(super) const SESSION_NOT_FOUND: Result<(), i16> = Err(ErrorCode::ShareSessionNotFound.number());

/// A `Work` call for one record at a time, on a connection that sends no pings.
pub(super) struct GrpcWorker {
    requests: mpsc::UnboundedSender<v1::WorkRequest>,
    responses: Streaming<v1::WorkResponse>,
    /// The IDs of the deliveries that have arrived before an answer.
    deliveries: VecDeque<u64>,
}

impl GrpcWorker {
    pub(super) async fn join(at: &Endpoint, authorization: Option<&str>) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut request = tonic::Request::new(UnboundedReceiverStream::new(receiver));
        if let Some(header) = authorization {
            let header = header.parse().unwrap();
            request.metadata_mut().insert("authorization", header);
        }
        let mut groups = GroupsClient::connect(url(at)).await.unwrap();
        let responses = groups.work(request).await.unwrap().into_inner();

        let mut worker = Self {
            requests,
            responses,
            deliveries: VecDeque::new(),
        };
        let join = v1::work_request::Join {
            group: queue().to_string(),
            topics: vec!["t".to_owned()],
            ..v1::work_request::Join::default()
        };
        worker.send(WorkMessage::Join(join));
        assert!(matches!(worker.next().await, WorkEvent::Joined(_)));
        worker
    }

    fn send(&self, message: WorkMessage) {
        let message = Some(message);
        let result = self.requests.send(v1::WorkRequest { message });
        result.expect("the call is open");
    }

    async fn next(&mut self) -> WorkEvent {
        let response = timeout(DEADLINE, self.responses.message()).await.unwrap();
        let response = response.unwrap().expect("the call is open");
        response.message.unwrap()
    }

    /// Waits for a record, and returns the ID of its delivery.
    pub(super) async fn fetch(&mut self) -> u64 {
        if let Some(id) = self.deliveries.pop_front() {
            return id;
        }
        match self.next().await {
            WorkEvent::Deliveries(response) => response.deliveries[0].id,
            event => panic!("{event:?} instead of a delivery"),
        }
    }

    pub(super) async fn accept(&mut self, id: u64) {
        let outcome = v1::work_request::Outcome { ids: vec![id] };
        self.send(WorkMessage::Accept(outcome));
        loop {
            match self.next().await {
                WorkEvent::Answer(answer) => return assert_eq!(answer.error, None),
                WorkEvent::Deliveries(next) => self.deliveries.push_back(next.deliveries[0].id),
                event => panic!("{event:?} instead of an answer"),
            }
        }
    }
}
