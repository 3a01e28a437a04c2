//! Runs three voters, injects the faults of a seed, and makes the checks at the end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{BrokerState, MetadataImage};
use quorate_types::DirectoryId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::TEST_TIMEOUT;
use super::clients::{Clients, Running, allocate, register_a_broker};
use super::net::{Cut, FaultyNetwork};
use super::power::End;
use super::record::Record;
use super::voter::{Controllers, Disk, Voter};
use crate::handle::QuorumHandle;

const STEPS: usize = 8;
const CLIENTS: u64 = 4;
/// A change of voters that is in progress at the end takes less.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Script {
    pub(crate) voters: Vec<Voter>,
    pub(crate) controllers: Controllers,
    pub(crate) net: Arc<FaultyNetwork>,
    pub(crate) record: Arc<Record>,
    running: Running,
}

/// The clients of a script, and their tasks.
pub(crate) struct Load {
    clients: Arc<Clients>,
    proposing: Vec<JoinHandle<()>>,
}

/// Waits until `holds` returns true, at most [`TEST_TIMEOUT`].
pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + TEST_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < until, "waited for {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

impl Script {
    /// Starts three voters, and registers a broker so that topics can be created.
    pub(crate) async fn begin(record: Arc<Record>) -> Self {
        let net = Arc::new(FaultyNetwork::default());
        let voters: Vec<Voter> = (1..=3).map(|id| Voter::new(id, &net, &record)).collect();
        let controllers = voters.iter().map(|v| (v.node, v.endpoint())).collect();
        let mut script = Self {
            voters,
            controllers,
            net,
            record,
            running: Running::default(),
        };
        for at in 0..3 {
            script.start(at).await;
        }
        register_a_broker(&script.handle(0)).await;
        script
    }

    pub(crate) fn handle(&self, at: usize) -> QuorumHandle {
        self.voters[at].handle().expect("it runs")
    }

    pub(crate) async fn start(&mut self, at: usize) {
        let voter = &mut self.voters[at];
        voter.start(&self.controllers).await;
        let handle = voter.handle().expect("it runs");
        self.running.lock().insert(voter.node, handle);
    }

    pub(crate) async fn end(&mut self, at: usize, end: End) {
        self.running.lock().remove(&self.voters[at].node);
        self.voters[at].end(end).await;
    }

    /// Ends all voters at once.
    pub(crate) async fn end_all(&mut self, end: End) {
        for voter in &mut self.voters {
            voter.schedule_end(end);
        }
        self.finish_ends().await;
    }

    /// Waits until all voters have ended. Call [`Voter::schedule_end`] on each before.
    pub(crate) async fn finish_ends(&mut self) {
        for voter in &mut self.voters {
            voter.wait_until_ended().await;
            self.running.lock().remove(&voter.node);
        }
    }

    /// The index of the voter that leads.
    pub(crate) async fn leader(&self) -> usize {
        let leads = |voter: &Voter| {
            voter
                .handle()
                .is_some_and(|handle| handle.leadership().borrow().is_self)
        };
        eventually("a leader", || self.voters.iter().any(leads)).await;
        self.voters.iter().position(leads).unwrap_or(0)
    }

    /// Waits until all three vote under their current ids, and no other member votes.
    pub(crate) async fn wait_until_settled(&self) {
        let current: BTreeSet<DirectoryId> = self.voters.iter().map(|v| v.directory).collect();
        let all = || {
            self.voters.iter().all(|voter| {
                let Some(handle) = voter.handle() else {
                    return false;
                };
                let voters = handle.describe().voters;
                current == voters.iter().map(|voter| voter.id.directory).collect()
            })
        };
        eventually("every voter to vote under its current id", all).await;
    }

    /// Waits until the running process of a voter is registered and unfenced.
    pub(crate) async fn wait_until_active(&self, at: usize) {
        let handle = self.handle(at);
        let config = &handle.core.config;
        eventually("a voter's broker to be active", || {
            handle.image().broker(config.node).is_some_and(|broker| {
                broker.incarnation == config.incarnation && broker.state == BrokerState::Active
            })
        })
        .await;
    }

