//! InitProducerId: assigns a producer ID and epoch. An idempotent producer always gets a new ID, because Java producers
//! bump their epochs themselves. A transactional producer fences its previous instance (TX-3).

use kafka_protocol::messages::InitProducerIdResponse;
use quorate_types::{ProducerEpoch, TransactionKey};

use crate::api::transactions::read_key;
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The first version whose clients know `PRODUCER_FENCED`.
const FENCED_FROM: i16 = 4;

pub(crate) async fn handle(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let transactional_id = request.nullable_string()?;
    let timeout_ms = u32::try_from(request.i32()?).unwrap_or(0);
    let previous_key = if version >= 3 {
        read_key(&mut request)?
    } else {
        None
    };
    request.tags()?;

    let caller = &session.caller;
    let result = match transactional_id {
        Some(name) => {
            let live_index = session.connection.last_live_index();
            let result = caller
                .transactions()
                .init(name, timeout_ms, previous_key, live_index)
                .await;
            session.connection.on_init_response(&caller.metadata());
            result
        }
        None => caller
            .allocate_producer_id()
            .await
            .map(|id| TransactionKey::new(id, ProducerEpoch::ZERO)),
    };

    let base = InitProducerIdResponse::default();
    let response = match result {
        Ok(key) => base
            .with_producer_id(key.id.to_signed().into())
            .with_producer_epoch(key.epoch.to_signed()),
        Err(error) => {
            let knows_fenced = version >= FENCED_FROM;
            let code = errors::code(ApiFamily::Transaction { knows_fenced }, error.code);
            base.with_error_code(code.number())
                .with_producer_id((-1).into())
                .with_producer_epoch(-1)
        }
    };
    Ok(Body::of(&response, version))
}
