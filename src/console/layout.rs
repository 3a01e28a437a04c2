//! The frame of every page, and the parts that pages have in common.

use std::time::Duration;

use maud::{DOCTYPE, Markup, PreEscaped, html};
use quorate_auth::LoginMethod;
use quorate_metadata::Registration;
use quorate_types::NodeId;

use crate::address::PageAddress;
use crate::assets::{ICON, SCRIPT, STYLE, VERSION};
use crate::console::Console;

/// The pages of the navigation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Topics,
    Groups,
    Nodes,
    Events,
    Failover,
    Security,
}

const TABS: [(Tab, &str, &str); 7] = [
    (Tab::Overview, "/", "Overview"),
    (Tab::Topics, "/topics", "Topics"),
    (Tab::Groups, "/groups", "Groups"),
    (Tab::Nodes, "/nodes", "Nodes"),
    (Tab::Events, "/events", "Events"),
    (Tab::Failover, "/failover", "Failover"),
    (Tab::Security, "/security", "Security"),
];

/// The parts of a page that change while it is open, by their ids (console T4).
#[derive(Debug, Default)]
pub(crate) struct Regions(pub(crate) Vec<(&'static str, String)>);

impl Regions {
    /// A part of the page. It is sent again whenever its content differs.
    pub(crate) fn add(&mut self, id: &'static str, class: &str, content: &Markup) -> Markup {
        let region = html! { section id=(id) class=(class) { (content) } };
        self.0.push((id, region.0.clone()));
        region
    }
}

/// A page before it gets its frame.
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) tab: Option<Tab>,
    pub(crate) regions: Regions,
    pub(crate) body: Markup,
    /// How often its regions are compared with what the browser shows.
    pub(crate) pace: Duration,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, tab: Tab, regions: Regions, body: Markup) -> Self {
        Self {
            title: title.into(),
            tab: Some(tab),
            regions,
            body,
            pace: Duration::from_secs(1),
        }
    }
}

/// The whole document. `data-nodes` lists the other nodes, for the script to go to when this one dies (console T7).
pub(crate) fn document(console: &Console, address: &PageAddress, page: &Page) -> Markup {
    let nodes = console.other_nodes().join(" ");
    let search = address.get("q").filter(|_| address.path() == "/find");
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                (head(&page.title))
                script type="module" src=(SCRIPT.path()) {}
            }
            body data-address=(address.with("", None)) data-node=(console.gateway().me()) data-nodes=(nodes) data-version=(*VERSION) {
                a.skip href="#main" { "Skip to content" }
                header.bar {
                    a.mark href="/" { (mark()) "quorate" }
                    nav aria-label="Pages" {
                        @for (tab, path, name) in TABS {
                            a href=(path) aria-current=[(page.tab == Some(tab)).then_some("page")] { (name) }
                        }
                    }
                    form.find role="search" action="/find" {
                        input type="search" name="q" value=[search] aria-label="Find a topic, group or node"
                            placeholder="Find a topic, group or node" aria-keyshortcuts="/";
                        kbd { "/" }
                    }
                    button.live type="button" title="Updates every second. Press the period key to pause." hidden { i {} span { "Live" } }
                    @let login = console.caller().login();
                    @if let LoginMethod::Password(_) = login.method {
                        form method="post" action="/logout" { button title={ "Logged in as " (login.principal) } { "Log out" } }
                    }
                }
                main id="main" { (page.body) }
            }
        }
    }
}

fn head(title: &str) -> Markup {
    html! {
        meta charset="utf-8";
        meta name="viewport" content="width=device-width";
        title { (title) " · Quorate" }
        link rel="stylesheet" href=(STYLE.path());
        link rel="icon" href=(ICON.path());
    }
}

/// A document without navigation and script, for a caller that may see nothing else.
pub(crate) fn bare_document(title: &str, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (head(title)) }
            body {
                header.bar { a.mark href="/" { (mark()) "quorate" } }
                main.narrow id="main" { (body) }
            }
        }
    }
}

