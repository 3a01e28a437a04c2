//! Links, which copy the topics and offsets of another cluster, the *source*, into read-only *mirrors*. The numbered rules
//! (LK) are in the crate's README.md.
//!
//! The code is `async`, but reaches the clock, the source and the node only through [`LinkHost`], so the simulator runs it
//! unchanged. The source is untrusted: no response may cause a panic, or change what has been copied.
//!
//! - Every node runs a [`Fetcher`] for each link. It copies the records of the partitions that the node leads.
//! - One node runs the link's [`Coordinator`]. It copies topics, settings and offsets in rounds, and promotes mirrors.
//! - [`LinkDescription`] combines the image with the status of both, for operators.
//! - [`SchemaImporter`] copies a schema registry. `quorate schema import` uses it too.
//! - [`check()`] and [`acls()`] read a source on an operator's request, and change nothing.

mod acls;
mod check;
mod client;
mod coordinator;
mod description;
mod divergence;
mod fetcher;
mod host;
mod retry;
mod schemas;
mod source;
mod source_acl;
mod status;
mod text;

pub use acls::{AclPlan, acls};
pub use check::{CheckFinding, CheckReport, CheckRequest, CheckSeverity, check};
pub use client::SourceClient;
pub use coordinator::Coordinator;
pub use coordinator::requests::{Promotion, SyncError, SyncReport, SyncRequest};
pub use description::{LinkDescription, MirrorDescription, PartitionDescription};
pub use divergence::check_handovers;
pub use fetcher::Fetcher;
pub use host::{LinkHost, convert_all};
pub use schemas::{
    ImportReport, SchemaImporter, SourceRegistry, TargetRegistry, VersionCopy, VersionKey,
    check_registry, parse_version, skip_ids,
};
pub use source::{
    Connection, Connector, FetchRequest, FetchResponse, FetchedPartition, GroupDefect, LogEdge,
    PartitionLeader, ReplicaSize, SourceError, SourceErrorKind, SourceFeatures, SourceGroup,
    SourceMetadata, SourceOffset, SourcePartition, SourceResult, SourceTopic,
};
pub use source_acl::{RejectedAcl, SourceAcl};
pub use status::{
    FetchStatus, GroupState, NodeStatus, PartitionStatus, Problem, RoundStatus, Wait,
};
pub use text::printable;
