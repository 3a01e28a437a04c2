//! Tests of the whole crate.

mod manual;
