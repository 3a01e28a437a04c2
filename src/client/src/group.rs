//! Consumer groups: the group member, and administrative calls about groups.
//!
//! - [`consumer`] is the public type.
//! - [`quorate_group::Member`] decides which partitions the member may read and when it releases
//!   them, and tracks how far the application has processed them.
//! - [`session`] sends the heartbeats, and [`poll_timeout`] handles an application that has stopped polling.
//! - [`commit`] and [`start`] write and read the group's offsets.
//! - [`coordinator`] finds the group's coordinator and calls it; [`admin`] has the calls for
//!   administration. [`partitions`] converts partitions to and from protobuf messages.

mod admin;
mod commit;
mod consumer;
mod coordinator;
mod options;
mod partitions;
mod poll_timeout;
mod session;
mod settings;
mod start;

pub use commit::OffsetToCommit;
pub(crate) use commit::ReturnedOffsets;
pub use consumer::{GroupConsumer, GroupEvent};
pub(crate) use options::check_topics;
pub use options::{GroupOptions, StartPosition};
