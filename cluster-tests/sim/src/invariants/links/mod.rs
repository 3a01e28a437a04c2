//! The checkers of links. They compare the logs and the image with the history of the source's model, and use nothing that
//! the fetcher or the coordinator believes.

mod entries;
mod i60_copied_records;
mod i62_handovers;
mod i63_copied_offsets;
pub(crate) mod i65_liveness;
pub(crate) mod oracle;
