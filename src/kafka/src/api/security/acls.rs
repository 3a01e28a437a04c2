//! DescribeAcls, CreateAcls and DeleteAcls. While security is off, unauthenticated callers get `SECURITY_DISABLED`,
//! which tools understand to mean that there is no authorizer (SEC-27).

use std::collections::BTreeMap;

use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{CreateAclsResponse, DeleteAclsResponse, DescribeAclsResponse};
use quorate_auth::{
    Acl, Acls, LoginMethod, Mode, Operation, Pattern, Permission, Resource, ResourceType,
    SecurityChange,
};
use quorate_gateway::ChangeMode;
use quorate_types::{ErrorCode, RequestError};

use crate::api::{MessageBudget, outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The filter value that matches anything.
const ANY: i8 = 1;
/// The filter pattern type that matches every ACL that applies to the name.
const MATCH: i8 = 2;
/// Maximum number of filters per request. Each filter is compared with every ACL.
const MAX_FILTERS: usize = 1_000;
/// Maximum number of ACLs that one request deletes, counting an ACL once for each filter that matches it. A cluster has
/// at most half this many ACLs.
const MAX_MATCHES: usize = 40_000;

/// An ACL or an ACL filter in its wire format.
struct AclFields<'a> {
    resource_type: i8,
    name: Option<&'a str>,
    pattern: i8,
    principal: Option<&'a str>,
    host: Option<&'a str>,
    operation: i8,
    permission: i8,
}

impl<'a> AclFields<'a> {
    fn read(request: &mut Reader<'a>) -> Decoded<Self> {
        Ok(Self {
            resource_type: request.i8()?,
            name: request.nullable_string()?,
            pattern: request.i8()?,
            principal: request.nullable_string()?,
            host: request.nullable_string()?,
            operation: request.i8()?,
            permission: request.i8()?,
        })
    }

    fn to_acl(&self) -> Result<Acl, RequestError> {
        let (principal_type, principal) = Acl::parse_principal(self.principal.unwrap_or_default())?;
        Ok(Acl {
            principal,
            principal_type,
            resource_type: ResourceType::from_code(self.resource_type)
                .ok_or_else(|| unknown("resource type"))?,
            pattern: Pattern::from_code(self.pattern).ok_or_else(|| unknown("pattern type"))?,
            name: self.name.unwrap_or_default().to_owned(),
            hosts: self.host.unwrap_or_default().parse()?,
            operation: Operation::from_code(self.operation).ok_or_else(|| unknown("operation"))?,
            permission: Permission::from_code(self.permission)
                .ok_or_else(|| unknown("permission"))?,
        })
    }

    fn check_filter(&self) -> Result<(), RequestError> {
        let is_valid = (self.resource_type == ANY
            || ResourceType::from_code(self.resource_type).is_some())
            && ([ANY, MATCH].contains(&self.pattern) || Pattern::from_code(self.pattern).is_some())
            && (self.operation == ANY || Operation::from_code(self.operation).is_some())
            && (self.permission == ANY || Permission::from_code(self.permission).is_some());

        if is_valid {
            Ok(())
        } else {
            Err(unknown(
                "resource type, pattern type, operation or permission",
            ))
        }
    }

    fn matches(&self, acl: &Acl) -> bool {
        let matches_code = |filter: i8, code: i8| filter == ANY || filter == code;
        let matches_name = match self.pattern {
            MATCH => self.name.is_none_or(|name| acl.matches_name(name)),
            pattern => {
                matches_code(pattern, acl.pattern as i8)
                    && self.name.is_none_or(|name| name == acl.name)
            }
        };

        matches_name
            && matches_code(self.resource_type, acl.resource_type as i8)
            && matches_code(self.operation, acl.operation as i8)
            && matches_code(self.permission, acl.permission as i8)
            && self.principal.is_none_or(|name| {
                name.split_once(':') == Some((acl.kafka_principal_type(), acl.principal.as_str()))
            })
            && self.host.is_none_or(|host| host == acl.hosts.as_str())
    }
}

fn unknown(what: &str) -> RequestError {
    RequestError::invalid(format!("ACLs have no such {what}"))
}

