//! One tenant exhausts the shared limits of a secure cluster, one after the other (SEC-31 to SEC-37). Another tenant sees no
//! error and loses nothing, no node is fenced, and memory stays within the bound that the nodes log at startup. At the end,
//! `quorate user delete` disconnects the attacker.

mod attacker;
mod cluster;
pub mod kafka;
mod phases;
mod victim;

use std::time::Duration;

use cluster_tests::{MachineLock, by_tier, record_duration, record_figure};
use tokio::time::{Instant, sleep};

use self::attacker::Attack;
use self::cluster::{ATTACKER, SecureCluster};
use self::phases::{Evidence, PHASES, Phase};
use self::victim::Victim;

/// How long a phase may take to reach its limit, even if its duration is shorter.
const REACH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the attacker is watched after its user was deleted.
const WATCH_TIME: Duration = Duration::from_secs(2);
/// The pause between two rounds of the victim's new clients.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// The longest time for an operation of the victim. Its client retries, so a refusal shows only as a delay, which lasts until
/// the attacker loses what it holds. The shortest of the attacker's sessions and timeouts is 10 s. A debug build is too slow
/// to tell the two apart.
fn max_victim_delay() -> Duration {
    let timeout = Duration::from_secs(10);
    by_tier(Duration::MAX, timeout, timeout)
}

struct Scenario {
    cluster: SecureCluster,
    victim: Victim,
    /// Failures are collected, so that one run reports on all phases.
    failures: Vec<String>,
}

impl Scenario {
    /// Starts an attack, and returns it still running once it has reached its limit and `duration` has passed.
    async fn attack(&mut self, phase: &Phase, duration: Duration, reconfigures: bool) -> Attack {
        let started = Instant::now();
        let attack = Attack::start(&self.cluster, phase);

        if let Evidence::Refusals(_) = phase.evidence {
            while !attack.has_reached_limit() && started.elapsed() < REACH_TIMEOUT {
                self.victim.start_new_clients(&self.cluster).await;
                sleep(ROUND_PAUSE).await;
            }
        }
        if reconfigures {
            self.victim.move_and_reconfigure(&self.cluster).await;
        }
        loop {
            sleep(ROUND_PAUSE).await;
            self.victim.start_new_clients(&self.cluster).await;
            if started.elapsed() >= duration {
                break;
            }
        }

        self.report(phase, &attack, started).await;
        attack
    }

    async fn report(&mut self, phase: &Phase, attack: &Attack, started: Instant) {
        let verdict = match phase.evidence {
            Evidence::None => "this limit refuses nothing; jobs only wait",
            _ if attack.has_reached_limit() => "the limit was reached",
            Evidence::RefusalsIfFast(_) => {
                "the limit was NOT reached: it is too large for this time"
            }
            Evidence::Refusals(_) => {
                self.fail(phase.name, "the limit was not reached");
                "the limit was NOT reached"
            }
        };
        println!(
            "{} ({} s): {verdict}",
            phase.name,
            started.elapsed().as_secs()
        );
        attack.print_outcomes();

        let observations = self.victim.take_observations(started);
        println!("  victim, slowest: {:.0?}", observations.slowest);
        let slowest = *observations.slowest.values().max().unwrap();
        record_duration(&format!("{}, slowest operation", phase.name), slowest);
        for error in observations.errors {
            self.fail(phase.name, &error);
        }
        for (operation, delay) in observations.slowest {
            if delay > max_victim_delay() {
                self.fail(phase.name, &format!("{operation} took {delay:.1?}"));
            }
        }

        self.check_nodes(phase.name).await;
    }

    async fn check_nodes(&mut self, phase: &str) {
        let peaks = self.cluster.take_peak_memory_mib();
        let bound = self.cluster.logged_memory_bound_mib();
        let peak = *peaks.iter().max().unwrap();
        record_figure(&format!("{phase}, peak memory"), peak as f64, "MiB");
        if peak > bound {
            self.fail(phase, &format!("the nodes used {peaks:?} of {bound} MiB"));
        }

        for fencing in self.cluster.take_fencings().await {
            self.fail(phase, &fencing);
        }
    }

    /// Deletes the attacker's user during an attack with many kinds of connections and calls.
    async fn delete_attacker(&mut self) {
        let phase = &phases::COMBINED;
        let attack = self.attack(phase, Duration::ZERO, false).await;
        let connections = attacker::open_connections();
        assert!(!connections.is_empty());

        let started = Instant::now();
        self.cluster.run(&["user", "delete", ATTACKER]).await;
        while !attacker::open_connections().is_disjoint(&connections)
            && started.elapsed() < REACH_TIMEOUT
        {
            sleep(Duration::from_millis(20)).await;
        }
        record_duration(
            "user delete, time until all connections are closed",
            started.elapsed(),
        );
        // The attacker never closes its idle connections.
        if !attacker::open_connections().is_disjoint(&connections) {
            self.fail("user delete", "the attacker is still connected");
        }

        // The attacker keeps trying to connect.
        self.victim.start_new_clients(&self.cluster).await;
        let accepted = attack.accepted();
        sleep(WATCH_TIME).await;
        if attack.accepted() > accepted {
            self.fail("user delete", "the attacker is still served");
        }
        for error in self.victim.take_observations(started).errors {
            self.fail("user delete", &error);
        }
        self.check_nodes("user delete").await;
    }

    fn fail(&mut self, phase: &str, failure: &str) {
        println!("  FAILED: {failure}");
        self.failures.push(format!("{phase}: {failure}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_that_exhausts_every_limit_does_not_harm_another() {
    let _machine = MachineLock::exclusive();
    let duration = Duration::from_secs(by_tier(0, 2, 17));

    let cluster = SecureCluster::start().await;
    phases::prepare(&cluster).await;
    let victim = Victim::start(&cluster).await;
    let mut scenario = Scenario {
        cluster,
        victim,
        failures: Vec::new(),
    };

    for (index, phase) in PHASES.iter().enumerate() {
        scenario.attack(phase, duration, index % 3 == 0).await;
    }
    scenario.delete_attacker().await;

    scenario.victim.verify().await;
    assert!(scenario.failures.is_empty(), "{:#?}", scenario.failures);
}
