//! The pages, by their addresses.

mod events;
mod failover;
mod figures;
pub(crate) mod forms;
mod groups;
mod messages;
mod moves;
mod nodes;
mod overview;
mod parts;
mod readers;
mod security;
mod topic;
mod topic_frame;
mod topics;

use axum::extract::Extension;
use axum::http::{StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use maud::html;
use quorate_auth::{Operation, Resource};

use crate::address::PageAddress;
use crate::console::Console;
use crate::form::Form;
use crate::format::with_code;
use crate::layout::{Page, Regions, Tab, document, heading};

pub(crate) use crate::pages::failover::act;
pub(crate) use crate::pages::forms::is_unclean;
pub(crate) use crate::pages::messages::{download, stop};

/// Whether a page is new, or open and looked at again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visit {
    Load,
    Live,
}

/// Why there is no such page.
pub(crate) struct Missing(pub(crate) String);

/// Makes the page at an address.
pub(crate) async fn render(
    console: &Console,
    address: &PageAddress,
    visit: Visit,
) -> Result<Page, Missing> {
    // An open page ends with its right (SEC-24).
    let allowed = console
        .caller()
        .check(Operation::Describe, Resource::CLUSTER);
    allowed.map_err(|error| Missing(error.message))?;
    let mut page = content(console, address, visit).await?;
    // The titles of these two say it themselves. A page without regions never changes.
    let is_told = matches!(page.tab, Some(Tab::Overview | Tab::Failover));
    if !is_told && !page.regions.0.is_empty() {
        let outage = parts::outage(console).await;
        page.body = html! { (page.regions.add("outage", "", &outage)) (page.body) };
    }
    Ok(page)
}

/// Checks the right that a page needs besides Describe on the cluster and on its topic.
fn check_right(console: &Console, segments: &[&str]) -> Result<(), Missing> {
    let (operation, resource) = match segments {
        ["groups", group, ..] => (Operation::Describe, Resource::group(group)),
        ["topics", topic, "settings"] => (Operation::DescribeConfigs, Resource::topic(topic)),
        _ => return Ok(()),
    };
    let allowed = console.caller().check(operation, resource);
    allowed.map_err(|error| Missing(error.message))
}

async fn content(console: &Console, address: &PageAddress, visit: Visit) -> Result<Page, Missing> {
    let decoded = address.segments();
    let segments: Vec<&str> = decoded.iter().map(String::as_str).collect();
    check_right(console, &segments)?;
    match segments[..] {
        [] => Ok(overview::page(console, address).await),
        ["topics"] => Ok(topics::page(console, address).await),
        ["topics", topic] => topic::page(console, topic, address).await,
        ["topics", topic, "messages"] => messages::page(console, topic, address, visit).await,
        ["groups"] => Ok(groups::list(console, address).await),
        ["groups", group] => groups::page(console, group).await,
        ["nodes"] => Ok(nodes::list(console).await),
        ["nodes", node] => nodes::page(console, node, address).await,
        ["events"] => Ok(events::page(console, address)),
        ["failover"] => Ok(failover::page(console, address).await),
        ["security"] => Ok(security::page(console).await),
        ["find"] => Ok(topics::find(console, address.get("q").unwrap_or_default())),
        _ => forms::page(console, address, &Form::new(address)).await,
    }
}

/// Serves a page.
pub(crate) async fn serve(Extension(console): Extension<Console>, uri: Uri) -> Response {
    let address = PageAddress::of(&uri);
    let (status, page) = match render(&console, &address, Visit::Load).await {
        Ok(page) => (StatusCode::OK, page),
        Err(Missing(why)) => {
            let body = heading(&html! { "Not found" }, &with_code(&why), None);
            let page = Page {
                tab: None,
                ..Page::new("Not found", Tab::Overview, Regions::default(), body)
            };
            (StatusCode::NOT_FOUND, page)
        }
    };
    (status, Html(document(&console, &address, &page).0)).into_response()
}
