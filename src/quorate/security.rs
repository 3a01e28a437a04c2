//! `quorate security`: shows who calls how and what is refused, and sets the mode (SEC-3, SEC-4).

use std::collections::{BTreeMap, BTreeSet};

use quorate_auth::{Mode, Policy};
use quorate_client::{Client, ClientError};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::Timestamp;
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::confirm::confirm_change;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column, counted};
use crate::parse::rfc3339;
use crate::security_args::{PolicyArgs, SecurityAction, TlsArg};

type Described = v1::DescribeSecurityResponse;

pub(crate) async fn describe(client: &Client, nodes: bool) -> Result<Described, Failure> {
    let described = client.describe_security(nodes).await;
    described
        .map_err(|error| client_failure("cannot describe the cluster's security settings", &error))
}

pub(crate) async fn propose(
    client: &Client,
    changes: impl IntoIterator<Item = Change>,
    force: bool,
) -> Outcome {
    client
        .alter_security(changes, force)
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

/// Makes changes, and says so with `done`.
pub(crate) async fn alter(
    global: &Global,
    changes: impl IntoIterator<Item = Change>,
    force: bool,
    done: &str,
) -> Outcome {
    propose(&client(global)?, changes, force).await?;
    match global.output {
        OutputFormat::Json => output::json(&json!({ "done": done.lines().collect::<Vec<_>>() })),
        OutputFormat::Text => output::line(done),
    }
}

/// The date of a time, in UTC.
pub(crate) fn day(millis: i64) -> String {
    rfc3339(Timestamp::from_millis(millis))
        .chars()
        .take_while(|letter| *letter != 'T')
        .collect()
}

fn policy_of(described: &Described) -> Policy {
    let known = described
        .policy
        .as_ref()
        .and_then(|it| quorate_wire::policy(it).ok());
    known.unwrap_or_default()
}

fn super_users(described: &Described) -> Vec<&str> {
    let marked = described.users.iter().filter(|user| user.is_super);
    marked.map(|user| user.name.as_str()).collect()
}

pub(crate) async fn run(global: &Global, action: Option<SecurityAction>) -> Outcome {
    match action {
        None => show(global, &describe(&client(global)?, true).await?),
        Some(SecurityAction::On {
            options,
            force,
            yes,
        }) => set_mode(global, Mode::On, &options, (force, yes)).await,
        Some(SecurityAction::Trial(options)) => {
            set_mode(global, Mode::Trial, &options, (false, true)).await
        }
        Some(SecurityAction::Off(options)) => {
            set_mode(global, Mode::Off, &options, (false, true)).await
        }
        Some(SecurityAction::Tokens {
            issuer,
            mut audience,
            claim,
            keys_url,
            ..
        }) => {
            audience.retain(|name| !name.is_empty());
            let done = match &issuer {
                Some(url) if audience.is_empty() => {
                    format!("tokens of {url} are accepted if they have no audience")
                }
                Some(url) => format!("tokens of {url} are accepted"),
                None => "no tokens are accepted".to_owned(),
            };
            let named = v1::TokenIssuer {
                url: issuer.unwrap_or_default(),
                audiences: audience,
                claim,
                keys_url,
            };
            alter(global, [Change::SetIssuer(named)], false, &done).await
        }
    }
}

async fn set_mode(
    global: &Global,
    mode: Mode,
    options: &PolicyArgs,
    (force, yes): (bool, bool),
) -> Outcome {
    let described = describe(&client(global)?, false).await?;
    let before = policy_of(&described);
    let policy = Policy {
        mode,
        is_tls_optional: options
            .tls
            .map_or(before.is_tls_optional, |it| it == TlsArg::Optional),
        // A trial refuses nobody who was served before.
        is_public: options.public || mode == Mode::Trial && before.is_public,
    };
    if mode == Mode::On && before.mode != Mode::On && described.caller_is_super {
        // The port for nodes has been open, so somebody may have planted one.
        let names = super_users(&described);
        output::notice(match names[..] {
            [] => "there are no super users with a password".to_owned(),
            _ => format!("super users with a password: {}", names.join(", ")),
        });
        confirm_change("Turn security on?", yes)?;
    }
    let change = Change::SetPolicy(quorate_wire::policy_to_proto(policy));
    alter(global, [change], force, &format!("security is {policy}")).await
}

/// The callers of all nodes, each once.
fn callers(described: &Described) -> Vec<[String; 4]> {
    let all = described.nodes.iter().flat_map(|node| &node.clients);
    let rows = all.map(|it| {
        [
            it.principal.as_str(),
            &it.host,
            &it.method,
            if it.tls { "yes" } else { "no" },
        ]
        .map(str::to_owned)
    });
    rows.collect::<BTreeSet<_>>().into_iter().collect()
}

/// The refusals of all nodes, each once with its latest time.
fn refusals(described: &Described, trial: bool) -> Vec<[String; 4]> {
    let mut merged = BTreeMap::new();
    for it in described
        .nodes
        .iter()
        .flat_map(|node| &node.refusals)
        .filter(|it| it.trial == trial)
    {
        let last = merged
            .entry((&it.principal, &it.host, &it.why))
            .or_insert(0);
        *last = it.last_ms.max(*last);
    }
    let rows = merged.into_iter();
    rows.map(|((principal, host, why), last)| {
        [
            principal.clone(),
            host.clone(),
            rfc3339(Timestamp::from_millis(last)),
            why.clone(),
        ]
    })
    .collect()
}

fn problems(node: &v1::NodeSecurity) -> Vec<String> {
    let unreached: BTreeMap<_, _> = node.unreached.iter().collect();
    let links = unreached
        .into_iter()
        .map(|(other, why)| format!("it does not reach node {other} by TLS: {why}"));
    node.problems.iter().cloned().chain(links).collect()
}

fn to_json(described: &Described) -> Value {
    let node = |it: &v1::NodeSecurity| {
        let certificate = it.certificate.as_ref();
        let shown = certificate.map(|own| json!({ "name": own.name, "ends_ms": own.ends_ms, "fingerprint": own.fingerprint }));
        json!({ "node_id": it.node_id, "certificate": shown, "problems": problems(it) })
    };
    let caller = |[principal, host, method, tls]: [String; 4]| json!({ "principal": principal, "host": host, "method": method, "tls": tls == "yes" });
    let refusal = |[principal, host, last, why]: [String; 4]| json!({ "principal": principal, "host": host, "last": last, "why": why });
    let policy = policy_of(described);
    json!({
        "mode": policy.mode, "tls_optional": policy.is_tls_optional, "public": policy.is_public,
        "caller": described.caller, "caller_is_super": described.caller_is_super, "super_users": super_users(described),
        "issuer": described.issuer.as_ref().map(|it| json!({ "url": it.url, "audiences": it.audiences, "claim": it.claim, "keys_url": it.keys_url })),
        "revoked": described.revoked.iter().map(|it| json!({ "name": it.name, "fingerprint": it.fingerprint })).collect::<Vec<_>>(),
        "nodes": described.nodes.iter().map(node).collect::<Vec<_>>(),
        "silent_nodes": described.silent_nodes,
        "clients": callers(described).into_iter().map(caller).collect::<Vec<_>>(),
        "would_be_refused": refusals(described, true).into_iter().map(refusal).collect::<Vec<_>>(),
        "refused": refusals(described, false).into_iter().map(refusal).collect::<Vec<_>>(),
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

fn node_lines(described: &Described) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &described.nodes {
        let own = node
            .certificate
            .as_ref()
            .map(|it| format!("certificate {}, expires {}", it.name, day(it.ends_ms)));
        lines.push(format!(
            "node {}: {}",
            node.node_id,
            own.as_deref().unwrap_or("no certificate")
        ));
        lines.extend(problems(node).iter().map(|problem| format!("  {problem}")));
    }
    lines.extend(
        described
            .silent_nodes
            .iter()
            .map(|node| format!("node {node}: no response")),
    );
    lines
}

fn show(global: &Global, described: &Described) -> Outcome {
    if global.output == OutputFormat::Json {
        return output::json(&to_json(described));
    }
    let policy = policy_of(described);
    let mark = if described.caller_is_super {
        ", a super user"
    } else {
        ""
    };
    let (users, acls) = (described.users.len() as u64, described.acls.len() as u64);
    let mut lines = vec![
        format!("security     {policy}"),
        format!("principal    {}{mark}", described.caller),
        format!(
            "permissions  {}, {}",
            counted(users, "user", "users"),
            counted(acls, "ACL", "ACLs")
        ),
        format!("super users  {}", output::list(super_users(described))),
    ];
    lines.extend(described.issuer.iter().map(|it| {
        let audiences = match &it.audiences[..] {
            [] => "without an audience".to_owned(),
            names => format!("for {}", names.join(" or ")),
        };
        let keys = it
            .keys_url
            .as_ref()
            .map(|url| format!(", with keys from {url}"));
        format!(
            "tokens       from {} {audiences}, with the principal in claim {}{}",
            it.url,
            it.claim,
            keys.unwrap_or_default()
        )
    }));
    if !described.revoked.is_empty() {
        lines.push(format!(
            "revoked      {}",
            output::list(described.revoked.iter().map(|it| &it.name))
        ));
    }
    lines.push(String::new());
    lines.extend(node_lines(described));
    lines.push(section(
        "Clients in the last hour",
        ["PRINCIPAL", "ADDRESS", "AUTHENTICATION", "TLS"],
        &callers(described),
    ));
    let headings = ["PRINCIPAL", "ADDRESS", "LAST SEEN", "REASON"];
    lines.push(section(
        "Refused in the last hour",
        headings,
        &refusals(described, false),
    ));
    if policy.mode != Mode::On {
        lines.push(section(
            "`quorate security on` would refuse",
            headings,
            &refusals(described, true),
        ));
        lines.push(
            "\n\
             Run `quorate security --help` to see how to secure the cluster while it is running."
                .to_owned(),
        );
    }
    output::line(lines.join("\n"))
}
