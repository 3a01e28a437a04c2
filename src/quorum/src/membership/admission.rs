//! Tracks whether this process has been admitted as its node (M32). A process is admitted once it has passed its
//! check-in, in which the other members confirm that no other process is running with the same node id. Until then, it
//! sends and accepts no Raft RPCs and proposes nothing.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::{BrokerEpoch, NodeId};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tonic::Status;

/// How long a call waits for the check-in, which normally takes two round trips.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Bounds the set of contacts. A check-in needs far fewer.
const MAX_CONTACTS: usize = 16;

#[derive(Default)]
pub(crate) struct AdmissionState {
    admitted: watch::Sender<bool>,
    /// The broker epoch of this process, once an image has shown it.
    pub(crate) epoch: OnceLock<BrokerEpoch>,
    /// Set when this process must stop because another one runs as its node.
    pub(crate) is_duplicate: AtomicBool,
    /// Additional addresses to contact at the next check-in, each with the node that is expected there.
    contacts: Mutex<BTreeMap<String, NodeId>>,
    /// Notified when this process may have been replaced or removed from the quorum.
    pub(crate) recheck_needed: Notify,
}

impl AdmissionState {
    pub(crate) fn is_admitted(&self) -> bool {
        *self.admitted.borrow()
    }

    pub(crate) fn set_admitted(&self, is_admitted: bool) {
        self.admitted.send_replace(is_admitted);
    }

    /// Fails unless this process is admitted within [`ADMISSION_TIMEOUT`].
    pub(crate) async fn wait_until_admitted(&self) -> Result<(), Status> {
        if self.is_admitted() {
            return Ok(());
        }

        let mut admitted = self.admitted.subscribe();
        match timeout(
            ADMISSION_TIMEOUT,
            admitted.wait_for(|is_admitted| *is_admitted),
        )
        .await
        {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::failed_precondition(
                "this process has not been admitted as its node",
            )),
        }
    }

    /// Adds a member to contact at the next check-in: one that called this process before it was admitted, or that
    /// rejected a call in favor of another process.
    pub(crate) fn add_contact(&self, node: NodeId, address: &str) {
        let mut contacts = self.contacts.lock();
        if contacts.len() < MAX_CONTACTS {
            contacts.insert(address.to_owned(), node);
        }
    }

    pub(crate) fn contacts(&self) -> BTreeMap<String, NodeId> {
        self.contacts.lock().clone()
    }

    pub(crate) fn take_contacts(&self) -> BTreeMap<String, NodeId> {
        std::mem::take(&mut self.contacts.lock())
    }
}
