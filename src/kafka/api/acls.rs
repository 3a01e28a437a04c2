//! DescribeAcls, CreateAcls and DeleteAcls. While security is off, callers without a login hear that there is no
//! authorizer, which tools know (SEC-27).

use std::collections::BTreeMap;

use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{CreateAclsResponse, DeleteAclsResponse, DescribeAclsResponse};
use quorate_auth::{
    Acl, Hosts, LoginMethod, Mode, Operation, Pattern, Permission, Principal, Resource,
    ResourceType, SecurityChange,
};
use quorate_types::{ErrorCode, RequestError};

use crate::api::{outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// In a filter: every value.
const ANY: i8 = 1;
/// As the pattern of a filter: every ACL that applies to the name.
const MATCH: i8 = 2;
/// Filters of one request, each of which is compared with every ACL.
const MAX_FILTERS: usize = 1_000;

/// An ACL or a filter, as a request has it.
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
        let unknown = |what: &str| {
            RequestError::new(
                ErrorCode::InvalidRequest,
                format!("ACLs have no such {what} here"),
            )
        };
        Ok(Acl {
            principal: Principal::from_kafka(self.principal.unwrap_or_default())?,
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

    fn matches(&self, acl: &Acl) -> bool {
        let is = |wanted: i8, code: i8| wanted == ANY || wanted == code;
        let is_named = match self.pattern {
            MATCH => self.name.is_none_or(|name| acl.matches_name(name)),
            pattern => {
                is(pattern, acl.pattern as i8) && self.name.is_none_or(|name| name == acl.name)
            }
        };
        is_named
            && is(self.resource_type, acl.resource_type as i8)
            && is(self.operation, acl.operation as i8)
            && is(self.permission, acl.permission as i8)
            && self
                .principal
                .is_none_or(|name| name.strip_prefix("User:") == Some(acl.principal.as_str()))
            && self
                .host
                .is_none_or(|host| host.parse::<Hosts>().ok() == Some(acl.hosts))
    }
}

async fn authorize(session: &Session, operation: Operation) -> Result<(), RequestError> {
    if session.gateway().security().1 == Mode::Off
        && session.caller.login().method == LoginMethod::None
    {
        let why = "security is off: only a super user, with its login, can work with ACLs";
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
    let allowed = authorize(session, Operation::Describe).await;
    let mut by_resource = BTreeMap::<_, Vec<_>>::new();
    if allowed.is_ok() {
        let image = session.caller.newest_metadata().await;
        for acl in image
            .security()
            .acls
            .iter()
            .filter(|acl| filter.matches(acl))
        {
            let described = AclDescription::default()
                .with_principal(text(&acl.principal.to_kafka()))
                .with_host(text(&acl.hosts.to_string()))
                .with_operation(acl.operation as i8)
                .with_permission_type(acl.permission as i8);
            by_resource
                .entry((acl.resource_type, acl.name.clone(), acl.pattern))
                .or_default()
                .push(described);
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
    let (code, message) = outcome(allowed);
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
    let allowed = authorize(session, Operation::Alter).await;
    let change = |fields: &AclFields<'_>| {
        Ok(vec![SecurityChange::AddAcl(
            allowed.clone().and(fields.to_acl())?,
        )])
    };
    let outcomes = session
        .alter_security(creations.iter().map(change).collect(), false)
        .await;
    let results = outcomes.into_iter().map(outcome);
    let each = results.map(|(code, message)| {
        AclCreationResult::default()
            .with_error_code(code)
            .with_error_message(message)
    });
    Ok(Body::of(
        &CreateAclsResponse::default().with_results(each.collect()),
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
    let mut allowed = authorize(session, Operation::Alter).await;
    if filters.len() > MAX_FILTERS {
        allowed = Err(RequestError::new(
            ErrorCode::InvalidRequest,
            format!("a request has at most {MAX_FILTERS} filters"),
        ));
    }
    // An ACL is reported for the first filter that matches it.
    let mut matching = vec![Vec::new(); filters.len()];
    if allowed.is_ok() {
        for acl in session
            .caller
            .newest_metadata()
            .await
            .security()
            .acls
            .iter()
        {
            if let Some(first) = filters.iter().position(|filter| filter.matches(acl)) {
                matching[first].push(acl.clone());
            }
        }
    }
    let removals = matching.iter().map(|acls| {
        allowed.clone().map(|()| {
            acls.iter()
                .cloned()
                .map(SecurityChange::RemoveAcl)
                .collect()
        })
    });
    let outcomes = session.alter_security(removals.collect(), false).await;
    let results = matching.iter().zip(outcomes).map(|(acls, done)| {
        let deleted = acls.iter().filter(|_| done.is_ok()).map(|acl| {
            DeleteAclsMatchingAcl::default()
                .with_error_message(None)
                .with_resource_type(acl.resource_type as i8)
                .with_resource_name(text(&acl.name))
                .with_pattern_type(acl.pattern as i8)
                .with_principal(text(&acl.principal.to_kafka()))
                .with_host(text(&acl.hosts.to_string()))
                .with_operation(acl.operation as i8)
                .with_permission_type(acl.permission as i8)
        });
        let result = DeleteAclsFilterResult::default().with_matching_acls(deleted.collect());
        let (code, message) = outcome(done);
        result.with_error_code(code).with_error_message(message)
    });
    Ok(Body::of(
        &DeleteAclsResponse::default().with_filter_results(results.collect()),
        version,
    ))
}
