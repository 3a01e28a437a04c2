//! Assigns and checks the IDs and epochs of idempotent producers (R11). An ID belongs to the principal that requested
//! it (SEC-38).

use quorate_auth::{Mode, Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{Command, Outcome};
use quorate_record::ProducerTag;
use quorate_replication::ProduceError;
use quorate_types::{ErrorCode, ProducerEpoch, ProducerId, ProducerOwner, RequestError};

use crate::caller::Caller;

/// The number of producer IDs that the quorum allocates to this node at a time.
const ID_BLOCK_SIZE: u32 = 1_000;

impl Caller {
    /// Allocates a producer ID that is unique in the cluster.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT` if the quorum does not decide in time; those of [`Self::authorize`].
    #[boxed]
    pub async fn allocate_producer_id(&self) -> Result<ProducerId, RequestError> {
        authorize_producer(self).await?;

        // Until ACLs are enforced, IDs have no owner: a producer may still change its principal, or have none.
        let owner = match self.gateway.security_mode() {
            Mode::On => producer_owner(self).unwrap_or(ProducerOwner::NOBODY),
            Mode::Off | Mode::Trial => ProducerOwner::NOBODY,
        };

        if let Some(serial) = self.gateway.access().unused_producer_ids.lock().next() {
            return Ok(ProducerId::idempotent(owner, serial));
        }

        let command = Command::AllocateProducerIds {
            count: ID_BLOCK_SIZE,
        };
        match self
            .gateway
            .propose(vec![command], self.gateway.config().default_timeout)
            .await?
        {
            Outcome::ProducerIds { first, count } => {
                let mut block = first.get()..first.get() + u64::from(count);
                let serial = block.next().unwrap_or(first.get());
                *self.gateway.access().unused_producer_ids.lock() = block;
                Ok(ProducerId::idempotent(owner, serial))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Increments the epoch of a producer ID. No other producer gets the same epoch. The quorum may assign a new ID
    /// instead.
    ///
    /// # Errors
    /// `INVALID_PRODUCER_EPOCH` if `epoch` is not the ID's latest; `UNKNOWN_PRODUCER_ID` if the ID was never allocated;
    /// `CLUSTER_AUTHORIZATION_FAILED` if it belongs to another principal; `REQUEST_TIMED_OUT`.
    #[boxed]
    pub async fn bump_producer_epoch(
        &self,
        id: ProducerId,
        epoch: ProducerEpoch,
    ) -> Result<(ProducerId, ProducerEpoch), RequestError> {
        authorize_producer(self).await?;
        self.confirm_refusal(|| check_owner(self, id)).await?;

        let command = Command::BumpProducerEpoch { id, epoch };
        match self
            .gateway
            .propose(vec![command], self.gateway.config().default_timeout)
            .await?
        {
            Outcome::ProducerEpoch { id, epoch } => Ok((id, epoch)),
            other => Err(unexpected(&other)),
        }
    }
}

/// Rejects a batch with an old producer epoch once the quorum has assigned a newer one, even in partitions that
/// the new epoch has not written to (R11). An epoch above the quorum's is always accepted, because Kafka's Java
/// producer increments its epoch by itself.
///
/// # Errors
/// `INVALID_PRODUCER_EPOCH`; `CLUSTER_AUTHORIZATION_FAILED` if the ID belongs to another principal.
pub(super) fn check_producer(caller: &Caller, tag: &ProducerTag) -> Result<(), RequestError> {
    // A batch with another producer's ID could fence that producer, or make its next batch look like a duplicate. An idempotency
    // key always has an owner, whose share of the keys it uses (R25).
    if tag
        .id
        .owner()
        .is_some_and(|owner| owner != ProducerOwner::NOBODY || tag.id.is_request_key())
    {
        check_owner(caller, tag.id).inspect_err(|error| caller.note_refusal(error))?;
    }

    let current = caller.gateway.image().producer_epoch(tag.id);
    if tag.epoch < current {
        let error = ProduceError::StaleProducerEpoch { current };
        return Err(RequestError::new(error.code(), error.to_string()));
    }
    Ok(())
}

fn unexpected(outcome: &Outcome) -> RequestError {
    let message = format!("unexpected outcome {outcome:?}");
    RequestError::new(ErrorCode::UnknownServerError, message)
}

/// A producer needs Write on some topic, or IdempotentWrite on the cluster (KIP-679).
async fn authorize_producer(caller: &Caller) -> Result<(), RequestError> {
    let check = || match caller
        .gateway
        .security_settings()
        .writable_topic(caller.login())
    {
        Some(topic) => caller.check(Operation::Write, Resource::topic(&topic)),
        None => caller.check(Operation::IdempotentWrite, Resource::CLUSTER),
    };
    caller.confirm_refusal(check).await
}

pub(super) fn producer_owner(caller: &Caller) -> Option<ProducerOwner> {
    if let Some(owner) = caller.producer_owner.get() {
        return Some(*owner);
    }

    let owner = caller
        .gateway
        .security_settings()
        .producer_owner(&caller.login().principal)?;
    Some(*caller.producer_owner.get_or_init(|| owner))
}

fn check_owner(caller: &Caller, id: ProducerId) -> Result<(), RequestError> {
    let is_own = id
        .owner()
        .is_some_and(|owner| Some(owner) == producer_owner(caller));
    if is_own || caller.may_do_everything() {
        return Ok(());
    }

    // The message omits the ID, so that the audit log combines all attempts in one line.
    let why = format!(
        "{} may not use a producer id that was not issued to it; restart the producer to get a new id",
        caller.login().principal
    );
    Err(RequestError::new(
        ErrorCode::ClusterAuthorizationFailed,
        why,
    ))
}
