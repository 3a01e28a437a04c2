//! Orders the registrations of a subject on this node (SR-2).

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::SubjectName;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::schemas::error::RegistryError;

/// How long a registration waits for the earlier ones of its subject on this node.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

/// Lets the registrations of each subject take turns, so that clients that start together propose their schema only once.
#[derive(Default)]
pub(crate) struct SubjectTurns(Mutex<HashMap<SubjectName, Weak<tokio::sync::Mutex<()>>>>);

impl SubjectTurns {
    pub(super) async fn wait(
        &self,
        subject: &SubjectName,
    ) -> Result<OwnedMutexGuard<()>, RegistryError> {
        let lock = {
            let mut locks = self.0.lock();
            locks
                .get(subject)
                .and_then(Weak::upgrade)
                .unwrap_or_else(|| {
                    locks.retain(|_, lock| lock.strong_count() > 0);
                    let lock = Arc::default();
                    locks.insert(subject.clone(), Arc::downgrade(&lock));
                    lock
                })
        };
        timeout(TURN_TIMEOUT, lock.lock_owned()).await.map_err(|_| {
            RegistryError::unavailable(format!(
                "other registrations for subject {subject} are in progress; try again"
            ))
        })
    }
}
