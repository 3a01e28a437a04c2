//! The schema registry's part of the image, and the commands that change it (SR-1 to SR-5). The rules are in the README of
//! `quorate-schema`. Nothing here may parse a schema, because a fix to a parser would make images diverge (M7).

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod refusal;
pub(crate) mod state;
mod storage;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use storage::StoredSchemas;
