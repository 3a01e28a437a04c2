//! The HTTP API without security. `rights/http.rs` tests it with logins, ACLs and quotas.

mod bad_input;
mod browsers;
mod events;
mod gaps;
mod keys;
mod reads;
mod selection;
mod turns;
mod writes;
