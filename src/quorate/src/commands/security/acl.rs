//! `quorate acl` and `quorate quota`: manage the permissions and the throughput limits of clients.

use quorate_auth::{
    Acl, AclSet, Operation, Pattern, Permission, QuotaKind, Resource, ResourceType,
};
use quorate_client::LockoutCheck;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::RequestError;
use quorate_wire::{acl_to_proto, quota_entity_from_proto};
use serde_json::json;

use crate::client::client;
use crate::commands::security::args::{AclArgs, AclCommand, QuotaCommand, QuotaEntityArgs};
use crate::commands::security::{alter, describe};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

/// Expands the flags into ACLs: one for each pair of a resource and an operation that applies to it.
fn acls(args: &AclArgs, permission: Permission) -> Result<Vec<Acl>, RequestError> {
    let flags = [
        (args.all, Operation::All),
        (args.read, Operation::Read),
        (args.write, Operation::Write),
        (args.create, Operation::Create),
        (args.delete, Operation::Delete),
        (args.alter, Operation::Alter),
        (args.describe, Operation::Describe),
        (args.describe_configs, Operation::DescribeConfigs),
        (args.alter_configs, Operation::AlterConfigs),
        (args.idempotent_write, Operation::IdempotentWrite),
    ];
    let operations: Vec<Operation> = flags
        .into_iter()
        .filter_map(|(is_set, operation)| is_set.then_some(operation))
        .collect();

    let lists = [
        (ResourceType::Topic, &args.topic),
        (ResourceType::Group, &args.group),
        (ResourceType::TransactionalId, &args.transactional_id),
    ];
    let resources = lists
        .into_iter()
        .flat_map(|(kind, names)| names.iter().map(move |name| Resource { kind, name }));
    // `--cluster` without a value means the cluster resource. With a value, it selects the cluster to connect to.
    let cluster = (args.cluster.as_deref() == Some("")).then_some(Resource::CLUSTER);

    let set = AclSet {
        principal: &args.user,
        permission,
        operations,
        resources: resources.chain(cluster).collect(),
        pattern: if args.prefix {
            Pattern::Prefixed
        } else {
            Pattern::Literal
        },
        host: &args.host,
    };
    set.expand()
}

async fn existing_acls(global: &Global) -> Result<Vec<Acl>, Failure> {
    let security = describe(&client(global)?).await?;
    Ok(security
        .acls
        .iter()
        .filter_map(|acl| quorate_wire::acl_from_proto(acl).ok())
        .collect())
}

pub(crate) async fn run(global: &Global, command: AclCommand) -> Outcome {
    let parse = |args, permission| {
        acls(args, permission).map_err(|error| Failure::usage("nothing was changed", error.message))
    };
    let (rules, change, verb): (_, fn(v1::Acl) -> Change, _) = match &command {
        AclCommand::Allow(args) => (parse(args, Permission::Allow)?, Change::AddAcl, "added"),
        AclCommand::Deny(args) => (parse(args, Permission::Deny)?, Change::AddAcl, "added"),
        AclCommand::Remove(args) => {
            let candidates = [
                parse(args, Permission::Allow)?,
                parse(args, Permission::Deny)?,
            ]
            .concat();
            let mut matching_acls = existing_acls(global).await?;
            matching_acls.retain(|acl| candidates.contains(acl));
            if matching_acls.is_empty() {
                let hint = "list the ACLs with `quorate acl list`; --prefix and --host must match the \
                     ACL exactly";
                return Err(
                    Failure::new("nothing was removed", "no ACL matches these flags").hint(hint),
                );
            }
            (matching_acls, Change::RemoveAcl, "removed")
        }
        AclCommand::List { user } => return list(global, user.as_deref()).await,
    };

    let lines: Vec<String> = rules.iter().map(|acl| format!("{verb}: {acl}")).collect();
    alter(
        global,
        rules.iter().map(acl_to_proto).map(change),
        LockoutCheck::Enforce,
        &lines.join("\n"),
    )
    .await
}

