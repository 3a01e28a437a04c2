//! Converts between the crates' own types and those of the protocol files, and maps error codes to
//! gRPC statuses. Pure.

mod convert;
mod error;
mod groups;
mod security;
mod unsent;

pub use convert::{
    WireError, acks, acks_to_proto, endpoint_to_proto, isolation, isolation_to_proto,
    producer_epoch, topic_id, transaction_key,
};
pub use error::{DOMAIN, ErrorInfo, GrpcCode, grpc_code};
pub use groups::{
    SUBSCRIPTION_TOPICS, assignor, assignor_to_proto, client_id, group_id, instance_id, member_id,
    subscription,
};
pub use security::{
    acl, acl_to_proto, forwarded_login, forwarded_tenant, keys_to_proto, parse_forwarded_login,
    parse_forwarded_tenant, policy, policy_to_proto, quota_entity, security_change,
    security_report, security_report_to_proto, security_to_proto,
};
pub use unsent::was_not_sent;

/// The gRPC metadata key of requests that must not be forwarded. A client sets it to learn which node
/// leads.
pub const NO_FORWARD: &str = "quorate-no-forward";

/// The gRPC metadata key of requests that a node has forwarded. Counts only on the port for nodes.
pub const FORWARDED: &str = "quorate-forwarded";

/// The gRPC metadata key with the login of the client that a node calls for, as JSON (SEC-25). Counts only on the port for
/// nodes.
pub const FORWARDED_LOGIN: &str = "quorate-forwarded-bin";

/// The gRPC metadata key with the tenant that is charged for a call which a node makes with its own login, as JSON (SEC-25).
/// Counts only on the port for nodes.
pub const FORWARDED_TENANT: &str = "quorate-tenant-bin";
