//! Requests for authentication, ACLs, users and quotas.

pub(crate) mod acls;
pub(crate) mod client_quotas;
pub(crate) mod sasl;
pub(crate) mod scram_users;
