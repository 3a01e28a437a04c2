//! A client of the whole source cluster. It finds the right broker for each request, and never uses a broker of another
//! cluster (LK-9).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use quorate_macros::boxed;
use quorate_metadata::Link;
use quorate_types::{Endpoint, LeaderEpoch, LinkName, NodeId, Offset, TopicId, TopicName};

use crate::source::{
    Connection, Connector, LogEdge, SourceError, SourceErrorKind, SourceFeatures, SourceGroup,
    SourceMetadata, SourceOffset, SourcePartition, SourceResult,
};

/// The maximum number of addresses that one request tries. Each may take as long as the timeout of a connection.
const MAX_ATTEMPTS: usize = 6;
/// The limit on the partitions in all the responses that [`SourceClient::newest_metadata`] compares: about 4 MB.
const MAX_COMPARED_PARTITIONS: usize = 100_000;
/// The number of brokers whose metadata it compares even above that limit.
const MIN_COMPARED_BROKERS: usize = 2;

/// Fails if a broker's metadata is not that of the link's source.
pub(crate) fn check_cluster_id(
    metadata: &SourceMetadata,
    expected: &str,
    address: &Endpoint,
) -> SourceResult<()> {
    if metadata.cluster_id == expected {
        return Ok(());
    }

    let message = format!(
        "the broker at {address} belongs to cluster {}, but the link's source is {expected}; correct the address or, if \
         the source was recovered with its records, accept its new ID with `quorate link alter --source-cluster-id`",
        metadata.cluster_id
    );
    Err(SourceError::new(SourceErrorKind::WrongCluster, message))
}

/// Fails if a connection is not encrypted although the link's were when it was created. Anyone on the network could otherwise
/// feed records to a node that has lost its credentials (LK-3).
pub(crate) fn check_tls(features: SourceFeatures, requires_tls: bool) -> SourceResult<()> {
    if features.has_tls || !requires_tls {
        return Ok(());
    }

    let message = "the link was created with TLS, but this node would connect without it; restore the link's directory in \
                   link-credentials";
    Err(SourceError::new(SourceErrorKind::Login, message))
}

/// The connections of one task to the source.
pub struct SourceClient {
    connector: Arc<dyn Connector>,
    link: LinkName,
    bootstrap: Vec<Endpoint>,
    /// The ID that all brokers must report. Without one, the first broker's is adopted.
    cluster_id: Option<String>,
    requires_tls: bool,
    /// The brokers in the last metadata.
    brokers: BTreeMap<NodeId, Endpoint>,
    connections: BTreeMap<Endpoint, Box<dyn Connection>>,
    /// The address that has answered the last request for which any broker will do.
    preferred: Option<Endpoint>,
    /// Where in the list of addresses the search for another one continues.
    cursor: usize,
    /// Where in the list of brokers the last comparison of their metadata began.
    compared: usize,
    features: Option<SourceFeatures>,
}

impl SourceClient {
    /// Creates a client that has not connected yet. `link` selects the credentials.
    pub fn new(
        connector: Arc<dyn Connector>,
        link: LinkName,
        bootstrap: Vec<Endpoint>,
        cluster_id: Option<String>,
    ) -> Self {
        Self {
            connector,
            link,
            bootstrap,
            cluster_id,
            requires_tls: false,
            brokers: BTreeMap::new(),
            connections: BTreeMap::new(),
            preferred: None,
            cursor: 0,
            compared: 0,
            features: None,
        }
    }

    /// Creates a client for the source of a link.
    pub fn for_link(connector: Arc<dyn Connector>, link: &Link) -> Self {
        let settings = &link.settings;
        let cluster_id = Some(settings.source_cluster_id.clone());
        Self::new(
            connector,
            link.name.clone(),
            settings.bootstrap.clone(),
            cluster_id,
        )
        .require_tls(settings.requires_tls)
    }

    /// Sets whether connections without TLS are refused (LK-3).
    #[must_use]
    pub fn require_tls(self, requires_tls: bool) -> Self {
        Self {
            requires_tls,
            ..self
        }
    }

