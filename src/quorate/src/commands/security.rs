//! `quorate security`: shows how clients authenticate and which requests are refused, and sets the security mode
//! (SEC-3, SEC-4).

pub(crate) mod acl;
pub(crate) mod args;
pub(crate) mod cert;
pub(crate) mod client_files;
pub(crate) mod user;

use std::collections::{BTreeMap, BTreeSet};

use quorate_auth::{Mode, Policy};
use quorate_client::{Client, ClientError, Detail, LockoutCheck};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::Timestamp;
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::commands::security::args::{PolicyArgs, SecurityAction, TlsArg};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm_change;
use crate::output::{self, Column, counted};

type SecurityDescription = v1::DescribeSecurityResponse;

/// Describes the cluster-wide security settings.
pub(crate) async fn describe(client: &Client) -> Result<SecurityDescription, Failure> {
    request_description(client, Detail::Summary).await
}

/// With [`Detail::Full`], the description also has each node's certificate, callers and refused requests.
async fn request_description(
    client: &Client,
    detail: Detail,
) -> Result<SecurityDescription, Failure> {
    let response = client.describe_security(detail).await;
    response
        .map_err(|error| client_failure("cannot describe the cluster's security settings", &error))
}

/// The check that the flag `--force` selects.
pub(crate) fn lockout_check(force: bool) -> LockoutCheck {
    if force {
        LockoutCheck::Skip
    } else {
        LockoutCheck::Enforce
    }
}

/// Submits security changes without printing a result.
pub(crate) async fn propose(
    client: &Client,
    changes: impl IntoIterator<Item = Change>,
    check: LockoutCheck,
) -> Outcome {
    client
        .alter_security(changes, check)
        .await
        .map_err(|error| {
            let what = match &error {
                ClientError::Refused(info) if !info.code.is_retriable() => "nothing was changed",
                ClientError::Unreachable(_) => "nothing was changed",
                _ => "the change may not have been applied",
            };
            client_failure(what, &error)
        })
}

/// Submits security changes, and prints `message` if they succeed.
pub(crate) async fn alter(
    global: &Global,
    changes: impl IntoIterator<Item = Change>,
    check: LockoutCheck,
    message: &str,
) -> Outcome {
    propose(&client(global)?, changes, check).await?;
    match global.output {
        OutputFormat::Json => output::json(&json!({ "done": message.lines().collect::<Vec<_>>() })),
        OutputFormat::Text => output::line(message),
    }
}

/// Formats the date of a timestamp, in UTC.
pub(crate) fn day(millis: i64) -> String {
    Timestamp::from_millis(millis)
        .to_rfc3339()
        .chars()
        .take_while(|letter| *letter != 'T')
        .collect()
}

fn policy_of(security: &SecurityDescription) -> Policy {
    let policy = security
        .policy
        .as_ref()
        .and_then(|policy| quorate_wire::policy_from_proto(policy).ok());
    policy.unwrap_or_default()
}

fn super_users(security: &SecurityDescription) -> Vec<&str> {
    let users = security.users.iter().filter(|user| user.is_super);
    users.map(|user| user.name.as_str()).collect()
}

pub(crate) async fn run(global: &Global, action: Option<SecurityAction>) -> Outcome {
    match action {
        None => show(
            global,
            &request_description(&client(global)?, Detail::Full).await?,
        ),
        Some(SecurityAction::On {
            options,
            force,
            yes,
        }) => {
            set_mode(global, Mode::On, &options, lockout_check(force), || {
                confirm_change("Turn security on?", yes)
            })
            .await
        }
        Some(SecurityAction::Trial(options)) => {
            set_mode(global, Mode::Trial, &options, LockoutCheck::Enforce, || {
                Ok(())
            })
            .await
        }
        Some(SecurityAction::Off(options)) => {
            set_mode(
                global,
                Mode::Off,
                &options,
                LockoutCheck::Enforce,
                || Ok(()),
            )
            .await
        }
        Some(SecurityAction::Tokens {
            issuer,
            mut audience,
            claim,
            keys_url,
            ..
        }) => {
            audience.retain(|name| !name.is_empty());
            let message = match &issuer {
                Some(url) if audience.is_empty() => {
                    format!("tokens of {url} are accepted if they have no audience")
                }
                Some(url) => format!("tokens of {url} are accepted"),
                None => "no tokens are accepted".to_owned(),
            };
            let token_issuer = v1::TokenIssuer {
                url: issuer.unwrap_or_default(),
                audiences: audience,
                claim,
                keys_url,
            };
            alter(
                global,
                [Change::SetIssuer(token_issuer)],
                LockoutCheck::Enforce,
                &message,
            )
            .await
        }
    }
}

