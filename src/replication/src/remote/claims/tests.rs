//! Clusters of one node that share a store and a cluster ID (TS-31).

use std::time::Duration;

use quorate_metadata::{
    CLAIM_INTERVAL, CLAIM_TIMEOUT, ClusterUptime, Rival, StoreOwnership, StoredClaim,
};
use quorate_types::{ClusterId, RaftIndex};

use super::{ClaimState, ClaimStep, Claimant, MAX_LISTED, latest_claim, write_claim};
use crate::remote::store::ObjectStore;
use crate::remote::tests::{MemoryStore, finish};

const ID: ClusterId = ClusterId::from_bytes([1; 16]);
const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    ownership: StoreOwnership,
    claimant: Claimant,
    /// Makes this cluster's tokens differ from those of the others.
    name: u64,
    /// The version of the ownership when the process started.
    started_at: u64,
    renewed_at: Duration,
}

impl Cluster {
    fn start(ownership: StoreOwnership, host: u64) -> Self {
        Self {
            started_at: ownership.version,
            ownership,
            claimant: Claimant::new(host),
            name: host,
            renewed_at: Duration::ZERO,
        }
    }

    /// A cluster that has run on host 1 for a minute.
    fn original(store: &MemoryStore) -> Self {
        let mut cluster = Self::start(StoreOwnership::default(), 1);
        run(store, &mut [&mut cluster], 0..60);
        cluster
    }

    fn copy_on(&self, host: u64) -> Self {
        Self::start(self.ownership.clone(), host)
    }

    fn has_claim(&self) -> bool {
        let confirmed = self.ownership.confirmed;
        confirmed.is_some_and(|claim| claim.index.get() > self.started_at)
    }

    fn may_write(&self) -> bool {
        self.has_claim() && self.ownership.rival.is_none()
    }

    /// Takes one step if one is due.
    fn step(&mut self, store: &MemoryStore, now: Duration) {
        let is_idle = self.has_claim() && self.ownership.proposed.is_none();
        if is_idle && now < self.renewed_at + CLAIM_INTERVAL {
            return;
        }

        let version = self.ownership.version;
        let state = ClaimState {
            cluster: ID,
            ownership: &self.ownership,
            has_claim: self.has_claim(),
            token: self.name << 32 | version,
            now,
        };
        if let ClaimStep::Propose(change) = finish(self.claimant.step(store, state)).unwrap() {
            let index = RaftIndex::new(version + 1);
            assert!(
                self.ownership
                    .apply(change, index, ClusterUptime::default())
            );
            self.renewed_at = now;
        }
        finish(store.delete(self.claimant.take_old_claims())).unwrap();
    }
}

/// Lets the clusters take turns during these seconds.
fn run(store: &MemoryStore, clusters: &mut [&mut Cluster], seconds: std::ops::Range<u32>) {
    for second in seconds {
        for cluster in clusters.iter_mut() {
            cluster.step(store, SECOND * second);
        }
    }
}

#[test]
fn a_copy_never_gets_the_store_from_a_running_original() {
    // The copy is taken at each step of a claim, and starts at each later moment.
    for copied_at in 60..75 {
        for started_at in copied_at..copied_at + 15 {
            let store = MemoryStore::default();
            let mut original = Cluster::original(&store);
            run(&store, &mut [&mut original], 60..copied_at);
            let mut copy = original.copy_on(2);
            run(&store, &mut [&mut original], copied_at..started_at);

            for second in started_at..started_at + 60 {
                run(&store, &mut [&mut copy, &mut original], second..second + 1);
                assert!(original.may_write() && !copy.has_claim());
            }
            assert_eq!(copy.ownership.rival, Some(Rival::SameId));

            run(&store, &mut [&mut copy], 200..300);
            assert!(
                !copy.may_write(),
                "it stays out after the original has stopped"
            );
            assert!(store.objects.borrow().len() <= MAX_LISTED);
        }
    }
}

#[test]
fn a_restart_in_place_does_not_wait_but_an_older_copy_in_the_same_place_is_detected() {
    let store = MemoryStore::default();
    let original = Cluster::original(&store);
    let mut restarted = original.copy_on(1);
    run(&store, &mut [&mut restarted], 60..66);
    assert!(restarted.may_write());
    assert_eq!(restarted.ownership.moved_at, None);
    assert_eq!(restarted.ownership.writers, original.ownership.writers);

    let mut restored = original.copy_on(1);
    restored.name = 2;
    run(&store, &mut [&mut restored], 66..120);
    assert!(!restored.has_claim());
    assert_eq!(restored.ownership.rival, Some(Rival::SameId));
}

