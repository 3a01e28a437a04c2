//! Appends the batches of clients (R1, R11) and answers them (R3).

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{Dir, DiskFull, LogError, PartitionLog};
use quorate_record::{SequenceCheck, SequenceError};
use quorate_types::{Acks, Bug, Offset, Timestamp, TimestampType, is_injected};

use crate::events::{
    Action, Context, FirstSequence, Produce, ProduceError, Produced, RequestId, Timing,
};
use crate::leader::{DelayedProduce, ReplicaLeader};

/// The result of an append.
pub(crate) enum AppendOutcome {
    /// The request is answered, or waits for the high watermark.
    Accepted,
    /// Nothing was appended.
    Refused(ProduceError),
    /// The disk failed.
    Failed(String),
}

/// Checks the timestamp of a produced record (KIP-937). A single record from the far future would be the answer to every
/// later lookup by time.
///
/// # Errors
/// [`ProduceError::InvalidTimestamp`] if it is further ahead of `now` than the topic allows.
pub fn check_timestamp(
    settings: &TopicSettings,
    now: Timestamp,
    timestamp: Timestamp,
) -> Result<(), ProduceError> {
    let time_ms = timestamp.millis();
    let ahead_ms = u64::try_from(time_ms.saturating_sub(now.millis())).unwrap_or(0);
    let limit_ms = settings.timestamp_after_max_ms;
    if settings.timestamp_type == TimestampType::LogAppendTime || ahead_ms <= limit_ms {
        return Ok(());
    }
    Err(ProduceError::InvalidTimestamp {
        time_ms,
        ahead_ms,
        limit_ms,
    })
}

