//! The schema registry (SR-1 to SR-18). Its permissions are tested in `rights`, and real clients in `clients/kafka`.

mod api;
mod faults;
mod validation;
