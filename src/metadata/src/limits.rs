//! Accounts of the limits that tenants share in the image (SEC-36, SEC-37).

pub(crate) mod group_accounts;
pub(crate) mod id_families;
pub(crate) mod ledger;
pub(crate) mod stored_size;
pub(crate) mod topic_accounts;
