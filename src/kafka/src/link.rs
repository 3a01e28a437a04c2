//! The Kafka client with which links read their sources. It implements [`quorate_link::Connection`], and decides nothing.
//!
//! The source is untrusted. Responses are decoded by hand, because `kafka-protocol` allocates whatever an array's length says.
//! Every wait, every response and all text that is passed on has a limit.
//!
//! `connector` opens a connection and `login` authenticates it. `connection` turns each call into `requests`, sends them through
//! the `socket`, and decodes the `responses`.

mod connection;
mod connector;
mod login;
mod requests;
mod responses;
mod socket;
#[cfg(test)]
mod tests;

pub use connector::SourceConnector;
