//! The controller's loop: waits until this node leads the quorum, then runs `liveness` as long as it does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use quorate_liveness::{
    Action, Heartbeat, Liveness, LivenessTiming, Probe, ProbeResult, PulseTiming,
};
use quorate_metadata::Command;
use quorate_net::aligned_interval;
use quorate_quorum::{DeadLeader, Leadership, ProposeError, QuorumHandle};
use quorate_types::{Endpoint, NodeId, Term};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, error, info, info_span, warn};

use crate::agreement::{Agreement, Difference, Verdict};
use crate::handle::{ControllerHandle, HeartbeatReply, Mail};

/// How often deadlines are checked while a broker is in doubt. Otherwise they are checked as often as pulses are sent.
const TICK: Duration = Duration::from_millis(10);
/// How long one of the controller's proposals is tried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks which process, if any, answers at an address.
#[async_trait]
pub trait Prober: Send + Sync + 'static {
    /// Probes an address. Must end within some seconds.
    async fn probe(&self, to: &Endpoint) -> ProbeResult;
}

/// The result of a task that the loop has started. The number of tasks is bounded by that of the brokers.
enum TaskResult {
    Proposed(Option<NodeId>),
    Probed(Probe, ProbeResult),
}

struct Active {
    quorum: QuorumHandle,
    prober: Arc<dyn Prober>,
    timing: LivenessTiming,
    start: Instant,
    results: mpsc::UnboundedSender<TaskResult>,
    /// The last proposal failed, and the log says so. Without a quorum many fail: only the first one is logged
    /// as a warning.
    is_failing: Arc<AtomicBool>,
}

/// Starts this node's controller. It is active only while this node leads the quorum.
pub fn start(
    quorum: QuorumHandle,
    prober: Arc<dyn Prober>,
    timing: LivenessTiming,
    cancel: CancellationToken,
) -> (ControllerHandle, JoinHandle<()>) {
    let (handle, inbox) = ControllerHandle::new(quorum.clone());
    let (results, finished) = mpsc::unbounded_channel();
    let active = Active {
        start: quorum.started(),
        quorum,
        prober,
        timing,
        results,
        is_failing: Arc::default(),
    };
    let run = async move {
        cancel
            .run_until_cancelled(active.run(inbox, finished))
            .await;
    };
    (
        handle,
        tokio::spawn(run.instrument(info_span!("controller"))),
    )
}

impl Active {
    async fn run(
        self,
        mut inbox: mpsc::Receiver<Mail>,
        mut finished: mpsc::UnboundedReceiver<TaskResult>,
    ) {
        let mut leadership = self.quorum.leadership();
        loop {
            let now = *leadership.borrow_and_update();
            if now.is_self {
                info!(term = %now.term, "this node is the active controller");
                self.lead(now.term, &mut leadership, &mut inbox, &mut finished)
                    .await;
                info!(term = %now.term, "this node is no longer the active controller");
            } else {
                tokio::select! {
                    changed = leadership.changed() => if changed.is_err() { return },
                    received = inbox.recv() => match received {
                        // Dropping the sender of the answer tells the caller that this node is not active.
                        Some(mail) => drop(mail),
                        None => return,
                    },
                }
            }
        }
    }

