//! A fake leader. Record n of partition p has the value `p/n`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_proto::v1::consumer_server::{Consumer, ConsumerServer};
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{LeaderEpoch, Offset, Timestamp};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::{Answers, DEADLINE, EPOCH, answer_fetches, unimplemented};

/// The most records of one fetch.
pub const FETCH_RECORDS: u64 = 10;

/// The log end offset of each partition, and how the leader behaves.
#[derive(Clone)]
pub struct FakeLog {
    /// Offset look-ups of this partition are not answered.
    silent_partition: Arc<watch::Sender<Option<i32>>>,
    ends: Arc<watch::Sender<BTreeMap<i32, u64>>>,
    fetches: Arc<watch::Sender<u64>>,
    streams: Arc<AtomicUsize>,
}

impl FakeLog {
    pub fn new() -> Self {
        Self {
            silent_partition: Arc::default(),
            ends: Arc::new(watch::Sender::new(BTreeMap::new())),
            fetches: Arc::new(watch::Sender::new(0)),
            streams: Arc::default(),
        }
    }

    pub fn service(&self) -> ConsumerServer<Self> {
        ConsumerServer::new(self.clone())
    }

    pub fn append(&self, partition: i32, records: u64) {
        self.ends
            .send_modify(|ends| *ends.entry(partition).or_default() += records);
    }

    /// Stops answering offset look-ups of this partition; with `None`, answers all again.
    pub fn set_silent(&self, partition: Option<i32>) {
        self.silent_partition.send_replace(partition);
    }

    pub fn fetches(&self) -> u64 {
        *self.fetches.borrow()
    }

    /// Waits until `count` fetches were answered.
    pub async fn wait_for_fetches(&self, count: u64) {
        let mut fetches = self.fetches.subscribe();
        let seen = timeout(DEADLINE, fetches.wait_for(|answered| *answered >= count)).await;
        seen.expect("the consumer fetches on").unwrap();
    }

    /// How many fetch streams were opened.
    pub fn streams(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }

    fn end(&self, partition: i32) -> u64 {
        self.ends.borrow().get(&partition).copied().unwrap_or(0)
    }

    async fn answer(&self, request: v1::FetchRequest) -> v1::FetchResponse {
        let (partition, from) = (request.partition, request.offset as u64);
        let wait = Duration::from_millis(request.max_wait_ms.into());
        let mut ends = self.ends.subscribe();
        let more = |ends: &BTreeMap<i32, u64>| ends.get(&partition).is_some_and(|end| *end > from);
        let _more = timeout(wait, ends.wait_for(more)).await.is_ok();
        let end = self.end(partition);
        let mut batches = Bytes::new();
        let next = end.min(from + FETCH_RECORDS).max(from);
        if from < end {
            let mut builder = BatchBuilder::new(Compression::None);
            for offset in from..next {
                let value = format!("{partition}/{offset}");
                let time = Timestamp::from_millis(0);
                builder.push(time, None, Some(value.as_bytes()), &[]);
            }
            let epoch = LeaderEpoch::from_signed(EPOCH).unwrap();
            let batch = builder.build().stamped(Offset::new(from), epoch);
            batches = batch.bytes().clone();
        }
        self.fetches.send_modify(|fetches| *fetches += 1);
        v1::FetchResponse {
            batches,
            next_offset: next as i64,
            high_watermark: end as i64,
            leader_epoch: EPOCH,
            ..v1::FetchResponse::default()
        }
    }
}

#[tonic::async_trait]
impl Consumer for FakeLog {
    async fn fetch(
        &self,
        _: Request<v1::FetchRequest>,
    ) -> Result<Response<v1::FetchResponse>, Status> {
        unimplemented()
    }

    type FetchStreamStream = Answers<v1::FetchStreamResponse>;

    async fn fetch_stream(
        &self,
        request: Request<Streaming<v1::FetchStreamRequest>>,
    ) -> Result<Response<Self::FetchStreamStream>, Status> {
        self.streams.fetch_add(1, Ordering::Relaxed);
        let shared = self.clone();
        Ok(answer_fetches(request, move |fetch| {
            let log = shared.clone();
            async move { log.answer(fetch).await }
        }))
    }

    type ConsumeStream = Answers<v1::ConsumeResponse>;

    async fn consume(
        &self,
        _: Request<v1::ConsumeRequest>,
    ) -> Result<Response<Self::ConsumeStream>, Status> {
        unimplemented()
    }

    async fn list_offsets(
        &self,
        request: Request<v1::ListOffsetsRequest>,
    ) -> Result<Response<v1::ListOffsetsResponse>, Status> {
        use v1::list_offsets_request::Position;
        let asked = request.into_inner();
        let mut silent_partition = self.silent_partition.subscribe();
        let answers = silent_partition.wait_for(|silent| *silent != Some(asked.partition));
        answers.await.expect("the log is there");
        let offset = match asked.position {
            Some(Position::Earliest(_)) => 0,
            _ => self.end(asked.partition) as i64,
        };
        Ok(Response::new(v1::ListOffsetsResponse {
            offset: Some(offset),
            ..v1::ListOffsetsResponse::default()
        }))
    }
}
