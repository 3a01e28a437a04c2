//! DescribeClientQuotas and AlterClientQuotas (KIP-546): quotas by user, client ID and IP address (SEC-30).

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::alter_client_quotas_response as altered;
use kafka_protocol::messages::describe_client_quotas_response::{EntityData, EntryData, ValueData};
use kafka_protocol::messages::{AlterClientQuotasResponse, DescribeClientQuotasResponse};
use quorate_auth::{Operation, QuotaEntity, QuotaKind, QuotaName, Rate, Resource, SecurityChange};
use quorate_gateway::ChangeMode;
use quorate_types::{ErrorCode, RequestError};

use crate::api::{MessageBudget, outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";
/// The match types of a filter component.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
const SPECIFIED: i8 = 2;

/// A component of a filter: the entity type, the match type and the name.
type QuotaFilter<'a> = (&'a str, i8, Option<&'a str>);

/// Returns the type and name of each component of an entity. A default component has no name.
fn parts(entity: &QuotaEntity) -> impl Iterator<Item = (&'static str, Option<&str>)> {
    let all = [
        (USER, &entity.user),
        (CLIENT_ID, &entity.client_id),
        (IP, &entity.ip),
    ];
    all.into_iter().filter_map(|(kind, name)| match name {
        QuotaName::Absent => None,
        QuotaName::Default => Some((kind, None)),
        QuotaName::Named(name) => Some((kind, Some(&**name))),
    })
}

fn check_filters(filters: &[QuotaFilter<'_>]) -> Result<(), RequestError> {
    let mut types = BTreeSet::new();
    for (kind, match_type, name) in filters {
        if kind.is_empty() || !types.insert(*kind) {
            return Err(RequestError::invalid(
                "each component of a filter must have a different entity type",
            ));
        }
        if ![USER, CLIENT_ID, IP].contains(kind) {
            let why = format!("the entity types are {USER}, {CLIENT_ID} and {IP}");
            return Err(RequestError::new(ErrorCode::UnsupportedVersion, why));
        }
        if !matches!(
            (*match_type, name),
            (EXACT, Some(_)) | (DEFAULT | SPECIFIED, None)
        ) {
            return Err(RequestError::invalid(
                "a filter must specify a name for an exact match, and no name for a default or any match",
            ));
        }
    }

    if types.contains(IP) && types.len() > 1 {
        return Err(RequestError::invalid(
            "a filter by IP address cannot also have a user or a client id",
        ));
    }
    Ok(())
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

    let precheck = session
        .caller
        .authorize(Operation::DescribeConfigs, Resource::CLUSTER)
        .await
        .and_then(|()| check_filters(&filters));

    let matches = |entity: &QuotaEntity| {
        let passes = |(kind, match_type, filter_name): &QuotaFilter<'_>| {
            parts(entity).any(|(part_kind, name)| match *match_type {
                EXACT => part_kind == *kind && name.is_some() && name == *filter_name,
                DEFAULT => part_kind == *kind && name.is_none(),
                _ => part_kind == *kind,
            })
        };
        let count = parts(entity).count();
        // A strict request matches only entities that have no components other than the filtered ones.
        let is_count_allowed = filters.len() == count || (!is_strict && filters.len() < count);
        is_count_allowed && filters.iter().all(passes)
    };

    let image = session.caller.newest_metadata().await;
    let quotas = image
        .security()
        .quotas
        .all()
        .iter()
        .filter(|(entity, _)| matches(entity));
    let entries = quotas.map(|(entity, rates)| {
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
        .with_entries(precheck.is_ok().then(|| entries.collect()));
    let (code, message) = outcome(precheck);
    Ok(Body::of(
        &response.with_error_code(code).with_error_message(message),
        version,
    ))
}

fn parse_entity(names: &[(&str, Option<&str>)]) -> Result<QuotaEntity, RequestError> {
    let mut entity = QuotaEntity::client(QuotaName::Absent, QuotaName::Absent);
    for (kind, name) in names {
        let part = match *kind {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client_id,
            IP => &mut entity.ip,
            _ => {
                return Err(RequestError::invalid(format!(
                    "the entity types are {USER}, {CLIENT_ID} and {IP}"
                )));
            }
        };
        if *part != QuotaName::Absent {
            return Err(RequestError::invalid(format!(
                "the entity has the type {kind} twice"
            )));
        }
        *part = name.map_or(QuotaName::Default, |name| QuotaName::Named(name.into()));
    }

    entity.check()?;
    Ok(entity)
}

/// Parses the changes to one entity. `values` maps each key to its new value, or to `None` to remove the quota.
fn parse_changes(
    entity: &QuotaEntity,
    values: &[(&str, Option<f64>)],
) -> Result<Vec<SecurityChange>, RequestError> {
    let mut rates = BTreeMap::new();
    for (key, value) in values {
        let kind = match key.parse::<QuotaKind>() {
            Ok(kind) => kind,
            // Kafka ignores the removal of a key that is not set, even of an unknown one.
            Err(_) if value.is_none() => continue,
            Err(error) => return Err(error),
        };

        let is_integer = !matches!(
            kind,
            QuotaKind::RequestPercentage | QuotaKind::ControllerMutationRate
        );
        if is_integer && value.is_some_and(|value| value.fract() > 1e-6) {
            return Err(RequestError::invalid(format!(
                "{key} must be a whole number"
            )));
        }
        if rates
            .insert(kind, value.map(Rate::new).transpose()?)
            .is_some()
        {
            return Err(RequestError::invalid(format!(
                "the request changes {key} twice"
            )));
        }
    }

    let changes = rates
        .into_iter()
        .map(|(kind, rate)| SecurityChange::SetQuota(entity.clone(), kind, rate));
    Ok(changes.collect())
}

pub(crate) async fn alter(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let entries = request.structs(|entry| {
        let names = entry.structs(|part| Ok((part.string()?, part.nullable_string()?)))?;
        let values = entry.structs(|change| {
            let key = change.string()?;
            let value = f64::from_bits(change.i64()?.cast_unsigned());
            let is_removal = change.bool()?;
            Ok((key, (!is_removal).then_some(value)))
        })?;
        Ok((names, values))
    })?;
    let mode = ChangeMode::from_dry_run(request.bool()?);
    request.tags()?;

    let authorization = session
        .caller
        .authorize(Operation::AlterConfigs, Resource::CLUSTER)
        .await;
    let groups = entries.iter().map(|(names, values)| {
        authorization.clone()?;
        parse_changes(&parse_entity(names)?, values)
    });
    let outcomes = session
        .alter_security(MessageBudget::collect(groups), mode)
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
