//! The console's pages. [`render`] maps a URL to the module that renders it.

mod clients;
mod events;
mod failover;
mod figures;
pub(crate) mod forms;
mod groups;
mod links;
mod messages;
mod moves;
mod nodes;
mod overview;
mod parts;
mod readers;
mod registry;
mod security;
mod topic;
mod topic_frame;
mod topics;

use axum::extract::Extension;
use axum::http::{StatusCode, Uri};
use axum::response::{Html as HtmlResponse, IntoResponse, Response};
use maud::html;
use quorate_auth::{Operation, Resource};

use crate::address::PageUrl;
use crate::console::Console;
use crate::form::Form;
use crate::format::with_code;
use crate::layout::{Page, Regions, Tab, document, heading};

pub(crate) use crate::pages::failover::act;
pub(crate) use crate::pages::forms::enables_unclean_election;
pub(crate) use crate::pages::messages::{download, stop_search};

/// Whether a page is rendered for its initial load or for a live update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visit {
    Load,
    Live,
}

/// The page does not exist, or the caller may not see it. Contains the message to display.
pub(crate) struct NotFound(pub(crate) String);

/// Whether a page needs only permissions for topics. Such a page must not reveal anything else about the cluster
/// unless [`Console::shows_cluster`] is true (console U8).
pub(crate) fn is_topic_page(url: &PageUrl) -> bool {
    let segments = url.segments();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    matches!(
        segments[..],
        ["topics"]
            | ["topics", _]
            | ["topics", _, "messages" | "produce" | "settings"]
            | ["registry", ..]
    )
}

/// Renders the page at a URL.
pub(crate) async fn render(
    console: &Console,
    url: &PageUrl,
    visit: Visit,
) -> Result<Page, NotFound> {
    // Check on every render, so that an open page stops updating when the permission is revoked (SEC-24).
    if !is_topic_page(url) || !console.caller().has_permissions() {
        console
            .caller()
            .check(Operation::Describe, Resource::CLUSTER)
            .map_err(|error| NotFound(error.message))?;
    }

    let mut page = content(console, url, visit).await?;

    // Add the outage banner. The overview and the failover page need none, because their headings report an outage. A
    // page without regions (parts that are updated while it is open) gets none, because the banner would become stale.
    let reports_outage = matches!(page.tab, Some(Tab::Overview | Tab::Failover));
    if console.shows_cluster() && !reports_outage && !page.regions.0.is_empty() {
        let outage = parts::outage(console).await;
        page.body = html! { (page.regions.add("outage", "", &outage)) (page.body) };
    }
    Ok(page)
}

/// Checks the permission that a page needs in addition to Describe on the cluster and on its topic.
fn check_permission(console: &Console, segments: &[&str]) -> Result<(), NotFound> {
    let (operation, resource) = match segments {
        ["groups", group, "settings"] => (Operation::DescribeConfigs, Resource::group(group)),
        ["groups", group, ..] => (Operation::Describe, Resource::group(group)),
        ["topics", topic, "settings"] => (Operation::DescribeConfigs, Resource::topic(topic)),
        ["security", "set-quota" | "remove-quota"] => {
            (Operation::DescribeConfigs, Resource::CLUSTER)
        }
        _ => return Ok(()),
    };

    console
        .caller()
        .check(operation, resource)
        .map_err(|error| NotFound(error.message))
}

async fn content(console: &Console, url: &PageUrl, visit: Visit) -> Result<Page, NotFound> {
    let segments = url.segments();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    check_permission(console, &segments)?;

    match segments[..] {
        [] => Ok(overview::page(console, url).await),
        ["topics"] => Ok(topics::page(console, url).await),
        ["topics", topic] => topic::page(console, topic, url).await,
        ["topics", topic, "messages"] => messages::page(console, topic, url, visit).await,
        ["registry"] => Ok(registry::list(console, url)),
        ["registry", "subject"] => registry::subject(console, url).await,
        ["registry", "diff"] => registry::differences(console, url).await,
        ["groups"] => Ok(groups::list(console, url).await),
        ["groups", group] => groups::page(console, group, url).await,
        ["links"] => Ok(links::list(console).await),
        ["links", link] => links::page(console, link, url).await,
        ["nodes"] => Ok(nodes::list(console).await),
        ["nodes", node] => nodes::page(console, node, url).await,
        ["clients"] => Ok(clients::page(console, url).await),
        ["events"] => Ok(events::page(console, url)),
        ["failover"] => Ok(failover::page(console, url).await),
        ["security"] => Ok(security::page(console, url).await),
        ["find"] => Ok(topics::find(console, url.get("q").unwrap_or_default())),
        _ => forms::page(console, url, &Form::new(url)).await,
    }
}

/// Handles a GET request for a page.
pub(crate) async fn serve(Extension(console): Extension<Console>, uri: Uri) -> Response {
    let url = PageUrl::of(&uri);
    let (status, page) = match render(&console, &url, Visit::Load).await {
        Ok(page) => (StatusCode::OK, page),
        Err(NotFound(message)) => {
            let body = heading(&html! { "Not found" }, &with_code(&message), None);
            let page = Page {
                tab: None,
                ..Page::new("Not found", Tab::Overview, Regions::default(), body)
            };
            (StatusCode::NOT_FOUND, page)
        }
    };

    (
        status,
        HtmlResponse(document(&console, &url, &page).into_string()),
    )
        .into_response()
}
