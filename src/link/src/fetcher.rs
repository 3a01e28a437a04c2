//! Copies the records of the mirrors that a node leads (LK-4).
//!
//! A *router* finds each partition's leader at the source, and one *copier* for each of those brokers fetches and appends.
//! Neither stores a position: a partition continues at its log end.

mod copier;
mod gaps;
mod router;
mod shared;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures::future::{Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_macros::boxed;
use quorate_metadata::Link;

use crate::fetcher::copier::Copier;
use crate::fetcher::router::Router;
use crate::fetcher::shared::Shared;
use crate::host::LinkHost;
use crate::status::FetchStatus;

/// One node's fetcher for one link.
pub struct Fetcher {
    link: Link,
    shared: Shared,
}

impl Fetcher {
    /// Creates a fetcher. It follows later changes of the link's settings itself.
    pub fn new(host: Arc<dyn LinkHost>, link: &Link) -> Self {
        Self {
            link: link.clone(),
            shared: Shared::new(host, link.name.clone()),
        }
    }

    /// The state of the partitions. This takes time in proportion to their number.
    pub fn status(&self) -> FetchStatus {
        self.shared.status()
    }

    /// Copies records until the future is dropped, which the caller must do once the link is deleted. Call it only once.
    #[boxed]
    pub async fn run(&self) -> ! {
        let mut router = Router::new(&self.shared, &self.link);
        let mut copiers = FuturesUnordered::new();
        let mut brokers = BTreeSet::new();

        loop {
            let mut step = pin!(router.step());
            loop {
                match select(step.as_mut(), copiers.next()).await {
                    Either::Left(_) => break,
                    Either::Right((Some(broker), _)) => brokers.remove(&broker),
                    Either::Right((None, step)) => break step.await,
                };
            }

            for broker in self.shared.brokers() {
                if brokers.insert(broker) {
                    copiers.push(Copier::new(&self.shared, broker).run());
                }
            }
        }
    }
}
