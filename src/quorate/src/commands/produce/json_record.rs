//! Reads records that are JSON objects, for `produce --input-format json`. `consume --format json` prints such objects.

use quorate_client::ProducerRecord;
pub(crate) use quorate_record::InputRecord;
use quorate_types::{InvalidValue, PartitionId};

/// An input record that the client can send.
pub(crate) trait ToRecord {
    /// Returns the record to send. `partition`, if set, overrides the record's own partition.
    fn to_record(&self, partition: Option<PartitionId>) -> ProducerRecord<'_>;
}

impl ToRecord for InputRecord {
    fn to_record(&self, partition: Option<PartitionId>) -> ProducerRecord<'_> {
        ProducerRecord {
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: &self.headers,
            timestamp: self.timestamp,
            partition: partition.or(self.partition),
        }
    }
}

/// Parses one line of the input.
///
/// # Errors
/// The message names the invalid field.
pub(crate) fn from_json(line: &[u8]) -> Result<InputRecord, InvalidValue> {
    serde_json::from_slice(line).map_err(|error| {
        // The caller adds the line's number in the input.
        let message = error
            .to_string()
            .replace(" at line 1 column ", " at column ");
        if error.is_data() {
            message.into()
        } else {
            format!("not a JSON object: {message}").into()
        }
    })
}
