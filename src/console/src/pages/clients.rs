//! The clients page: the principals and clients of all nodes, busiest first (OPS-62).

use std::time::Duration;

use maud::{Html, html};
use quorate_auth::Principal;
use quorate_config::ConsoleMode;
use quorate_gateway::{
    ClientList, ClientLoad, ClientOrder, ClientQuery, Clients, ListedClient, Measure,
};
use quorate_link::printable;
use quorate_types::words::{nodes, rate, sentence, with_commas};

use super::forms::security::quotas::{self, Rates};
use crate::address::PageUrl;
use crate::console::Console;
use crate::format::size;
use crate::layout::{Page, Regions, Severity, Tab, heading, state, truncated};

/// The maximum numbers of rows (console U4).
const MAX_CLIENTS: usize = 100;
const MAX_PRINCIPALS: usize = 10;
/// Each update queries all nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The columns of a load: the value of the parameter `sort`, the heading, and the order.
const COLUMNS: [(&str, &str, ClientOrder); 6] = {
    use ClientOrder::{Connections, Rate};
    [
        ("connections", "Connections", Connections),
        ("requests", "Requests/s", Rate(Measure::Requests)),
        ("written", "Written/s", Rate(Measure::WrittenBytes)),
        ("read", "Read/s", Rate(Measure::ReadBytes)),
        ("errors", "Errors/s", Rate(Measure::Errors)),
        ("throttled", "Throttled/s", Rate(Measure::Throttled)),
    ]
};

pub(crate) async fn page(console: &Console, url: &PageUrl) -> Page {
    let mut columns = COLUMNS.into_iter();
    let column = columns.find(|(name, ..)| url.get("sort") == Some(*name));
    let query = ClientQuery {
        order: column.map_or(ClientOrder::Load, |(.., order)| order),
        principal: url
            .get("user")
            .and_then(|name| Principal::in_acl(name).ok()),
        limit: MAX_CLIENTS,
    };
    let clients = Clients::new(console.gateway());
    let (list, problem) = match clients.list(console.caller(), &query).await {
        Ok(list) if list.unresponsive_nodes.is_empty() => (list, None),
        Ok(list) => {
            let missing = nodes(list.unresponsive_nodes.iter().copied(), "and");
            let problem =
                format!("{missing} did not respond, so some clients and load are missing");
            (list, Some(sentence(&problem)))
        }
        Err(error) => (ClientList::default(), Some(error.message)),
    };

    let subtitle = html! {
        "Rates over the last 5 to 10 seconds, on all nodes. "
        @if query.principal.is_some() { a href=(url.with("user", None)) { "Show all principals" } }
    };
    let head = html! {
        (heading(&html! { "Clients" }, &subtitle, None))
        @if let Some(problem) = problem { p { (state(Severity::Warning, "")) (problem) } }
    };

    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "", &head))
        (regions.add("principals", "panel", &principals_table(&list, url)))
        (regions.add("clients", "panel", &clients_table(console, &list, url)))
    };
    Page {
        refresh_interval: REFRESH_INTERVAL,
        ..Page::new("Clients", Tab::Clients, regions, body)
    }
}

fn load_headings(url: &PageUrl) -> Html {
    html! { @for (name, title, _) in COLUMNS {
        th.n aria-sort=[(url.get("sort") == Some(name)).then_some("descending")] {
            a href=(url.with("sort", Some(name))) { (title) }
        }
    } }
}

fn load_cells(load: &ClientLoad) -> Html {
    let text = |order| match order {
        ClientOrder::Rate(measure @ (Measure::WrittenBytes | Measure::ReadBytes)) => {
            size(load.rate(measure).ceil() as u64)
        }
        ClientOrder::Rate(measure) => rate(load.rate(measure)),
        ClientOrder::Connections | ClientOrder::Load => with_commas(load.connections),
    };
    html! { @for (_, _, order) in COLUMNS { td.n { (text(order)) } } }
}

fn principals_table(list: &ClientList, url: &PageUrl) -> Html {
    html! {
        header { h2 { "Busiest principals" } }
        div.scroll tabindex="0" role="region" aria-label="Principals" { table {
            thead { tr { th { "Principal" } (load_headings(url)) } }
            tbody { @for (principal, load) in list.principals.iter().take(MAX_PRINCIPALS) { tr {
                td { a href=(url.with("user", Some(principal.as_str()))) { (printable(principal.as_str())) } }
                (load_cells(load))
            } } }
        } }
    }
}

fn client_row(client: &ListedClient) -> Html {
    let protocols = Vec::from_iter(client.protocols.iter().map(String::as_str));
    let software = Vec::from_iter(client.software.iter().map(String::as_str));
    html! {
        td { (truncated(&printable(client.key.principal.as_str()))) }
        @match client.key.address {
            Some(address) => { td { (truncated(&printable(&client.key.client_id))) } td { (address.to_string()) } }
            None => { td.q colspan="2" { "all others" } }
        }
        td { (protocols.join(", ")) }
        (load_cells(&client.load))
        td { (truncated(&software.join(", "))) }
    }
}

fn quota_link(client: &ListedClient) -> Html {
    html! { @if let Some(entity) = client.quota_entity() {
        a.act href=(quotas::url("set-quota", &entity, &Rates::new())) aria-label={ "Limit " (entity) } { "Limit" }
    } }
}

fn clients_table(console: &Console, list: &ClientList, url: &PageUrl) -> Html {
    let command = list.clients.first().and_then(ListedClient::quota_command);
    let may_change = console.config().mode == ConsoleMode::On;
    html! {
        header { h2 { "Busiest clients" } }
        @if let Some(command) = command {
            p.more.q { "To limit the first client, choose a value and run " code { (command) } }
        }
        div.scroll tabindex="0" role="region" aria-label="Clients" { table {
            thead { tr {
                th { "Principal" } th { "Client ID" } th { "Address" } th { "Protocol" }
                (load_headings(url))
                th { "Software" } th {}
            } }
            tbody { @for client in &list.clients { tr {
                (client_row(client))
                td { @if may_change { (quota_link(client)) } }
            } } }
        } }
        @if list.is_truncated {
            p.more.q { "Showing the first " (MAX_CLIENTS) " clients. Select a principal, or use " code { "quorate client list" } "." }
        }
    }
}
