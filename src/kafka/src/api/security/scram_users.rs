//! DescribeUserScramCredentials and AlterUserScramCredentials: manage the SCRAM credentials of users (KIP-554).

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
use quorate_gateway::ChangeMode;
use quorate_types::{ErrorCode, RequestError};

use crate::api::{MessageBudget, outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let names = request.nullable_structs(Reader::string)?;
    request.tags()?;

    let authorization = session
        .caller
        .authorize(Operation::Describe, Resource::CLUSTER)
        .await;
    let image = session.caller.newest_metadata().await;
    let users = &image.security().users;
    let all_names = || users.keys().map(Principal::as_str).collect();
    let names = names
        .filter(|names| !names.is_empty())
        .unwrap_or_else(all_names);

    let mut counts = BTreeMap::<&str, usize>::new();
    if authorization.is_ok() {
        for name in names {
            *counts.entry(name).or_default() += 1;
        }
    }

    let results = counts.into_iter().map(|(name, count)| {
        let user = match Principal::new(name)
            .ok()
            .and_then(|principal| users.get(&principal))
        {
            _ if count > 1 => Err(RequestError::new(
                ErrorCode::DuplicateResource,
                "the request lists this user twice",
            )),
            Some(user) => Ok(user),
            None => Err(RequestError::new(
                ErrorCode::ResourceNotFound,
                "there is no such user",
            )),
        };
        let (code, message) = outcome(user.clone().map(drop));
        let credentials = user.into_iter().flat_map(|user| &user.keys).map(|keys| {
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
    let (code, message) = outcome(authorization);
    Ok(Body::of(
        &response.with_error_code(code).with_error_message(message),
        version,
    ))
}

/// Checks the changes to one user. A request may set or delete the keys of both mechanisms, but it may not mix setting
/// and deleting, or list a mechanism twice (KIP-554).
fn check_distinct(changes: &[UserChange]) -> Result<(), RequestError> {
    match changes {
        [_] => Ok(()),
        [UserChange::SetKeys(first), UserChange::SetKeys(second)]
            if first.mechanism != second.mechanism =>
        {
            Ok(())
        }
        [
            UserChange::DeleteKeys(first),
            UserChange::DeleteKeys(second),
        ] if first != second => Ok(()),
        _ => Err(RequestError::new(
            ErrorCode::DuplicateResource,
            "a request cannot change a credential twice, or both set and delete credentials of one user",
        )),
    }
}

pub(crate) async fn alter(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let deletions = request.structs(|deletion| {
        let user = deletion.string()?;
        let mechanism = ScramMechanism::from_code(deletion.i8()?);
        Ok((user, mechanism.map(UserChange::DeleteKeys)))
    })?;
    let upsertions = request.structs(|upsertion| {
        let user = upsertion.string()?;
        let mechanism = ScramMechanism::from_code(upsertion.i8()?);
        let iterations = upsertion.i32()?.cast_unsigned();
        let salt = Secret::new(upsertion.bytes()?);
        let salted_password = Secret::new(upsertion.bytes()?);
        let keys = mechanism
            .map(|mechanism| ScramKeys::from_salted(mechanism, &salted_password, salt, iterations));
        Ok((user, keys.map(UserChange::SetKeys)))
    })?;
    request.tags()?;

    let authorization = session
        .caller
        .authorize(Operation::Alter, Resource::CLUSTER)
        .await;
    let mut by_user = BTreeMap::<&str, Vec<_>>::new();
    for (user, change) in deletions.into_iter().chain(upsertions) {
        by_user.entry(user).or_default().push(change);
    }

    let groups = by_user.iter().map(|(name, changes)| {
        authorization.clone()?;
        let user = Principal::new(name)
            .map_err(|error| RequestError::new(ErrorCode::UnacceptableCredential, error.message))?;
        let changes = changes.iter().cloned().collect::<Result<Vec<_>, _>>()?;
        check_distinct(&changes)?;
        Ok(changes
            .into_iter()
            .map(|change| SecurityChange::User(user.clone(), change))
            .collect())
    });
    let outcomes = session
        .alter_security(MessageBudget::collect(groups), ChangeMode::Apply)
        .await;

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
