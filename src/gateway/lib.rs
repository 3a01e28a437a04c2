//! Request handling that all protocol frontends (gRPC, Kafka and the console) share: looking up topics, partition
//! leaders and group coordinators, making admin changes, assigning producer IDs and epochs, and enforcing quotas.
//!
//! A frontend decodes a request, makes calls on behalf of its [`Caller`], and encodes the results. Only the gateway
//! makes authorization decisions (SEC-22).

mod access;
mod admin;
mod audit;
mod caller;
mod calls;
mod changes;
mod cluster;
mod confirm;
mod connections;
mod forward;
mod gateway;
mod groups;
mod issuer_keys;
mod leaders;
mod login_queue;
mod logins;
mod logs;
mod node_producers;
mod offsets;
mod open_transactions;
mod produce;
mod producer_pool;
mod producers;
mod quotas;
mod replicas;
mod topics;
mod transactions;

pub use admin::NewTopic;
pub use caller::{Caller, Groups, Logs, Replicas, Topics, Transactions};
pub use calls::{NamedOffset, OffsetLookup, PartitionMetadata, Route, TopicKey};
pub use cluster::Election;
pub use connections::{CallerConnection, sweep_logins};
pub use forward::{Forward, ForwardError, Retry};
pub use gateway::{Gateway, GatewayConfig};
pub use leaders::LeadersVersion;
pub use logins::{Logins, ScramLogin};
pub use logs::fetch_error;
pub use node_producers::NodeProducer;
pub use offsets::MAX_OFFSETS;
pub use open_transactions::{DescribedTransaction, TransactionList};
pub use produce::{PartitionBatch, StartedProduce, batch_error};
pub use quotas::Quotas;
pub use replicas::{ReassignOptions, Reassigned, Target};
pub use transactions::KeptClient;

/// Registers the descriptions of this crate's metrics. Call it once, after installing the recorder.
pub fn describe_metrics() {
    metrics::describe_counter!(
        "quorate_access_refused_total",
        "Failed authentications and requests denied for lack of permission"
    );
    metrics::describe_counter!(
        "quorate_throttled_requests_total",
        "Requests throttled by a quota"
    );
}