    /// Waits until all have applied the same entries, and checks that their images have equal
    /// bytes.
    pub(crate) async fn check_agreement(&self) {
        let images = || -> Vec<_> {
            self.voters
                .iter()
                .filter_map(Voter::handle)
                .map(|h| h.image())
                .collect()
        };
        let equal = |images: &[Arc<MetadataImage>]| {
            let mut pairs = images.windows(2);
            pairs.all(|two| two[0].applied() == two[1].applied())
        };
        eventually("equal indexes", || equal(&images())).await;
        // A change of voters may still be in progress, and applied only by some. So take the images
        // at a moment when no member has applied more, if there is one.
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut highest = self.record.highest_applied();
        let mut end = images();
        while Instant::now() < deadline {
            highest = self.record.highest_applied();
            end = images();
            let index = end.first().map_or(0, |image| image.applied().index.get());
            if equal(&end) && highest <= index {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        let encoded: Vec<Vec<u8>> = end.iter().map(|image| image.encode()).collect();
        if encoded.windows(2).any(|two| two[0] != two[1]) {
            self.record.report_violation("the images differ".to_owned());
        }
        for image in end {
            self.record.check_last_image(&image, highest);
        }
    }

    /// Restarts a voter and makes a backup of its directory in between. Returns when the others
    /// know that the directory has seen more of the metadata log than the backup.
    pub(crate) async fn back_up(&mut self, at: usize) {
        self.end(at, End::KilledAfterSync).await;
        self.voters[at].back_up();
        self.start(at).await;
        let voter = &self.voters[at];
        let backup = voter.backup_seen().expect("it was backed up");
        let knows = |other: &Voter| {
            let image = other.handle().expect("it runs").image();
            image
                .broker(voter.node)
                .is_some_and(|broker| broker.seen_index.get() > backup)
        };
        eventually("the others to know what it has seen", || {
            self.voters.iter().all(knows)
        })
        .await;
    }

    /// Injects the faults of a seed, reports violations to `record`, and returns a summary.
    pub(crate) async fn run(seed: u64, record: Arc<Record>) -> String {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut script = Self::begin(record).await;
        let load = script.start_clients(&mut rng);
        let mut faults = Vec::new();
        for _ in 0..STEPS {
            sleep(Duration::from_millis(rng.random_range(20..400))).await;
            faults.push(script.inject_fault(&mut rng).await);
        }
        script.net.heal();
        for at in 0..3 {
            if script.voters[at].handle().is_none() {
                script.start(at).await;
            }
        }
        script.wait_until_settled().await;
        script.finish(load, &faults).await
    }

    /// Starts clients that propose at random members.
    pub(crate) fn start_clients(&self, rng: &mut StdRng) -> Load {
        let clients = Arc::new(Clients::default());
        let proposing = (0..CLIENTS)
            .map(|first| {
                let running = Arc::clone(&self.running);
                let seed = rng.random();
                tokio::spawn(Arc::clone(&clients).propose(running, seed, first, CLIENTS))
            })
            .collect();
        Load { clients, proposing }
    }

    /// Stops the clients, makes the last checks, ends all members, and returns a summary.
    pub(crate) async fn finish(mut self, load: Load, faults: &[String]) -> String {
        let Load { clients, proposing } = load;
        for client in proposing {
            client.abort();
            let _aborted = client.await;
            clients.on_aborted();
        }
        // Ids start at 0, so a new one is the number of those before it.
        let allocated = allocate(&self.handle(0), TEST_TIMEOUT)
            .await
            .expect("a quorum");
        self.check_agreement().await;
        let image = self.handle(0).image();
        clients.check(&image, allocated, &self.record);
        self.end_all(End::KilledAfterSync).await;
        format!(
            "{} proposals acknowledged, {} entries applied, faults: {}",
            clients.acknowledged(),
            image.applied().index,
            faults.join(", ")
        )
    }

    /// Injects one fault and repairs it. A network fault may last until a later one. Returns a
    /// description.
    async fn inject_fault(&mut self, rng: &mut StdRng) -> String {
        let at = rng.random_range(0..3);
        let pause = Duration::from_millis(rng.random_range(0..600));
        match rng.random_range(0..14) {
            kind @ 0..=4 => {
                let end = match kind {
                    0 => End::KilledBeforeSync,
                    1 => End::KilledAfterSync,
                    _ => End::PowerLoss,
                };
                self.end(at, end).await;
                sleep(pause).await;
                self.start(at).await;
                format!("{end:?} of {}", at + 1)
            }
            5 => {
                self.end_all(End::PowerLoss).await;
                for at in 0..3 {
                    self.start(at).await;
                }
                "power loss of all".to_owned()
            }
            6 => {
                // If two of three voters lost their disks at the same time, acknowledged entries
                // could be lost.
                self.net.heal();
                self.wait_until_settled().await;
                self.end(at, End::KilledAfterSync).await;
                self.voters[at].wipe();
                sleep(pause).await;
                self.start(at).await;
                self.wait_until_settled().await;
                format!("wipe of {}", at + 1)
            }
            7 | 8 => {
                self.net.heal();
                self.wait_until_settled().await;
                self.back_up(at).await;
                sleep(pause).await;
                self.end(at, End::KilledAfterSync).await;
                self.voters[at].restore();
                self.start(at).await;
                self.voters[at].take_new_id().await;
                self.start(at).await;
                self.wait_until_settled().await;
                format!("older copy of {}", at + 1)
            }
            12 | 13 => {
                self.net.heal();
                self.wait_until_settled().await;
                self.back_up(at).await;
                let disk = [Disk::Empty, Disk::OlderCopy, Disk::RecentCopy][rng.random_range(0..3)];
                let mut duplicate = self.voters[at].duplicate(disk);
                duplicate.advertise = rng.random_bool(0.3).then(|| self.voters[at].endpoint());
                duplicate.start(&self.controllers).await;
                duplicate.wait_until_refused().await;
                format!("duplicate of {} ({disk:?})", at + 1)
            }
            _ => {
                let how = [Cut::Refused, Cut::Swallowed, Cut::AnswerLost][rng.random_range(0..3)];
                let (to, from) =
                    [(true, true), (true, false), (false, true)][rng.random_range(0..3)];
                let me = self.voters[at].node;
                for other in self.voters.iter().map(|v| v.node).filter(|n| *n != me) {
                    if to {
                        self.net.cut(other, me, how);
                    }
                    if from {
                        self.net.cut(me, other, how);
                    }
                }
                sleep(pause + Duration::from_millis(400)).await;
                if rng.random_bool(0.5) {
                    self.net.heal();
                }
                format!("{} cut off ({how:?}, to it: {to}, from it: {from})", at + 1)
            }
        }
    }
}
