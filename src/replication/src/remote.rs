//! Moves a partition's history to the object store, and finds it there. The TS rules are in `remote/README.md`.
//!
//! The code here is `async`, but uses no runtime, clock or socket: it reaches everything through [`ObjectStore`] and
//! [`RemoteHost`]. The broker implements them with real I/O, and the simulator with simulated I/O.
//!
//! None of this runs on the replica loop. Like a consumer, it works from a [`ReadView`](crate::ReadView) and an image,
//! both of which may be out of date. That is safe because the quorum validates every change (TS-6).

pub(crate) mod claims;
pub(crate) mod cleaner;
pub(crate) mod fetch;
mod gaps;
pub(crate) mod host;
pub(crate) mod object;
pub(crate) mod reader;
pub(crate) mod recovery;
pub(crate) mod store;
#[cfg(test)]
mod tests;
pub(crate) mod uploader;
