//! Converts individual fields of protobuf messages.

use quorate_proto::v1;
use quorate_types::{
    Acks, Endpoint, Isolation, ProducerEpoch, ProducerId, TopicId, TransactionKey,
};

/// Why a field cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// An id is not 16 bytes long.
    #[error("{0} must be 16 bytes long")]
    Id(&'static str),
    /// A number is out of range.
    #[error("{0} is out of range: it must be 0 or more, and fit its field in a batch")]
    Range(&'static str),
    /// The number is not a value of `acks`.
    #[error("acks is {0}, but must be 0 (all), 1 (leader) or 2 (none)")]
    Acks(i32),
    /// The produce request has no records.
    #[error("the list of records is empty: a produce request needs at least one")]
    NoRecords,
    /// Only some of the fields of an idempotent producer are set.
    #[error("producer_id, producer_epoch and base_sequence must be set together or not at all")]
    HalfProducer,
}

/// Reads a topic id.
///
/// # Errors
/// [`WireError::Id`].
pub fn topic_id_from_proto(bytes: &[u8]) -> Result<TopicId, WireError> {
    TopicId::from_slice(bytes).ok_or(WireError::Id("topic_id"))
}

/// Reads a producer epoch: 0 to 32,767, the range that fits a batch.
///
/// # Errors
/// [`WireError::Range`].
pub fn producer_epoch_from_proto(number: i32) -> Result<ProducerEpoch, WireError> {
    i16::try_from(number)
        .ok()
        .and_then(|epoch| ProducerEpoch::from_signed(epoch).ok())
        .ok_or(WireError::Range("producer_epoch"))
}

/// Reads the `acks` of a request.
///
/// # Errors
/// [`WireError::Acks`] for an unknown number.
pub fn acks_from_proto(number: i32) -> Result<Acks, WireError> {
    match v1::Acks::try_from(number) {
        Ok(v1::Acks::All) => Ok(Acks::All),
        Ok(v1::Acks::Leader) => Ok(Acks::Leader),
        Ok(v1::Acks::None) => Ok(Acks::None),
        Err(_) => Err(WireError::Acks(number)),
    }
}

/// Converts `acks` to its protobuf enum value.
pub fn acks_to_proto(acks: Acks) -> i32 {
    match acks {
        Acks::All => v1::Acks::All,
        Acks::Leader => v1::Acks::Leader,
        Acks::None => v1::Acks::None,
    }
    .into()
}

/// Converts an endpoint to its protobuf message.
pub fn endpoint_to_proto(endpoint: &Endpoint) -> v1::Endpoint {
    v1::Endpoint {
        host: endpoint.host.clone(),
        port: u32::from(endpoint.port),
    }
}

/// Reads a transaction key from a producer id and epoch.
///
/// # Errors
/// [`WireError::Range`].
pub fn transaction_key_from_proto(id: i64, epoch: i32) -> Result<TransactionKey, WireError> {
    let producer = ProducerId::from_signed(id).map_err(|_| WireError::Range("producer_id"))?;
    Ok(TransactionKey::new(
        producer,
        producer_epoch_from_proto(epoch)?,
    ))
}

/// Reads an isolation level.
///
/// # Errors
/// [`WireError::Range`] for an unknown level.
pub fn isolation_from_proto(number: i32) -> Result<Isolation, WireError> {
    match v1::Isolation::try_from(number) {
        Ok(v1::Isolation::Committed) => Ok(Isolation::Committed),
        Ok(v1::Isolation::Uncommitted) => Ok(Isolation::Uncommitted),
        Err(_) => Err(WireError::Range("isolation")),
    }
}

/// Converts an isolation level to its protobuf enum value.
pub fn isolation_to_proto(isolation: Isolation) -> i32 {
    match isolation {
        Isolation::Committed => v1::Isolation::Committed.into(),
        Isolation::Uncommitted => v1::Isolation::Uncommitted.into(),
    }
}
