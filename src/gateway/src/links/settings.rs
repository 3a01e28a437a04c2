//! Checks a source, and creates, alters and deletes links (LK-1, LK-3).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_link::{CheckReport, CheckRequest};
use quorate_macros::boxed;
use quorate_metadata::{LinkChange, LinkSettings};
use quorate_types::words::nodes;
use quorate_types::{ErrorCode, LinkName, NodeId, RequestError};

use crate::admin::{ChangeMode, requested_settings};
use crate::caller::Links;
use crate::confirm::refuse_accidental_cluster;
use crate::links::host::{NodeHost, compile_pattern};
use crate::links::peers::{LOGIN_TIMEOUT, PeerRequest, SourceLogin, ask_all, read_source};
use crate::links::remote_registry::check_url;
use crate::links::view::{SOURCE_TIMEOUT, find_link};

/// The time for the network, in addition to that for a login.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

fn check_patterns(settings: &LinkSettings) -> Result<(), RequestError> {
    let patterns = [&settings.topics, &settings.exclude, &settings.groups];
    for pattern in patterns.into_iter().flatten() {
        compile_pattern(pattern).map_err(|error| RequestError {
            message: format!("{pattern:?}: {}", error.message),
            ..error
        })?;
    }
    Ok(())
}

/// The cluster ID that all nodes have found at the source, and whether they use TLS.
///
/// # Errors
/// If a node cannot log in, if the nodes have reached different clusters, or if only some use TLS.
fn common_login(
    logins: Vec<(NodeId, Result<SourceLogin, RequestError>)>,
) -> Result<SourceLogin, RequestError> {
    let has_tls = logins
        .iter()
        .any(|(_, login)| login.as_ref().is_ok_and(|login| login.has_tls));
    let mut cluster_ids = BTreeSet::new();
    let mut failures: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
    let mut code = None;
    for (node, login) in logins {
        match login {
            Ok(login) if login.has_tls != has_tls => {
                code.get_or_insert(ErrorCode::InvalidConfig);
                let reason =
                    "other nodes use TLS; give all nodes the same directory in link-credentials";
                failures.entry(reason.to_owned()).or_default().push(node);
            }
            Ok(login) => {
                cluster_ids.insert(login.cluster_id);
            }
            Err(error) => {
                code.get_or_insert(error.code);
                failures.entry(error.message).or_default().push(node);
            }
        }
    }

    if let Some(code) = code {
        let describe =
            |(reason, failed)| format!("{} cannot use the source: {reason}", nodes(failed, "and"));
        let lines: Vec<String> = failures.into_iter().map(describe).collect();
        return Err(RequestError::new(code, lines.join("\n")));
    }
    match (cluster_ids.pop_first(), cluster_ids.pop_first()) {
        (Some(cluster_id), None) => Ok(SourceLogin {
            cluster_id,
            has_tls,
        }),
        (Some(first), Some(second)) => Err(RequestError::new(
            ErrorCode::InvalidConfig,
            format!(
                "the source's addresses lead some nodes to cluster {first} and others to {second}; correct them"
            ),
        )),
        (None, _) => Err(RequestError::new(
            ErrorCode::BrokerNotAvailable,
            "no node of this cluster is active; try again",
        )),
    }
}

impl<'a> Links<'a> {
    /// Validates what the quorum cannot, and fills in this node's defaults.
    #[boxed('a)]
    async fn normalize(self, mut settings: LinkSettings) -> Result<LinkSettings, RequestError> {
        if settings.bootstrap.is_empty() {
            return Err(RequestError::invalid(
                "the address of at least one of the source's brokers is needed",
            ));
        }
        if let Some(url) = &settings.registry {
            check_url(url)?;
        }
        settings.topic_config = requested_settings(settings.topic_config)?;
        if settings.replication_factor == 0 {
            settings.replication_factor = self.gateway.default_replication_factor();
        }

        let check = move || check_patterns(&settings).map(|()| settings);
        let result = self.gateway.previews().run(check).await;
        result
            .map_err(|error| RequestError::new(ErrorCode::UnknownServerError, error.to_string()))?
    }

    /// Has every active node log in to the source, and stores its cluster ID and its use of TLS in the settings (LK-3).
    #[boxed('a)]
    async fn identify_source(
        self,
        link: &LinkName,
        settings: &mut LinkSettings,
    ) -> Result<(), RequestError> {
        let request = PeerRequest::LogIn {
            link: link.clone(),
            bootstrap: settings.bootstrap.clone(),
        };
        let logins = ask_all(self.gateway, &request, LOGIN_TIMEOUT + NETWORK_TIMEOUT).await;
        let SourceLogin {
            cluster_id,
            has_tls,
        } = common_login(logins)?;

        let expected = &settings.source_cluster_id;
        let own_id = self.gateway.image().cluster_id();
        let message = if own_id.is_some_and(|id| id.to_string() == cluster_id) {
            "the source's addresses belong to this cluster, which cannot copy from itself"
                .to_owned()
        } else if !expected.is_empty() && *expected != cluster_id {
            format!(
                "the source's addresses belong to cluster {cluster_id}, not to {expected}; correct them or, if the source \
                 was recovered with its records, give its new ID with --source-cluster-id"
            )
        } else {
            settings.source_cluster_id = cluster_id;
            settings.requires_tls = has_tls;
            return Ok(());
        };
        Err(RequestError::new(ErrorCode::InvalidConfig, message))
    }

