//! The `Security` service: users, ACLs, quotas and the security mode.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_auth::{Mode, Operation, Resource, SecurityChange, SecurityReport};
use quorate_gateway::Caller;
use quorate_macros::boxed_methods;
use quorate_proto::v1;
use quorate_proto::v1::security_server::Security;
use quorate_types::{ErrorCode, NodeId, RequestError};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use crate::convert::status::{into_status, invalid_request};
use crate::server::access::caller_of;
use crate::services::GrpcServices;

const MAX_CHANGES: usize = 1_000;
/// The timeout for a node's security report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which turning security on waits for the nodes to load and test their new certificates.
const TLS_READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of obstacles (reasons why a change is not safe yet) that are listed in an error.
const MAX_LISTED_OBSTACLES: usize = 20;

/// The report of each node, or `None` if it did not respond.
type Reports = BTreeMap<NodeId, Option<SecurityReport>>;

/// Whether a node that does not respond is an obstacle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unresponsive {
    Ignore,
    Report,
}

/// Returns the reasons why the nodes could not communicate with security on.
fn node_obstacles(reports: &Reports, unresponsive: Unresponsive) -> BTreeSet<String> {
    let mut obstacles = BTreeSet::new();
    for (node, report) in reports {
        let Some(report) = report else {
            if unresponsive == Unresponsive::Report {
                obstacles.insert(format!(
                    "node {node} is not responding; use --force to continue without it"
                ));
            }
            continue;
        };

        if report.certificate.is_none() {
            let why = report.problems.first().map_or(
                "create its credentials directory with `quorate cert create` and copy it to the node",
                String::as_str,
            );
            obstacles.insert(format!("node {node} has no certificate: {why}"));
        }

        let has_certificate = |other| {
            reports
                .get(other)
                .and_then(Option::as_ref)
                .is_some_and(|report| report.certificate.is_some())
        };
        let unreachable_nodes = report
            .unreached
            .iter()
            .filter(|(other, _)| has_certificate(other));
        obstacles.extend(
            unreachable_nodes.map(|(other, why)| {
                format!("node {node} cannot reach node {other} over TLS: {why}")
            }),
        );
    }
    obstacles
}

/// Returns an error that lists the obstacles under a headline, if there are any.
fn fail_on_obstacles(headline: &str, obstacles: &BTreeSet<String>) -> Result<(), RequestError> {
    if obstacles.is_empty() {
        return Ok(());
    }

    let unlisted = obstacles.len().saturating_sub(MAX_LISTED_OBSTACLES);
    let more = (unlisted > 0).then(|| format!("and {unlisted} more"));
    let lines: Vec<String> = obstacles
        .iter()
        .take(MAX_LISTED_OBSTACLES)
        .cloned()
        .chain(more)
        .collect();
    Err(RequestError::new(
        ErrorCode::PolicyViolation,
        format!("{headline}:\n    {}", lines.join("\n    ")),
    ))
}

impl GrpcServices {
    async fn security_reports(&self, caller: &Caller) -> Reports {
        let image = caller.metadata();
        let requests = image.brokers().keys().map(async |node| {
            let report = timeout(REPORT_TIMEOUT, self.insight().report_of(*node)).await;
            (
                *node,
                report
                    .ok()
                    .and_then(Result::ok)
                    .map(|report| report.security),
            )
        });
        join_all(requests).await.into_iter().collect()
    }

    /// Fails if turning security on would split the cluster or lock out clients (SEC-4).
    async fn check_turning_on(&self, caller: &Caller, force: bool) -> Result<(), RequestError> {
        let deadline = Instant::now() + TLS_READY_TIMEOUT;
        let mut reports = self.security_reports(caller).await;
        // Wait for the nodes that respond. Those that do not respond are reported below.

        while !node_obstacles(&reports, Unresponsive::Ignore).is_empty()
            && Instant::now() < deadline
        {
            sleep(TLS_READY_TIMEOUT / 20).await;
            reports = self.security_reports(caller).await;
        }
        fail_on_obstacles(
            "the nodes are not ready for security to be turned on",
            &node_obstacles(
                &reports,
                if force {
                    Unresponsive::Ignore
                } else {
                    Unresponsive::Report
                },
            ),
        )?;

        let refusals = reports
            .values()
            .flatten()
            .flat_map(|report| &report.refusals);
        // A trial refusal is a request that was allowed, but would have been refused with security on.
        let locked_out = refusals.filter(|refusal| refusal.is_trial && !force);
        fail_on_obstacles(
            "turning security on would lock out these clients, which were active in the last hour (run \
             `quorate security trial` to reset the list, or use --force to continue anyway)",
            &locked_out
                .map(|refusal| {
                    format!(
                        "{} ({}): {}",
                        refusal.principal, refusal.host, refusal.reason
                    )
                })
                .collect(),
        )
    }

