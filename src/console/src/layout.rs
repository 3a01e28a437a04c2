//! The layout that surrounds every page, and the components that pages share.

use std::time::Duration;

use maud::{DOCTYPE, Html, html};
use quorate_auth::LoginMethod;
use quorate_metadata::Registration;
use quorate_types::NodeId;

use crate::address::PageUrl;
use crate::assets::{ICON, SCRIPT, STYLE, VERSION};
use crate::console::Console;

/// The tabs of the navigation bar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Topics,
    Schemas,
    Groups,
    Links,
    Nodes,
    Clients,
    Events,
    Failover,
    Security,
}

const TABS: [(Tab, &str, &str); 10] = [
    (Tab::Overview, "/", "Overview"),
    (Tab::Topics, "/topics", "Topics"),
    (Tab::Groups, "/groups", "Groups"),
    (Tab::Schemas, "/registry", "Schemas"),
    (Tab::Links, "/links", "Links"),
    (Tab::Nodes, "/nodes", "Nodes"),
    (Tab::Clients, "/clients", "Clients"),
    (Tab::Events, "/events", "Events"),
    (Tab::Failover, "/failover", "Failover"),
    (Tab::Security, "/security", "Security"),
];

/// The regions of a page: the parts that are updated while it is open (console T4). Each has an element ID and its HTML.
#[derive(Debug, Default)]
pub(crate) struct Regions(pub(crate) Vec<(&'static str, String)>);

impl Regions {
    /// Registers a region and returns its markup. The live stream sends it again whenever its content changes.
    pub(crate) fn add(&mut self, id: &'static str, class: &str, content: &Html) -> Html {
        let region = html! { section id=(id) class=(class) { (content) } };
        self.0.push((id, region.clone().into_string()));
        region
    }
}

/// The content of a page, without the surrounding layout.
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) tab: Option<Tab>,
    pub(crate) regions: Regions,
    pub(crate) body: Html,
    /// How often the live stream renders the page again to look for changed regions.
    pub(crate) refresh_interval: Duration,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, tab: Tab, regions: Regions, body: Html) -> Self {
        Self {
            title: title.into(),
            tab: Some(tab),
            regions,
            body,
            refresh_interval: Duration::from_secs(1),
        }
    }
}

/// Renders a complete HTML document. `data-nodes` lists the other nodes, to which the script fails over when this one
/// dies (console T7).
pub(crate) fn document(console: &Console, url: &PageUrl, page: &Page) -> Html {
    let nodes = console.other_nodes().join(" ");
    let search = if url.path() == "/find" {
        url.get("q")
    } else {
        None
    };
    let shows_cluster = console.shows_cluster();
    let has_links = console.caller().metadata().links().all().next().is_some();
    let is_shown = |tab| match tab {
        Tab::Topics | Tab::Schemas => true,
        Tab::Links => shows_cluster && (has_links || page.tab == Some(Tab::Links)),
        _ => shows_cluster,
    };
    let (search_path, search_label) = if shows_cluster {
        ("/find", "Find a topic, group or node")
    } else {
        ("/topics", "Find a topic")
    };

    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                (head(&page.title))
                script type="module" src=(SCRIPT.path()) {}
            }
            body data-address=(url.path_and_query()) data-node=(console.gateway().me()) data-nodes=(nodes) data-version=(*VERSION) {
                a.skip href="#main" { "Skip to content" }
                header.bar {
                    a.mark href="/" { (logo()) "quorate" }
                    nav aria-label="Pages" {
                        @for (tab, path, name) in TABS {
                            @if is_shown(tab) {
                                a href=(path) aria-current=[(page.tab == Some(tab)).then_some("page")] { (name) }
                            }
                        }
                    }
                    form.find role="search" action=(search_path) {
                        input type="search" name="q" value=[search] aria-label=(search_label)
                            placeholder=(search_label) aria-keyshortcuts="/";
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

fn head(title: &str) -> Html {
    html! {
        meta charset="utf-8";
        meta name="viewport" content="width=device-width";
        title { (title) " · Quorate" }
        link rel="stylesheet" href=(STYLE.path());
        link rel="icon" href=(ICON.path());
    }
}

/// Renders a document without navigation or script, for a caller who has not been admitted.
pub(crate) fn bare_document(title: &str, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (head(title)) }
            body {
                header.bar { a.mark href="/" { (logo()) "quorate" } }
                main.narrow id="main" { (body) }
            }
        }
    }
}

