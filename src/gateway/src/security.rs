//! Authentication, authorization, quotas and the audit log.

mod access;
pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod clients;
pub(crate) mod connections;
pub(crate) mod host_names;
pub(crate) mod issuer_keys;
pub(crate) mod login_queue;
pub(crate) mod logins;
pub(crate) mod quotas;
