//! The simulated disks, network and clocks.

pub(crate) mod clock;
pub(crate) mod disk;
pub(crate) mod network;
#[cfg(test)]
mod tests;
