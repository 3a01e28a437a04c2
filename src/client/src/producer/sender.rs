//! Delivers the batches of one partition. It joins the producer's stream to the leader and sends
//! batches in order. After any failure it sends all unacknowledged batches again, in the same order
//! and with the same sequence numbers.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use quorate_record::{Compression, ProducerTag};
use quorate_types::{ErrorCode, PartitionId, ProducerEpoch, ProducerId, Sequence};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::debug;

use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::{ClientError, error_info};
use crate::leader_stream::{LeaderStreams, PartitionStream, ProduceCall};
use crate::metadata::refresh::SUSPECT_AFTER;
use crate::producer::accumulator::Accumulator;
use crate::producer::delivery::Acked;
use crate::producer::ids::ProducerIds;
use crate::producer::in_flight::{InFlightBatch, encode_on_blocking_thread, split_in_half};
use crate::producer::types::ProducerOptions;
use crate::waiting::{REPORT_WAIT_AFTER, WaitReason};

/// How long to wait for a leader's response beyond [`ProducerOptions::request_timeout`].
const GRACE: Duration = Duration::from_secs(1);

/// After this long without a batch, the sender starts a new epoch before it sends again. Leaders forget idle producers
/// (after `producer-id-expiration`, at least an hour), and then cannot distinguish a retry from a new batch.
const IDLE_LIMIT: Duration = Duration::from_secs(30 * 60);

/// Larger batches are compressed on another thread, because that may take milliseconds.
const MAX_INLINE_COMPRESSION_BYTES: usize = 64 << 10;

pub(crate) struct PartitionSender {
    client: Client,
    options: ProducerOptions,
    topic: String,
    partition: PartitionId,
    accumulator: Arc<Accumulator>,
    ids: Arc<ProducerIds>,
    /// `None` before the first batch, and when a new ID is needed.
    id: Option<ProducerId>,
    /// The previous ID, if all of its epochs are used up in this partition.
    exhausted_id: Option<ProducerId>,
    /// Incremented whenever sequence numbers restart, so that delayed copies of earlier batches are fenced (KIP-360). The
    /// sender increments it locally, so that producing does not depend on the metadata quorum (R6). That is safe because
    /// no other producer has this ID, and only this sender uses it in this partition.
    epoch: ProducerEpoch,
    next_sequence: Sequence,
    /// Whether another producer has taken over the ID. If so, this sender must not increment the epoch.
    fenced: bool,
    /// When the last batch was sent.
    last_sent: Instant,
    in_flight: VecDeque<InFlightBatch>,
    streams: Arc<LeaderStreams<ProduceCall>>,
    stream: Option<PartitionStream<ProduceCall>>,
    /// The leader epoch, from the metadata with which the sender joined the stream.
    leader_epoch: i32,
    backoff: Backoff,
    wait_reason: WaitReason,
    /// Why the batches in flight are not delivered yet.
    last_error: Option<String>,
    /// Set if the leader's last response was that the partition does not exist.
    unknown_partition: Option<v1::StreamError>,
}

/// What to do with the stream after the sender has handled an event.
enum StreamAction {
    Keep,
    /// Leave the stream, look up the leader, and resend all unacknowledged batches.
    Rejoin,
}