    /// Runs `liveness` until this node no longer leads the quorum at `term`.
    async fn lead(
        &self,
        term: Term,
        leadership: &mut watch::Receiver<Leadership>,
        inbox: &mut mpsc::Receiver<Mail>,
        finished: &mut mpsc::UnboundedReceiver<TaskResult>,
    ) {
        let mut images = self.quorum.images();
        let first = images.borrow_and_update().clone();
        let mut agreement = Agreement::new(self.quorum.node());
        let mut liveness = Liveness::new(self.timing, first, self.start.elapsed());
        // Results of an earlier term's tasks mean nothing in this one.
        while finished.try_recv().is_ok() {}
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut calm_tick =
            aligned_interval(PulseTiming::new(self.timing.session_timeout).interval);
        let mut actions = Vec::new();
        // The previous leader was found gone a moment ago, or soon will be: another voter may have noticed first.
        let mut dead_leader = self.quorum.dead_leader();
        dead_leader.mark_changed();
        loop {
            let is_in_doubt = self
                .quorum
                .with_pulses(|pulses, now| liveness.is_in_doubt(pulses, now));
            let ticks = if is_in_doubt {
                &mut tick
            } else {
                &mut calm_tick
            };
            tokio::select! {
                biased;
                changed = leadership.changed() => {
                    let now = *leadership.borrow_and_update();
                    if changed.is_err() || !now.is_self || now.term != term {
                        return;
                    }
                }
                Ok(()) = dead_leader.changed() => {
                    let found = *dead_leader.borrow_and_update();
                    self.on_dead_leader(found, &mut liveness, &mut actions);
                }
                Some(ended) = finished.recv() => match ended {
                    TaskResult::Proposed(node) => liveness.on_proposal_done(node),
                    TaskResult::Probed(probe, result) => {
                        let now = self.start.elapsed();
                        liveness.on_probe_result(&probe, result, now, &mut actions);
                    }
                },
                changed = images.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let image = images.borrow_and_update().clone();
                    liveness.take_image(image, self.start.elapsed());
                }
                _ = ticks.tick() => {
                    self.quorum.with_pulses(|pulses, now| liveness.check_pulses(pulses, now, &mut actions));
                    liveness.tick(self.start.elapsed(), &mut actions);
                }
                received = inbox.recv() => match received {
                    Some(mail) => self.on_mail(mail, &mut liveness, &mut agreement, &mut actions),
                    None => return,
                },
            }
            for action in actions.drain(..) {
                self.carry_out(term, action);
            }
        }
    }

    /// Fences the former leader's broker. A new probe might not confirm that its process is gone: if its container's network
    /// has gone, too, nothing refuses the connection.
    fn on_dead_leader(
        &self,
        found: Option<DeadLeader>,
        liveness: &mut Liveness,
        actions: &mut Vec<Action>,
    ) {
        let is_recent = |leader: &DeadLeader| leader.at.elapsed() < self.timing.session_timeout;
        if let Some(gone) = found.filter(is_recent) {
            let now = self.start.elapsed();
            liveness.on_process_gone(gone.node, gone.broker_epoch, now, actions);
        }
    }

    fn on_mail(
        &self,
        mail: Mail,
        liveness: &mut Liveness,
        agreement: &mut Agreement,
        actions: &mut Vec<Action>,
    ) {
        let now = self.start.elapsed();
        match mail {
            Mail::ConnectionEnded { connection, reset } => {
                liveness.connection_ended(connection, reset, now);
            }
            Mail::Heartbeat {
                connection,
                beat,
                hash,
                answer,
            } => {
                let reply = HeartbeatReply {
                    answer: liveness.heartbeat(connection, &beat, now, actions),
                    applied: self.quorum.image().applied().index,
                    image_differs: self.compare(agreement, &beat, hash),
                };
                let _gone = answer.send(reply);
            }
        }
    }

    /// Compares a broker's image with this node's, if this node still knows its own hash as of the same entry.
    fn compare(
        &self,
        agreement: &mut Agreement,
        beat: &Heartbeat,
        hash: Option<u64>,
    ) -> Option<Difference> {
        let (index, theirs) = (beat.applied, hash?);
        let ours = self.quorum.hash_at(index)?;
        let image = self.quorum.image();
        // A heartbeat from an earlier process of the node, or from another cluster, does not count.
        let broker = image.broker(beat.node)?;
        if beat.broker_epoch != Some(broker.epoch) || beat.incarnation != broker.incarnation {
            return None;
        }
        let brokers = image.brokers().values().filter(|broker| !broker.is_gone());
        let living: Vec<NodeId> = brokers.map(|broker| broker.node).collect();
        match agreement.compare(beat.node, index, theirs == ours, &living) {
            Verdict::None => None,
            Verdict::BrokerIsWrong => {
                let difference = Difference {
                    index,
                    controller: ours,
                    broker: theirs,
                };
                error!(
                    node = %beat.node, ?difference,
                    "a node's metadata differs from the controller's, so that node must stop"
                );
                Some(difference)
            }
            Verdict::ControllerIsWrong => {
                self.quorum.fail(format!(
                    "this node is the active controller, and its metadata differs from that of most nodes: at \
                     entry {index} its hash is {ours:016x}, but node {} has {theirs:016x}. Make sure that all \
                     nodes run the same version, then restart this node, which rebuilds its metadata from its \
                     snapshot and log. If it stops again, this is a bug, so keep a copy of the data directory \
                     for the report. Then, while the other controllers have a quorum, empty the directory so \
                     that the node joins as a new member",
                    beat.node
                ));
                None
            }
        }
    }

    /// Starts a task for the action. The task ends within its timeout and sends back its result.
    fn carry_out(&self, term: Term, action: Action) {
        let results = self.results.clone();
        match action {
            Action::Probe(probe) => {
                let prober = Arc::clone(&self.prober);
                tokio::spawn(async move {
                    let result = prober.probe(&probe.endpoint).await;
                    let _gone = results.send(TaskResult::Probed(probe, result));
                });
            }
            // M33: a cluster that was founded by accident stays new, and so keeps refusing writes.
            Action::Propose {
                node,
                command: Command::CountUptime,
            } if self.quorum.accidental_cluster().is_some() => {
                let _gone = results.send(TaskResult::Proposed(node));
            }
            Action::Propose { node, command } => {
                let quorum = self.quorum.clone();
                let is_failing = Arc::clone(&self.is_failing);
                tokio::spawn(async move {
                    let outcome = quorum
                        .propose_in_term(term, vec![command], PROPOSE_TIMEOUT)
                        .await;
                    // `NotLeader` is no failure: the controller on the new leader takes over.
                    let failed =
                        matches!(&outcome, Err(error) if *error != ProposeError::NotLeader);
                    let failed_before = is_failing.swap(failed, Ordering::Relaxed);
                    match outcome {
                        Err(error) if failed && !failed_before => {
                            warn!(%error, "the metadata quorum did not commit a proposal from the controller");
                        }
                        Err(error) => debug!(%error, "the quorum did not decide a proposal"),
                        Ok(_) => {}
                    }
                    let _gone = results.send(TaskResult::Proposed(node));
                });
            }
        }
    }
}
