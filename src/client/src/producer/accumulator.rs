//! Collects the records of one partition into batches until the partition's sender takes them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use quorate_record::BatchBuilder;
use quorate_types::Timestamp;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

use crate::producer::delivery::{Delivery, DeliveryPromise};
use crate::producer::types::{ProducerOptions, ProducerRecord};

/// A batch of this size does not wait for `linger`. It still grows while the sender has too many batches in flight.
const READY_BYTES: usize = 256 << 10;

/// A batch that accepts no more records and waits for the sender.
pub(crate) struct SealedBatch {
    /// The sender encodes the batch, because the CRC covers the sequence number.
    pub(crate) builder: BatchBuilder,
    /// The handle through which the sender reports the outcome of the records to the application.
    pub(crate) promise: DeliveryPromise,
    /// When its records fail if they are not delivered.
    pub(crate) deadline: Instant,
    /// Its share of [`ProducerOptions::buffer_bytes`].
    pub(crate) permit: OwnedSemaphorePermit,
}

/// A batch that still accepts records.
struct OpenBatch {
    builder: BatchBuilder,
    promise: DeliveryPromise,
    since: Instant,
    permit: OwnedSemaphorePermit,
}

/// The records of one partition that its sender has not taken yet.
pub(crate) struct Accumulator {
    options: ProducerOptions,
    state: Mutex<AccumulatorState>,
    /// Wakes the sender.
    pub(crate) changed: Notify,
    /// The size at which a batch is complete. Below [`ProducerOptions::batch_bytes`] if the topic
    /// refused larger ones.
    batch_bytes: AtomicUsize,
}

#[derive(Default)]
struct AccumulatorState {
    open: Option<OpenBatch>,
    sealed: VecDeque<SealedBatch>,
    /// Set during a flush: batches are sent without waiting for more records.
    flushing: bool,
}

impl Accumulator {
    pub(crate) fn new(options: ProducerOptions) -> Self {
        Self {
            options,
            state: Mutex::default(),
            changed: Notify::new(),
            batch_bytes: AtomicUsize::new(options.batch_bytes),
        }
    }

    /// Adds a record to the open batch. Also returns whether that filled a batch or crossed a multiple of [`READY_BYTES`].
    /// `size` is the record's share of [`ProducerOptions::buffer_bytes`], which `permit` holds.
    pub(crate) fn append(
        &self,
        record: ProducerRecord<'_>,
        size: usize,
        permit: OwnedSemaphorePermit,
    ) -> (Delivery, bool) {
        let timestamp = record.timestamp.unwrap_or_else(Timestamp::now);
        let batch_bytes = self.batch_bytes.load(Ordering::Relaxed);
        let mut state = self.state.lock();

        // A record that does not fit seals the batch first. Otherwise one oversized record could cause many small ones to
        // be refused with it.
        let would_overflow = state.open.as_ref().is_some_and(|open| {
            !open.builder.is_empty() && open.builder.size_estimate() + size > batch_bytes
        });
        if would_overflow {
            state.seal(&self.options);
        }

        let is_new_batch = state.open.is_none();
        let open = match &mut state.open {
            Some(open) => {
                open.permit.merge(permit);
                open
            }
            none => none.insert(OpenBatch {
                builder: BatchBuilder::new(self.options.compression),
                promise: DeliveryPromise::default(),
                since: Instant::now(),
                permit,
            }),
        };
        if would_overflow {
            open.builder.reserve(batch_bytes);
        }

        let size_before = open.builder.size_estimate();
        let index = i64::try_from(open.builder.len()).unwrap_or(i64::MAX);
        open.builder
            .push(timestamp, record.key, record.value, record.headers);
        let delivery = open.promise.delivery(index);

        let size_after = open.builder.size_estimate();
        let is_full = size_after >= batch_bytes;
        let crossed_ready_size = size_after / READY_BYTES > size_before / READY_BYTES;
        let is_ready = is_full || would_overflow || crossed_ready_size;
        if is_full {
            state.seal(&self.options);
        }
        drop(state);

        if is_new_batch || is_ready {
            self.changed.notify_one();
        }
        (delivery, is_ready)
    }

    /// The next batch to send: a full one, or the open one if it is large enough, has waited for `linger`
    /// or is flushed.
    pub(crate) fn next_batch(&self) -> Option<SealedBatch> {
        let mut state = self.state.lock();
        let is_due = state.open.as_ref().is_some_and(|open| {
            state.flushing
                || open.builder.size_estimate() >= READY_BYTES
                || open.since.elapsed() >= self.options.linger
        });

        if state.sealed.is_empty() && is_due {
            state.seal(&self.options);
        }
        state.sealed.pop_front()
    }

    /// When the open batch has waited for `linger`; `None` if there is none.
    pub(crate) fn linger_end(&self) -> Option<Instant> {
        let state = self.state.lock();
        let open = state.open.as_ref();
        open.map(|open| open.since + self.options.linger)
    }

    /// Limits the size of batches from now on.
    pub(crate) fn limit_batch_bytes(&self, bytes: usize) {
        self.batch_bytes.fetch_min(bytes.max(1), Ordering::Relaxed);
    }

    pub(crate) fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.open.is_none() && state.sealed.is_empty()
    }

    pub(crate) fn set_flushing(&self, flushing: bool) {
        self.state.lock().flushing = flushing;
        self.changed.notify_one();
    }
}

impl AccumulatorState {
    fn seal(&mut self, options: &ProducerOptions) {
        if let Some(OpenBatch {
            builder,
            promise,
            since,
            permit,
        }) = self.open.take()
        {
            self.sealed.push_back(SealedBatch {
                builder,
                promise,
                deadline: since + options.delivery_timeout,
                permit,
            });
        }
    }
}
