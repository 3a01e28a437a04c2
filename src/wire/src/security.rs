//! Converts users, ACLs, quotas and security reports to and from their protobuf messages.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quorate_auth::{
    Acl, CertificateReport, Fingerprint, Login, Mode, Operation, Pattern, Permission, Policy,
    Principal, QuotaEntity, QuotaKind, QuotaName, Rate, ResourceType, ScramKeys, ScramMechanism,
    Secret, Security, SecurityChange, SecurityReport, SeenClient, SeenRefusal, Tenant, TokenIssuer,
    UserChange,
};
use quorate_proto::v1;
use quorate_types::{NodeId, RequestError, Timestamp};
use tonic::metadata::BinaryMetadataValue;

fn required<T>(value: Option<T>, field: &str) -> Result<T, RequestError> {
    value.ok_or_else(|| RequestError::invalid(format!("`{field}` is missing or not valid")))
}

/// Reads a security policy.
///
/// # Errors
/// `INVALID_REQUEST` if the mode is missing.
pub fn policy_from_proto(policy: &v1::SecurityPolicy) -> Result<Policy, RequestError> {
    let mode = match policy.mode() {
        v1::SecurityMode::Unspecified => None,
        v1::SecurityMode::Off => Some(Mode::Off),
        v1::SecurityMode::Trial => Some(Mode::Trial),
        v1::SecurityMode::On => Some(Mode::On),
    };
    Ok(Policy {
        mode: required(mode, "mode")?,
        is_tls_optional: policy.tls_optional,
        is_public: policy.public,
    })
}

/// Converts a security policy to its protobuf message.
pub fn policy_to_proto(policy: Policy) -> v1::SecurityPolicy {
    let mode = match policy.mode {
        Mode::Off => v1::SecurityMode::Off,
        Mode::Trial => v1::SecurityMode::Trial,
        Mode::On => v1::SecurityMode::On,
    };
    v1::SecurityPolicy {
        mode: mode.into(),
        tls_optional: policy.is_tls_optional,
        public: policy.is_public,
    }
}

/// Reads an ACL.
///
/// # Errors
/// `INVALID_REQUEST` for a field that is missing or not valid.
pub fn acl_from_proto(acl: &v1::Acl) -> Result<Acl, RequestError> {
    Ok(Acl {
        principal: Principal::in_acl(&acl.principal)?,
        principal_type: acl.principal_type.clone(),
        resource_type: required(ResourceType::from_code(acl.resource_type), "resource_type")?,
        pattern: required(Pattern::from_code(acl.pattern), "pattern")?,
        name: acl.name.clone(),
        hosts: acl.host.parse()?,
        operation: required(Operation::from_code(acl.operation), "operation")?,
        permission: required(Permission::from_code(acl.permission), "permission")?,
    })
}

/// Converts an ACL to its protobuf message.
pub fn acl_to_proto(acl: &Acl) -> v1::Acl {
    v1::Acl {
        principal: acl.principal.to_string(),
        principal_type: acl.principal_type.clone(),
        resource_type: acl.resource_type as i32,
        pattern: acl.pattern as i32,
        name: acl.name.clone(),
        host: acl.hosts.to_string(),
        operation: acl.operation as i32,
        permission: acl.permission as i32,
    }
}

fn keys_from_proto(user: &v1::UserPassword) -> Result<Vec<ScramKeys>, RequestError> {
    let parse = |keys: &v1::ScramKeys| {
        Ok(ScramKeys {
            mechanism: ScramMechanism::from_code(keys.mechanism)?,
            iterations: keys.iterations,
            salt: Secret::new(&keys.salt),
            stored_key: Secret::new(&keys.stored_key),
            server_key: Secret::new(&keys.server_key),
        })
    };
    user.keys.iter().map(parse).collect()
}

/// Converts the SCRAM keys of a password to their protobuf message.
pub fn keys_to_proto(keys: &ScramKeys) -> v1::ScramKeys {
    v1::ScramKeys {
        mechanism: keys.mechanism as i32,
        iterations: keys.iterations,
        salt: keys.salt.expose().to_vec().into(),
        stored_key: keys.stored_key.expose().to_vec().into(),
        server_key: keys.server_key.expose().to_vec().into(),
    }
}

