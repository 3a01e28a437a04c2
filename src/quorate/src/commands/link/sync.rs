//! `quorate link sync`: waits for a new round, and says which groups can move (LK-13).

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::Timestamp;

use crate::client::client_failure;
use crate::commands::link::args::Timeout;
use crate::commands::link::shared::{
    group_obstacle, name_all, print_paragraphs, read_link, section, skipped_topics,
};
use crate::commands::link::to_json;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The states of the groups with these names. One that the round has not seen is not ready.
fn select_groups(groups: &[v1::LinkGroup], names: &[String]) -> Vec<v1::LinkGroup> {
    let select = |name: &String| {
        let group = groups.iter().find(|group| group.group == *name);
        group.cloned().unwrap_or_else(|| v1::LinkGroup {
            group: name.clone(),
            state: v1::LinkGroupState::NotReady.into(),
            reason: "it has no offsets in the link's topics at the source, or does not match the link's --groups".to_owned(),
        })
    };
    names.iter().map(select).collect()
}

pub(super) async fn run(
    global: &Global,
    client: &Client,
    name: &str,
    groups: &[String],
    timeout: Timeout,
) -> Outcome {
    let request = v1::SyncLinkRequest {
        name: name.to_owned(),
        timeout_ms: timeout.millis(),
    };
    let result = client.sync_link(&request).await;
    let mut round =
        result.map_err(|error| client_failure(format!("cannot sync link {name}"), &error))?;
    if !groups.is_empty() {
        round.groups = select_groups(&round.groups, groups);
    }

    let mut ready = Vec::new();
    let mut obstacles = Vec::new();
    for group in &round.groups {
        match group_obstacle(group) {
            None => ready.push(&group.group),
            Some(obstacle) => obstacles.push(format!("{}: {obstacle}", group.group)),
        }
    }
    let is_complete = if groups.is_empty() {
        round.skipped_topics.is_empty()
    } else {
        obstacles.is_empty()
    };
    let is_success = round.left_out.is_empty() && is_complete;

    let what = format!("cannot describe link {name}");
    if read_link(client, name, &what).await?.0.mirrors.is_empty() {
        output::notice(format!(
            "warning: link {name} has no mirrors; check its --topics with `quorate link check {name}`"
        ));
    }

    if global.output == OutputFormat::Json {
        output::json(&to_json::sync(&round))?;
    } else {
        let time = Timestamp::from_millis(round.recovery_point_ms).to_rfc3339();
        let mut summary =
            format!("the mirrors of link {name} have what the source had committed at {time}");
        if !ready.is_empty() {
            summary += &format!(
                "\nready to move: {}, provided that all consumers had stopped at the source by then",
                name_all("group", &ready)
            );
        }
        print_paragraphs([
            Some(summary),
            section(
                "Left out, because they have failed or are still in their first copy",
                round.left_out.clone(),
            ),
            section(
                "Topics that cannot follow the source",
                skipped_topics(&round.skipped_topics),
            ),
            section("Groups that are not ready to move", obstacles),
        ])?;
    }
    if is_success {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}