impl PartitionSender {
    pub(crate) fn new(
        client: Client,
        options: ProducerOptions,
        topic: String,
        partition: PartitionId,
        accumulator: Arc<Accumulator>,
        ids: Arc<ProducerIds>,
        streams: Arc<LeaderStreams<ProduceCall>>,
    ) -> Self {
        Self {
            wait_reason: client.new_wait_reason(),
            client,
            options,
            topic,
            partition,
            accumulator,
            ids,
            id: None,
            exhausted_id: None,
            epoch: ProducerEpoch::ZERO,
            next_sequence: Sequence::ZERO,
            fenced: false,
            last_sent: Instant::now(),
            in_flight: VecDeque::new(),
            streams,
            stream: None,
            leader_epoch: 0,
            backoff: Backoff::without_jitter(),
            last_error: None,
            unknown_partition: None,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            self.expire_batches();
            self.fail_refused();
            self.fill_in_flight().await;
            if self.in_flight.is_empty() {
                self.wait_for_records().await;
                continue;
            }

            if self.stream.is_none() {
                // Getting a producer ID and a stream can take long, and batches must still expire on time.
                match timeout_at(self.next_expiry(), self.join_stream()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        self.on_join_error(error).await;
                        continue;
                    }
                    Err(_expired) => continue,
                }
            }

            match self.send_and_receive().await {
                Ok(StreamAction::Keep) => {}
                Ok(StreamAction::Rejoin) => self.leave_stream().await,
                Err(error) => {
                    let partition = self.partition;
                    debug!(topic = self.topic, %partition, %error, "the stream to the leader failed");
                    self.note_failure(error.to_string());
                    self.leave_stream().await;
                }
            }
        }
    }

    /// Takes ready batches from the accumulator until [`Self::window`] are in flight, and assigns their sequence numbers.
    async fn fill_in_flight(&mut self) {
        while self.in_flight.len() < self.window() {
            let Some(batch) = self.accumulator.next_batch() else {
                return;
            };

            if self.in_flight.is_empty()
                && self.next_sequence != Sequence::ZERO
                && self.last_sent.elapsed() >= IDLE_LIMIT
            {
                self.start_next_epoch();
            }

            let records = u32::try_from(batch.builder.len()).unwrap_or(u32::MAX);
            let tag = self.id.map(|id| self.next_tag(id, records));
            let size = batch.builder.size_estimate();
            if self.options.compression != Compression::None && size > MAX_INLINE_COMPRESSION_BYTES
            {
                // Return, so that this batch is sent before the next one is compressed.
                self.in_flight
                    .extend(encode_on_blocking_thread(batch, tag).await);
                return;
            }
            self.in_flight.push_back(InFlightBatch::new(batch, tag));
        }
    }

    /// How many unacknowledged batches may be in flight; at least one. Responses can arrive in any order, but a leader
    /// recognizes a retry only among the producer's last five batches (R11). A batch that was acknowledged ahead of the
    /// oldest one therefore still counts against the window until the oldest one completes.
    fn window(&self) -> usize {
        let overtaken_by = self.in_flight.front().map_or(0, |entry| entry.overtaken_by);
        self.options.in_flight.saturating_sub(overtaken_by).max(1)
    }

    /// Allocates the sequence numbers for a batch with this many records.
    fn next_tag(&mut self, id: ProducerId, records: u32) -> ProducerTag {
        let base_sequence = self.next_sequence;
        self.next_sequence = base_sequence.plus(records);
        ProducerTag {
            id,
            epoch: self.epoch,
            base_sequence,
        }
    }

    /// Waits until the accumulator changes or its open batch has lingered long enough.
    async fn wait_for_records(&mut self) {
        let changed = self.accumulator.changed.notified();
        match self.accumulator.linger_end() {
            None => changed.await,
            Some(linger_end) => {
                tokio::select! {
                    () = changed => {}
                    () = sleep_until(linger_end) => {}
                }
            }
        }
    }

    async fn join_stream(&mut self) -> Result<(), ClientError> {
        if self.id.is_none() {
            let (id, epoch) = self.producer_id().await?;
            self.epoch = epoch;
            self.restart_sequences(id);
        }

        for entry in &mut self.in_flight {
            entry.maybe_appended |= entry.sent_at.take().is_some();
        }

        let metadata = self.client.metadata();
        let (leader, leader_epoch) = match metadata.leader(&self.topic, self.partition) {
            Some(leader) => leader,
            None => {
                let metadata = self.client.refresh().await?;
                if let Some(reason) = metadata.refused_topics.get(&self.topic) {
                    let refusal = ErrorInfo::new(ErrorCode::TopicAuthorizationFailed, reason);
                    return Err(ClientError::Refused(refusal));
                }

                let leader = metadata.leader(&self.topic, self.partition);
                if leader.is_none()
                    && let Some(error) = self.unknown_partition.take()
                    && self.is_partition_gone(ErrorCode::from_name(&error.reason))
                {
                    return Err(ClientError::Refused(error_info(error)));
                }
                let no_leader = || ClientError::Connection("the partition has no leader".into());
                leader.ok_or_else(no_leader)?
            }
        };

        self.leader_epoch = leader_epoch;
        let route = self.client.route_to(&leader);
        let stream = self
            .streams
            .join(route, &self.topic, self.partition, leader_epoch)
            .await?;
        self.stream = Some(stream);
        Ok(())
    }

    async fn on_join_error(&mut self, error: ClientError) {
        debug!(topic = self.topic, partition = %self.partition, %error, "cannot open a stream to the leader");
        self.note_failure(error.to_string());
        match error.code() {
            Some(ErrorCode::UnknownTopicOrPartition) => self.fail_oldest(error),
            Some(code) if code.is_access_refused() => self.fail_oldest(error),
            _ => self.back_off().await,
        }
    }

    async fn producer_id(&mut self) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        let mut request = pin!(self.ids.current_or_replacement(self.exhausted_id));
        if let Ok(result) = timeout(REPORT_WAIT_AFTER, &mut request).await {
            return result;
        }

        self.wait_reason
            .set("the metadata quorum has not assigned a producer ID yet");
        request.await
    }

    /// Restarts the sequence numbers at 0 and assigns them to all batches in flight.
    fn restart_sequences(&mut self, id: ProducerId) {
        self.id = Some(id);
        self.next_sequence = Sequence::ZERO;
        let mut entries = std::mem::take(&mut self.in_flight);
        for entry in &mut entries {
            let tag = self.next_tag(id, entry.batch.header().offset_count());
            entry.batch = entry.batch.clone().with_producer(tag);
            entry.sent_at = None;
        }
        self.in_flight = entries;
    }

    /// Sends the next batch, or waits for a response, for a new batch, or for a deadline.
    async fn send_and_receive(&mut self) -> Result<StreamAction, ClientError> {
        let Some(mut stream) = self.stream.take() else {
            return Ok(StreamAction::Rejoin);
        };

        let unsent = self.next_unsent();
        let oldest_sent_at = self.in_flight.front().and_then(|entry| entry.sent_at);
        let response_deadline =
            oldest_sent_at.map(|sent_at| sent_at + self.options.request_timeout + GRACE);
        let expiry = self.next_expiry();
        let deadline = response_deadline.map_or(expiry, |deadline| deadline.min(expiry));
        let report_wait_at = match oldest_sent_at {
            Some(sent_at) if !self.wait_reason.is_set() => Some(sent_at + REPORT_WAIT_AFTER),
            _ => None,
        };

        let has_room = self.in_flight.len() < self.window();
        let linger_end = if has_room {
            self.accumulator.linger_end()
        } else {
            None
        };
        let leader_change = async {
            sleep_until(oldest_sent_at.unwrap_or(deadline) + SUSPECT_AFTER).await;
            self.client
                .wait_for_new_leader(&self.topic, self.partition, self.leader_epoch)
                .await;
        };

        let action = tokio::select! {
            biased;
            response = stream.responses.recv() => match response {
                Some(response) => self.on_response(response?),
                None => StreamAction::Rejoin,
            },
            permit = stream.requests.reserve(), if unsent.is_some() => match (permit, unsent) {
                (Ok(permit), Some(index)) => {
                    permit.send(self.start_request(index, stream.request_ids.next_id()));
                    StreamAction::Keep
                }
                _ => StreamAction::Rejoin,
            },
            () = self.accumulator.changed.notified(), if has_room => StreamAction::Keep,
            () = sleep_until(linger_end.unwrap_or(deadline)), if linger_end.is_some() => {
                StreamAction::Keep
            }
            () = leader_change, if oldest_sent_at.is_some() => StreamAction::Rejoin,
            () = sleep_until(report_wait_at.unwrap_or(deadline)), if report_wait_at.is_some() => {
                self.wait_reason.set(format_args!(
                    "the leader of {}-{} has not acknowledged the records yet",
                    self.topic, self.partition
                ));
                StreamAction::Keep
            }
            () = sleep_until(deadline) => match oldest_sent_at {
                Some(sent_at) if response_deadline.is_some_and(|at| at <= Instant::now()) => {
                    stream.end_if_silent_since(sent_at);
                    StreamAction::Rejoin
                }
                _ => StreamAction::Keep,
            }
        };

        if matches!(action, StreamAction::Keep) {
            self.stream = Some(stream);
        }
        Ok(action)
    }

    /// The index of the next batch to send. Batches behind a refused one wait until that one is removed, because the
    /// leader cannot append them before. Splitting can create more batches than [`Self::window`] allows. Those wait too,
    /// because a leader recognizes retries only among a producer's last five batches (R11).
    fn next_unsent(&self) -> Option<usize> {
        let mut sendable = self
            .in_flight
            .iter()
            .take(self.window())
            .take_while(|entry| entry.refused.is_none());
        sendable.position(|entry| entry.sent_at.is_none())
    }

    /// Builds the request for a batch, and marks the batch as sent.
    fn start_request(&mut self, index: usize, request_id: u64) -> v1::ProduceStreamRequest {
        self.last_sent = Instant::now();
        let entry = &mut self.in_flight[index];
        entry.request_id = request_id;
        entry.promise.note_sent();
        entry.sent_at = Some(self.last_sent);

        let timeout = self.options.request_timeout.as_millis();
        let request = v1::ProduceRequest {
            topic: self.topic.clone(),
            partition: Some(self.partition.to_signed()),
            acks: quorate_wire::acks_to_proto(self.options.acks),
            payload: Some(v1::produce_request::Payload::Batch(
                entry.batch.bytes().clone(),
            )),
            timeout_ms: u32::try_from(timeout).unwrap_or(u32::MAX),
            // With this epoch, a replaced leader refuses the request instead of checking its
            // sequence numbers.
            current_leader_epoch: Some(self.leader_epoch),
            ..v1::ProduceRequest::default()
        };
        v1::ProduceStreamRequest {
            request_id,
            request: Some(request),
        }
    }

    fn on_response(&mut self, response: v1::ProduceStreamResponse) -> StreamAction {
        use v1::produce_stream_response::Result as Outcome;

        let index = self
            .in_flight
            .iter()
            .position(|entry| entry.request_id == response.request_id);
        let Some(index) = index else {
            return StreamAction::Keep;
        };

        match response.result {
            Some(Outcome::Response(response)) => {
                self.backoff.reset();
                self.last_error = None;
                self.wait_reason.clear();

                for earlier in self.in_flight.range_mut(..index) {
                    earlier.overtaken_by += 1;
                }

                if let Some(entry) = self.in_flight.remove(index) {
                    entry.promise.resolve(Ok(Acked {
                        partition: self.partition,
                        offset: response.base_offset,
                        leader_epoch: response.leader_epoch,
                        replicas: response.replicas,
                        fsynced: response.fsynced,
                    }));
                }
                StreamAction::Keep
            }
            Some(Outcome::Error(error)) => self.on_error(index, error),
            None => StreamAction::Rejoin,
        }
    }

    /// Handles an error response. Only the oldest batch can fail permanently. A later one may have failed because of an
    /// earlier one, so it is resent, and its error is acted on only if it recurs when that batch is the oldest.
    fn on_error(&mut self, index: usize, error: v1::StreamError) -> StreamAction {
        let code = ErrorCode::from_name(&error.reason);
        debug!(topic = self.topic, partition = %self.partition, reason = error.reason, "refused");

        let is_producer_forgotten = matches!(
            code,
            Some(ErrorCode::OutOfOrderSequenceNumber | ErrorCode::UnknownProducerId)
        );

        // A size error does not depend on earlier batches, so it is handled at once. A batch that was sent on an earlier
        // stream may already be in the log. Splitting it is still safe, because the leader would then refuse its halves.
        // But a single record that may be in the log takes the path of the other errors below.
        let refused_batch = &self.in_flight[index];
        let may_split =
            !refused_batch.maybe_appended || refused_batch.batch.header().record_count > 1;
        if code == Some(ErrorCode::MessageTooLarge) && may_split {
            self.split_too_large(index, error);
            return StreamAction::Keep;
        }

        if index > 0 {
            return StreamAction::Rejoin;
        }
        if error.retriable && !self.is_partition_gone(code) {
            self.note_failure(format!("{}: {}", error.reason, error.message));
            let is_unknown = code == Some(ErrorCode::UnknownTopicOrPartition);
            self.unknown_partition = is_unknown.then_some(error);
            return StreamAction::Rejoin;
        }

        if code == Some(ErrorCode::InvalidProducerEpoch) {
            self.on_fenced(&error);
            return StreamAction::Keep;
        }
        if is_producer_forgotten && !self.in_flight[index].maybe_appended && !self.fenced {
            // The leader has forgotten this producer: start again with a new epoch.
            self.start_next_epoch();
            return StreamAction::Rejoin;
        }

        let refusal = ClientError::Refused(error_info(error));
        self.fail_oldest(if is_producer_forgotten {
            // The first attempt may have been appended by a leader that still knew the producer.
            ClientError::TimedOut(format!(
                "{refusal}; the record may or may not be in the log"
            ))
        } else {
            refusal
        });
        StreamAction::Rejoin
    }

    /// Whether the topic was created again with fewer partitions, so that this one is gone.
    fn is_partition_gone(&self, code: Option<ErrorCode>) -> bool {
        let metadata = self.client.metadata();
        let topic = metadata.topics.get(&self.topic);
        code == Some(ErrorCode::UnknownTopicOrPartition)
            && topic.is_some_and(|info| info.partitions.len() <= self.partition.get() as usize)
    }

    /// Fails all batches in flight, because another producer has taken over this ID by getting its next epoch from the
    /// quorum. This sender must not try that epoch. It sends later batches with the old one, and leaders refuse them.
    fn on_fenced(&mut self, error: &v1::StreamError) {
        self.fenced = true;
        for entry in self.in_flight.drain(..) {
            let refusal = ClientError::Refused(error_info(error.clone()));
            entry.promise.resolve(Err(if entry.maybe_appended {
                ClientError::TimedOut(format!(
                    "{refusal}; the record may or may not be in the log"
                ))
            } else {
                refusal
            }));
        }
    }

    /// Records why batches in flight are not delivered yet.
    fn note_failure(&mut self, reason: String) {
        self.wait_reason.set(&reason);
        self.last_error = Some(reason);
    }

    /// Splits a batch that was refused as too large, and limits the size of later batches, because the client learns a
    /// topic's limit only from such errors. A batch with a single record fails as soon as it is the oldest. All later
    /// batches are resent: the leader cannot have appended them while these sequence numbers are missing.
    fn split_too_large(&mut self, index: usize, error: v1::StreamError) {
        let refused_may_be_appended = self.in_flight[index].maybe_appended;
        for entry in self.in_flight.range_mut(index..) {
            entry.maybe_appended |= refused_may_be_appended && entry.sent_at.is_some();
            // Responses to the first attempt are ignored.
            entry.sent_at = None;
            entry.request_id = 0;
        }

        let Some(entry) = self.in_flight.remove(index) else {
            return;
        };

        self.accumulator.limit_batch_bytes(entry.batch.size() / 2);
        match split_in_half(entry) {
            Ok((first, second)) => {
                self.in_flight.insert(index, second);
                self.in_flight.insert(index, first);
            }
            Err(mut entry) => {
                entry.refused = Some(error_info(error));
                self.in_flight.insert(index, *entry);
            }
        }
    }

    /// Fails refused batches that have become the oldest.
    fn fail_refused(&mut self) {
        while let Some(entry) = self.in_flight.front_mut()
            && let Some(info) = entry.refused.take()
        {
            self.fail_oldest(ClientError::Refused(info));
        }
    }

    /// Fails the oldest batch. That leaves a gap in the sequence numbers, so the remaining batches are renumbered under a
    /// new epoch. Batches that may already be in the log fail too, because resending them with new numbers could
    /// duplicate them.
    fn fail_oldest(&mut self, error: ClientError) {
        if let Some(entry) = self.in_flight.pop_front() {
            entry.promise.resolve(Err(error));
        }

        while self
            .in_flight
            .front()
            .is_some_and(|entry| entry.maybe_appended)
            && let Some(entry) = self.in_flight.pop_front()
        {
            let message = "an earlier record failed; this record may or may not be in the log";
            let error = ClientError::TimedOut(message.to_owned());
            entry.promise.resolve(Err(error));
        }

        self.start_next_epoch();
    }

    /// Restarts the sequence numbers under the next epoch, which fences delayed copies of earlier batches. After the
    /// last epoch, the next stream starts with a new producer ID.
    fn start_next_epoch(&mut self) {
        let Some(id) = self.id else {
            return;
        };
        if self.fenced {
            return;
        }

        if self.epoch == ProducerEpoch::LAST {
            self.id = None;
            self.exhausted_id = Some(id);
            self.stream = None;
            return;
        }

        self.epoch = self.epoch.next();
        self.restart_sequences(id);
    }

    /// When the next batch in flight expires.
    fn next_expiry(&self) -> Instant {
        let expiries = self.in_flight.iter().map(|entry| entry.deadline);
        expiries.min().unwrap_or_else(Instant::now)
    }

    fn expire_batches(&mut self) {
        let now = Instant::now();
        while let Some(oldest) = self.in_flight.front()
            && oldest.deadline <= now
        {
            let reason = self.last_error.as_deref().unwrap_or("no response");
            let reason = self.client.explain(reason.to_owned());
            let message = format!("{reason}; {}", oldest.promise.describe_uncertainty());

            self.stream = None;
            for entry in &mut self.in_flight {
                entry.maybe_appended |= entry.sent_at.take().is_some();
            }
            self.fail_oldest(ClientError::TimedOut(message));
        }
    }

    /// Leaves the stream. The next iteration joins the stream to the current leader and sends all
    /// unacknowledged batches again.
    async fn leave_stream(&mut self) {
        self.stream = None;
        self.back_off().await;
    }

    /// Waits before a retry. The election of a new leader ends the wait early.
    async fn back_off(&mut self) {
        let leader_change =
            self.client
                .wait_for_new_leader(&self.topic, self.partition, self.leader_epoch);
        if timeout(self.backoff.next(), leader_change).await.is_ok() {
            // The new leader may learn of its election a moment later than this client.
            self.backoff.reset();
        }
    }
}