    /// Reads a source, and lists what a link with these settings would not carry over. `link` only selects the credentials.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED` unless the caller is a super user; `REQUEST_TIMED_OUT` without a quorum;
    /// `INVALID_REGULAR_EXPRESSION`; `BROKER_NOT_AVAILABLE` if the source does not respond, and `INVALID_CONFIG` if it refuses.
    #[boxed('a)]
    pub async fn check_source(
        self,
        link: LinkName,
        settings: LinkSettings,
    ) -> Result<CheckReport, RequestError> {
        self.authorize().await?;
        let settings = self.normalize(settings).await?;

        let request = CheckRequest {
            link,
            bootstrap: settings.bootstrap,
            topics: settings.topics,
            exclude: settings.exclude,
            groups: settings.groups,
        };
        let host = NodeHost(self.gateway.clone());
        let check = read_source(SOURCE_TIMEOUT, quorate_link::check(&host, &request));
        let check_schemas = async {
            match &settings.registry {
                Some(url) => self.check_import(&request.link, url).await,
                None => Ok(Vec::new()),
            }
        };
        let (report, problems) = tokio::join!(check, check_schemas);

        let mut report = report?;
        for problem in problems.unwrap_or_else(|error| vec![error.message]) {
            report.add_schema_problem(&problem);
        }
        Ok(report)
    }

    /// Creates a link. An empty cluster ID is taken from the source, and a replication factor of 0 selects the default.
    ///
    /// # Errors
    /// Those of [`Self::check_source`] on any active node; `INVALID_REQUEST` if the link exists; `INVALID_CONFIG`.
    #[boxed('a)]
    pub async fn create(self, link: LinkName, settings: LinkSettings) -> Result<(), RequestError> {
        self.authorize().await?;
        self.gateway.wait_while_forming().await;
        refuse_accidental_cluster(self.gateway)?;

        let mut settings = self.normalize(settings).await?;
        let change = |settings: &LinkSettings| LinkChange::Create {
            link: link.clone(),
            settings: settings.clone(),
        };
        self.change(change(&settings), ChangeMode::ValidateOnly)
            .await?;

        self.identify_source(&link, &mut settings).await?;
        self.begin_import(&link, &settings).await?;
        self.authorize().await?;
        self.change(change(&settings), ChangeMode::Apply).await
    }

    /// Replaces the settings of a link. An empty cluster ID keeps the current one. The source is needed only if its addresses
    /// or its ID change.
    ///
    /// # Errors
    /// As for [`Self::create`], but `INVALID_REQUEST` if the link does not exist.
    #[boxed('a)]
    pub async fn alter(self, link: LinkName, settings: LinkSettings) -> Result<(), RequestError> {
        let image = self.authorize().await?;
        let current = &find_link(&image, &link)?.settings;

        let mut settings = self.normalize(settings).await?;
        settings.requires_tls = current.requires_tls;
        if settings.source_cluster_id.is_empty() {
            settings
                .source_cluster_id
                .clone_from(&current.source_cluster_id);
        }
        if settings.bootstrap != current.bootstrap
            || settings.source_cluster_id != current.source_cluster_id
        {
            self.identify_source(&link, &mut settings).await?;
            self.authorize().await?;
        }

        let change = LinkChange::Alter {
            link: link.clone(),
            settings: settings.clone(),
        };
        if settings.registry != current.registry {
            self.change(change.clone(), ChangeMode::ValidateOnly)
                .await?;
            self.begin_import(&link, &settings).await?;
        }
        self.change(change, ChangeMode::Apply).await
    }

    /// Deletes a link. Its promoted topics remain.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`; `INVALID_REQUEST` if there is no such link or it has other topics; `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn delete(self, link: LinkName) -> Result<(), RequestError> {
        self.authorize().await?;
        self.change(LinkChange::Delete { link }, ChangeMode::Apply)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(cluster_id: &str) -> SourceLogin {
        SourceLogin {
            cluster_id: cluster_id.to_owned(),
            has_tls: true,
        }
    }

    fn logins(results: &[Result<&str, &str>]) -> Vec<(NodeId, Result<SourceLogin, RequestError>)> {
        let results = results.iter().map(|result| {
            let error = |reason| RequestError::new(ErrorCode::InvalidConfig, reason);
            result.map(login).map_err(error)
        });
        (1..).map(NodeId::new).zip(results).collect()
    }

    #[test]
    fn all_nodes_or_none_use_tls() {
        let mut logins = logins(&[Ok("a"), Ok("a")]);
        logins[1].1.as_mut().unwrap().has_tls = false;

        let error = common_login(logins).unwrap_err();
        assert!(
            error
                .message
                .starts_with("node 2 cannot use the source: other nodes use TLS")
        );
    }

    #[test]
    fn every_node_must_reach_the_same_source() {
        assert_eq!(common_login(logins(&[Ok("a"), Ok("a")])), Ok(login("a")));
        assert!(common_login(logins(&[Ok("a"), Ok("b")])).is_err());
        assert!(common_login(logins(&[])).is_err());

        let results = [Err("wrong password"), Ok("a"), Err("wrong password")];
        let error = common_login(logins(&results)).unwrap_err();
        assert_eq!(
            error.message,
            "nodes 1 and 3 cannot use the source: wrong password"
        );
    }
}
