//! Changes users, ACLs, quotas and the security mode (SEC-27), and records who requested a change (SEC-28).

use quorate_auth::SecurityChange;
use quorate_types::ErrorCode;

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::command::group::RefusedItem;
use crate::event::cause::{Reason, truncated};
use crate::event::{EventKind, EventSubject};

impl PendingImage<'_> {
    pub(crate) fn note_requester(&mut self, client: &str) -> Outcome {
        self.request_reason = Reason::RequestedBy(truncated(client));
        Outcome::Done
    }

    pub(crate) fn alter_security(&mut self, changes: &[SecurityChange]) -> Outcome {
        // The cluster's first proposal sets the security mode (SEC-3), and would overwrite an earlier change.
        if self.image.cluster_id.is_none() {
            let message = "the metadata quorum is still creating the cluster; try again";
            return Outcome::refused(ErrorCode::NotController, message);
        }

        let mut refused = Vec::new();
        for (group, change) in (0..).zip(changes) {
            let security = std::sync::Arc::make_mut(&mut self.image.security);
            match security.apply(change, self.at.index) {
                Err(error) => refused.push(RefusedItem {
                    group,
                    item: 0,
                    code: error.code,
                }),
                // The initial settings of a new cluster are not reported as events.
                Ok(()) if self.creates_cluster || matches!(change, SecurityChange::InitKey(_)) => {}
                // Logouts are not reported, because any user could repeat them until the bounded list of recent events
                // holds nothing else.
                Ok(()) if matches!(change, SecurityChange::LogOut(_)) => {}
                Ok(()) => {
                    let kind = EventKind::SecurityChanged(change.to_string().into());
                    self.emit(EventSubject::Cluster, kind, self.request_reason.clone());
                }
            }
        }
        Outcome::ItemResults { refused }
    }
}
