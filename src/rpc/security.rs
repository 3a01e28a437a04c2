//! The `Security` service: users, rights, quotas and the mode.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_auth::{Mode, Operation, Resource, SecurityChange, SecurityReport};
use quorate_gateway::Caller;
use quorate_proto::v1;
use quorate_proto::v1::security_server::Security;
use quorate_types::{ErrorCode, NodeId, RequestError};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use crate::access::caller_of;
use crate::edge::Edge;
use crate::status::{invalid_request, refused};

const MAX_CHANGES: usize = 1_000;
/// How long a node may take to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the switch to `on` waits for nodes to find their new certificates and to try them.
const TLS_PATIENCE: Duration = Duration::from_secs(5);
/// Obstacles that an error names.
const MAX_NAMED: usize = 20;

/// The report of each node; `None` if it does not answer.
type Reports = BTreeMap<NodeId, Option<SecurityReport>>;

/// Why the nodes could not work together with security on. With `force`, nodes that do not answer do not count.
fn node_obstacles(reports: &Reports, force: bool) -> BTreeSet<String> {
    let mut obstacles = BTreeSet::new();
    for (node, answer) in reports {
        let Some(report) = answer else {
            obstacles.extend((!force).then(|| {
                format!("node {node} is not responding; use --force to continue without it")
            }));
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
                .is_some_and(|it| it.certificate.is_some())
        };
        let unreached = report
            .unreached
            .iter()
            .filter(|(other, _)| has_certificate(other));
        obstacles.extend(
            unreached.map(|(other, why)| {
                format!("node {node} cannot reach node {other} over TLS: {why}")
            }),
        );
    }
    obstacles
}

fn not_switched(headline: &str, obstacles: &BTreeSet<String>) -> Result<(), RequestError> {
    if obstacles.is_empty() {
        return Ok(());
    }
    let more = obstacles
        .len()
        .checked_sub(MAX_NAMED + 1)
        .map(|rest| format!("and {} more", rest + 1));
    let lines: Vec<String> = obstacles
        .iter()
        .take(MAX_NAMED)
        .cloned()
        .chain(more)
        .collect();
    Err(RequestError::new(
        ErrorCode::PolicyViolation,
        format!("{headline}:\n    {}", lines.join("\n    ")),
    ))
}

impl Edge {
    async fn security_reports(&self, caller: &Caller) -> Reports {
        let image = caller.metadata();
        let asked = image.brokers().keys().map(async |node| {
            let report = timeout(REPORT_TIMEOUT, self.insight().report_of(*node)).await;
            (
                *node,
                report.ok().and_then(Result::ok).map(|it| it.security),
            )
        });
        join_all(asked).await.into_iter().collect()
    }

    /// Refuses to switch security on if that would split the cluster or shut clients out (SEC-4).
    async fn check_switch(&self, caller: &Caller, force: bool) -> Result<(), RequestError> {
        let deadline = Instant::now() + TLS_PATIENCE;
        let mut reports = self.security_reports(caller).await;
        while !node_obstacles(&reports, true).is_empty() && Instant::now() < deadline {
            sleep(TLS_PATIENCE / 20).await;
            reports = self.security_reports(caller).await;
        }
        not_switched(
            "the nodes are not ready for security to be turned on",
            &node_obstacles(&reports, force),
        )?;
        let refusals = reports
            .values()
            .flatten()
            .flat_map(|report| &report.refusals);
        let shut_out = refusals.filter(|it| it.is_trial && !force);
        not_switched(
            "turning security on would lock out these clients, which were active in the last hour (run \
             `quorate security trial` to reset the list, or use --force to continue anyway)",
            &shut_out
                .map(|it| format!("{} ({}): {}", it.principal, it.host, it.why))
                .collect(),
        )
    }

    /// Refuses to revoke a certificate that a node uses: the cluster would lose the node.
    async fn check_revocation(
        &self,
        caller: &Caller,
        fingerprint: &str,
    ) -> Result<(), RequestError> {
        let reports = self.security_reports(caller).await;
        let uses_it = |report: &SecurityReport| {
            report
                .certificate
                .as_ref()
                .is_some_and(|it| it.fingerprint == fingerprint)
        };
        let users = reports
            .iter()
            .filter(|(_, report)| report.as_ref().is_some_and(uses_it));
        not_switched(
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
        let parsed = request
            .changes
            .into_iter()
            .map(quorate_wire::security_change);
        let changes = parsed.collect::<Result<Vec<_>, _>>()?;
        caller
            .check_security_changes(&changes)
            .await?
            .into_iter()
            .collect::<Result<(), _>>()?;
        let is_on = self.gateway().security().1 == Mode::On;
        let tls = &self.gateway().config().tls;
        for change in &changes {
            match change {
                SecurityChange::SetPolicy(policy) if policy.mode == Mode::On && !is_on => {
                    self.check_switch(caller, request.force).await?;
                }
                SecurityChange::Revoke(fingerprint, _) if tls.is_trusted_authority(fingerprint) => {
                    let why = "this CA is in ca.crt, so nodes would still accept the certificates that it signs; \
                         remove it from ca.crt on every node first, as described under \"Replacing the CA\" in the \
                         security guide";
                    return Err(RequestError::new(ErrorCode::InvalidRequest, why));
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

#[tonic::async_trait]
impl Security for Edge {
    async fn describe(
        &self,
        request: Request<v1::DescribeSecurityRequest>,
    ) -> Result<Response<v1::DescribeSecurityResponse>, Status> {
        let caller = caller_of(&request)?;
        let image = caller.newest_metadata().await;
        let mut response = quorate_wire::security_to_proto(image.security());
        if !caller.may(Operation::DescribeConfigs, Resource::CLUSTER) {
            response.quotas.clear();
        }
        response.caller = caller.login().principal.to_string();
        response.caller_is_super = image.security().is_super(caller.login());
        if request.get_ref().nodes {
            for (node, answer) in self.security_reports(&caller).await {
                match answer {
                    Some(report) => response
                        .nodes
                        .push(quorate_wire::security_report_to_proto(node, report)),
                    None => response.silent_nodes.push(node.get()),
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
            return Err(refused(invalid_request(format!(
                "a request must have 1 to {MAX_CHANGES} changes"
            ))));
        }
        self.alter_security(request.into_inner(), &caller)
            .await
            .map_err(refused)?;
        Ok(Response::new(v1::AlterSecurityResponse {}))
    }
}
