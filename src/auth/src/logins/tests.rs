//! Tests of the `logins` module.

mod token;