    /// Fails if a node uses the certificate, because revoking it would cut that node off from the cluster.
    async fn check_revocation(
        &self,
        caller: &Caller,
        fingerprint: &str,
    ) -> Result<(), RequestError> {
        let reports = self.security_reports(caller).await;
        let uses_certificate = |report: &SecurityReport| {
            report
                .certificate
                .as_ref()
                .is_some_and(|certificate| certificate.fingerprint == fingerprint)
        };

        let users = reports
            .iter()
            .filter(|(_, report)| report.as_ref().is_some_and(uses_certificate));
        fail_on_obstacles(
            "the certificate is in use; replace it first with `quorate cert create --renew`",
            &users
                .map(|(node, _)| format!("node {node} uses it"))
                .collect(),
        )
    }

    async fn alter_security(
        &self,
        request: v1::AlterSecurityRequest,
        caller: &Caller,
    ) -> Result<(), RequestError> {
        let changes = request
            .changes
            .into_iter()
            .map(quorate_wire::security_change_from_proto);
        let changes = changes.collect::<Result<Vec<_>, _>>()?;
        caller
            .check_security_changes(&changes)
            .await?
            .into_iter()
            .collect::<Result<(), _>>()?;

        let is_on = self.gateway().security_mode() == Mode::On;
        let tls = &self.gateway().config().tls;
        for change in &changes {
            match change {
                SecurityChange::SetPolicy(policy) if policy.mode == Mode::On && !is_on => {
                    self.check_turning_on(caller, request.force).await?;
                }
                SecurityChange::Revoke(fingerprint, _) if tls.is_trusted_authority(fingerprint) => {
                    let why = "this CA is in ca.crt, so nodes would still accept the certificates that it signs; \
                         remove it from ca.crt on every node first, as described under \"Replacing the CA\" in the \
                         security guide";
                    return Err(RequestError::invalid(why));
                }
                SecurityChange::Revoke(fingerprint, _) if !request.force => {
                    self.check_revocation(caller, &fingerprint.to_string())
                        .await?;
                }
                _ => {}
            }
        }

        caller.alter_security(&changes).await?.into_iter().collect()
    }
}

#[boxed_methods]
impl Security for GrpcServices {
    async fn describe(
        &self,
        request: Request<v1::DescribeSecurityRequest>,
    ) -> Result<Response<v1::DescribeSecurityResponse>, Status> {
        let caller = caller_of(&request)?;
        let image = caller.newest_metadata().await;
        let mut response = quorate_wire::security_to_proto(image.security());
        if !caller.may(Operation::DescribeConfigs, Resource::CLUSTER) {
            response.quotas.clear();
            response.quotas_hidden = true;
        }
        response.caller = caller.login().principal.to_string();
        response.caller_is_super = image.security().is_super(caller.login());

        if request.get_ref().nodes {
            for (node, report) in self.security_reports(&caller).await {
                match report {
                    Some(report) => response
                        .nodes
                        .push(quorate_wire::security_report_to_proto(node, report)),
                    None => response.unresponsive_nodes.push(node.get()),
                }
            }
        }
        Ok(Response::new(response))
    }

    async fn alter(
        &self,
        request: Request<v1::AlterSecurityRequest>,
    ) -> Result<Response<v1::AlterSecurityResponse>, Status> {
        let caller = caller_of(&request)?;
        if !(1..=MAX_CHANGES).contains(&request.get_ref().changes.len()) {
            return Err(into_status(invalid_request(format!(
                "a request must have 1 to {MAX_CHANGES} changes"
            ))));
        }
        self.alter_security(request.into_inner(), &caller)
            .await
            .map_err(into_status)?;
        Ok(Response::new(v1::AlterSecurityResponse {}))
    }
}
