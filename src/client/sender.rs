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

use crate::accumulator::Accumulator;
use crate::client::Client;
use crate::delivery::Acked;
use crate::error::{ClientError, error_info};
use crate::in_flight::{InFlightBatch, encode_elsewhere, split_in_half};
use crate::leader_stream::{LeaderStreams, PartitionStream, ProduceCall};
use crate::producer_ids::ProducerIds;
use crate::producer_types::ProducerOptions;
use crate::refresh::PATIENCE;
use crate::waiting::{SLOW, WaitReason};

/// The shortest and the longest pause between retries.
const RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long to wait for a leader's answer beyond [`ProducerOptions::request_timeout`].
const GRACE: Duration = Duration::from_secs(1);

/// After this long without a batch, the sender starts a new epoch before it sends again. Leaders
/// forget silent producers (`producer-id-expiration`, an hour at least), and a leader that has
/// forgotten one could not tell a retry from a new batch.
const SILENCE_LIMIT: Duration = Duration::from_secs(30 * 60);

/// Larger batches are compressed on another thread, because that may take milliseconds.
const COMPRESSED_AT_ONCE: usize = 64 << 10;

pub(crate) struct PartitionSender {
    client: Client,
    options: ProducerOptions,
    topic: String,
    partition: PartitionId,
    accumulator: Arc<Accumulator>,
    ids: Arc<ProducerIds>,
    /// `None` before the first batch, and when a new id is needed.
    id: Option<ProducerId>,
    /// The previous id, if all of its epochs are used up in this partition.
    exhausted_id: Option<ProducerId>,
    /// Raised whenever sequence numbers restart, so that late copies of earlier batches are fenced
    /// (KIP-360). The sender raises it itself, so that producing does not depend on the metadata
    /// quorum (R6). That is safe because no other producer has this id, and only this sender
    /// uses it in this partition.
    epoch: ProducerEpoch,
    next_sequence: Sequence,
    /// Another producer has taken over the id, so this one must not raise the epoch.
    fenced: bool,
    /// When the last batch was sent.
    last_sent: Instant,
    in_flight: VecDeque<InFlightBatch>,
    streams: Arc<LeaderStreams<ProduceCall>>,
    stream: Option<PartitionStream<ProduceCall>>,
    /// The leader epoch, from the metadata with which the sender joined the stream.
    leader_epoch: i32,
    backoff: Duration,
    wait_reason: WaitReason,
    /// Why the batches in flight are not delivered yet.
    last_error: Option<String>,
    /// Set if the leader's last answer was that the partition does not exist.
    unknown_partition: Option<v1::StreamError>,
}

/// What to do with the stream after a step.
enum StreamAction {
    Keep,
    /// Leave it, look up the leader, and send it all unacknowledged batches again.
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
            backoff: RETRY.0,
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
                // Many senders may wait for one producer id or stream. Records expire meanwhile.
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

    /// Takes complete batches from the accumulator, up to the limit in flight, and assigns their
    /// sequence numbers.
    async fn fill_in_flight(&mut self) {
        while self.in_flight.len() < self.window() {
            let Some(sealed) = self.accumulator.next_batch() else {
                return;
            };
            if self.in_flight.is_empty()
                && self.next_sequence != Sequence::ZERO
                && self.last_sent.elapsed() >= SILENCE_LIMIT
            {
                self.start_next_epoch();
            }
            let records = u32::try_from(sealed.builder.len()).unwrap_or(u32::MAX);
            let tag = self.id.map(|id| self.next_tag(id, records));
            let size = sealed.builder.size_estimate();
            if self.options.compression != Compression::None && size > COMPRESSED_AT_ONCE {
                // This batch is sent before the next one is compressed.
                return self.in_flight.extend(encode_elsewhere(sealed, tag).await);
            }
            self.in_flight.push_back(InFlightBatch::new(sealed, tag));
        }
    }

    /// How many unacknowledged batches may be in flight; at least one. Responses can arrive in any order, but a leader
    /// recognizes a retry only among the producer's last five batches (R11). So a batch that was acknowledged ahead of the
    /// oldest one keeps its place until that one is done.
    fn window(&self) -> usize {
        let overtaken_by = self.in_flight.front().map_or(0, |entry| entry.overtaken_by);
        self.options.in_flight.saturating_sub(overtaken_by).max(1)
    }

    /// Takes the sequence numbers of a batch with this many records.
    fn next_tag(&mut self, id: ProducerId, records: u32) -> ProducerTag {
        let base_sequence = self.next_sequence;
        self.next_sequence = base_sequence.plus(records);
        ProducerTag {
            id,
            epoch: self.epoch,
            base_sequence,
        }
    }