    /// Starts over if an operator has changed the link's addresses or cluster ID. Returns whether it did.
    pub(crate) fn follow(&mut self, link: &Link) -> bool {
        let settings = &link.settings;
        let has_changed = self.bootstrap != settings.bootstrap
            || self.cluster_id.as_ref() != Some(&settings.source_cluster_id)
            || self.requires_tls != settings.requires_tls;
        if has_changed {
            *self = Self::for_link(Arc::clone(&self.connector), link);
        }
        has_changed
    }

    /// What the source supports, once a broker has responded.
    pub fn features(&self) -> Option<SourceFeatures> {
        self.features
    }

    /// Makes the next request ask another broker, because the last one may be cut off from its cluster.
    pub(crate) fn change_broker(&mut self) {
        self.preferred = None;
    }

    async fn open(
        connector: &dyn Connector,
        link: &LinkName,
        cluster_id: Option<&str>,
        requires_tls: bool,
        address: &Endpoint,
    ) -> SourceResult<Box<dyn Connection>> {
        let mut connection = connector.connect(link, address).await?;
        check_tls(connection.features(), requires_tls)?;
        if let Some(cluster_id) = cluster_id {
            check_cluster_id(&connection.metadata(Some(&[])).await?, cluster_id, address)?;
        }
        Ok(connection)
    }

    fn next_address(&mut self) -> Option<Endpoint> {
        let brokers = self.brokers.values();
        let others = brokers.filter(|address| !self.bootstrap.contains(address));
        let addresses: Vec<_> = self.bootstrap.iter().chain(others).collect();

        let address = addresses.get(self.cursor.checked_rem(addresses.len())?);
        self.cursor = self.cursor.wrapping_add(1);
        address.map(|address| (*address).clone())
    }

