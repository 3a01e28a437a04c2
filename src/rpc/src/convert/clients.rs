//! Converts the list of clients and its query.

use quorate_auth::Principal;
use quorate_gateway::{
    ClientKey, ClientList, ClientLoad, ClientOrder, ClientQuery, ListedClient, Measure,
};
use quorate_proto::v1;
use quorate_types::{ErrorCode, RequestError};

/// The limit of a request that has none.
const DEFAULT_LIMIT: usize = 100;

const ORDERS: [(v1::ClientOrder, ClientOrder); 7] = {
    use ClientOrder::{Connections, Load, Rate};
    [
        (v1::ClientOrder::Unspecified, Load),
        (v1::ClientOrder::Connections, Connections),
        (v1::ClientOrder::Requests, Rate(Measure::Requests)),
        (v1::ClientOrder::Errors, Rate(Measure::Errors)),
        (v1::ClientOrder::Throttled, Rate(Measure::Throttled)),
        (v1::ClientOrder::WrittenBytes, Rate(Measure::WrittenBytes)),
        (v1::ClientOrder::ReadBytes, Rate(Measure::ReadBytes)),
    ]
};

pub(crate) fn query_from_proto(
    request: &v1::ListClientsRequest,
) -> Result<ClientQuery, RequestError> {
    let mut orders = ORDERS.into_iter();
    let Some((_, order)) = orders.find(|(number, _)| i32::from(*number) == request.order) else {
        let message = format!("{} is not a ClientOrder", request.order);
        return Err(RequestError::new(ErrorCode::InvalidRequest, message));
    };

    let principal = request.principal.as_deref().map(Principal::in_acl);
    Ok(ClientQuery {
        order,
        principal: principal.transpose()?,
        limit: match request.limit {
            0 => DEFAULT_LIMIT,
            limit => limit as usize,
        },
    })
}

pub(crate) fn query_to_proto(query: &ClientQuery) -> v1::ListClientsRequest {
    let order = ORDERS.into_iter().find(|(_, order)| *order == query.order);
    v1::ListClientsRequest {
        order: order.map_or(0, |(number, _)| number.into()),
        principal: query.principal.as_ref().map(ToString::to_string),
        limit: u32::try_from(query.limit).unwrap_or(u32::MAX),
    }
}

fn load_to_proto(load: &ClientLoad) -> v1::ClientLoad {
    let amount = |measure: Measure| {
        Some(v1::ClientAmount {
            per_second: load.rate(measure),
            total: load.totals[measure as usize],
        })
    };
    v1::ClientLoad {
        connections: load.connections,
        requests: amount(Measure::Requests),
        errors: amount(Measure::Errors),
        throttled: amount(Measure::Throttled),
        written_bytes: amount(Measure::WrittenBytes),
        read_bytes: amount(Measure::ReadBytes),
    }
}

fn load_from_proto(load: Option<v1::ClientLoad>) -> ClientLoad {
    let load = load.unwrap_or_default();
    let amounts = [
        load.requests,
        load.errors,
        load.throttled,
        load.written_bytes,
        load.read_bytes,
    ];
    let amounts = amounts.map(Option::unwrap_or_default);
    ClientLoad {
        connections: load.connections,
        rates: amounts.map(|amount| amount.per_second),
        totals: amounts.map(|amount| amount.total),
    }
}

pub(crate) fn list_to_proto(list: ClientList) -> v1::ListClientsResponse {
    let clients = list.clients.into_iter().map(|client| v1::ListedClient {
        quota_command: client.quota_command(),
        principal: client.key.principal.to_string(),
        client_id: client.key.client_id.to_string(),
        address: client.key.address.map(|address| address.to_string()),
        protocols: client.protocols.into_iter().collect(),
        software: client.software.into_iter().collect(),
        load: Some(load_to_proto(&client.load)),
    });
    let principals = list.principals.iter();
    let principals = principals.map(|(principal, load)| v1::ListedPrincipal {
        principal: principal.to_string(),
        load: Some(load_to_proto(load)),
    });

    let nodes = list.unresponsive_nodes.iter();
    v1::ListClientsResponse {
        clients: clients.collect(),
        principals: principals.collect(),
        truncated: list.is_truncated,
        unresponsive_nodes: nodes.map(|node| node.get()).collect(),
    }
}

/// Converts the list of one node. Entries with an invalid principal are left out.
pub(crate) fn list_from_proto(response: v1::ListClientsResponse) -> ClientList {
    let clients = response.clients.into_iter().filter_map(|client| {
        Some(ListedClient {
            key: ClientKey {
                principal: Principal::in_acl(&client.principal).ok()?,
                client_id: client.client_id.into(),
                address: client.address.and_then(|address| address.parse().ok()),
            },
            protocols: client.protocols.into_iter().collect(),
            software: client.software.into_iter().collect(),
            load: load_from_proto(client.load),
        })
    });
    let principals = response.principals.into_iter().filter_map(|entry| {
        let principal = Principal::in_acl(&entry.principal).ok()?;
        Some((principal, load_from_proto(entry.load)))
    });

    ClientList {
        clients: clients.collect(),
        principals: principals.collect(),
        is_truncated: response.truncated,
        unresponsive_nodes: Vec::new(),
    }
}
