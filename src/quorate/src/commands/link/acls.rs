//! `quorate link acls`: applies the differences between the source's ACLs and this cluster's.

use quorate_client::{Client, LockoutCheck};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_wire::acl_from_proto;
use serde_json::{Value, json};

use crate::client::client_failure;
use crate::commands::link::args::AclsArgs;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm_change;
use crate::output::{self, counted};

/// The most changes that a node accepts in one request.
const CHANGES_PER_REQUEST: usize = 1_000;

/// The requests to send, in order. A node applies the valid changes of a request even if others are refused, so denials never
/// share one with the grants that they restrict.
fn requests(plan: &v1::ListSourceAclsResponse, prune: bool) -> Vec<Vec<Change>> {
    let is_denial = |acl: &v1::Acl| {
        acl_from_proto(acl).is_ok_and(|acl| acl.permission == quorate_auth::Permission::Deny)
    };
    let split = |acls: &[v1::Acl], change: fn(v1::Acl) -> Change| -> Vec<Vec<Change>> {
        let runs = acls.chunk_by(|a, b| is_denial(a) == is_denial(b));
        let chunks = runs.flat_map(|run| run.chunks(CHANGES_PER_REQUEST));
        chunks
            .map(|chunk| chunk.iter().cloned().map(change).collect())
            .collect()
    };

    let mut requests = split(&plan.missing, Change::AddAcl);
    if prune {
        requests.extend(split(&plan.extra, Change::RemoveAcl));
    }
    requests
}

pub(super) async fn run(global: &Global, client: &Client, args: AclsArgs) -> Outcome {
    let name = args.link.name.as_str();
    let result = client.list_source_acls(name).await;
    let plan = result.map_err(|error| {
        client_failure(
            format!("cannot read the ACLs of the source of link {name}"),
            &error,
        )
    })?;

    let is_text = global.output == OutputFormat::Text;
    if is_text {
        print_plan(&plan, args.prune)?;
    }

    let is_blocked = plan.rejected.iter().any(|acl| acl.is_denial);
    let is_applied = !is_blocked && !args.dry_run;
    if is_applied {
        apply(client, requests(&plan, args.prune), args.yes).await?;
    }

    if !is_text {
        output::json(&as_json(&plan, is_applied, args.prune))?;
    } else if !is_blocked {
        output::line(outcome(&plan, &args))?;
    }
    if is_blocked {
        let why = "this cluster would reject one of the source's denials, and the other ACLs could grant too much without it";
        return Err(Failure::new("no ACL was changed", why)
            .hint("rewrite or remove the rejected denials at the source"));
    }
    Ok(())
}

async fn apply(client: &Client, requests: Vec<Vec<Change>>, yes: bool) -> Outcome {
    if !requests.is_empty() {
        confirm_change("Apply these changes?", yes)?;
    }
    for changes in requests {
        let result = client.alter_security(changes, LockoutCheck::Enforce).await;
        result.map_err(|error| client_failure("not all ACLs were copied", &error))?;
    }
    Ok(())
}

fn texts(acls: &[v1::Acl]) -> Vec<String> {
    acls.iter()
        .filter_map(|acl| Some(acl_from_proto(acl).ok()?.to_string()))
        .collect()
}

/// Prints every difference, because the operator is asked to approve them.
fn print_plan(plan: &v1::ListSourceAclsResponse, prune: bool) -> Outcome {
    let extra_heading = if prune {
        "ACLs to remove"
    } else {
        "ACLs that only this cluster has, which --prune would remove"
    };
    let rejected = plan
        .rejected
        .iter()
        .map(|acl| format!("{}: {}", acl.acl, acl.reason));
    let sections = [
        ("ACLs to add", texts(&plan.missing)),
        (extra_heading, texts(&plan.extra)),
        ("ACLs that this cluster would reject", rejected.collect()),
        (
            "Users to create with `quorate user create`, unless they log in with a certificate or a token",
            plan.missing_users.clone(),
        ),
    ];

    for (heading, items) in sections {
        if !items.is_empty() {
            output::line(format!("{heading}:\n  {}\n", items.join("\n  ")))?;
        }
    }
    Ok(())
}

fn outcome(plan: &v1::ListSourceAclsResponse, args: &AclsArgs) -> String {
    let added = counted(plan.missing.len() as u64, "ACL", "ACLs");
    let removed = if args.prune { plan.extra.len() } else { 0 };
    let unchanged = plan.unchanged;
    if args.dry_run {
        format!("would add {added} and remove {removed}; both clusters already have {unchanged}")
    } else {
        format!("added {added} and removed {removed}; both clusters already had {unchanged}")
    }
}

fn as_json(plan: &v1::ListSourceAclsResponse, is_applied: bool, prune: bool) -> Value {
    let rejected = plan
        .rejected
        .iter()
        .map(|acl| json!({ "acl": acl.acl, "reason": acl.reason, "is_denial": acl.is_denial }));
    json!({
        "missing": texts(&plan.missing),
        "extra": texts(&plan.extra),
        "unchanged": plan.unchanged,
        "rejected": Value::from_iter(rejected),
        "missing_users": plan.missing_users,
        "applied": is_applied,
        "pruned": is_applied && prune,
    })
}

#[cfg(test)]
mod tests {
    use quorate_auth::{Acl, Operation, Permission, Principal, Resource};

    use super::*;

    #[test]
    fn denials_are_applied_in_requests_of_their_own() {
        let acl = |permission| {
            let allow = Acl::allow(
                Principal::new("alice").unwrap(),
                Operation::Describe,
                Resource::CLUSTER,
            );
            quorate_wire::acl_to_proto(&Acl {
                permission,
                ..allow
            })
        };
        let plan = v1::ListSourceAclsResponse {
            missing: [
                vec![acl(Permission::Deny); 2],
                vec![acl(Permission::Allow); 1_001],
            ]
            .concat(),
            extra: vec![acl(Permission::Allow), acl(Permission::Deny)],
            ..Default::default()
        };

        let sizes = |prune| {
            requests(&plan, prune)
                .iter()
                .map(Vec::len)
                .collect::<Vec<_>>()
        };
        assert_eq!(sizes(false), [2, 1_000, 1]);
        assert_eq!(sizes(true), [2, 1_000, 1, 1, 1]);
    }
}