    /// Sends a request to any broker, and tries others if that fails. `arguments` is passed on to `request`.
    pub(crate) async fn ask_any<A: Sync + ?Sized, T>(
        &mut self,
        arguments: &A,
        request: impl for<'a> Fn(&'a mut dyn Connection, &'a A) -> BoxFuture<'a, SourceResult<T>>,
    ) -> SourceResult<T> {
        let mut last_error = SourceError::transient("the link has no address of the source");
        let attempts = self.bootstrap.len() + self.brokers.len();

        for _ in 0..attempts.min(MAX_ATTEMPTS) {
            let Some(address) = self.preferred.take().or_else(|| self.next_address()) else {
                break;
            };
            let attempt = async {
                let mut connection = match self.connections.remove(&address) {
                    Some(connection) => connection,
                    None => {
                        let cluster_id = self.cluster_id.as_deref();
                        Self::open(
                            &*self.connector,
                            &self.link,
                            cluster_id,
                            self.requires_tls,
                            &address,
                        )
                        .await?
                    }
                };
                let response = request(&mut *connection, arguments).await?;
                SourceResult::Ok((connection, response))
            };

            match attempt.await {
                Ok((connection, response)) => {
                    self.features = Some(connection.features());
                    self.connections.insert(address.clone(), connection);
                    self.preferred = Some(address);
                    return Ok(response);
                }
                // A wrong password explains more than a broker that is down.
                Err(error) if last_error.kind.needs_operator() && !error.kind.needs_operator() => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Sends each broker one request with its items, all at once. Returns the results in the order of `items`.
    pub(crate) async fn ask_each<I: Send + Sync, T: Send>(
        &mut self,
        items: Vec<(NodeId, I)>,
        request: impl for<'a> Fn(
            &'a mut dyn Connection,
            &'a [I],
        ) -> BoxFuture<'a, SourceResult<Vec<SourceResult<T>>>>
        + Sync,
    ) -> Vec<SourceResult<T>> {
        let unknown = || {
            Err(SourceError::transient(
                "the source no longer lists the broker",
            ))
        };
        let mut results: Vec<_> = items.iter().map(|_| unknown()).collect();

        let mut by_address: BTreeMap<&Endpoint, (Vec<usize>, Vec<I>)> = BTreeMap::new();
        for (index, (broker, item)) in items.into_iter().enumerate() {
            if let Some(address) = self.brokers.get(&broker) {
                let (indexes, items) = by_address.entry(address).or_default();
                indexes.push(index);
                items.push(item);
            }
        }

        let mut calls = Vec::new();
        for (address, (indexes, items)) in by_address {
            let connection = self.connections.remove(address);
            let open = Self::open(
                &*self.connector,
                &self.link,
                self.cluster_id.as_deref(),
                self.requires_tls,
                address,
            );
            let request = &request;
            let call = async move {
                let mut connection = match connection {
                    Some(connection) => connection,
                    None => open.await?,
                };
                let responses = request(&mut *connection, &items).await?;
                SourceResult::Ok((connection, responses))
            };
            calls.push(async move { (address, indexes, call.await) }.boxed());
        }

        for (address, indexes, result) in join_all(calls).await {
            match result {
                Ok((connection, responses)) => {
                    self.connections.insert(address.clone(), connection);
                    for (index, response) in indexes.into_iter().zip(responses) {
                        results[index] = response;
                    }
                }
                Err(error) => {
                    for index in indexes {
                        results[index] = Err(error.clone());
                    }
                }
            }
        }
        results
    }

    /// Sends the same request to all brokers in the last metadata at once.
    pub(crate) async fn ask_all<T: Send + 'static>(
        &mut self,
        request: for<'a> fn(&'a mut dyn Connection) -> BoxFuture<'a, SourceResult<T>>,
    ) -> Vec<(NodeId, SourceResult<T>)> {
        let brokers: Vec<NodeId> = self.brokers.keys().copied().collect();
        let items = brokers.iter().map(|broker| (*broker, ())).collect();
        let results = self
            .ask_each(items, |connection, _| {
                async move { Ok(vec![Ok(request(connection).await?)]) }.boxed()
            })
            .await;
        brokers.into_iter().zip(results).collect()
    }

    /// Describes the cluster and these topics, or all topics for `None`. Later requests go to the brokers that it lists.
    ///
    /// # Errors
    /// The most telling error of the brokers that were tried.
    #[boxed]
    pub async fn metadata(
        &mut self,
        topics: Option<Vec<TopicName>>,
    ) -> SourceResult<SourceMetadata> {
        let metadata = self
            .ask_any(&topics, |connection, topics| {
                connection.metadata(topics.as_deref())
            })
            .await?;

        self.cluster_id
            .get_or_insert_with(|| metadata.cluster_id.clone());
        self.brokers.clone_from(&metadata.brokers);
        self.connections.retain(|address, _| {
            self.preferred.as_ref() == Some(address) || self.brokers.values().any(|a| a == address)
        });
        Ok(metadata)
    }

    /// Describes all topics with the newest of what the brokers know. One broker's metadata may lack a topic or a leader that
    /// already has records, but that leader's does not (LK-11). If that would take too many bytes, it asks a different few
    /// of the brokers each time.
    ///
    /// # Errors
    /// If any of those brokers fails.
    #[boxed]
    pub(crate) async fn newest_metadata(&mut self) -> SourceResult<SourceMetadata> {
        let mut metadata = self.metadata(None).await?;

        let topics = metadata.topics.values().flatten();
        let partitions: usize = topics.map(|topic| topic.partitions.len()).sum();
        let is_other = |(_, address): &(_, &Endpoint)| self.preferred.as_ref() != Some(address);
        let mut others: Vec<_> = self
            .brokers
            .iter()
            .filter(is_other)
            .map(|(id, _)| (*id, ()))
            .collect();
        let count = (MAX_COMPARED_PARTITIONS / partitions.max(1)).max(MIN_COMPARED_BROKERS);
        if count < others.len() {
            self.compared = (self.compared + count) % others.len();
            others.rotate_left(self.compared);
            others.truncate(count);
        }

        let responses = self.ask_each(others, |connection, _| {
            async { Ok(vec![Ok(connection.metadata(None).await?)]) }.boxed()
        });
        for response in responses.await {
            metadata.merge(response?);
        }
        self.brokers.clone_from(&metadata.brokers);
        Ok(metadata)
    }

