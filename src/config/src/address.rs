//! Validates advertised addresses.

use quorate_types::{Endpoint, InvalidValue};

/// Parses an address that clients or other nodes connect to. Wildcard addresses are rejected.
pub(crate) fn parse_advertised(text: &str) -> Result<Endpoint, InvalidValue> {
    let endpoint: Endpoint = text.parse()?;
    if endpoint.is_unspecified() {
        let host = &endpoint.host;
        return Err(format!(
            "{host} is a wildcard address that cannot be connected to; use the name or address \
             at which clients or other nodes reach this node"
        )
        .into());
    }
    Ok(endpoint)
}
