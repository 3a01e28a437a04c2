//! Pushes records to the followers as soon as they are appended. The bytes in flight are limited by a window per
//! partition and by the free space on each stream.

use std::time::Duration;

use quorate_log::{Compacted, Damage, Dir, LogSlice, PartitionLog, ReadError};
use quorate_types::{ErrorCode, LeaderEpoch, Offset, TopicPartition};
use tracing::error;

use crate::copying::NodeCounters;
use crate::events::{
    Action, Context, ReadDone, ReadKind, ReadPermit, ReadTicket, StreamId, Timing,
};
use crate::leader::{Follower, MessageInFlight, ReplicaLeader, Subscription};
use crate::messages::{Batches, Heartbeat, LeaderMessage, OutOfRange, SubscriptionError};

/// How long a new log start waits for records to travel with, before a heartbeat is sent for it. The same applies to a
/// new high watermark if consumers may soon need it on the follower.
const POSITIONS_DELAY: Duration = Duration::from_millis(10);

/// The most appended bytes that [`ReadKind::KeepUp`] reads make up for at once. Appends accumulate while a throttled
/// read waits for its turn. Without a limit, a long stall of the follower would disable the throttle for a long time.
const MAX_KEEP_UP_BYTES: u64 = 32 << 20;

impl ReplicaLeader {
    /// Pushes to each follower as many records as it can accept. Ends the subscriptions of followers that need records
    /// that this log no longer has.
    pub(crate) fn push<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
        counters: &NodeCounters,
        out: &mut Vec<Action<D>>,
    ) {
        let horizon = self.view.registration.tombstone_horizon;
        for (node, follower) in &mut self.followers {
            let Some(subscription) = &mut follower.subscription else {
                continue;
            };

            let lacks_tombstones = subscription.lacks_tombstones(horizon);
            if subscription.next >= log.start().batch && !lacks_tombstones {
                let is_paced = self.view.registration.is_added_copy(*node);
                let rate = if is_paced {
                    self.view.throttles.leader
                } else {
                    None
                };
                subscription.pace.update(rate, cx.now);
                subscription.push(cx, partition, log, timing, is_paced, out);
                subscription.pace.charge(counters, cx.now);
                continue;
            }

            // The follower must discard its log and start over at this log's start (R15, R20).
            let message = LeaderMessage::OutOfRange(OutOfRange {
                partition,
                subscription: subscription.id,
                log_start: log.start(),
            });

            let stream = subscription.stream;
            follower.record_beats(cx, None, log.log_end());
            follower.subscription = None;
            out.push(Action::ToFollower { stream, message });
        }
    }

    /// Sends a follower the batches that were read from disk for it. If the read failed, ends its subscription.
    ///
    /// # Errors
    /// The damage that the read encountered.
    pub(crate) fn on_read<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        read: ReadDone,
        out: &mut Vec<Action<D>>,
    ) -> Result<(), Damage> {
        let is_reader = |follower: &&mut Follower| {
            follower.subscription.as_ref().is_some_and(|subscription| {
                subscription.stream == read.stream && subscription.id == read.subscription
            })
        };
        let Some(follower) = self.followers.values_mut().find(is_reader) else {
            return Ok(());
        };
        let Some(subscription) = &mut follower.subscription else {
            return Ok(());
        };

        subscription.is_reading = false;
        if subscription.next < log.start().batch {
            // The records were deleted during the read. The next push sends `OutOfRange`.
            return Ok(());
        }

        let error = match read.result {
            Ok(slice) if slice.to > subscription.next => {
                if read.kind == ReadKind::KeepUp {
                    subscription.matched_bytes += slice.bytes.len() as u64;
                }
                subscription.send(cx, partition, log, slice, Some(read.permit), out);
                return Ok(());
            }
            Ok(_) => ReadError::NotInLog(subscription.next),
            Err(error) => error,
        };

        // Make the follower resubscribe instead of waiting for records that will not come.
        let message = LeaderMessage::Error(SubscriptionError {
            partition,
            subscription: subscription.id,
            code: ErrorCode::KafkaStorageError,
        });
        let stream = subscription.stream;
        out.push(Action::ToFollower { stream, message });
        follower.record_beats(cx, None, log.log_end());
        follower.subscription = None;

        match error.damage() {
            None => {
                error!(partition = log.name(), %error, "a follower needs records that do not exist");
                Ok(())
            }
            Some(damage) => Err(damage),
        }
    }

    /// How long a new high watermark waits for records to travel with. On a quiet partition, a heartbeat for each batch
    /// would add a tick, two messages and two acks to its cost.
    pub(crate) fn high_watermark_delay(&self, timing: &Timing) -> Duration {
        // If the ISR cannot spare this leader, its successor could not raise the high watermark until another replica
        // has joined (R2), and the last records would be unreadable until then.
        let registration = &self.view.registration;
        let is_at_minimum =
            registration.isr.len() <= registration.effective_min_isr(&self.view.settings);
        if self.view.spans_racks || is_at_minimum {
            POSITIONS_DELAY
        } else {
            timing.heartbeat_interval
        }
    }

    /// Sends a heartbeat to each follower whose high watermark or log start has been out of date for
    /// too long. The follower on `unconfirmed_stream` gets one in any case, because the heartbeat that covers
    /// its whole stream did not confirm its subscription.
    pub(crate) fn send_heartbeats<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
        unconfirmed_stream: Option<StreamId>,
        out: &mut Vec<Action<D>>,
    ) {
        let delay = self.high_watermark_delay(timing);
        for follower in self.followers.values_mut() {
            let Some(subscription) = &mut follower.subscription else {
                continue;
            };
            let is_due = subscription
                .positions_due(log, delay)
                .is_some_and(|at| at <= cx.now);
            if !is_due && unconfirmed_stream != Some(subscription.stream) {
                continue;
            }

            subscription.on_positions_sent(log, cx.now);
            let message = LeaderMessage::Heartbeat(Heartbeat {
                partition,
                subscription: subscription.id,
                high_watermark: log.high_watermark(),
                log_start: log.start(),
            });
            out.push(Action::ToFollower {
                stream: subscription.stream,
                message,
            });
        }
    }
}

