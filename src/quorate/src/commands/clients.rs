//! `quorate client`.

use clap::{Subcommand, ValueEnum};
use quorate_link::printable;
use quorate_proto::v1;
use quorate_types::ByteSize;
use quorate_types::words::rate;
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

/// The number of principals that the text output shows above the clients.
const MAX_PRINCIPALS: usize = 5;

/// `quorate client`.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// List the clients of all nodes with their rates over the last 5 to 10 seconds, busiest first
    List {
        /// Value to sort by, largest first; `load` counts a request as much as 10 kB
        #[arg(long, value_enum, default_value = "load")]
        sort: SortBy,
        /// List only the clients of this principal
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Maximum number of clients to list
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=2_000))]
        max: u32,
    },
}

/// The values of `--sort`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum SortBy {
    Load,
    Connections,
    Requests,
    Written,
    Read,
    Errors,
    Throttled,
}

impl SortBy {
    fn order(self) -> v1::ClientOrder {
        match self {
            Self::Load => v1::ClientOrder::Unspecified,
            Self::Connections => v1::ClientOrder::Connections,
            Self::Requests => v1::ClientOrder::Requests,
            Self::Written => v1::ClientOrder::WrittenBytes,
            Self::Read => v1::ClientOrder::ReadBytes,
            Self::Errors => v1::ClientOrder::Errors,
            Self::Throttled => v1::ClientOrder::Throttled,
        }
    }
}

/// Adds the fields of a load to a JSON object.
fn with_load(mut object: Value, load: Option<v1::ClientLoad>) -> Value {
    let load = load.unwrap_or_default();
    object["connections"] = load.connections.into();
    for (name, amount) in [
        ("requests", load.requests),
        ("written_bytes", load.written_bytes),
        ("read_bytes", load.read_bytes),
        ("errors", load.errors),
        ("throttled", load.throttled),
    ] {
        let amount = amount.unwrap_or_default();
        object[name] = json!({"per_second": amount.per_second, "total": amount.total});
    }
    object
}

fn as_json(list: &v1::ListClientsResponse) -> Value {
    let clients = list.clients.iter().map(|client| {
        let object = json!({
            "principal": client.principal,
            "client_id": client.client_id,
            "address": client.address,
            "protocols": client.protocols,
            "software": client.software,
            "quota_command": client.quota_command,
        });
        with_load(object, client.load)
    });
    let principals = list.principals.iter();
    let principals =
        principals.map(|entry| with_load(json!({"principal": entry.principal}), entry.load));

    json!({
        "clients": clients.collect::<Vec<_>>(),
        "principals": principals.collect::<Vec<_>>(),
        "truncated": list.truncated,
        "unresponsive_nodes": list.unresponsive_nodes,
    })
}

/// A row of a table, with the load of its client or principal.
type ClientRow<'a, T> = (&'a T, v1::ClientLoad);

fn load_columns<'a, T>() -> [Column<ClientRow<'a, T>>; 6] {
    fn count(amount: Option<v1::ClientAmount>) -> String {
        rate(amount.unwrap_or_default().per_second)
    }
    fn bytes(amount: Option<v1::ClientAmount>) -> String {
        ByteSize(amount.unwrap_or_default().per_second.ceil() as u64).to_string()
    }

    [
        Column::number("CONNS", |(_, load)| load.connections.to_string()),
        Column::number("REQUESTS/S", |(_, load)| count(load.requests)),
        Column::number("WRITTEN/S", |(_, load)| bytes(load.written_bytes)),
        Column::number("READ/S", |(_, load)| bytes(load.read_bytes)),
        Column::number("ERRORS/S", |(_, load)| count(load.errors)),
        Column::number("THROTTLED/S", |(_, load)| count(load.throttled)),
    ]
}

fn principals_table(principals: &[v1::ListedPrincipal]) -> String {
    let mut columns: Vec<Column<ClientRow<'_, v1::ListedPrincipal>>> =
        vec![Column::name("PRINCIPAL", |(entry, _)| {
            printable(&entry.principal)
        })];
    columns.extend(load_columns());

    let first = principals.iter().take(MAX_PRINCIPALS);
    let rows = first.map(|entry| (entry, entry.load.unwrap_or_default()));
    output::table(&columns, &rows.collect::<Vec<_>>())
}

fn client_id(client: &v1::ListedClient) -> String {
    match (&client.address, client.client_id.as_str()) {
        (None, _) => "(all others)".to_owned(),
        (_, "") => "-".to_owned(),
        (_, id) => printable(id),
    }
}

fn clients_table(clients: &[v1::ListedClient]) -> String {
    let mut columns: Vec<Column<ClientRow<'_, v1::ListedClient>>> = vec![
        Column::name("PRINCIPAL", |(client, _)| printable(&client.principal)),
        Column::name("CLIENT ID", |(client, _)| client_id(client)),
        Column::words("ADDRESS", |(client, _)| {
            output::or_dash(client.address.as_ref())
        }),
        Column::words("PROTOCOL", |(client, _)| output::list(&client.protocols)),
    ];
    columns.extend(load_columns());
    columns.push(Column::name("SOFTWARE", |(client, _)| {
        output::list(&client.software)
    }));

    let rows = clients.iter();
    let rows = rows.map(|client| (client, client.load.unwrap_or_default()));
    output::table(&columns, &rows.collect::<Vec<_>>())
}

pub(crate) async fn run(global: &Global, command: ClientCommand) -> Outcome {
    let ClientCommand::List { sort, user, max } = command;
    let request = v1::ListClientsRequest {
        order: sort.order().into(),
        principal: user,
        limit: max,
    };
    let response = client(global)?.list_clients(&request).await;
    let list = response.map_err(|error| client_failure("cannot list clients", &error))?;
    for node in &list.unresponsive_nodes {
        output::notice(format!(
            "node {node} did not respond, so its clients and their load are missing"
        ));
    }

    if global.output == OutputFormat::Json {
        return output::json(&as_json(&list));
    }
    let Some(first) = list.clients.first() else {
        return output::line("there are no such clients");
    };

    // A principal with many client IDs can cause most of the load without having any of the first clients.
    if list.principals.len() > 1 {
        output::line(principals_table(&list.principals) + "\n")?;
    }
    output::line(clients_table(&list.clients))?;
    if list.truncated {
        output::line("\nThere are more clients. List them with --max or --user.")?;
    }
    if let Some(command) = &first.quota_command {
        output::line(format!(
            "\nTo limit the first client, choose a value and run:\n  {command}"
        ))?;
    }
    Ok(())
}