    /// Waits for a record, then until its batch is complete.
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
        let known = metadata.leader(&self.topic, self.partition);
        let (leader, leader_epoch) = match known {
            Some(leader) => leader,
            None => {
                let metadata = self.client.refresh().await?;
                if let Some(why) = metadata.refused_topics.get(&self.topic) {
                    let refusal = ErrorInfo::new(ErrorCode::TopicAuthorizationFailed, why);
                    return Err(ClientError::Refused(refusal));
                }
                let leader = metadata.leader(&self.topic, self.partition);
                if leader.is_none()
                    && let Some(error) = self.unknown_partition.take()
                    && self.is_partition_gone(ErrorCode::from_name(&error.reason))
                {
                    return Err(ClientError::Refused(error_info(error)));
                }
                let none = || ClientError::Connection("the partition has no leader".into());
                leader.ok_or_else(none)?
            }
        };
        self.leader_epoch = leader_epoch;
        let route = self.client.route_to(&leader);
        let partition = (self.topic.as_str(), self.partition, leader_epoch);
        self.stream = Some(self.streams.join(route, partition).await?);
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
        let mut assigned = pin!(self.ids.other_than(self.exhausted_id));
        if let Ok(answer) = timeout(SLOW, &mut assigned).await {
            return answer;
        }
        self.wait_reason
            .set("the metadata quorum has not assigned a producer ID yet");
        assigned.await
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
        let oldest = self.in_flight.front().and_then(|entry| entry.sent_at);
        let give_up = oldest.map(|sent_at| sent_at + self.options.request_timeout + GRACE);
        let expiry = self.next_expiry();
        let deadline = give_up.map_or(expiry, |end| end.min(expiry));
        let unexplained = oldest.filter(|_| !self.wait_reason.is_set());
        let slow = unexplained.map(|sent_at| sent_at + SLOW);
        let has_room = self.in_flight.len() < self.window();
        let linger_end = self.accumulator.linger_end().filter(|_| has_room);
        let is_replaced = async {
            sleep_until(oldest.unwrap_or(deadline) + PATIENCE).await;
            let (topic, partition) = (&self.topic, self.partition);
            let elected = self
                .client
                .newer_leader(topic, partition, self.leader_epoch);
            elected.await;
        };
        let next = tokio::select! {
            biased;
            received = stream.responses.recv() => match received {
                Some(response) => self.on_response(response?),
                None => StreamAction::Rejoin,
            },
            reserved = stream.requests.reserve(), if unsent.is_some() => match (reserved, unsent) {
                (Ok(slot), Some(at)) => {
                    slot.send(self.start_request(at, stream.request_ids.next_id()));
                    StreamAction::Keep
                }
                _ => StreamAction::Rejoin,
            },
            () = self.accumulator.changed.notified(), if has_room => StreamAction::Keep,
            () = sleep_until(linger_end.unwrap_or(deadline)), if linger_end.is_some() => {
                StreamAction::Keep
            }
            () = is_replaced, if oldest.is_some() => StreamAction::Rejoin,
            () = sleep_until(slow.unwrap_or(deadline)), if slow.is_some() => {
                let (topic, partition) = (&self.topic, self.partition);
                let why = format!("the leader of {topic}-{partition} has not acknowledged the records yet");
                self.wait_reason.set(why);
                StreamAction::Keep
            }
            () = sleep_until(deadline) => match oldest {
                Some(sent_at) if give_up.is_some_and(|at| at <= Instant::now()) => {
                    stream.end_if_silent_since(sent_at);
                    StreamAction::Rejoin
                }
                _ => StreamAction::Keep,
            }
        };
        if matches!(next, StreamAction::Keep) {
            self.stream = Some(stream);
        }
        Ok(next)
    }

    /// The next batch to send. Batches after a refused one cannot be appended until that one is given
    /// up. And a leader recognises only the last few batches of a producer (R11), so no more than that
    /// are sent, even if splitting has made more.
    fn next_unsent(&self) -> Option<usize> {
        let mut sendable = self
            .in_flight
            .iter()
            .take(self.window())
            .take_while(|entry| entry.refused.is_none());
        sendable.position(|entry| entry.sent_at.is_none())
    }

    /// The request for a batch, which counts as sent from now on.
    fn start_request(&mut self, at: usize, request_id: u64) -> v1::ProduceStreamRequest {
        self.last_sent = Instant::now();
        let entry = &mut self.in_flight[at];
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

    fn on_response(&mut self, answer: v1::ProduceStreamResponse) -> StreamAction {
        use v1::produce_stream_response::Result as Answer;
        let found = self
            .in_flight
            .iter()
            .position(|entry| entry.request_id == answer.request_id);
        let Some(at) = found else {
            return StreamAction::Keep;
        };
        match answer.result {
            Some(Answer::Response(response)) => {
                self.backoff = RETRY.0;
                self.last_error = None;
                self.wait_reason.clear();
                for earlier in self.in_flight.range_mut(..at) {
                    earlier.overtaken_by += 1;
                }
                if let Some(entry) = self.in_flight.remove(at) {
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
            Some(Answer::Error(error)) => self.on_error(at, error),
            None => StreamAction::Rejoin,
        }
    }

    /// Only the oldest batch can fail for good. A later one may have failed because of it, and is
    /// judged again when it is the oldest.
    fn on_error(&mut self, at: usize, error: v1::StreamError) -> StreamAction {
        let code = ErrorCode::from_name(&error.reason);
        debug!(topic = self.topic, partition = %self.partition, reason = error.reason, "refused");
        let is_forgotten = matches!(
            code,
            Some(ErrorCode::OutOfOrderSequenceNumber | ErrorCode::UnknownProducerId)
        );
        // This refusal does not depend on earlier batches. If the batch was never sent on another
        // stream, it is certainly not in the log. Otherwise the leader refuses its halves if it is.
        let refused_batch = &self.in_flight[at];
        let may_split =
            !refused_batch.maybe_appended || refused_batch.batch.header().record_count > 1;
        if code == Some(ErrorCode::MessageTooLarge) && may_split {
            self.split_too_large(at, error);
            return StreamAction::Keep;
        }
        if at > 0 {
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
        if is_forgotten && !self.in_flight[at].maybe_appended && !self.fenced {
            // The leader has forgotten this producer: start again with a new epoch.
            self.start_next_epoch();
            return StreamAction::Rejoin;
        }
        let refused = ClientError::Refused(error_info(error));
        self.fail_oldest(if is_forgotten {
            // The first attempt may have been appended by a leader that still knew the producer.
            ClientError::TimedOut(format!(
                "{refused}; the record may or may not be in the log"
            ))
        } else {
            refused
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

    /// Another producer has asked the quorum for the next epoch of this id, and has taken it over.
    /// Leaders refuse this one from now on. It must not try the next epoch, which belongs to the
    /// other one: later batches go out under the old epoch and are refused.
    fn on_fenced(&mut self, error: &v1::StreamError) {
        self.fenced = true;
        for entry in self.in_flight.drain(..) {
            let refused = ClientError::Refused(error_info(error.clone()));
            entry.promise.resolve(Err(if entry.maybe_appended {
                ClientError::TimedOut(format!(
                    "{refused}; the record may or may not be in the log"
                ))
            } else {
                refused
            }));
        }
    }

    /// Records why batches in flight are not delivered yet.
    fn note_failure(&mut self, why: String) {
        self.wait_reason.set(&why);
        self.last_error = Some(why);
    }

    /// Splits a batch that was refused for its size, and limits later ones: the client learns a
    /// topic's limit only from its refusals. A single record fails as soon as it is the oldest. The
    /// leader cannot have appended later batches while these sequence numbers are missing; they
    /// are all sent again.
    fn split_too_large(&mut self, at: usize, error: v1::StreamError) {
        let is_missing = !self.in_flight[at].maybe_appended;
        for entry in self.in_flight.range_mut(at..) {
            entry.maybe_appended |= !is_missing && entry.sent_at.is_some();
            // Answers to the first attempt are ignored.
            (entry.sent_at, entry.request_id) = (None, 0);
        }
        let Some(entry) = self.in_flight.remove(at) else {
            return;
        };
        self.accumulator.limit_batch_bytes(entry.batch.size() / 2);
        match split_in_half(entry) {
            Ok((first, second)) => {
                self.in_flight.insert(at, second);
                self.in_flight.insert(at, first);
            }
            Err(mut whole) => {
                whole.refused = Some(error_info(error));
                self.in_flight.insert(at, *whole);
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

    /// Fails the oldest batch. Its sequence numbers are missing now, so the rest starts again under
    /// a new epoch. Batches that may already be in the log fail with it: sent again with new
    /// numbers, they could be there twice.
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
            let why = "an earlier record failed; this record may or may not be in the log";
            let error = ClientError::TimedOut(why.to_owned());
            entry.promise.resolve(Err(error));
        }
        self.start_next_epoch();
    }

    /// Restarts the sequence numbers under the next epoch, which fences earlier copies. After the
    /// last epoch, the next stream starts with a new producer id.
    fn start_next_epoch(&mut self) {
        let Some(id) = self.id.filter(|_| !self.fenced) else {
            return;
        };
        if self.epoch == ProducerEpoch::LAST {
            (self.id, self.exhausted_id, self.stream) = (None, Some(id), None);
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
            let explained = self.client.explain(reason.to_owned());
            let why = format!("{explained}; {}", oldest.promise.fate());
            self.stream = None;
            for entry in &mut self.in_flight {
                entry.maybe_appended |= entry.sent_at.take().is_some();
            }
            self.fail_oldest(ClientError::TimedOut(why));
        }
    }

    /// Leaves the stream. The next round joins the stream to the present leader and sends all
    /// unacknowledged batches again.
    async fn leave_stream(&mut self) {
        self.stream = None;
        self.back_off().await;
    }

    /// Pauses before a retry. A new leader ends the pause.
    async fn back_off(&mut self) {
        let (topic, partition) = (&self.topic, self.partition);
        let elected = self
            .client
            .newer_leader(topic, partition, self.leader_epoch);
        // The new leader may learn of its election a moment later than this client.
        self.backoff = match timeout(self.backoff, elected).await {
            Ok(()) => RETRY.0,
            Err(_) => (self.backoff * 2).min(RETRY.1),
        };
    }
}
