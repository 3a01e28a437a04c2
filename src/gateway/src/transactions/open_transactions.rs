//! Lists open transactions. It asks the partition leaders, because the image does not know which transactions have
//! written records.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_auth::{Operation, Resource};
use quorate_broker::PartitionTransaction;
use quorate_macros::boxed;
use quorate_metadata::{Broker, BrokerState, TransactionalProducer};
use quorate_record::ProducerState;
use quorate_types::{NodeId, RequestError, TransactionKey, TransactionalId};
use tokio::time::timeout;

use crate::caller::{Logs, Transactions};
use crate::calls::PartitionMetadata;
use crate::logs::fetch_error;

/// How long a node may take to list its transactions.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whose partitions a listing of transactions covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListScope {
    /// Those of all nodes.
    Cluster,
    /// Those that this node leads.
    Node,
}

/// An open transaction, combined from all partitions that it has written to.
#[derive(Debug, Clone)]
pub struct DescribedTransaction {
    /// Its producer ID and epoch.
    pub key: TransactionKey,
    /// Its producer, unless that has been removed from the image.
    pub producer: Option<Arc<TransactionalProducer>>,
    /// The longest time for which it has been open in any partition.
    pub age: Duration,
    /// The partitions in which it has records, limited to the topics that the caller may describe.
    pub partitions: Vec<PartitionTransaction>,
}

impl DescribedTransaction {
    /// Its transactional ID, unless that has expired.
    pub fn name(&self) -> Option<&TransactionalId> {
        self.producer.as_ref()?.name.as_ref()
    }
}

/// The open transactions of a cluster.
#[derive(Debug, Clone, Default)]
pub struct TransactionList {
    /// The transactions, oldest first.
    pub transactions: Vec<DescribedTransaction>,
    /// The nodes that did not respond. Their partitions may have further open transactions.
    pub unresponsive: Vec<NodeId>,
}

impl<'a> Transactions<'a> {
    /// Whether a transactional ID appears in the caller's lists. Without an ID, that requires Describe on the cluster.
    pub fn is_visible(self, name: Option<&TransactionalId>) -> bool {
        let resource = name.map(|id| Resource::transactional_id(id.as_str()));
        self.caller
            .may(Operation::Describe, resource.unwrap_or(Resource::CLUSTER))
    }

    /// Lists the open transactions that the caller may describe. Each node reports at most its oldest 10,000.
    ///
    /// # Errors
    /// Those of [`Caller::authorize_list`](crate::Caller::authorize_list).
    #[boxed('a)]
    pub async fn list(self, scope: ListScope) -> Result<TransactionList, RequestError> {
        self.caller.authorize_list().await?;
        if !self.caller.has_permissions() {
            return Ok(TransactionList::default());
        }

        let gateway = self.gateway;
        let image = gateway.image();
        let ask = async |broker: &Broker| {
            if broker.node == gateway.me() {
                return gateway.broker().open_transactions().await;
            }
            let response = gateway.forward().open_transactions(&broker.internal);
            timeout(NODE_TIMEOUT, response).await.ok()?.ok()
        };
        let is_included = |broker: &&Broker| {
            broker.state != BrokerState::Fenced
                && (scope == ListScope::Cluster || broker.node == gateway.me())
        };
        let brokers: Vec<_> = image.brokers().values().filter(is_included).collect();
        let responses = join_all(brokers.iter().map(|broker| ask(broker))).await;

        let unresponsive = brokers
            .iter()
            .zip(&responses)
            .filter(|(_, response)| response.is_none())
            .map(|(broker, _)| broker.node)
            .collect();

        let mut by_key = BTreeMap::new();
        for part in responses.into_iter().flatten().flatten() {
            let transaction = by_key
                .entry(part.key)
                .or_insert_with(|| DescribedTransaction {
                    key: part.key,
                    producer: image.transactions().producer(part.key.id).cloned(),
                    age: Duration::ZERO,
                    partitions: Vec::new(),
                });
            transaction.age = transaction.age.max(part.age);
            let topic = image.topic(part.partition.topic_id);
            if topic.is_some_and(|topic| self.caller.topics().is_visible(topic)) {
                transaction.partitions.push(part);
            }
        }

        let mut transactions: Vec<_> = by_key
            .into_values()
            .filter(|transaction| self.is_visible(transaction.name()))
            .collect();
        transactions.sort_by_key(|transaction| Reverse(transaction.age));
        Ok(TransactionList {
            transactions,
            unresponsive,
        })
    }
}

impl<'a> Logs<'a> {
    /// The idempotent and transactional producers in this node's replica of a partition (KIP-664).
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`; `NOT_LEADER_OR_FOLLOWER`.
    #[boxed('a)]
    pub async fn producers(
        self,
        partition: &PartitionMetadata,
    ) -> Result<Vec<ProducerState>, RequestError> {
        self.authorize(Operation::Read, partition).await?;
        let result = self.gateway.broker().producers(partition.id).await;
        result.map_err(|error| fetch_error(&error))
    }
}
