//! Opens and accepts all connections of a process, with or without TLS.
//!
//! [`accept`] serves a port up to a connection limit, and a [`Connector`] opens gRPC connections. The crate also has the
//! limits by which tenants (the principals that are charged for resources) share a node: [`SharedLimit`] and
//! [`WorkQueue`].

mod conn;
mod connection;
mod connector;
mod handshake;
mod incoming;
mod log_limit;
mod metering;
mod metrics;
mod node_server;
mod open_connections;
mod open_logins;
mod peer;
mod ports;
mod protocols;
mod quota;
mod ticks;
pub mod tls;
mod transport;

pub use conn::{BYTES_BEFORE_LOGIN, Conn, Reached};
pub use connection::{Connection, ConnectionLimits};
pub use connector::channel::{Channel, ExpectedCluster};
pub use connector::identity::{MISDIRECTED, NodeIdentity, RECEIVER, RESPONDER};
pub use connector::{CONNECTION_WINDOW, Connector, MESSAGE_BYTES, tune_server, web_address};
pub use handshake::Handshakes;
pub use incoming::{Accepted, Incoming};
pub use log_limit::LogLimit;
pub use metering::{Meter, WorkQueue, spawn_metered};
pub use metrics::{OpenGauge, describe as describe_metrics};
pub use node_server::{RuntimeChoice, serve_http2};
pub use open_logins::{LoginWatch, OpenLogins};
pub use peer::Peer;
pub use ports::{free_ports, is_port_in_use, loopback_host};
pub use protocols::{accept, serve_http1};
pub use quorate_auth::{SharedLimit, SharedPermit};
pub use quota::{ConnectionQuota, Displaced, OpenConnection};
pub use ticks::aligned_interval;
pub use transport::Transport;
