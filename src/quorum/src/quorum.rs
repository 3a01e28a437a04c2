//! Starts and stops a member of the quorum.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use quorate_macros::boxed;
use quorate_types::ClusterId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use crate::config::{QuorumConfig, QuorumError};
use crate::core::{Core, follow_raft, send_heartbeats};
use crate::failover;
use crate::handle::QuorumHandle;
use crate::ids::RaftLogId;
use crate::leader_duties;
use crate::membership;
use crate::membership::controller_lists;
use crate::membership::former_clusters;
use crate::membership::older_copy;
use crate::membership::removal;
use crate::network::Network;
use crate::network::peers::Peers;
use crate::network::pulse_exchange;
use crate::network::service::RaftService;
use crate::outage;
use crate::store::log_store::{LogCloser, LogStore};
use crate::store::snapshots::Snapshots;
use crate::store::state_machine::{Raft, StateMachine};
use crate::view::View;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a shutdown waits for incoming RPCs that are in progress.
const CALLS_TIMEOUT: Duration = Duration::from_secs(1);

/// A running member of the metadata quorum.
pub struct Quorum {
    /// The handle through which the rest of the node uses the quorum.
    pub handle: QuorumHandle,
    /// The gRPC service. Other members cannot reach this one until the caller serves it on the internal listener.
    pub service: RaftService,
    tasks: Vec<JoinHandle<()>>,
    closer: LogCloser,
}

