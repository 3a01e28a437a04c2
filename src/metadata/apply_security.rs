//! Changes users, rights and the mode of security (SEC-27), and notes who asked for a change (SEC-28).

use quorate_auth::SecurityChange;

use crate::apply::PendingImage;
use crate::cause::{Reason, truncated};
use crate::command::Outcome;
use crate::event::{EventKind, EventSubject};
use crate::group_command::RefusedItem;

impl PendingImage<'_> {
    pub(crate) fn note_requester(&mut self, who: &str) -> Outcome {
        self.request = Reason::AskedBy(truncated(who));
        Outcome::Done
    }

    pub(crate) fn alter_security(&mut self, changes: &[SecurityChange]) -> Outcome {
        let mut refused = Vec::new();
        // The settings with which a cluster begins are no news.
        let is_first = self.image.brokers.is_empty();
        for (group, change) in (0..).zip(changes) {
            let security = std::sync::Arc::make_mut(&mut self.image.security);
            match security.apply(change, self.at.index) {
                Err(error) => refused.push(RefusedItem {
                    group,
                    item: 0,
                    code: error.code,
                }),
                Ok(()) if is_first || matches!(change, SecurityChange::InitKey(_)) => {}
                // Any user can log out, and must not be able to displace other events.
                Ok(()) if matches!(change, SecurityChange::LogOut(_)) => {}
                Ok(()) => {
                    let kind = EventKind::SecurityChanged(change.to_string().into());
                    self.emit(EventSubject::Cluster, kind, self.request.clone());
                }
            }
        }
        Outcome::Judged { refused }
    }
}