async fn list(global: &Global, user: Option<&str>) -> Outcome {
    let mut rules = existing_acls(global).await?;
    rules.retain(|acl| user.is_none_or(|name| [name, "*"].contains(&acl.principal.as_str())));

    if global.output == OutputFormat::Json {
        let row = |acl: &Acl| {
            json!({
                "principal": acl.shown_principal(), "permission": acl.permission, "operation": acl.operation,
                "resource_type": acl.resource_type, "pattern": acl.pattern, "name": acl.name, "host": acl.hosts.to_string(),
            })
        };
        return output::json(&rules.iter().map(row).collect::<Vec<_>>());
    }

    let columns: [Column<Acl>; 7] = [
        Column::name("PRINCIPAL", Acl::shown_principal),
        Column::words("PERMISSION", |acl| acl.permission.to_string()),
        Column::words("OPERATION", |acl| acl.operation.to_string()),
        Column::words("RESOURCE", |acl| acl.resource_type.to_string()),
        Column::words("PATTERN", |acl| acl.pattern.to_string()),
        Column::name("NAME", |acl| acl.name.clone()),
        Column::words("HOST", |acl| acl.hosts.to_string()),
    ];
    output::line(output::table(&columns, &rules))
}

pub(crate) async fn run_quota(global: &Global, command: QuotaCommand) -> Outcome {
    let quota = |entity: &QuotaEntityArgs, kind: QuotaKind, value| v1::Quota {
        user: entity.user.clone(),
        client_id: entity.client_id.clone(),
        ip: None,
        name: kind.name().to_owned(),
        value,
    };

    let (quotas, verb): (Vec<_>, _) = match command {
        QuotaCommand::Set {
            entity,
            producer_byte_rate,
            consumer_byte_rate,
            request_percentage,
        } => {
            let [producer_rate, consumer_rate] =
                [producer_byte_rate, consumer_byte_rate].map(|rate| rate.map(|bytes| bytes as f64));
            let values =
                QuotaKind::ALL
                    .into_iter()
                    .zip([producer_rate, consumer_rate, request_percentage]);
            (
                values
                    .filter(|(_, value)| value.is_some())
                    .map(|(kind, value)| quota(&entity, kind, value))
                    .collect(),
                "set",
            )
        }
        QuotaCommand::Remove(entity) => (
            QuotaKind::ALL.map(|kind| quota(&entity, kind, None)).into(),
            "removed",
        ),
        QuotaCommand::List => return list_quotas(global).await,
    };

    let message = format!(
        "the quotas of {} are {verb}",
        quota_entity_from_proto(&quotas[0])
    );
    alter(
        global,
        quotas.into_iter().map(Change::SetQuota),
        LockoutCheck::Enforce,
        &message,
    )
    .await
}

async fn list_quotas(global: &Global) -> Outcome {
    let security = describe(&client(global)?).await?;
    if security.quotas_hidden {
        let why = format!(
            "{} lacks the DescribeConfigs permission on the cluster",
            security.caller
        );
        let hint =
            "ask an administrator to run `quorate acl allow` with `--describe-configs --cluster`";
        return Err(Failure::new("cannot list the quotas", why).hint(hint));
    }

    let quotas = security.quotas;
    if global.output == OutputFormat::Json {
        let row = |quota: &v1::Quota| json!({ "user": quota.user, "client_id": quota.client_id, "ip": quota.ip, "name": quota.name, "value": quota.value });
        return output::json(&quotas.iter().map(row).collect::<Vec<_>>());
    }

    let columns: [Column<v1::Quota>; 3] = [
        Column::name("APPLIES TO", |quota| {
            quota_entity_from_proto(quota).to_string()
        }),
        Column::words("QUOTA", |quota| quota.name.clone()),
        Column::number("PER NODE", |quota| quota.value().to_string()),
    ];
    output::line(output::table(&columns, &quotas))
}
