//! Moves, marks of brokers, and the settings of the cluster. A repeat of any of these calls changes nothing.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::replicas_client::ReplicasClient;

use crate::client::Client;
use crate::error::ClientError;

/// Declares methods that pass a request to the `Replicas` service.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident => $method:ident($request:ident) -> $response:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// [`ClientError::Refused`] with the reason, or another error if no node answers.
            #[boxed]
            pub async fn $name(&self, request: &v1::$request) -> Result<v1::$response, ClientError> {
                self.call(true, |channel| async move {
                    let client = ReplicasClient::new(channel);
                    client.max_decoding_message_size(MESSAGE_BYTES).$method(request.clone()).await
                })
                .await
            }
        )*}
    };
}

calls! {
    /// Sets or cancels the targets of up to 1,000 partitions. The answer has the outcome of each.
    reassign => reassign(ReassignRequest) -> ReassignResponse;
    /// Gives every partition of a topic another number of replicas.
    set_replication_factor => set_replication_factor(SetReplicationFactorRequest) -> ReassignResponse;
    /// The moves that are under way, and the brokers that drain.
    list_moves => list_moves(ListMovesRequest) -> ListMovesResponse;
    /// Drains or removes a broker, or takes that back.
    mark_broker => mark_broker(MarkBrokerRequest) -> Drain;
    /// The brokers' loads as the planner sees them.
    describe_balance => describe_balance(DescribeBalanceRequest) -> DescribeBalanceResponse;
    /// Changes settings of the cluster, if the request has any, and returns all of them.
    cluster_settings => settings(ClusterSettingsRequest) -> ClusterSettingsResponse;
}
