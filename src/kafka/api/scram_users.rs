//! DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554).

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_protocol::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use kafka_protocol::messages::{
    AlterUserScramCredentialsResponse, DescribeUserScramCredentialsResponse,
};
use quorate_auth::{
    Operation, Principal, Resource, ScramKeys, ScramMechanism, Secret, SecurityChange, UserChange,
};
use quorate_types::{ErrorCode, RequestError};

use crate::api::{outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let named = request.nullable_structs(Reader::string)?;
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::Describe, Resource::CLUSTER)
        .await;
    let image = session.caller.newest_metadata().await;
    let users = &image.security().users;
    let all = || users.keys().map(Principal::as_str).collect();
    let names = named.filter(|some| !some.is_empty()).unwrap_or_else(all);
    let results = names.into_iter().filter(|_| allowed.is_ok()).map(|name| {
        let user = Principal::new(name).ok().and_then(|it| users.get(&it));
        let missing = || RequestError::new(ErrorCode::ResourceNotFound, "there is no such user");
        let (code, message) = outcome(user.map(drop).ok_or_else(missing));
        let credentials = user.into_iter().flat_map(|known| &known.keys).map(|keys| {
            let info = CredentialInfo::default().with_mechanism(keys.mechanism as i8);
            info.with_iterations(keys.iterations.cast_signed())
        });
        DescribeUserScramCredentialsResult::default()
            .with_user(text(name))
            .with_error_code(code)
            .with_error_message(message)
            .with_credential_infos(credentials.collect())
    });
    let response = DescribeUserScramCredentialsResponse::default().with_results(results.collect());
    let (code, message) = outcome(allowed);
    Ok(Body::of(
        &response.with_error_code(code).with_error_message(message),
        version,
    ))
}

pub(crate) async fn alter(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let deletions = request.structs(|deletion| {
        let (user, mechanism) = (
            deletion.string()?,
            ScramMechanism::from_code(deletion.i8()?),
        );
        Ok((user, mechanism.map(UserChange::DeleteKeys)))
    })?;
    let upsertions = request.structs(|upsertion| {
        let (user, mechanism) = (
            upsertion.string()?,
            ScramMechanism::from_code(upsertion.i8()?),
        );
        let iterations = upsertion.i32()?.cast_unsigned();
        let (salt, salted) = (
            Secret::new(upsertion.bytes()?),
            Secret::new(upsertion.bytes()?),
        );
        let keys = mechanism.map(|known| ScramKeys::from_salted(known, &salted, salt, iterations));
        Ok((user, keys.map(UserChange::SetKeys)))
    })?;
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::Alter, Resource::CLUSTER)
        .await;
    let mut by_user = BTreeMap::<&str, Vec<_>>::new();
    for (user, change) in deletions.into_iter().chain(upsertions) {
        by_user.entry(user).or_default().push(change);
    }
    let groups = by_user.iter().map(|(name, changes)| {
        allowed.clone()?;
        let parsed = changes.iter().cloned().collect::<Result<Vec<_>, _>>()?;
        let user = Principal::new(name)
            .map_err(|error| RequestError::new(ErrorCode::UnacceptableCredential, error.message))?;
        Ok(parsed
            .into_iter()
            .map(|change| SecurityChange::User(user.clone(), change))
            .collect())
    });
    let outcomes = session.alter_security(groups.collect(), false).await;
    let results =
        by_user
            .keys()
            .zip(outcomes.into_iter().map(outcome))
            .map(|(name, (code, message))| {
                let result = AlterUserScramCredentialsResult::default().with_user(text(name));
                result.with_error_code(code).with_error_message(message)
            });
    Ok(Body::of(
        &AlterUserScramCredentialsResponse::default().with_results(results.collect()),
        version,
    ))
}
