//! Lists the transactions that are really open: the leaders are asked, since the image does not know what was written.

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

/// An open transaction in all its partitions.
#[derive(Debug, Clone)]
pub struct DescribedTransaction {
    /// Its producer id and epoch.
    pub key: TransactionKey,
    /// Its producer, unless the image has forgotten it.
    pub producer: Option<Arc<TransactionalProducer>>,
    /// The longest time for which a leader has known it.
    pub age: Duration,
    /// Where it has records, as far as the caller may describe these topics.
    pub partitions: Vec<PartitionTransaction>,
}

impl DescribedTransaction {
    /// Its transactional id, unless that has expired.
    pub fn name(&self) -> Option<&TransactionalId> {
        self.producer.as_ref()?.name.as_ref()
    }
}

/// The open transactions of a cluster.
#[derive(Debug, Clone, Default)]
pub struct TransactionList {
    /// The oldest first.
    pub transactions: Vec<DescribedTransaction>,
    /// The nodes that did not answer. Their partitions may have more.
    pub silent: Vec<NodeId>,
}

impl<'a> Transactions<'a> {
    /// Whether the caller sees a transactional id in lists.
    pub fn shows(self, name: Option<&TransactionalId>) -> bool {
        let own = name.map(|id| Resource::transactional_id(id.as_str()));
        self.caller
            .may(Operation::Describe, own.unwrap_or(Resource::CLUSTER))
    }

    /// The open transactions that the caller may describe: in the whole cluster, or only in the partitions that this node
    /// leads. Each node lists its oldest 10,000.
    ///
    /// # Errors
    /// Those of [`Caller::authorize_list`](crate::Caller::authorize_list).
    #[boxed('a)]
    pub async fn list(self, is_local: bool) -> Result<TransactionList, RequestError> {
        self.caller.authorize_list().await?;
        if !self.caller.has_permissions() {
            return Ok(TransactionList::default());
        }

        let (gateway, image) = (self.gateway, self.gateway.image());
        let ask = async |broker: &Broker| {
            if broker.node == gateway.me() {
                return gateway.broker().open_transactions().await;
            }
            let asked = gateway.forward().open_transactions(&broker.internal);
            timeout(NODE_TIMEOUT, asked).await.ok()?.ok()
        };
        let is_asked = |it: &&Broker| {
            it.state != BrokerState::Fenced && (!is_local || it.node == gateway.me())
        };
        let brokers: Vec<_> = image.brokers().values().filter(is_asked).collect();
        let answers = join_all(brokers.iter().map(|broker| ask(broker))).await;
        let unanswered = brokers
            .iter()
            .zip(&answers)
            .filter(|(_, answer)| answer.is_none());
        let silent = unanswered.map(|(broker, _)| broker.node).collect();
        let mut by_key = BTreeMap::new();
        for part in answers.into_iter().flatten().flatten() {
            let whole = by_key
                .entry(part.key)
                .or_insert_with(|| DescribedTransaction {
                    key: part.key,
                    producer: image.transactions().producer(part.key.id).cloned(),
                    age: Duration::ZERO,
                    partitions: Vec::new(),
                });
            whole.age = whole.age.max(part.age);
            let topic = image.topic(part.partition.topic_id);
            whole.partitions.extend(
                topic
                    .filter(|known| self.caller.topics().shows(known))
                    .map(|_| part),
            );
        }
        let mut transactions: Vec<_> = by_key
            .into_values()
            .filter(|it| self.shows(it.name()))
            .collect();
        transactions.sort_by_key(|it| Reverse(it.age));
        Ok(TransactionList {
            transactions,
            silent,
        })
    }
}

impl<'a> Logs<'a> {
    /// The idempotent and transactional producers of a partition that this node leads (KIP-664).
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`; `NOT_LEADER_OR_FOLLOWER`.
    #[boxed('a)]
    pub async fn producers(
        self,
        partition: &PartitionMetadata,
    ) -> Result<Vec<ProducerState>, RequestError> {
        self.authorize(Operation::Read, partition).await?;
        let listed = self.gateway.broker().producers(partition.id).await;
        listed.map_err(|error| fetch_error(&error))
    }
}