impl ReplicaLeader {
    pub(crate) fn produce<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        produce: Produce,
        out: &mut Vec<Action<D>>,
    ) -> AppendOutcome {
        let transaction = produce.batch.header().transaction();
        // The marker of the producer's last transaction comes before the next one (TX-5).
        if let Some(key) = transaction
            && let Err(error) = self.close_if_decided(cx, log, key.id)
        {
            return AppendOutcome::Failed(error.to_string());
        }
        match self.check(cx, log, timing, &produce) {
            Err(error) => AppendOutcome::Refused(error),
            Ok(SequenceCheck::Duplicate { base, end }) => {
                let early = is_injected(Bug::DuplicateEarly) && produce.acks == Acks::All;
                self.answer_or_delay(
                    log,
                    produce.id,
                    if early { Acks::Leader } else { produce.acks },
                    produce.deadline,
                    base,
                    end,
                    None,
                    out,
                );
                AppendOutcome::Accepted
            }
            Ok(SequenceCheck::Append) => {
                let Produce {
                    id,
                    batch: produced,
                    acks,
                    deadline,
                    ..
                } = produce;
                let log_append_time =
                    self.view.settings.timestamp_type == TimestampType::LogAppendTime;
                let append_time = log_append_time.then_some(cx.time());
                let stamped = produced.stamped(log.log_end(), self.epoch);
                let batch = match append_time {
                    Some(at) => stamped.with_log_append_time(at),
                    None => stamped,
                };
                self.keep_confirmed(cx, log.log_end(), |_, _| true);
                match log.append(&batch, cx.wall) {
                    Ok(()) => {}
                    Err(LogError::DiskFull(DiskFull { free, .. })) => {
                        let node = self.view.me;
                        return AppendOutcome::Refused(ProduceError::DiskFull { node, free });
                    }
                    Err(error) => return AppendOutcome::Failed(error.to_string()),
                }
                if let Some(key) = transaction {
                    self.transactions.on_append(key);
                }
                let (base, end) = (batch.base_offset(), batch.end_offset());
                self.answer_or_delay(log, id, acks, deadline, base, end, append_time, out);
                AppendOutcome::Accepted
            }
        }
    }

    fn check<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
        produce: &Produce,
    ) -> Result<SequenceCheck, ProduceError> {
        let current = self.epoch;
        match produce.current_epoch {
            _ if is_injected(Bug::AnyEpoch) => {}
            Some(requested) if requested < current => {
                return Err(ProduceError::FencedEpoch { current });
            }
            Some(requested) if requested > current => {
                return Err(ProduceError::UnknownEpoch { current });
            }
            _ => {}
        }
        let header = produce.batch.header();
        let limit = self.view.settings.max_message_bytes;
        if header.size > limit as usize {
            return Err(ProduceError::TooLarge {
                size: header.size,
                limit,
            });
        }
        let since = Self::check_transaction(cx, log, header, produce.acks)?;
        if cx.now.saturating_sub(cx.controller_contact) > timing.session_timeout {
            if produce.acks != Acks::All {
                return Err(ProduceError::ControllerSilent);
            }
            if let Some(member) = self.silent_member(cx, timing.session_timeout) {
                return Err(ProduceError::CutOff { member });
            }
        }
        if produce.acks == Acks::All {
            self.check_min_isr()?;
        }
        let sequence = match &header.producer {
            None => Ok(SequenceCheck::Append),
            Some(tag) => {
                let since = since.unwrap_or(tag.key());
                log.producers().check(tag, header.offset_count(), since)
            }
        };
        let sequence = sequence.or_else(|error| match error {
            SequenceError::UnknownProducer { got } => match produce.first_sequence {
                FirstSequence::Any => Ok(SequenceCheck::Append),
                FirstSequence::Zero => Err(ProduceError::UnknownProducer { got }),
            },
            SequenceError::OutOfOrder { expected, got } => {
                Err(ProduceError::OutOfOrderSequence { expected, got })
            }
            SequenceError::Duplicate { got } => Err(ProduceError::DuplicateSequence { got }),
            SequenceError::StaleEpoch { current, .. } => {
                Err(ProduceError::StaleProducerEpoch { current })
            }
        })?;
        // A duplicate of an appended batch is answered whatever the clock says now.
        if sequence == SequenceCheck::Append {
            let now = cx.time().max(cx.wall);
            check_timestamp(&self.view.settings, now, header.max_timestamp)?;
        }
        Ok(sequence)
    }

    /// Whether the high watermark depends on this replica alone.
    fn commits_alone(&self) -> bool {
        let registration = &self.view.registration;
        registration.isr.len() == 1 && registration.effective_min_isr(&self.view.settings) <= 1
    }

    /// Answers according to `acks`: now, after this replica's flush, or when the high watermark reaches `end`.
    #[allow(clippy::too_many_arguments)]
    fn answer_or_delay<D: Dir>(
        &mut self,
        log: &PartitionLog<D>,
        id: RequestId,
        acks: Acks,
        deadline: Duration,
        base: Offset,
        end: Offset,
        append_time: Option<Timestamp>,
        out: &mut Vec<Action<D>>,
    ) {
        let delayed = DelayedProduce {
            base,
            deadline,
            append_time,
        };
        let waiting = match acks {
            _ if end <= log.high_watermark() => None,
            Acks::All if !is_injected(Bug::AckEarly) => Some(&mut self.delayed_produces),
            Acks::Leader if self.commits_alone() => Some(&mut self.unflushed_produces),
            _ => None,
        };
        if let Some(waiting) = waiting {
            waiting.insert((end, id), delayed);
            let earliest = self.expires_at.map_or(deadline, |at| at.min(deadline));
            self.expires_at = Some(earliest);
            return;
        }
        let base_offset = (acks != Acks::None).then_some(base);
        let produced = Produced {
            base_offset,
            ..self.build_answer(log, end, &delayed)
        };
        out.push(Action::Answer {
            id,
            result: Ok(produced),
        });
    }

    fn build_answer<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        end: Offset,
        delayed: &DelayedProduce,
    ) -> Produced {
        let (replicas, fsynced) = self.count_replicas_with(log, end);
        Produced {
            base_offset: Some(delayed.base),
            leader_epoch: self.epoch,
            append_time: delayed.append_time,
            replicas,
            fsynced,
        }
    }

    /// Answers the requests that the high watermark has passed.
    pub(crate) fn acknowledge<D: Dir>(&mut self, log: &PartitionLog<D>, out: &mut Vec<Action<D>>) {
        while let Some(entry) = self.delayed_produces.first_entry() {
            let (end, id) = *entry.key();
            if end > log.high_watermark() {
                break;
            }
            let delayed = entry.remove();
            let result = Ok(self.build_answer(log, end, &delayed));
            out.push(Action::Answer { id, result });
        }
    }

    /// Answers the requests with `acks=1` that have waited for this replica. Call it after the high watermark was advanced,
    /// so that their records can be read. They never wait for a follower that has joined in the meantime.
    pub(crate) fn acknowledge_flushed<D: Dir>(
        &mut self,
        log: &PartitionLog<D>,
        out: &mut Vec<Action<D>>,
    ) {
        let position = self.own_position(log);
        while let Some(entry) = self.unflushed_produces.first_entry()
            && entry.key().0 <= position
        {
            let ((end, id), delayed) = entry.remove_entry();
            let result = Ok(self.build_answer(log, end, &delayed));
            out.push(Action::Answer { id, result });
        }
    }

    /// Answers the requests that have timed out. Their outcome is unknown.
    pub(crate) fn expire<D: Dir>(&mut self, now: Duration, out: &mut Vec<Action<D>>) {
        if self.expires_at.is_none_or(|at| at > now) {
            return;
        }
        for waiting in [&mut self.delayed_produces, &mut self.unflushed_produces] {
            waiting.retain(|&(_, id), delayed| {
                let is_late = delayed.deadline <= now;
                if is_late {
                    let result = Err(ProduceError::TimedOut);
                    out.push(Action::Answer { id, result });
                }
                !is_late
            });
        }
        let remaining = self.delayed_produces.values();
        let remaining = remaining.chain(self.unflushed_produces.values());
        self.expires_at = remaining.map(|delayed| delayed.deadline).min();
    }

    /// Answers all waiting requests when the leadership ends, never with success (R3).
    pub(crate) fn abandon<D: Dir>(&mut self, out: &mut Vec<Action<D>>) {
        self.delayed_produces.append(&mut self.unflushed_produces);
        for ((_, id), delayed) in std::mem::take(&mut self.delayed_produces) {
            let result = if is_injected(Bug::SuccessAfterLoss) {
                Ok(Produced {
                    base_offset: Some(delayed.base),
                    leader_epoch: self.epoch,
                    append_time: None,
                    replicas: 0,
                    fsynced: 0,
                })
            } else {
                Err(ProduceError::LeadershipLost)
            };
            out.push(Action::Answer { id, result });
        }
    }
}
