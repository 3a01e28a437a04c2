//! Tests of the `codec` module.

mod golden;
mod golden_script;