#[test]
fn one_of_two_moved_clusters_gets_the_store_after_the_timeout_and_the_original_stops() {
    let store = MemoryStore::default();
    let mut original = Cluster::original(&store);
    let mut first = original.copy_on(2);
    let mut second = original.copy_on(3);

    let timeout = 60 + CLAIM_TIMEOUT.as_secs() as u32;
    run(&store, &mut [&mut first, &mut second], 60..timeout);
    assert!(!first.may_write() && !second.may_write());
    run(&store, &mut [&mut first, &mut second], timeout..timeout + 7);
    assert!(first.may_write() && first.ownership.moved_at.is_some());
    assert_eq!(second.ownership.rival, Some(Rival::SameId));
    assert!(
        !original
            .ownership
            .writers
            .contains(first.ownership.writers.current())
    );

    // By now, the claim with the original's next number has been deleted again.
    run(&store, &mut [&mut first], 100..400);
    run(&store, &mut [&mut original, &mut first], 400..430);
    assert!(first.may_write() && !original.may_write());

    // The operator stops the copy, and deletes its claims.
    store.objects.borrow_mut().clear();
    run(&store, &mut [&mut original], 430..460);
    assert!(original.may_write());
}

#[test]
fn only_one_of_two_machines_that_resume_from_the_same_memory_continues() {
    for ignores_conditions in [false, true] {
        let store = MemoryStore::default();
        store.ignores_conditions.set(ignores_conditions);
        let mut original = Cluster::original(&store);
        assert_eq!(
            original.ownership.lacks_conditional_writes,
            ignores_conditions
        );

        let mut twin = original.copy_on(1);
        twin.name = 2;
        twin.started_at = original.started_at;
        twin.renewed_at = original.renewed_at;
        run(&store, &mut [&mut original, &mut twin], 60..90);
        assert_ne!(original.may_write(), twin.may_write());
    }
}

#[test]
fn a_copy_that_is_ahead_in_a_store_of_its_own_does_not_get_the_store_of_the_original() {
    let store = MemoryStore::default();
    let mut original = Cluster::original(&store);
    let mut copy = original.copy_on(2);
    run(&MemoryStore::default(), &mut [&mut copy], 0..600);
    assert!(copy.may_write());

    let mut copy = copy.copy_on(2);
    run(&store, &mut [&mut copy, &mut original], 600..660);
    assert!(original.may_write() && !copy.may_write());
}

#[test]
fn a_cluster_continues_in_a_store_that_has_lost_its_latest_claims() {
    let store = MemoryStore::default();
    let mut cluster = Cluster::original(&store);
    let backup = store.objects.borrow().clone();
    run(&store, &mut [&mut cluster], 60..120);

    store.objects.replace(backup);
    let mut cluster = cluster.copy_on(1);
    run(&store, &mut [&mut cluster], 120..160);
    assert!(cluster.may_write());
}

#[test]
fn a_replaced_cluster_learns_of_its_successor() {
    let store = MemoryStore::default();
    let mut cluster = Cluster::original(&store);
    let latest = finish(latest_claim(&store, ID)).unwrap().unwrap();
    let successor = ClusterId::from_bytes([2; 16]);
    let claim = StoredClaim {
        generation: latest.generation + 1,
        successor: Some(successor),
        ..latest
    };
    finish(write_claim(&store, ID, &claim)).unwrap();

    run(&store, &mut [&mut cluster], 60..80);
    assert_eq!(cluster.ownership.rival, Some(Rival::Successor(successor)));
}

#[test]
fn an_outage_of_the_store_does_not_count_as_silence_of_the_original() {
    let store = MemoryStore::default();
    let mut original = Cluster::original(&store);
    let mut copy = original.copy_on(2);
    run(&store, &mut [&mut copy], 60..62);

    // The copy notices the end of the outage first.
    run(&store, &mut [&mut copy], 600..610);
    run(&store, &mut [&mut copy, &mut original], 610..640);
    assert!(original.may_write() && !copy.may_write());
}