/// Returns the ACLs that each filter matches. An ACL is reported once for every filter that matches it.
fn find_matches(acls: &Acls, filters: &[AclFields<'_>]) -> Result<Vec<Vec<Acl>>, RequestError> {
    let too_large = |why| Err(RequestError::invalid(why));
    if filters.len() > MAX_FILTERS {
        return too_large(format!("a request can have at most {MAX_FILTERS} filters"));
    }

    let mut matches = vec![Vec::new(); filters.len()];
    let mut count = 0;
    for acl in acls.iter() {
        for (filter, list) in filters.iter().zip(&mut matches) {
            if filter.matches(acl) {
                list.push(acl.clone());
                count += 1;
            }
        }
        if count > MAX_MATCHES {
            return too_large(format!(
                "the filters have more than {MAX_MATCHES} matches; send fewer filters per request"
            ));
        }
    }
    Ok(matches)
}

async fn authorize(session: &Session, operation: Operation) -> Result<(), RequestError> {
    if session.gateway().security_mode() == Mode::Off
        && session.caller.login().method == LoginMethod::None
    {
        let why = "while security is off, only an authenticated super user can manage ACLs";
        return Err(RequestError::new(ErrorCode::SecurityDisabled, why));
    }
    session.caller.authorize(operation, Resource::CLUSTER).await
}

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let filter = AclFields::read(&mut request)?;
    request.tags()?;

    let precheck = authorize(session, Operation::Describe)
        .await
        .and_then(|()| filter.check_filter());

    let mut by_resource = BTreeMap::<_, Vec<_>>::new();
    if precheck.is_ok() {
        let image = session.caller.newest_metadata().await;
        for acl in image
            .security()
            .acls
            .iter()
            .filter(|acl| filter.matches(acl))
        {
            let description = AclDescription::default()
                .with_principal(text(&acl.kafka_principal()))
                .with_host(text(acl.hosts.as_str()))
                .with_operation(acl.operation as i8)
                .with_permission_type(acl.permission as i8);
            by_resource
                .entry((acl.resource_type, acl.name.clone(), acl.pattern))
                .or_default()
                .push(description);
        }
    }

    let resources = by_resource
        .into_iter()
        .map(|((kind, name, pattern), acls)| {
            DescribeAclsResource::default()
                .with_resource_type(kind as i8)
                .with_resource_name(text(&name))
                .with_pattern_type(pattern as i8)
                .with_acls(acls)
        });

    let (code, message) = outcome(precheck);
    let response = DescribeAclsResponse::default()
        .with_error_code(code)
        .with_error_message(message);
    Ok(Body::of(
        &response.with_resources(resources.collect()),
        version,
    ))
}

pub(crate) async fn create(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let creations = request.structs(AclFields::read)?;
    request.tags()?;

    let authorization = authorize(session, Operation::Alter).await;
    let change = |fields: &AclFields<'_>| {
        Ok(vec![SecurityChange::AddAcl(
            authorization.clone().and(fields.to_acl())?,
        )])
    };
    let outcomes = session
        .alter_security(
            MessageBudget::collect(creations.iter().map(change)),
            ChangeMode::Apply,
        )
        .await;

    let results = outcomes.into_iter().map(outcome);
    let results = results.map(|(code, message)| {
        AclCreationResult::default()
            .with_error_code(code)
            .with_error_message(message)
    });
    Ok(Body::of(
        &CreateAclsResponse::default().with_results(results.collect()),
        version,
    ))
}

pub(crate) async fn delete(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let filters = request.structs(AclFields::read)?;
    request.tags()?;

    let mut precheck = authorize(session, Operation::Alter).await;
    let mut acls_by_filter = vec![Vec::new(); filters.len()];
    if precheck.is_ok() {
        let image = session.caller.newest_metadata().await;
        precheck =
            find_matches(&image.security().acls, &filters).map(|matches| acls_by_filter = matches);
    }

    let removals = filters.iter().zip(&acls_by_filter).map(|(filter, acls)| {
        precheck
            .clone()
            .and_then(|()| filter.check_filter())
            .map(|()| {
                acls.iter()
                    .cloned()
                    .map(SecurityChange::RemoveAcl)
                    .collect()
            })
    });
    let outcomes = session
        .alter_security(MessageBudget::collect(removals), ChangeMode::Apply)
        .await;

    let results = acls_by_filter.iter().zip(outcomes).map(|(acls, removal)| {
        let deleted_acls = if removal.is_ok() {
            acls.as_slice()
        } else {
            &[]
        };
        let matching_acls = deleted_acls.iter().map(|acl| {
            DeleteAclsMatchingAcl::default()
                .with_error_message(None)
                .with_resource_type(acl.resource_type as i8)
                .with_resource_name(text(&acl.name))
                .with_pattern_type(acl.pattern as i8)
                .with_principal(text(&acl.kafka_principal()))
                .with_host(text(acl.hosts.as_str()))
                .with_operation(acl.operation as i8)
                .with_permission_type(acl.permission as i8)
        });
        let result = DeleteAclsFilterResult::default().with_matching_acls(matching_acls.collect());
        let (code, message) = outcome(removal);
        result.with_error_code(code).with_error_message(message)
    });
    Ok(Body::of(
        &DeleteAclsResponse::default().with_filter_results(results.collect()),
        version,
    ))
}
