//! Combines the failures of a call that was attempted on several nodes into one error.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::Endpoint;

use crate::error::ClientError;

/// The maximum number of addresses that an error lists for each cause.
const MAX_NAMED: usize = 6;

/// The failures of one round over all nodes.
#[derive(Debug, Default)]
pub(crate) struct FailedAttempts {
    /// The addresses that could not be connected to, by cause.
    unreachable: BTreeMap<String, BTreeSet<String>>,
    /// The last failure of a node that was reached.
    last: Option<ClientError>,
}

impl FailedAttempts {
    pub(crate) fn add(&mut self, node: &Endpoint, error: ClientError) {
        let ClientError::Unreachable(message) = error else {
            self.last = Some(error);
            return;
        };

        let address = node.to_string();
        let cause = message
            .strip_prefix(&format!("{address}: "))
            .unwrap_or(&message);
        let nodes = self.unreachable.entry(cause.to_owned()).or_default();
        nodes.insert(address);
    }

    /// The last error of a node that was reached. If none was, an error that lists the addresses that were tried.
    pub(crate) fn into_error(self) -> ClientError {
        if let Some(error) = self.last {
            return error;
        }

        let causes = self.unreachable.into_iter().map(|(cause, nodes)| {
            let more = match nodes.len().saturating_sub(MAX_NAMED) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let addresses: Vec<String> = nodes.into_iter().take(MAX_NAMED).collect();
            format!("{}{more}: {cause}", addresses.join(", "))
        });
        ClientError::Unreachable(causes.collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(failures: impl IntoIterator<Item = (u16, ClientError)>) -> String {
        let mut attempts = FailedAttempts::default();
        for (port, error) in failures {
            let host = "a".to_owned();
            attempts.add(&Endpoint { host, port }, error);
        }
        attempts.into_error().to_string()
    }

    fn unreachable(port: u16, cause: &str) -> (u16, ClientError) {
        (port, ClientError::Unreachable(format!("a:{port}: {cause}")))
    }

    #[test]
    fn the_error_names_all_addresses_by_cause() {
        let message = round([
            unreachable(3, "refused"),
            unreachable(1, "refused"),
            unreachable(2, "no route"),
        ]);
        assert_eq!(
            message,
            "cannot connect to a:2: no route; a:1, a:3: refused"
        );
        let many = round((1..=9).map(|port| unreachable(port, "refused")));
        assert!(many.ends_with("a:5, a:6 and 3 more: refused"), "{many}");
    }

    #[test]
    fn what_a_node_said_counts_more_than_those_that_are_down() {
        let error = ClientError::Connection("a:2: no response in time".to_owned());
        let message = round([(2, error), unreachable(3, "refused")]);
        assert!(message.contains("no response in time"), "{message}");
    }
}
