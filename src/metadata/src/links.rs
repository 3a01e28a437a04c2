//! Links, which copy the topics of another cluster into *mirrors*: their state in the image, and the commands that change
//! it. The LK rules are in the README of the crate `quorate-link`.

mod apply;
pub(crate) mod command;
mod leaders;
mod rounds;
pub(crate) mod state;
#[cfg(test)]
pub(crate) mod tests;
