//! DescribeClientQuotas and AlterClientQuotas (KIP-546), by user and client id (SEC-30).

use kafka_protocol::messages::alter_client_quotas_response as altered;
use kafka_protocol::messages::describe_client_quotas_response::{EntityData, EntryData, ValueData};
use kafka_protocol::messages::{AlterClientQuotasResponse, DescribeClientQuotasResponse};
use quorate_auth::{Operation, QuotaEntity, QuotaKind, QuotaName, Rate, Resource, SecurityChange};
use quorate_types::{ErrorCode, RequestError};

use crate::api::{outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
/// How a filter compares a name. Every other number matches any name.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;

/// The parts that an entity has: their types, and their names. The default has no name.
fn parts(entity: &QuotaEntity) -> impl Iterator<Item = (&'static str, Option<&str>)> {
    let both = [(USER, &entity.user), (CLIENT_ID, &entity.client_id)];
    both.into_iter().filter_map(|(kind, name)| match name {
        QuotaName::Absent => None,
        QuotaName::Default => Some((kind, None)),
        QuotaName::Named(named) => Some((kind, Some(&**named))),
    })
}

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let filters = request
        .structs(|filter| Ok((filter.string()?, filter.i8()?, filter.nullable_string()?)))?;
    let is_strict = request.bool()?;
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::DescribeConfigs, Resource::CLUSTER)
        .await;
    let matches = |entity: &QuotaEntity| {
        let passes = |(kind, how, wanted): &(&str, i8, Option<&str>)| {
            parts(entity).any(|(own, name)| match *how {
                EXACT => own == *kind && name.is_some() && name == *wanted,
                DEFAULT => own == *kind && name.is_none(),
                _ => own == *kind,
            })
        };
        let count = parts(entity).count();
        (filters.len() == count || !is_strict && filters.len() < count)
            && filters.iter().all(passes)
    };
    let image = session.caller.newest_metadata().await;
    let found = image
        .security()
        .quotas
        .all()
        .iter()
        .filter(|(entity, _)| matches(entity));
    let entries = found.map(|(entity, rates)| {
        let names = parts(entity).map(|(kind, name)| {
            EntityData::default()
                .with_entity_type(text(kind))
                .with_entity_name(name.map(text))
        });
        let values = rates.iter().map(|(kind, rate)| {
            ValueData::default()
                .with_key(text(kind.name()))
                .with_value(rate.get())
        });
        EntryData::default()
            .with_entity(names.collect())
            .with_values(values.collect())
    });
    let response = DescribeClientQuotasResponse::default()
        .with_entries(allowed.is_ok().then(|| entries.collect()));
    let (code, message) = outcome(allowed);
    Ok(Body::of(
        &response.with_error_code(code).with_error_message(message),
        version,
    ))
}

fn parse_entity(names: &[(&str, Option<&str>)]) -> Result<QuotaEntity, RequestError> {
    let (mut user, mut client_id) = (QuotaName::Absent, QuotaName::Absent);
    for (kind, name) in names {
        let part = match *kind {
            USER if user == QuotaName::Absent => &mut user,
            CLIENT_ID if client_id == QuotaName::Absent => &mut client_id,
            _ => {
                let why = "a quota is for a user, a client id, or both; there are none by address";
                return Err(RequestError::new(ErrorCode::InvalidRequest, why));
            }
        };
        *part = name
            .filter(|it| !it.is_empty())
            .map_or(QuotaName::Default, |it| QuotaName::Named(it.into()));
    }
    Ok(QuotaEntity { user, client_id })
}

pub(crate) async fn alter(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let entries = request.structs(|entry| {
        let names = entry.structs(|part| Ok((part.string()?, part.nullable_string()?)))?;
        let values = entry.structs(|change| {
            let (key, value) = (
                change.string()?,
                f64::from_bits(change.i64()?.cast_unsigned()),
            );
            Ok((key, (!change.bool()?).then_some(value)))
        })?;
        Ok((names, values))
    })?;
    let validate_only = request.bool()?;
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::AlterConfigs, Resource::CLUSTER)
        .await;
    let groups = entries.iter().map(|(names, values)| {
        allowed.clone()?;
        // Programs remove every quota that Kafka has, whether it is set or not.
        let known = values
            .iter()
            .filter(|(key, value)| value.is_some() || key.parse::<QuotaKind>().is_ok());
        let changes = known.map(|(key, value)| {
            Ok(SecurityChange::SetQuota(
                parse_entity(names)?,
                key.parse()?,
                value.map(Rate::new).transpose()?,
            ))
        });
        changes.collect()
    });
    let outcomes = session
        .alter_security(groups.collect(), validate_only)
        .await;
    let results = entries.iter().zip(outcomes.into_iter().map(outcome)).map(
        |((names, _), (code, message))| {
            let entity = names.iter().map(|(kind, name)| {
                altered::EntityData::default()
                    .with_entity_type(text(kind))
                    .with_entity_name(name.map(text))
            });
            altered::EntryData::default()
                .with_entity(entity.collect())
                .with_error_code(code)
                .with_error_message(message)
        },
    );
    Ok(Body::of(
        &AlterClientQuotasResponse::default().with_entries(results.collect()),
        version,
    ))
}
