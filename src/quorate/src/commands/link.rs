//! `quorate link`: manages the links that copy another cluster's topics with the same offsets. The LK rules are in the
//! README of the crate `quorate-link`.

mod acls;
pub(crate) mod args;
mod check;
mod describe;
mod promote;
mod reverse;
mod settings;
mod shared;
mod sync;
mod to_json;

use quorate_client::Client;
use quorate_proto::v1;
use serde_json::json;

use crate::client::{client, client_failure};
use crate::commands::link::args::LinkCommand;
use crate::commands::link::shared::{late_records, name_topics, read_link, section};
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::output;
use crate::output::confirm::confirm;

pub(crate) async fn run(global: &Global, command: LinkCommand) -> Outcome {
    let client = &client(global)?;
    match command {
        LinkCommand::Check { name, selection } => check::run(global, client, name, selection).await,
        LinkCommand::Create { name, settings } => {
            settings::create(global, client, name.as_str(), settings).await
        }
        LinkCommand::List => describe::list(global, client).await,
        LinkCommand::Describe { link, partitions } => {
            describe::run(global, client, link.name.as_str(), partitions).await
        }
        LinkCommand::Alter(args) => settings::alter(global, client, args).await,
        LinkCommand::Sync {
            link,
            group,
            timeout,
        } => sync::run(global, client, link.name.as_str(), &group, timeout).await,
        LinkCommand::Retry { link, topics } => {
            retry(global, client, link.name.as_str(), topics).await
        }
        LinkCommand::Promote(args) => promote::run(global, client, args).await,
        LinkCommand::Delete { link, yes } => delete(global, client, link.name.as_str(), yes).await,
        LinkCommand::Acls(args) => acls::run(global, client, args).await,
        LinkCommand::Reverse(args) => reverse::run(global, client, args).await,
    }
}

async fn retry(global: &Global, client: &Client, name: &str, topics: Vec<String>) -> Outcome {
    let request = v1::RetryLinkRequest {
        name: name.to_owned(),
        topics,
    };
    let result = client.retry_link(&request).await;
    let topics =
        result.map_err(|error| client_failure(format!("cannot retry link {name}"), &error))?;

    match global.output {
        OutputFormat::Json => output::json(&json!({ "topics": topics })),
        OutputFormat::Text if topics.is_empty() => {
            output::line(format!("link {name} has no failed partitions"))
        }
        OutputFormat::Text => output::line(format!(
            "retrying {}; `quorate link describe {name}` shows the result",
            name_topics(&topics)
        )),
    }
}

async fn delete(global: &Global, client: &Client, name: &str, yes: bool) -> Outcome {
    let what = format!("cannot delete link {name}");
    let (link, _) = read_link(client, name, &what).await?;

    let heading =
        "warning: the source has records that were not copied, and only the link reports them";
    if let Some(warning) = section(heading, late_records(&link)) {
        output::notice(warning);
    }
    let is_forced = |mirror: &v1::MirrorDescription| mirror.state() == v1::MirrorState::Forced;
    if link.mirrors.iter().any(is_forced) {
        output::notice(
            "warning: without the link, `quorate link reverse` can no longer make its source the standby",
        );
    }
    // Otherwise the cluster refuses, and explains why.
    if link.mirrors.iter().all(shared::is_promoted) {
        let question =
            format!("Delete link {name}? Its topics remain, but no more offsets are copied.");
        confirm(&question, yes)?;
    }

    let result = client.delete_link(name).await;
    result.map_err(|error| client_failure(what, &error))?;
    match global.output {
        OutputFormat::Json => output::json(&json!({ "deleted": name })),
        OutputFormat::Text => output::line(format!("deleted link {name}")),
    }
}
