//! Findings about expiring or unusable certificates (SEC-8, SEC-11).

use std::time::Duration;

use quorate_types::words::{duration, sentence};

use super::{Evidence, Severity};
use crate::incidents::Subject;

/// How long before its expiry a certificate is reported.
const EXPIRY_NOTICE: Duration = Duration::from_secs(30 * 86_400);
const RENEW_ADVICE: &str = "Run `quorate cert create` again, and copy the node's new credentials directory to the node. No restart is needed.";

impl Evidence<'_> {
    pub(super) fn check_security(&mut self) {
        let reports = self.reports;
        let now = self.insight.state.broker.time();
        for (node, report) in reports {
            let subject = Subject::Node(*node);
            let security = &report.security;
            for problem in &security.problems {
                let what = format!("Node {node} has a security problem");
                self.add(
                    Severity::Warning,
                    subject.clone(),
                    what,
                    sentence(problem),
                    "",
                );
            }

            let Some(certificate) = &security.certificate else {
                continue;
            };
            match u64::try_from(certificate.expires_at.millis() - now.millis())
                .map(Duration::from_millis)
            {
                Ok(remaining) if remaining > EXPIRY_NOTICE => {}
                Ok(remaining) => {
                    let what = format!(
                        "The certificate of node {node} expires in {}",
                        duration(remaining)
                    );
                    let why = "After that, clients will refuse to connect to the node.".to_owned();
                    self.add(Severity::Warning, subject, what, why, RENEW_ADVICE);
                }
                Err(_) => {
                    let what = format!("The certificate of node {node} has expired");
                    let why =
                        "Clients refuse to connect to the node. Other nodes accept the certificate for 30 days \
                         after it expires.".to_owned();
                    let finding = self.add(Severity::Critical, subject, what, why, RENEW_ADVICE);
                    finding.since = Some(certificate.expires_at);
                }
            }
        }
    }
}
