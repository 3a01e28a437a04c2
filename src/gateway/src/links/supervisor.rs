//! Follows the image, and runs a fetcher for every link and a coordinator for those that this node coordinates (LK-4, LK-11).
//!
//! Both follow changes of a link's settings themselves. Without links, no task and no timer runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_link::{Coordinator, Fetcher, RoundStatus, SyncRequest};
use quorate_macros::boxed;
use quorate_metadata::{Link, MetadataImage};
use quorate_types::{CoordinatorEpoch, Incarnation, LinkName, RaftIndex};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, error_span, info};

use crate::gateway::Gateway;
use crate::links::host::NodeHost;
use crate::links::import_state::LinkImport;
use crate::links::state::{CoordinatorHandle, RoundCall, RunningLink};

/// The maximum number of requests that wait for a link's rounds. Others wait until there is room.
const MAX_ROUND_CALLS: usize = 64;

/// The tasks of one link, which stop when this is dropped.
struct LinkTasks {
    created_index: RaftIndex,
    _fetcher: AbortOnDropHandle<()>,
    coordinator: Option<(CoordinatorEpoch, AbortOnDropHandle<()>)>,
}

struct Supervisor {
    gateway: Gateway,
    tasks: BTreeMap<LinkName, LinkTasks>,
}

/// Runs this node's part of all links until the future is dropped.
#[boxed]
pub async fn run_links(gateway: Gateway, incarnation: Incarnation) {
    // An earlier image may name this node as a coordinator, in an epoch that its previous process has used.
    let me = gateway.me();
    let is_active = |image: &Arc<MetadataImage>| {
        let broker = image.broker(me);
        image.is_active(me) && broker.is_some_and(|broker| broker.incarnation == incarnation)
    };
    let mut images = gateway.quorum().images();
    if images.wait_for(is_active).await.is_err() {
        return;
    }

    let mut supervisor = Supervisor {
        gateway,
        tasks: BTreeMap::new(),
    };
    loop {
        let image = Arc::clone(&images.borrow_and_update());
        supervisor.follow(&image);
        drop(image);

        if images.changed().await.is_err() {
            return;
        }
    }
}

impl Supervisor {
    fn follow(&mut self, image: &MetadataImage) {
        let links = image.links();
        let mut running = self.gateway.links().running.lock();
        self.tasks.retain(|name, tasks| {
            let link = links.get(name);
            link.is_some_and(|link| link.created_index == tasks.created_index)
        });
        running.retain(|name, _| self.tasks.contains_key(name));

        for link in links.all() {
            let running = running
                .entry(link.name.clone())
                .or_insert_with(|| RunningLink {
                    fetcher: Arc::new(Fetcher::new(Arc::new(NodeHost(self.gateway.clone())), link)),
                    coordinator: None,
                });
            let tasks = self
                .tasks
                .entry(link.name.clone())
                .or_insert_with(|| LinkTasks {
                    created_index: link.created_index,
                    _fetcher: spawn_fetcher(link, Arc::clone(&running.fetcher)),
                    coordinator: None,
                });

            let shard = image.link_coordinator(&link.name);
            if shard.coordinator != Some(self.gateway.me()) {
                tasks.coordinator = None;
                running.coordinator = None;
            } else if tasks
                .coordinator
                .as_ref()
                .is_none_or(|(epoch, _)| *epoch != shard.epoch)
            {
                let (handle, task) = spawn_coordinator(&self.gateway, link, shard.epoch);
                tasks.coordinator = Some((shard.epoch, task));
                running.coordinator = Some(handle);
            }
        }
    }
}

impl Drop for Supervisor {
    /// The fetchers refer to the gateway, which would otherwise never be freed.
    fn drop(&mut self) {
        self.gateway.links().running.lock().clear();
    }
}

fn spawn(link: &Link, task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    let span = error_span!(parent: None, "link", link = %link.name);
    AbortOnDropHandle::new(tokio::spawn(task.instrument(span)))
}

fn spawn_fetcher(link: &Link, fetcher: Arc<Fetcher>) -> AbortOnDropHandle<()> {
    spawn(link, async move { fetcher.run().await })
}

fn spawn_coordinator(
    gateway: &Gateway,
    link: &Link,
    epoch: CoordinatorEpoch,
) -> (CoordinatorHandle, AbortOnDropHandle<()>) {
    let coordinator = Coordinator::new(Arc::new(NodeHost(gateway.clone())), link, epoch);
    let (calls, calls_rx) = mpsc::channel(1);
    let (status_tx, status) = watch::channel(Arc::default());

    let import = Arc::new(LinkImport::default());
    let handle = CoordinatorHandle {
        calls,
        status,
        import: Arc::clone(&import),
    };

    let gateway = gateway.clone();
    let name = link.name.clone();
    let task = async move {
        let rounds = coordinate(gateway.clone(), coordinator, calls_rx, status_tx);
        tokio::select! {
            () = rounds => {}
            () = import.run(&gateway, &name) => {}
        }
    };
    (handle, spawn(link, task))
}

async fn coordinate(
    gateway: Gateway,
    mut coordinator: Coordinator,
    mut calls: mpsc::Receiver<RoundCall>,
    status: watch::Sender<Arc<RoundStatus>>,
) {
    info!("this node coordinates the link");
    let mut unanswered: BTreeMap<u64, oneshot::Sender<_>> = BTreeMap::new();

    for id in 0.. {
        // An operator who has interrupted `link promote` does not expect a promotion later.
        unanswered.retain(|id, response_tx| {
            let is_canceled = response_tx.is_closed();
            if is_canceled {
                coordinator.cancel(*id);
            }
            !is_canceled
        });

        let pause = coordinator.step().await;
        status.send_replace(Arc::new(coordinator.status()));
        for (id, response) in coordinator.take_responses() {
            if let Some(response_tx) = unanswered.remove(&id) {
                let _canceled = response_tx.send(response);
            }
        }

        if unanswered.len() >= MAX_ROUND_CALLS {
            tokio::time::sleep(pause).await;
            continue;
        }
        match timeout(pause, calls.recv()).await {
            Ok(Some(call)) => {
                coordinator.submit(SyncRequest {
                    id,
                    deadline: gateway.links().time_of(call.deadline),
                    promotion: call.promotion,
                });
                unanswered.insert(id, call.response_tx);
            }
            Ok(None) => return,
            Err(_elapsed) => {}
        }
    }
}
