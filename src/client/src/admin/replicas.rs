//! Administrative calls about replica moves, draining and removing brokers, and cluster settings. All are idempotent.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::replicas_client::ReplicasClient;

use crate::admin::Resend;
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
                self.call(Resend::Allowed, |channel| async move {
                    let client = ReplicasClient::new(channel);
                    client.max_decoding_message_size(MESSAGE_BYTES).$method(request.clone()).await
                })
                .await
            }
        )*}
    };
}

calls! {
    /// Sets or cancels the target replicas of up to 1,000 partitions. The response has an outcome for each.
    reassign => reassign(ReassignRequest) -> ReassignResponse;
    /// Changes the number of replicas of every partition of a topic.
    set_replication_factor => set_replication_factor(SetReplicationFactorRequest) -> ReassignResponse;
    /// Lists the replica moves in progress and the brokers that are draining.
    list_moves => list_moves(ListMovesRequest) -> ListMovesResponse;
    /// Marks a broker for draining or removal, or clears that mark.
    mark_broker => mark_broker(MarkBrokerRequest) -> Drain;
    /// Returns the log ends of an offline partition's replicas, and with `accept_loss` elects the best running one.
    recover_partition => recover_partition(RecoverPartitionRequest) -> RecoverPartitionResponse;
    /// Describes the brokers' loads as the balancer sees them.
    describe_balance => describe_balance(DescribeBalanceRequest) -> DescribeBalanceResponse;
    /// Applies the changes of cluster settings in the request, if any, and returns all settings.
    cluster_settings => settings(ClusterSettingsRequest) -> ClusterSettingsResponse;
}