fn storage_error(path: &Path, reason: impl std::fmt::Display) -> QuorumError {
    QuorumError::Storage {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

fn raft_config(config: &QuorumConfig) -> Result<Config, QuorumError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    // openraft also uses its heartbeat interval as the timeout for a heartbeat's response, and a leader that gets no
    // responses accepts no proposals. The interval must therefore exceed a round trip. `send_heartbeats` triggers
    // additional heartbeats at the configured rate.
    let heartbeat_timeout = (config.election_min * 4 / 5).max(config.heartbeat);

    let raft = Config {
        cluster_name: "quorate".to_owned(),
        heartbeat_interval: millis(heartbeat_timeout),
        election_timeout_min: millis(config.election_min),
        election_timeout_max: millis(config.election_max),
        // `follow_raft` triggers snapshots and purges, because openraft does not know the size of a snapshot.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // Enabling one of these two options would let a member take back a vote or an acknowledged entry.
        allow_log_reversion: Some(false),
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    raft.validate()
        .map_err(|error| QuorumError::Config(error.to_string()))
}

type OpenedStorage = (LogStore, LogCloser, StateMachine, Arc<View>);

/// Opens the log and the snapshots, and checks that together they are complete and belong to this
/// cluster.
fn open_storage(config: &QuorumConfig) -> Result<OpenedStorage, QuorumError> {
    let path = &config.path;
    let error = |error: io::Error| storage_error(path, error);
    let (log, closer) = LogStore::open(&path.join("log")).map_err(error)?;
    let snapshots = Snapshots::open(path.join("snapshots")).map_err(error)?;
    let (machine, view) = StateMachine::open(snapshots.clone()).map_err(error)?;

    let index = |id: Option<RaftLogId>| id.map(|log_id| log_id.index);
    if index(log.purged()) > index(machine.applied()) {
        return Err(storage_error(
            path,
            format!(
                "the Raft log begins after entry {:?}, but no intact snapshot reaches that far{}: \
                 restore the directory, or empty the whole data directory so that the node joins \
                 as a new member",
                index(log.purged()),
                list_damaged_snapshots(&snapshots)
            ),
        ));
    }

    if let Some(cluster) = config.cluster_id
        && log.is_pristine()
        && machine.applied().is_none()
    {
        return Err(QuorumError::MetadataMissing {
            path: path.clone(),
            cluster,
        });
    }

    let image = view.image();
    if let (Some(ours), Some(theirs)) = (config.cluster_id, image.cluster_id()) {
        if image.former_cluster(ours).is_some() {
            let why = "`quorate recover` was interrupted; run the same command again";
            return Err(storage_error(path, why));
        }
        check_same_cluster(ours, theirs, || "the metadata in it".to_owned())?;
    }
    Ok((log, closer, machine, view))
}

/// The damaged snapshot files and their errors, as the end of a message.
fn list_damaged_snapshots(snapshots: &Snapshots) -> String {
    let results = snapshots.check().unwrap_or_default();
    let damaged = results.into_iter().filter_map(|(name, result)| {
        let error = result.err()?;
        Some(format!(" (snapshots/{name}: {error})"))
    });
    damaged.collect()
}

/// Fails if the cluster ids differ. For the error message, `who` describes what belongs to the cluster `theirs`.
fn check_same_cluster(
    ours: ClusterId,
    theirs: ClusterId,
    who: impl FnOnce() -> String,
) -> Result<(), QuorumError> {
    if ours == theirs {
        return Ok(());
    }
    Err(QuorumError::ForeignCluster {
        ours,
        theirs,
        who: who(),
    })
}

/// Starts the tasks that run until the member is stopped.
fn spawn_tasks(core: &Arc<Core>) -> Vec<JoinHandle<()>> {
    vec![
        spawn("follow-raft", follow_raft(core.clone())),
        spawn("raft-heartbeats", send_heartbeats(core.clone())),
        spawn("join", membership::join_quorum(core.clone())),
        spawn(
            "leader-duties",
            leader_duties::run_leader_duties(core.clone()),
        ),
        spawn("find-members", membership::find_members(core.clone())),
        spawn("older-copy", older_copy::replace_older_copy(core.clone())),
        spawn("removal", removal::stop_when_removed(core.clone())),
        spawn(
            "recovery",
            former_clusters::stop_when_recovered(core.clone()),
        ),
        spawn("failover", failover::watch_leader(core.clone())),
        spawn("outages", outage::explain_outages(core.clone())),
        spawn("pulses", pulse_exchange::exchange_pulses(core.clone())),
        spawn("stalls", pulse_exchange::measure_stalls(core.clone())),
        spawn(
            "controller-lists",
            controller_lists::warn_of_differing_lists(core.clone()),
        ),
    ]
}

fn spawn(name: &str, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.instrument(info_span!("quorum", task = name)))
}

impl Quorum {
    /// Opens the metadata and participates in the quorum until `cancel` is triggered or [`Self::shutdown`] is called.
    ///
    /// # Errors
    /// [`QuorumError`] if this node cannot participate safely.
    #[boxed]
    pub async fn start(
        config: QuorumConfig,
        cancel: CancellationToken,
    ) -> Result<Self, QuorumError> {
        if config.controllers.is_empty() {
            return Err(QuorumError::Config("no controllers are listed".to_owned()));
        }

        let raft_config = raft_config(&config)?;
        let storage_config = config.clone();
        let storage = tokio::task::spawn_blocking(move || open_storage(&storage_config)).await;
        let (log, closer, mut machine, view) =
            storage.map_err(|error| storage_error(&config.path, error))??;
        let migration = machine.start_migrating(config.data_directory.clone()).await;
        migration.map_err(|error| storage_error(&config.path, error))?;

        let peers = Peers::new(config.clone(), view.clone());
        let mut answers = Vec::new();
        if let Some(ours) = peers.cluster() {
            answers = membership::ask_controllers(&config, &peers).await;
            if let Some(why) = peers.recovered.borrow().clone() {
                return Err(QuorumError::Recovered(why));
            }

            let former = peers.former_clusters();
            let controllers = config.controllers.len();
            if let Some((theirs, who)) =
                membership::find_foreign_controller(ours, &former, controllers, &answers)
            {
                check_same_cluster(ours, theirs, || who)?;
            }
        }

        let write_stall = log.write_stall();
        let raft = Raft::new(
            config.raft_id(),
            Arc::new(raft_config),
            Network(peers.clone()),
            log,
            machine,
        )
        .await
        .map_err(|error| storage_error(&config.path, error))?;

        // openraft has now applied all entries known to be committed, so the image may have a
        // cluster id that the snapshot did not have.
        if let (Some(ours), Some(theirs)) = (config.cluster_id, view.image().cluster_id())
            && let Err(error) = check_same_cluster(ours, theirs, || "the metadata in it".to_owned())
        {
            // Report the cluster mismatch, not an error of the shutdown.
            let _ = raft.shutdown().await;
            return Err(error);
        }

        let state = Core::new(config, raft, write_stall, view, peers, cancel.child_token());
        let core = Arc::new(state);
        core.on_metrics(&core.metrics());

        // `--controllers` may name newer addresses than the membership.
        for (_, endpoint, answer) in answers {
            if let Some(identity) = answer
                && identity
                    .cluster
                    .is_none_or(|theirs| core.peers.cluster() == Some(theirs))
            {
                core.note_address(identity.id, &endpoint.to_string());
            }
        }

        Ok(Self {
            tasks: spawn_tasks(&core),
            handle: QuorumHandle { core: core.clone() },
            service: RaftService { core },
            closer,
        })
    }

    /// Stops participating and closes the log. This does not transfer the leadership, so call
    /// [`QuorumHandle::transfer_leadership`] first.
    #[boxed]
    pub async fn shutdown(self) {
        let core = self.handle.core.clone();
        core.cancel.cancel();
        core.calls.close();
        for task in self.tasks {
            if let Err(error) = task.await {
                tracing::error!(%error, "a task of the metadata quorum had panicked");
            }
        }

        // Drain incoming RPCs, because openraft logs an error for each call after its shutdown. Calls that wait for a
        // lost quorum may not finish in time, and are ended by the shutdown.
        let _timed_out = timeout(CALLS_TIMEOUT, core.calls.wait()).await;

        // Shut down in a separate task, because openraft panics here if its core died while another call was waiting
        // for it.
        let raft = core.raft.clone();
        let shutdown = tokio::spawn(async move { raft.shutdown().await });
        if let Err(error) = shutdown.await.and_then(|result| result) {
            tracing::error!(%error, "Raft did not stop cleanly");
        }

        // openraft's tasks drop the log a moment after its core has ended.
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while !self.closer.is_closed() && Instant::now() < deadline {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
        if !self.closer.is_closed() {
            tracing::warn!(
                "the Raft log did not close within {CLOSE_TIMEOUT:?}; check whether the disk is hanging"
            );
        }
    }
}

#[cfg(test)]
mod tests;
