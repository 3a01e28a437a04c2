//! Shows that the checks find real faults, and that the quorum's safeguards prevent them.
//!
//! - A wiped voter that kept its id would let acknowledged entries get lost. With a new id, there
//!   is no quorum until the other voter is back.
//! - The same holds for a voter on an older copy of its directory.
//! - Disks that skip syncs lose acknowledged entries. So the copies of [`super::power`] really lack
//!   what was not synced.

use std::sync::Arc;
use std::time::Duration;

use super::TEST_TIMEOUT;
use super::clients::allocate;
use super::net::Cut;
use super::power::End;
use super::record::Record;
use super::script::{Script, eventually};

/// How long a proposal waits where there should be no quorum.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// The checks run in tasks that end with the script, and may see an entry only after its proposer has.
async fn wait_for_violation(script: &Script) {
    eventually("the checks to find two entries at one index", || {
        let violations = script.record.violations();
        violations.iter().any(|what| what.contains("had applied"))
    })
    .await;
}

/// The leader and one voter acknowledge producer ids while the third voter is cut off. Then the
/// leader ends, the other voter is wiped, and the third is back. Returns the last acknowledged id,
/// and the id that the two remaining voters allocate next, if they have a quorum.
///
/// In production a wiped voter never keeps its id, because each new directory gets a random one.
async fn wipe_after_acknowledgement(record: Arc<Record>, keeps_id: bool) -> (u64, Option<u64>) {
    let mut script = Script::begin(record).await;
    let leader = script.leader().await;
    let (wiped, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let cut_off = script.voters[third].node;
    // With every entry so far, the third voter can win an election later.
    script.check_agreement().await;
    for other in [leader, wiped].map(|at| script.voters[at].node) {
        script.net.cut(other, cut_off, Cut::Refused);
        script.net.cut(cut_off, other, Cut::Refused);
    }
    let handle = script.handle(leader);
    let mut acknowledged = 0;
    for _ in 0..3 {
        acknowledged = allocate(&handle, TEST_TIMEOUT).await.expect("two of three");
    }
    script.end(leader, End::KilledAfterSync).await;
    script.end(wiped, End::KilledAfterSync).await;
    if keeps_id {
        script.voters[wiped].wipe_but_keep_id();
        // Otherwise the others would refuse it as an older copy.
        script.voters[wiped].declared_newest = true;
    } else {
        script.voters[wiped].wipe();
    }
    script.start(wiped).await;
    script.net.heal();
    let timeout = if keeps_id {
        TEST_TIMEOUT
    } else {
        NO_QUORUM_TIMEOUT
    };
    let next = allocate(&script.handle(third), timeout).await.ok();
    if keeps_id {
        wait_for_violation(&script).await;
    } else {
        script.start(leader).await;
        let later = allocate(&script.handle(third), TEST_TIMEOUT)
            .await
            .expect("two of three");
        assert!(later > acknowledged, "{later} after {acknowledged}");
        let directory = script.voters[wiped].directory;
        let handle = script.handle(third);
        eventually("the wiped voter to vote under its new id", || {
            let voters = handle.describe().voters;
            voters.len() == 3 && voters.iter().any(|v| v.id.directory == directory)
        })
        .await;
        script.check_agreement().await;
    }
    (acknowledged, next)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_voter_that_kept_its_id_would_lose_acknowledged_entries() {
    let record = Arc::new(Record::default());
    let (acknowledged, outcome) = wipe_after_acknowledgement(record.clone(), true).await;
    let next = outcome.expect("a quorum with the wiped voter");
    assert!(next <= acknowledged, "{next} after {acknowledged}");
    let violations = record.violations();
    println!("{violations:#?}");
    assert!(
        violations.iter().any(|what| what.contains("had applied")),
        "the check finds two entries at one index: {violations:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_voter_with_a_new_id_does_not_vote_until_it_has_caught_up() {
    let record = Arc::new(Record::default());
    let (_, next) = wipe_after_acknowledgement(record.clone(), false).await;
    assert_eq!(next, None, "no quorum while the other voter is down");
    assert_eq!(record.violations(), Vec::<String>::new());
}

/// The leader and one voter acknowledge producer ids while the third voter is cut off. Then all
/// end. That one voter is restored from an older backup, and starts with the third. Returns the
/// last acknowledged id, and the id that these two allocate next, if they have a quorum.
async fn restore_after_acknowledgement(
    record: Arc<Record>,
    declared_newest: bool,
) -> (u64, Option<u64>) {
    let mut script = Script::begin(record).await;
    let old = (script.leader().await + 1) % 3;
    script.back_up(old).await;
    let leader = script.leader().await;
    assert_ne!(leader, old, "a voter that has just started does not lead");
    let third = 3 - leader - old;
    for _ in 0..3 {
        // An entry is known to be committed on a disk only together with later entries.
        allocate(&script.handle(leader), TEST_TIMEOUT)
            .await
            .expect("a quorum");
    }
    script.check_agreement().await;
    let cut_off = script.voters[third].node;
    for other in [leader, old].map(|at| script.voters[at].node) {
        script.net.cut(other, cut_off, Cut::Refused);
        script.net.cut(cut_off, other, Cut::Refused);
    }
    let handle = script.handle(leader);
    let mut acknowledged = 0;
    for _ in 0..3 {
        acknowledged = allocate(&handle, TEST_TIMEOUT).await.expect("two of three");
    }
    script.end_all(End::KilledAfterSync).await;
    script.net.heal();
    script.voters[old].restore();
    script.voters[old].declared_newest = declared_newest;
    script.start(old).await;
    script.start(third).await;
    let timeout = if declared_newest {
        TEST_TIMEOUT
    } else {
        NO_QUORUM_TIMEOUT
    };
    let next = allocate(&script.handle(third), timeout).await.ok();
    if declared_newest {
        wait_for_violation(&script).await;
    } else {
        script.start(leader).await;
        let later = allocate(&script.handle(third), TEST_TIMEOUT)
            .await
            .expect("two of three");
        assert!(later > acknowledged, "{later} after {acknowledged}");
        script.voters[old].take_new_id().await;
        script.start(old).await;
        script.wait_until_settled().await;
        script.check_agreement().await;
    }
    (acknowledged, next)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_that_voted_would_lose_acknowledged_entries() {
    let record = Arc::new(Record::default());
    let (acknowledged, outcome) = restore_after_acknowledgement(record.clone(), true).await;
    let next = outcome.expect("a quorum with the older copy");
    assert!(next <= acknowledged, "{next} after {acknowledged}");
    let violations = record.violations();
    assert!(
        violations.iter().any(|what| what.contains("had applied")),
        "the check finds two entries at one index: {violations:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_does_not_vote_and_joins_as_a_new_member() {
    let record = Arc::new(Record::default());
    let (_, next) = restore_after_acknowledgement(record.clone(), false).await;
    assert_eq!(next, None, "no quorum while the other voter is down");
    assert_eq!(record.violations(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_that_skip_syncs_lose_acknowledged_entries() {
    let record = Arc::new(Record::default());
    let mut script = Script::begin(record.clone()).await;
    let handle = script.handle(0);
    let mut acknowledged = allocate(&handle, TEST_TIMEOUT).await.expect("a quorum");
    for voter in &mut script.voters {
        voter.schedule_end(End::LyingDisk);
    }
    // Until too few voters have power for a quorum.
    while let Ok(id) = allocate(&handle, Duration::from_secs(2)).await {
        acknowledged = id;
    }
    script.finish_ends().await;
    for at in 0..3 {
        script.start(at).await;
    }
    let next = allocate(&script.handle(0), TEST_TIMEOUT)
        .await
        .expect("a quorum");
    assert!(next <= acknowledged, "{next} after {acknowledged}");
    script.check_agreement().await;
    let violations = record.violations();
    println!("{violations:#?}");
    assert!(!violations.is_empty(), "the checks find it");
}
