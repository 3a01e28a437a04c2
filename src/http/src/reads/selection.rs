//! The records that a read selects, by their key and by a filter. There is no index, so the others are read and skipped.

use std::sync::Arc;

use bytes::Bytes;
use quorate_gateway::{Caller, DecodedRecord, RecordDecoder};
use quorate_record::{Filter, Record};
use quorate_types::{ErrorCode, PartitionId, Timestamp};

use crate::parameters::Parameters;
use crate::problem::Problem;

/// A page ends when it has skipped this many bytes of records, and a search for the last records fails when it has read them.
pub(crate) const MAX_SCAN_BYTES: usize = 16 << 20;
/// Added to the size of each record, so that empty records also count.
const RECORD_OVERHEAD: usize = 32;
const MAX_WARNING_CHARS: usize = 500;

#[derive(Clone)]
pub(crate) struct Selection {
    /// Compared with the stored bytes, which also determine a record's partition.
    pub(crate) key: Option<Bytes>,
    pub(crate) filter: Option<Arc<Filter>>,
}

impl Selection {
    pub(crate) async fn parse(
        caller: &Caller,
        parameters: &mut Parameters,
    ) -> Result<Self, Problem> {
        let key = parameters.key()?;
        let Some(text) = parameters.take("where")? else {
            return Ok(Self { key, filter: None });
        };

        // Compiling its regular expressions can take long.
        let parse = move || Filter::parse(&text, Timestamp::now());
        let result = caller.gateway().record_work().run(parse).await;
        let filter = result
            .map_err(|_| Problem::new(ErrorCode::BrokerNotAvailable, "the node is shutting down"))?
            .map_err(|error| Problem::invalid(format!("where is not a valid filter: {error}")))?;
        Ok(Self {
            key,
            filter: Some(Arc::new(filter)),
        })
    }

    /// Whether a record has the selected key, or no key is selected. Otherwise, it is added to `skipped`.
    pub(crate) fn passes_key(&self, record: &Record, skipped: &mut SkippedRecords) -> bool {
        let passes = self.key.is_none() || record.key == self.key;
        if !passes {
            skipped.add(record);
        }
        passes
    }

    /// Whether a record matches the filter, or there is none. Otherwise, it is added to `skipped`. This blocks.
    pub(crate) fn passes_filter(
        &self,
        decoder: &mut RecordDecoder,
        partition: PartitionId,
        record: &Record,
        skipped: &mut SkippedRecords,
    ) -> bool {
        let Some(filter) = &self.filter else {
            return true;
        };

        let decoded = DecodedRecord::new(decoder, record);
        if let Some(reason) = decoded.problem()
            && skipped.warning.is_none()
        {
            let offset = record.offset;
            let warning = format!(
                "the filter saw only the raw bytes of the record at offset {offset} of partition {partition}: {reason}"
            );
            skipped.warning = Some(warning.chars().take(MAX_WARNING_CHARS).collect());
        }

        let passes = filter.matches(partition, &decoded.apply_to(record.clone()));
        if !passes {
            skipped.add(record);
        }
        passes
    }
}

/// A summary of the records that were read but not selected.
#[derive(Default)]
pub(crate) struct SkippedRecords {
    /// The sum of their [`scan_size`].
    pub(crate) bytes: usize,
    pub(crate) first_timestamp: Option<Timestamp>,
    /// Describes the first record that the filter could not decode (SR-17).
    pub(crate) warning: Option<String>,
}

impl SkippedRecords {
    fn add(&mut self, record: &Record) {
        self.bytes += scan_size(record);
        self.first_timestamp.get_or_insert(record.timestamp);
    }
}

/// The bytes with which a record counts toward [`MAX_SCAN_BYTES`].
pub(crate) fn scan_size(record: &Record) -> usize {
    RECORD_OVERHEAD + record.content_len()
}