/// Reads the entity to which a quota applies.
pub fn quota_entity_from_proto(quota: &v1::Quota) -> QuotaEntity {
    let [user, client_id, ip] =
        [&quota.user, &quota.client_id, &quota.ip].map(|name| match name.as_deref() {
            None => QuotaName::Absent,
            Some("") => QuotaName::Default,
            Some(text) => QuotaName::Named(text.into()),
        });
    QuotaEntity {
        user,
        client_id,
        ip,
    }
}

fn quota_to_proto(entity: &QuotaEntity, kind: QuotaKind, rate: Rate) -> v1::Quota {
    let [user, client_id, ip] =
        [&entity.user, &entity.client_id, &entity.ip].map(|name| match name {
            QuotaName::Absent => None,
            QuotaName::Default => Some(String::new()),
            QuotaName::Named(text) => Some(text.to_string()),
        });
    v1::Quota {
        user,
        client_id,
        ip,
        name: kind.name().to_owned(),
        value: Some(rate.get()),
    }
}

/// Reads a change to the security settings.
///
/// # Errors
/// `INVALID_REQUEST` for a field that is missing or not valid; `UNSUPPORTED_SASL_MECHANISM`.
pub fn security_change_from_proto(
    change: v1::SecurityChange,
) -> Result<SecurityChange, RequestError> {
    use v1::security_change::Change;

    let user = |name: &str, change| {
        Principal::new(name).map(|principal| SecurityChange::User(principal, change))
    };

    Ok(match required(change.change, "change")? {
        Change::SetPolicy(new_policy) => SecurityChange::SetPolicy(policy_from_proto(&new_policy)?),
        Change::CreateUser(request) => {
            let change = UserChange::Create {
                keys: keys_from_proto(&request)?,
                is_super: request.is_super,
            };
            user(&request.name, change)?
        }
        Change::SetPassword(request) => user(
            &request.name,
            UserChange::SetPassword(keys_from_proto(&request)?),
        )?,
        Change::DeleteUser(name) => user(&name, UserChange::Delete)?,
        Change::AddAcl(rule) => {
            // Unlike the Kafka API, the gRPC API also rejects an ACL that can never match, which is a typo (SEC-21).
            let acl = acl_from_proto(&rule)?;
            acl.check_can_match()?;
            SecurityChange::AddAcl(acl)
        }
        Change::RemoveAcl(rule) => SecurityChange::RemoveAcl(acl_from_proto(&rule)?),
        Change::SetQuota(quota) => {
            let rate = quota.value.map(Rate::new).transpose()?;
            SecurityChange::SetQuota(quota_entity_from_proto(&quota), quota.name.parse()?, rate)
        }
        Change::SetIssuer(issuer) if issuer.url.is_empty() => SecurityChange::SetIssuer(None),
        Change::SetIssuer(issuer) => SecurityChange::SetIssuer(Some(TokenIssuer {
            url: issuer.url,
            audiences: issuer.audiences,
            claim: issuer.claim,
            keys_url: issuer.keys_url,
        })),
        Change::Revoke(certificate) => {
            let fingerprint =
                required(Fingerprint::parse(&certificate.fingerprint), "fingerprint")?;
            SecurityChange::Revoke(fingerprint, certificate.name)
        }
    })
}

/// Converts the cluster's security settings to a response. Secret keys are omitted.
pub fn security_to_proto(security: &Security) -> v1::DescribeSecurityResponse {
    let users = security.users.iter().map(|(name, user)| v1::User {
        name: name.to_string(),
        is_super: user.is_super,
        mechanisms: user.keys.iter().map(|keys| keys.mechanism as i32).collect(),
    });
    let entities = security.quotas.all().iter();
    let quotas = entities.flat_map(|(entity, rates)| {
        rates
            .iter()
            .map(|(kind, rate)| quota_to_proto(entity, *kind, *rate))
    });
    let revoked = security
        .revoked
        .iter()
        .map(|(fingerprint, name)| v1::RevokedCertificate {
            fingerprint: fingerprint.to_string(),
            name: name.clone(),
        });
    let issuer = security.issuer.clone();

    v1::DescribeSecurityResponse {
        policy: Some(policy_to_proto(security.policy)),
        users: users.collect(),
        acls: security.acls.iter().map(acl_to_proto).collect(),
        quotas: quotas.collect(),
        issuer: issuer.map(|(issuer, _)| v1::TokenIssuer {
            url: issuer.url,
            audiences: issuer.audiences,
            claim: issuer.claim,
            keys_url: issuer.keys_url,
        }),
        revoked: revoked.collect(),
        ..v1::DescribeSecurityResponse::default()
    }
}