fn logo() -> Html {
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

/// Renders the icon for a severity. It is hidden from screen readers, because the adjacent text conveys the same.
pub(crate) fn icon(severity: Severity) -> Html {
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

    html! { svg width="16" height="16" viewBox="0 0 16 16" aria-hidden="true" { (Html::from_already_escaped_const(shapes)) } }
}

/// Renders a state as an icon followed by text.
pub(crate) fn state(severity: Severity, text: &str) -> Html {
    let class = match severity {
        Severity::Good => "st",
        Severity::Warning => "st warn",
        Severity::Bad => "st bad",
    };
    html! { span class=(class) { (icon(severity)) (text) } }
}

/// Renders the icon of a partition's replica on `node`. A node in `down` is shown as out of sync, even if the metadata
/// still lists it as the leader or in the ISR.
pub(crate) fn replica_on(registration: &Registration, node: NodeId, down: &[NodeId]) -> Html {
    let is_up = !down.contains(&node);
    let role = if is_up && registration.leader == Some(node) {
        ReplicaRole::Leader
    } else if is_up && registration.isr.contains(&node) {
        ReplicaRole::InSync
    } else {
        ReplicaRole::OutOfSync
    };
    replica(role)
}

#[derive(Clone, Copy)]
enum ReplicaRole {
    Leader,
    InSync,
    OutOfSync,
}

/// Renders the icon of a replica: leader, in sync or out of sync.
fn replica(role: ReplicaRole) -> Html {
    let (label, shape) = match role {
        ReplicaRole::Leader => (
            "leader",
            r#"<rect x="4" y="4" width="14" height="14" rx="3" class="f"/>"#,
        ),
        ReplicaRole::InSync => (
            "in sync",
            r#"<rect x="4.75" y="4.75" width="12.5" height="12.5" rx="2.5" class="o"/>"#,
        ),
        ReplicaRole::OutOfSync => (
            "not in sync",
            r#"<rect x="4.75" y="4.75" width="12.5" height="12.5" rx="2.5" class="w"/>"#,
        ),
    };

    html! {
        svg width="22" height="22" viewBox="0 0 22 22" role="img" aria-label=(label) { (Html::from_already_escaped_const(shape)) }
    }
}

/// Renders the legend for the replica icons.
pub(crate) fn replica_legend() -> Html {
    html! {
        span.r.legend {
            span { (replica(ReplicaRole::Leader)) "leader" }
            span { (replica(ReplicaRole::InSync)) "in sync" }
            span { (replica(ReplicaRole::OutOfSync)) "not in sync" }
        }
    }
}

/// Renders a page's heading, with a subtitle below it and optional actions beside it.
pub(crate) fn heading(title: &Html, subtitle: &Html, actions: Option<&Html>) -> Html {
    html! {
        div.head {
            div {
                h1 { (title) }
                p.q { (subtitle) }
            }
            @if let Some(actions) = actions { div.acts { (actions) } }
        }
    }
}

/// Renders a name that the browser truncates with an ellipsis if it is too long.
pub(crate) fn truncated(name: &str) -> Html {
    html! { span.cut title=(name) { (name) } }
}

/// A link to a node's page.
pub(crate) fn node_link(node: NodeId) -> Html {
    html! { a href={ "/nodes/" (node) } { "Node " (node) } }
}