async fn set_mode(
    global: &Global,
    mode: Mode,
    options: &PolicyArgs,
    check: LockoutCheck,
    confirm: impl FnOnce() -> Outcome,
) -> Outcome {
    let security = describe(&client(global)?).await?;
    let old_policy = policy_of(&security);
    let policy = Policy {
        mode,
        is_tls_optional: options
            .tls
            .map_or(old_policy.is_tls_optional, |tls| tls == TlsArg::Optional),
        // Trial mode only records what would be refused, so it must keep serving public addresses if they were served.
        is_public: options.public || (mode == Mode::Trial && old_policy.is_public),
    };

    if mode == Mode::On && old_policy.mode != Mode::On && security.caller_is_super {
        // Until now anyone could use the internal port, so an attacker may have created a super user. Show the list.
        let names = super_users(&security);
        output::notice(match names[..] {
            [] => "there are no super users with a password".to_owned(),
            _ => format!("super users with a password: {}", names.join(", ")),
        });
        confirm()?;
    }

    let change = Change::SetPolicy(quorate_wire::policy_to_proto(policy));
    alter(global, [change], check, &format!("security is {policy}")).await
}

/// Returns the distinct callers of all nodes, as rows of principal, host, authentication method and use of TLS.
fn callers(security: &SecurityDescription) -> Vec<[String; 4]> {
    let clients = security.nodes.iter().flat_map(|node| &node.clients);
    let rows = clients.map(|client| {
        [
            client.principal.as_str(),
            &client.host,
            &client.method,
            if client.tls { "yes" } else { "no" },
        ]
        .map(str::to_owned)
    });
    rows.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the requests that were refused.
fn actual_refusals(security: &SecurityDescription) -> Vec<[String; 4]> {
    refusals(security, |refusal| !refusal.trial)
}

/// Returns the requests that were served, but that would be refused if security were on.
fn trial_refusals(security: &SecurityDescription) -> Vec<[String; 4]> {
    refusals(security, |refusal| refusal.trial)
}

/// Returns the distinct refusals of all nodes, as rows of principal, host, time of the last occurrence and reason.
fn refusals(
    security: &SecurityDescription,
    is_included: fn(&v1::SeenRefusal) -> bool,
) -> Vec<[String; 4]> {
    let mut merged = BTreeMap::new();
    for refusal in security
        .nodes
        .iter()
        .flat_map(|node| &node.refusals)
        .filter(|refusal| is_included(refusal))
    {
        let last = merged
            .entry((&refusal.principal, &refusal.host, &refusal.reason))
            .or_insert(0);
        *last = refusal.last_ms.max(*last);
    }

    let rows = merged.into_iter();
    rows.map(|((principal, host, why), last)| {
        [
            principal.clone(),
            host.clone(),
            Timestamp::from_millis(last).to_rfc3339(),
            why.clone(),
        ]
    })
    .collect()
}

fn problems(security: &SecurityDescription, node: &v1::NodeSecurity) -> Vec<String> {
    let unreached: BTreeMap<_, _> = node.unreachable_nodes.iter().collect();
    let links = unreached
        .into_iter()
        // A node that is down cannot be reached either, but that is not a certificate problem.
        .filter(|(other, _)| !security.unresponsive_nodes.contains(other))
        .map(|(other, reason)| format!("it does not reach node {other} by TLS: {reason}"));
    node.problems.iter().cloned().chain(links).collect()
}

fn to_json(security: &SecurityDescription) -> Value {
    let node = |node: &v1::NodeSecurity| {
        let certificate = node.certificate.as_ref();
        let certificate = certificate.map(|certificate| json!({ "name": certificate.name, "expires_ms": certificate.expires_ms, "fingerprint": certificate.fingerprint }));
        json!({ "node_id": node.node_id, "certificate": certificate, "problems": problems(security, node) })
    };
    let caller = |[principal, host, method, tls]: [String; 4]| json!({ "principal": principal, "host": host, "method": method, "tls": tls == "yes" });
    let refusal = |[principal, host, last, why]: [String; 4]| json!({ "principal": principal, "host": host, "last": last, "reason": why });

    let policy = policy_of(security);
    json!({
        "mode": policy.mode, "tls_optional": policy.is_tls_optional, "public": policy.is_public,
        "caller": security.caller, "caller_is_super": security.caller_is_super, "super_users": super_users(security),
        "issuer": security.issuer.as_ref().map(|issuer| json!({ "url": issuer.url, "audiences": issuer.audiences, "claim": issuer.claim, "keys_url": issuer.keys_url })),
        "revoked": security.revoked.iter().map(|certificate| json!({ "name": certificate.name, "fingerprint": certificate.fingerprint })).collect::<Vec<_>>(),
        "nodes": security.nodes.iter().map(node).collect::<Vec<_>>(),
        "unresponsive_nodes": security.unresponsive_nodes,
        "clients": callers(security).into_iter().map(caller).collect::<Vec<_>>(),
        "would_be_refused": trial_refusals(security).into_iter().map(refusal).collect::<Vec<_>>(),
        "refused": actual_refusals(security).into_iter().map(refusal).collect::<Vec<_>>(),
    })
}

fn section(title: &str, [a, b, c, d]: [&'static str; 4], rows: &[[String; 4]]) -> String {
    if rows.is_empty() {
        return format!("\n{title}: none");
    }
    let columns: [Column<[String; 4]>; 4] = [
        Column::words(a, |row| row[0].clone()),
        Column::words(b, |row| row[1].clone()),
        Column::words(c, |row| row[2].clone()),
        Column::words(d, |row| row[3].clone()),
    ];
    format!("\n{title}:\n{}", output::table(&columns, rows))
}

fn node_lines(security: &SecurityDescription) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &security.nodes {
        let certificate = node.certificate.as_ref().map(|certificate| {
            format!(
                "certificate {}, expires {}",
                certificate.name,
                day(certificate.expires_ms)
            )
        });
        lines.push(format!(
            "node {}: {}",
            node.node_id,
            certificate.as_deref().unwrap_or("no certificate")
        ));
        lines.extend(
            problems(security, node)
                .iter()
                .map(|problem| format!("  {problem}")),
        );
    }
    lines.extend(
        security
            .unresponsive_nodes
            .iter()
            .map(|node| format!("node {node}: no response")),
    );
    lines
}

fn show(global: &Global, security: &SecurityDescription) -> Outcome {
    if global.output == OutputFormat::Json {
        return output::json(&to_json(security));
    }

    let policy = policy_of(security);
    let super_user_note = if security.caller_is_super {
        ", a super user"
    } else {
        ""
    };
    let users = security.users.len() as u64;
    let acls = security.acls.len() as u64;
    let mut lines = vec![
        format!("security     {policy}"),
        format!("principal    {}{super_user_note}", security.caller),
        format!(
            "permissions  {}, {}",
            counted(users, "user", "users"),
            counted(acls, "ACL", "ACLs")
        ),
        format!("super users  {}", output::list(super_users(security))),
    ];

    lines.extend(security.issuer.iter().map(|issuer| {
        let audiences = match &issuer.audiences[..] {
            [] => "without an audience".to_owned(),
            names => format!("for {}", names.join(" or ")),
        };
        let keys = issuer
            .keys_url
            .as_ref()
            .map(|url| format!(", with keys from {url}"));
        format!(
            "tokens       from {} {audiences}, with the principal in claim {}{}",
            issuer.url,
            issuer.claim,
            keys.unwrap_or_default()
        )
    }));
    if !security.revoked.is_empty() {
        lines.push(format!(
            "revoked      {}",
            output::list(security.revoked.iter().map(|certificate| &certificate.name))
        ));
    }

    lines.push(String::new());
    lines.extend(node_lines(security));
    lines.push(section(
        "Clients in the last hour",
        ["PRINCIPAL", "ADDRESS", "AUTHENTICATION", "TLS"],
        &callers(security),
    ));
    let headings = ["PRINCIPAL", "ADDRESS", "LAST SEEN", "REASON"];
    lines.push(section(
        "Refused in the last hour",
        headings,
        &actual_refusals(security),
    ));

    if policy.mode != Mode::On {
        lines.push(section(
            "`quorate security on` would refuse",
            headings,
            &trial_refusals(security),
        ));
        lines.push(
            "\n\
             Run `quorate security --help` to see how to secure the cluster while it is running."
                .to_owned(),
        );
    }
    output::line(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_down_is_no_tls_problem() {
        let node = v1::NodeSecurity {
            unreachable_nodes: [(2, "refused".to_owned()), (3, "expired".to_owned())].into(),
            ..v1::NodeSecurity::default()
        };
        let security = SecurityDescription {
            unresponsive_nodes: vec![2],
            ..SecurityDescription::default()
        };

        assert_eq!(
            problems(&security, &node),
            ["it does not reach node 3 by TLS: expired"]
        );
    }
}
