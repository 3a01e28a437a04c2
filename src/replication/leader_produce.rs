//! Appends the batches of clients (R1, R11) and answers them (R3).

use std::time::Duration;

use quorate_log::{Dir, DiskFull, LogError, PartitionLog};
use quorate_record::{BatchHeader, SequenceCheck, SequenceError};
use quorate_types::{Acks, Fault, Faults, Offset, Timestamp, TimestampType};

use crate::events::{Action, Context, Produce, ProduceError, Produced, RequestId, Timing};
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

impl<F: Faults> ReplicaLeader<F> {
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
                let early = F::has(Fault::DuplicateEarly) && produce.acks == Acks::All;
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
            _ if F::has(Fault::AnyEpoch) => {}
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
            None => SequenceCheck::Append,
            Some(tag) => log
                .producers()
                .check(tag, header.offset_count(), since.unwrap_or(tag.key()))
                .map_err(|error| match error {
                    SequenceError::OutOfOrder { expected, got } => {
                        ProduceError::OutOfOrderSequence { expected, got }
                    }
                    SequenceError::Duplicate { got } => ProduceError::DuplicateSequence { got },
                    SequenceError::UnknownProducer { got } => ProduceError::UnknownProducer { got },
                    SequenceError::StaleEpoch { current, .. } => {
                        ProduceError::StaleProducerEpoch { current }
                    }
                })?,
        };
        // A duplicate of an appended batch is answered whatever the clock says now.
        if sequence == SequenceCheck::Append {
            self.check_time(cx.time().max(cx.wall), header)?;
        }
        Ok(sequence)
    }

    /// KIP-937: a single record from the far future would be the answer to every later lookup by
    /// time.
    fn check_time(&self, now: Timestamp, header: &BatchHeader) -> Result<(), ProduceError> {
        let settings = &self.view.settings;
        let time_ms = header.max_timestamp.millis();
        let ahead = u64::try_from(time_ms.saturating_sub(now.millis())).unwrap_or(0);
        let limit_ms = settings.timestamp_after_max_ms;
        if settings.timestamp_type == TimestampType::LogAppendTime || ahead <= limit_ms {
            return Ok(());
        }
        Err(ProduceError::InvalidTimestamp {
            time_ms,
            ahead_ms: ahead,
            limit_ms,
        })
    }

    /// Answers according to `acks`: now, or when the high watermark reaches `end`.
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
        if acks == Acks::All && log.high_watermark() < end && !F::has(Fault::AckEarly) {
            let earliest = self.expires_at.map_or(deadline, |at| at.min(deadline));
            self.expires_at = Some(earliest);
            self.delayed_produces.insert((end, id), delayed);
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

    /// Answers the requests that have timed out. Their outcome is unknown.
    pub(crate) fn expire<D: Dir>(&mut self, now: Duration, out: &mut Vec<Action<D>>) {
        if self.expires_at.is_none_or(|at| at > now) {
            return;
        }
        let late: Vec<_> = self
            .delayed_produces
            .iter()
            .filter(|(_, delayed)| delayed.deadline <= now)
            .map(|(key, _)| *key)
            .collect();
        for key in late {
            self.delayed_produces.remove(&key);
            out.push(Action::Answer {
                id: key.1,
                result: Err(ProduceError::TimedOut),
            });
        }
        let left = self.delayed_produces.values();
        self.expires_at = left.map(|delayed| delayed.deadline).min();
    }

    /// Answers all waiting requests when the leadership ends, never with success (R3).
    pub(crate) fn abandon<D: Dir>(&mut self, out: &mut Vec<Action<D>>) {
        for ((_, id), delayed) in std::mem::take(&mut self.delayed_produces) {
            let result = if F::has(Fault::SuccessAfterLoss) {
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
