//! Converts between the workspace's own types and the protobuf messages, and maps error codes to gRPC statuses.
//! This crate performs no I/O.

mod convert;
mod error;
mod groups;
mod security;
mod unsent;

pub use convert::{
    WireError, acks_from_proto, acks_to_proto, endpoint_to_proto, isolation_from_proto,
    isolation_to_proto, producer_epoch_from_proto, topic_id_from_proto, transaction_key_from_proto,
};
pub use error::{DOMAIN, ErrorInfo, GrpcCode, grpc_code};
pub use groups::{
    SUBSCRIPTION_TOPICS, assignor_from_proto, assignor_to_proto, client_id_from_proto,
    group_id_from_proto, instance_id_from_proto, member_id_from_proto, subscription_from_proto,
};
pub use security::{
    acl_from_proto, acl_to_proto, encode_forwarded_login, encode_forwarded_tenant, keys_to_proto,
    parse_forwarded_login, parse_forwarded_tenant, policy_from_proto, policy_to_proto,
    quota_entity_from_proto, security_change_from_proto, security_report_from_proto,
    security_report_to_proto, security_to_proto,
};
pub use unsent::was_not_sent;

/// The gRPC metadata key that marks a request which must not be forwarded. A client sets it to learn which node is the
/// leader.
pub const NO_FORWARD: &str = "quorate-no-forward";

/// The gRPC metadata key that marks a request which a node has forwarded. It is honored only on the internal port.
pub const FORWARDED: &str = "quorate-forwarded";

/// The gRPC metadata key for the login, as JSON, of the client on whose behalf a node makes a call (SEC-25). It is
/// accepted only on the internal port.
pub const FORWARDED_LOGIN: &str = "quorate-forwarded-bin";

/// The gRPC metadata key for a tenant (the account that is charged for using shared limits), as JSON. A node sets it
/// when it makes a call with its own login on that tenant's behalf (SEC-25). It is accepted only on the internal port.
pub const FORWARDED_TENANT: &str = "quorate-tenant-bin";