impl Subscription {
    /// When a heartbeat must send the follower the high watermark and log start, or `None` if it already has both.
    pub(crate) fn positions_due<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        high_watermark_delay: Duration,
    ) -> Option<Duration> {
        if self.sent_log_start < log.log_start() {
            Some(self.last_sent + POSITIONS_DELAY)
        } else if self.sent_high_watermark < log.high_watermark() {
            Some(self.last_sent + high_watermark_delay)
        } else {
            None
        }
    }

    fn on_positions_sent<D: Dir>(&mut self, log: &PartitionLog<D>, now: Duration) {
        self.sent_high_watermark = log.high_watermark();
        self.sent_log_start = log.log_start();
        self.last_sent = now;
    }

    /// Pushes batches until the window or the stream is full. Sends nothing while the follower's disk is full, or while
    /// older batches are being read from disk for it. `is_paced` is set if a reassignment has added the follower and it
    /// is still catching up.
    fn push<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
        is_paced: bool,
        out: &mut Vec<Action<D>>,
    ) {
        if self.full_disk.is_some() {
            return;
        }

        let mut free_bytes = cx.streams.free_bytes(self.stream);
        let up_to = log.log_end();
        let max = timing.push_bytes;
        while self.next < up_to
            && !self.is_reading
            && self.bytes_in_flight < timing.window_bytes
            && free_bytes > 0
            // Producers may be waiting for records above the high watermark, so those are never throttled (R2).
            && !(self.pace.is_holding() && self.next < log.high_watermark())
        {
            let reader = log.reader();
            if let Some(slice) = reader.read_cached(self.next, up_to, max)
                && slice.to > self.next
            {
                free_bytes = free_bytes.saturating_sub(slice.bytes.len());
                self.matched_bytes += self.unmatched_bytes(log).min(slice.bytes.len() as u64);
                self.send(cx, partition, log, slice, None, out);
                continue;
            }

            let oldest_match = log.appended_bytes().saturating_sub(MAX_KEEP_UP_BYTES);
            self.matched_bytes = self.matched_bytes.max(oldest_match);
            let kind = if self.unmatched_bytes(log) >= max as u64 {
                ReadKind::KeepUp
            } else {
                ReadKind::CatchUp
            };

            self.is_reading = true;
            out.push(Action::Read(ReadTicket {
                reader,
                stream: self.stream,
                subscription: self.id,
                from: self.next,
                up_to,
                max,
                kind,
                is_paced,
            }));
        }
    }

    /// The appended bytes that have not been made up for yet. See [`Self::matched_bytes`].
    fn unmatched_bytes<D: Dir>(&self, log: &PartitionLog<D>) -> u64 {
        log.appended_bytes().saturating_sub(self.matched_bytes)
    }

    fn send<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        slice: LogSlice,
        permit: Option<ReadPermit>,
        out: &mut Vec<Action<D>>,
    ) {
        let LogSlice { from, to, bytes } = slice;
        let size = bytes.len() as u64;

        if from < log.high_watermark() {
            self.pace.on_sent(bytes.len());
        }

        self.next = to;
        self.in_flight.push_back(MessageInFlight {
            end: to,
            bytes: size,
            _permit: permit,
        });
        self.bytes_in_flight += size;
        self.on_positions_sent(log, cx.now);

        let message = LeaderMessage::Batches(Batches {
            partition,
            subscription: self.id,
            high_watermark: log.high_watermark(),
            log_start: log.start(),
            from,
            to,
            bytes,
            compacted: compaction_from(log, from),
            appended_bytes: log.appended_bytes(),
        });
        out.push(Action::ToFollower {
            stream: self.stream,
            message,
        });
    }
}

/// Describes what compaction may have removed from the log at or after `from`, or returns `None` if that part is
/// complete. A follower must record this before it appends those records (R20).
fn compaction_from<D: Dir>(log: &PartitionLog<D>, from: Offset) -> Option<Compacted> {
    let compacted = log.compacted();
    if from >= compacted.compared_end {
        return None;
    }

    let tombstones_complete_from = if from < compacted.tombstones_complete_from {
        compacted.tombstones_complete_from
    } else {
        Offset::ZERO
    };
    Some(Compacted {
        tombstones_complete_from,
        copied_at: LeaderEpoch::ZERO,
        source_clean_end: Offset::ZERO,
        ..compacted
    })
}
