//! The records of one queue in one partition: which of them a worker gets, and what their outcomes change (Q2 to Q11).

pub(crate) mod attempts;
mod backlog;
mod locks;
pub(crate) mod partition;
pub(crate) mod reads;
#[cfg(test)]
mod tests;