/// Converts a node's security report to its protobuf message.
pub fn security_report_to_proto(node: NodeId, report: SecurityReport) -> v1::NodeSecurity {
    let clients = report.clients.into_iter().map(|client| v1::SeenClient {
        principal: client.principal,
        host: client.host,
        method: client.method,
        tls: client.is_encrypted,
        last_ms: client.last_seen_at.millis(),
    });
    let refusals = report.refusals.into_iter().map(|refusal| v1::SeenRefusal {
        principal: refusal.principal,
        host: refusal.host,
        reason: refusal.reason,
        trial: refusal.is_trial,
        count: refusal.count,
        last_ms: refusal.last_seen_at.millis(),
    });

    v1::NodeSecurity {
        node_id: node.get(),
        certificate: report.certificate.map(|certificate| v1::NodeCertificate {
            name: certificate.name,
            expires_ms: certificate.expires_at.millis(),
            fingerprint: certificate.fingerprint,
        }),
        problems: report.problems,
        unreachable_nodes: report
            .unreached
            .into_iter()
            .map(|(other, why)| (other.get(), why))
            .collect(),
        clients: clients.collect(),
        refusals: refusals.collect(),
    }
}

/// Reads a node's security report.
pub fn security_report_from_proto(report: v1::NodeSecurity) -> SecurityReport {
    let clients = report.clients.into_iter().map(|client| SeenClient {
        principal: client.principal,
        host: client.host,
        method: client.method,
        is_encrypted: client.tls,
        last_seen_at: Timestamp::from_millis(client.last_ms),
    });
    let refusals = report.refusals.into_iter().map(|refusal| SeenRefusal {
        principal: refusal.principal,
        host: refusal.host,
        reason: refusal.reason,
        is_trial: refusal.trial,
        count: refusal.count,
        last_seen_at: Timestamp::from_millis(refusal.last_ms),
    });
    let mut unreached: Vec<_> = report
        .unreachable_nodes
        .into_iter()
        .map(|(other, why)| (NodeId::new(other), why))
        .collect();
    unreached.sort();

    SecurityReport {
        certificate: report.certificate.map(|certificate| CertificateReport {
            name: certificate.name,
            expires_at: Timestamp::from_millis(certificate.expires_ms),
            fingerprint: certificate.fingerprint,
        }),
        problems: report.problems,
        unreached,
        clients: clients.collect(),
        refusals: refusals.collect(),
    }
}

/// Encodes a login as the value of [`FORWARDED_LOGIN`](crate::FORWARDED_LOGIN).
pub fn encode_forwarded_login(login: &Login) -> BinaryMetadataValue {
    // If serialization failed, the value would be empty and the receiver would reject the call.
    BinaryMetadataValue::from_bytes(&serde_json::to_vec(login).unwrap_or_default())
}

/// Decodes the HTTP header that [`encode_forwarded_login`] produces.
///
/// # Errors
/// `INVALID_REQUEST`.
pub fn parse_forwarded_login(header: &[u8]) -> Result<Login, RequestError> {
    let json = STANDARD_NO_PAD.decode(header).unwrap_or_default();
    required(serde_json::from_slice(&json).ok(), crate::FORWARDED_LOGIN)
}

/// Encodes a tenant as the value of [`FORWARDED_TENANT`](crate::FORWARDED_TENANT).
pub fn encode_forwarded_tenant(tenant: &Tenant) -> BinaryMetadataValue {
    // If serialization failed, the value would be empty and the receiver would reject the call.
    BinaryMetadataValue::from_bytes(&serde_json::to_vec(tenant).unwrap_or_default())
}

/// Decodes the HTTP header that [`encode_forwarded_tenant`] produces.
///
/// # Errors
/// `INVALID_REQUEST`.
pub fn parse_forwarded_tenant(header: &[u8]) -> Result<Tenant, RequestError> {
    let json = STANDARD_NO_PAD.decode(header).unwrap_or_default();
    required(serde_json::from_slice(&json).ok(), crate::FORWARDED_TENANT)
}
