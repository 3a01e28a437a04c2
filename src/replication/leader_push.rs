//! Pushes records to the followers as soon as they are appended. A window per partition and the
//! free space on the stream limit the bytes in flight.

use std::time::Duration;

use quorate_log::{Compacted, Damage, Dir, LogSlice, PartitionLog, ReadError};
use quorate_types::{ErrorCode, LeaderEpoch, Offset, TopicPartition};
use tracing::error;

use crate::copying::NodeCounters;
use crate::events::{Action, Context, ReadDone, ReadPermit, ReadTicket, StreamId, Timing};
use crate::leader::{Follower, MessageInFlight, ReplicaLeader, Subscription};
use crate::messages::{Batches, Heartbeat, LeaderMessage, OutOfRange, SubscriptionError};

/// How long to wait for records that can carry a new high watermark or log start, before a heartbeat carries it.
const POSITIONS_DELAY: Duration = Duration::from_millis(10);

impl ReplicaLeader {
    /// Pushes to every follower as much as it can accept.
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
            // R15: this follower must begin anew.
            let message = LeaderMessage::OutOfRange(OutOfRange {
                partition,
                subscription: subscription.id,
                log_start: log.start(),
            });
            let stream = subscription.stream;
            follower.keep_confirmed(cx, None, log.log_end());
            follower.subscription = None;
            out.push(Action::ToFollower { stream, message });
        }
    }

    /// Sends a follower the batches that were read for it.
    ///
    /// # Errors
    /// The damage that the read has met.
    pub(crate) fn on_read<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        done: ReadDone,
        out: &mut Vec<Action<D>>,
    ) -> Result<(), Damage> {
        let wanted = (done.stream, done.subscription);
        let is_reader = |follower: &&mut Follower| {
            let current = follower.subscription.as_ref();
            current.is_some_and(|subscription| (subscription.stream, subscription.id) == wanted)
        };
        let Some(follower) = self.followers.values_mut().find(is_reader) else {
            return Ok(());
        };
        let Some(subscription) = &mut follower.subscription else {
            return Ok(());
        };
        subscription.is_reading = false;
        if subscription.next < log.start().batch {
            // The next push tells the follower.
            return Ok(());
        }
        let error = match done.result {
            Ok(slice) if slice.to > subscription.next => {
                subscription.send(cx, partition, log, slice, Some(done.permit), out);
                return Ok(());
            }
            Ok(_) => ReadError::NotInLog(subscription.next),
            Err(error) => error,
        };
        // So that it subscribes again, and does not wait for more.
        let message = LeaderMessage::Error(SubscriptionError {
            partition,
            subscription: subscription.id,
            code: ErrorCode::KafkaStorageError,
        });
        let stream = subscription.stream;
        out.push(Action::ToFollower { stream, message });
        follower.keep_confirmed(cx, None, log.log_end());
        follower.subscription = None;
        match error.damage() {
            None => {
                error!(%partition, %error, "a follower needs records that do not exist");
                Ok(())
            }
            Some(damage) => Err(damage),
        }
    }

    /// Sends a heartbeat to each follower that has not known the present positions for [`POSITIONS_DELAY`], and to the
    /// one of the stream `asked`.
    pub(crate) fn send_heartbeats<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        asked: Option<StreamId>,
        out: &mut Vec<Action<D>>,
    ) {
        for follower in self.followers.values_mut() {
            let Some(subscription) = &mut follower.subscription else {
                continue;
            };
            let due = subscription.positions_due(log);
            if due.is_some_and(|at| at <= cx.now) || asked == Some(subscription.stream) {
                subscription.sent_high_watermark = log.high_watermark();
                subscription.sent_log_start = log.log_start();
                subscription.last_sent = cx.now;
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
}

impl Subscription {
    /// When a heartbeat has to tell the follower the high watermark or the log start; `None` if it knows both.
    pub(crate) fn positions_due<D: Dir>(&self, log: &PartitionLog<D>) -> Option<Duration> {
        let knows_all = self.sent_high_watermark >= log.high_watermark()
            && self.sent_log_start >= log.log_start();
        (!knows_all).then(|| self.last_sent + POSITIONS_DELAY)
    }

    /// Pushes until the window or the stream is full. Sends nothing while the follower's disk is full, or while older
    /// batches are read for it.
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
        let (up_to, max) = (log.log_end(), timing.push_bytes);
        while self.next < up_to
            && !self.is_reading
            && self.bytes_in_flight < timing.window_bytes
            && free_bytes > 0
            // Produces may wait for records above the high watermark, so no throttle delays those (R2).
            && !(self.pace.is_holding() && self.next < log.high_watermark())
        {
            let reader = log.reader();
            let cached = reader.read_cached(self.next, up_to, max);
            if let Some(slice) = cached.filter(|slice| slice.to > self.next) {
                free_bytes = free_bytes.saturating_sub(slice.bytes.len());
                self.send(cx, partition, log, slice, None, out);
                continue;
            }
            self.is_reading = true;
            out.push(Action::Read(ReadTicket {
                reader,
                stream: self.stream,
                subscription: self.id,
                from: self.next,
                up_to,
                max,
                is_paced,
            }));
        }
    }

    fn send<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        LogSlice { from, to, bytes }: LogSlice,
        permit: Option<ReadPermit>,
        out: &mut Vec<Action<D>>,
    ) {
        let size = bytes.len() as u64;
        // Whoever copies compacted records must know what they lack (R20).
        let known = log.compacted();
        let compacted = (from < known.compared_end).then(|| Compacted {
            tombstones_complete_from: if from < known.tombstones_complete_from {
                known.tombstones_complete_from
            } else {
                Offset::ZERO
            },
            copied_at: LeaderEpoch::ZERO,
            source_clean_end: Offset::ZERO,
            ..known
        });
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
        self.sent_high_watermark = log.high_watermark();
        self.sent_log_start = log.log_start();
        self.last_sent = cx.now;
        let message = LeaderMessage::Batches(Batches {
            partition,
            subscription: self.id,
            high_watermark: log.high_watermark(),
            log_start: log.start(),
            from,
            to,
            bytes,
            compacted,
            appended_bytes: log.appended_bytes(),
        });
        out.push(Action::ToFollower {
            stream: self.stream,
            message,
        });
    }
}
