//! Runs with a schema registry. Clients on all nodes take the steps of the gateway, with the production image.
//!
//! Not simulated: parsing, opaque schemas, permissions, the limits of SR-5, and the validation of records (I73).

mod clients;
mod gateway;
mod model;
pub(crate) mod oracle;
pub(crate) mod plan;