    /// Reads the effective values of these settings for each topic.
    ///
    /// # Errors
    /// As for [`Self::metadata`].
    #[boxed]
    pub async fn topic_settings(
        &mut self,
        topics: Vec<TopicName>,
        settings: &'static [&'static str],
    ) -> SourceResult<Vec<SourceResult<BTreeMap<String, String>>>> {
        if topics.is_empty() {
            return Ok(Vec::new());
        }
        self.ask_any(&topics, |connection, topics| {
            connection.topic_settings(topics, settings)
        })
        .await
    }

    /// Like [`Self::topic_settings`], but each topic must have the given ID. The request names topics, so the same broker must
    /// afterward still list them with those IDs. The retention of a recreated topic could otherwise delete the old one's copies.
    pub(crate) async fn settings_by_id(
        &mut self,
        topics: Vec<(TopicName, Option<TopicId>)>,
        settings: &'static [&'static str],
    ) -> SourceResult<Vec<SourceResult<BTreeMap<String, String>>>> {
        if topics.is_empty() {
            return Ok(Vec::new());
        }

        let names: Vec<TopicName> = topics.iter().map(|(name, _)| name.clone()).collect();
        let (results, metadata) = self
            .ask_any(&names, |connection, names| {
                async {
                    let results = connection.topic_settings(names, settings).await?;
                    Ok((results, connection.metadata(Some(names)).await?))
                }
                .boxed()
            })
            .await?;

        let check_id = |((name, id), result): (&(TopicName, Option<TopicId>), SourceResult<_>)| {
            let values = result?;
            metadata.topic(name, *id)?;
            Ok(values)
        };
        Ok(topics.iter().zip(results).map(check_id).collect())
    }

    /// Looks up one end of each partition's log at its leader.
    #[boxed]
    pub async fn list_offsets(
        &mut self,
        partitions: Vec<(NodeId, SourcePartition)>,
        edge: LogEdge,
    ) -> Vec<SourceResult<Offset>> {
        self.ask_each(partitions, |connection, partitions| {
            connection.list_offsets(partitions, edge)
        })
        .await
    }

    /// Calls [`Connection::end_of_epochs`] at each partition's leader.
    pub(crate) async fn end_of_epochs(
        &mut self,
        partitions: Vec<(NodeId, (SourcePartition, LeaderEpoch))>,
    ) -> Vec<SourceResult<Option<(LeaderEpoch, Offset)>>> {
        self.ask_each(partitions, |connection, partitions| {
            connection.end_of_epochs(partitions)
        })
        .await
    }

    /// Lists the groups of all brokers in the last metadata, each with the brokers that claim to coordinate it. There are
    /// several if one of them has not learned yet that the group has moved.
    ///
    /// # Errors
    /// If any broker fails, because its groups would be missing.
    #[boxed]
    pub async fn list_groups(&mut self) -> SourceResult<BTreeMap<SourceGroup, Vec<NodeId>>> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (broker, list) in self.ask_all(|connection| connection.list_groups()).await {
            for group in BTreeSet::from_iter(list?) {
                groups.entry(group).or_default().push(broker);
            }
        }
        Ok(groups)
    }

    /// Calls [`Connection::group_offsets`] at each group's coordinator.
    pub(crate) async fn group_offsets(
        &mut self,
        groups: Vec<(NodeId, SourceGroup)>,
        require_stable: bool,
    ) -> Vec<SourceResult<Vec<SourceOffset>>> {
        self.ask_each(groups, |connection, groups| {
            connection.group_offsets(groups, require_stable)
        })
        .await
    }
}