fn mark() -> Markup {
    html! {
        svg width="20" height="20" viewBox="0 0 20 20" aria-hidden="true" {
            circle cx="10" cy="4.5" r="3.5" fill="var(--accent)" {}
            g fill="none" stroke="currentColor" stroke-width="1.6" {
                circle cx="4.6" cy="14" r="2.8" {}
                circle cx="15.4" cy="14" r="2.8" {}
            }
        }
    }
}

/// The severity of a displayed state, which determines the color and shape of its icon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    Good,
    Warning,
    Bad,
}

/// The sign of a state. The text beside it says the same.
pub(crate) fn icon(severity: Severity) -> Markup {
    let shapes = match severity {
        Severity::Good => {
            r#"<circle cx="8" cy="8" r="6" fill="none" stroke="var(--edge)" stroke-width="1.5"/><path d="m5.3 8.2 1.9 1.9 3.6-4" fill="none" stroke="var(--muted)" stroke-width="1.5"/>"#
        }
        Severity::Warning => {
            r#"<path d="M8 2 15 14H1Z" fill="var(--warn)"/><path d="M8 6.4v3.6M8 11.5v1" stroke="var(--surface)" stroke-width="1.5"/>"#
        }
        Severity::Bad => {
            r#"<path d="M5 1.5h6L14.5 5v6L11 14.5H5L1.5 11V5Z" fill="var(--bad)"/><path d="m5.6 5.6 4.8 4.8m0-4.8-4.8 4.8" stroke="var(--surface)" stroke-width="1.5"/>"#
        }
    };
    html! { svg width="16" height="16" viewBox="0 0 16 16" aria-hidden="true" { (PreEscaped(shapes)) } }
}

/// A state in a table.
pub(crate) fn state(severity: Severity, text: &str) -> Markup {
    let class = match severity {
        Severity::Good => "st",
        Severity::Warning => "st warn",
        Severity::Bad => "st bad",
    };
    html! { span class=(class) { (icon(severity)) (text) } }
}

/// The sign of a partition's replica on a node. The metadata may still have nodes that are `down` as leading or in sync.
pub(crate) fn replica_on(registration: &Registration, node: NodeId, down: &[NodeId]) -> Markup {
    let is_up = !down.contains(&node);
    replica(
        is_up && registration.leader == Some(node),
        is_up && registration.isr.contains(&node),
    )
}

/// The sign of a replica: it leads, is in sync, or is not.
fn replica(leads: bool, in_sync: bool) -> Markup {
    let (label, shape) = match (leads, in_sync) {
        (true, _) => (
            "leader",
            r#"<rect x="4" y="4" width="14" height="14" rx="3" class="f"/>"#,
        ),
        (false, true) => (
            "in sync",
            r#"<rect x="4.75" y="4.75" width="12.5" height="12.5" rx="2.5" class="o"/>"#,
        ),
        (false, false) => (
            "not in sync",
            r#"<rect x="4.75" y="4.75" width="12.5" height="12.5" rx="2.5" class="w"/>"#,
        ),
    };
    html! {
        svg width="22" height="22" viewBox="0 0 22 22" role="img" aria-label=(label) { (PreEscaped(shape)) }
    }
}

/// What the signs of replicas mean.
pub(crate) fn replica_legend() -> Markup {
    html! {
        span.r.legend {
            span { (replica(true, true)) "leader" }
            span { (replica(false, true)) "in sync" }
            span { (replica(false, false)) "not in sync" }
        }
    }
}

/// The heading of a page, with a line below it and actions beside it.
pub(crate) fn heading(title: &Markup, below: &Markup, actions: Option<&Markup>) -> Markup {
    html! {
        div.head {
            div {
                h1 { (title) }
                p.q { (below) }
            }
            @if let Some(links) = actions { div.acts { (links) } }
        }
    }
}

/// A name that is cut with "…" if it is long.
pub(crate) fn cut(name: &str) -> Markup {
    html! { span.cut title=(name) { (name) } }
}

/// A link to a node's page.
pub(crate) fn node_link(node: NodeId) -> Markup {
    html! { a href={ "/nodes/" (node) } { "Node " (node) } }
}
