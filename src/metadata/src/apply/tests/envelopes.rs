//! An envelope is applied once, as a whole, and only if this version understands all of it.

use quorate_auth::{Mode, Policy, SecurityChange};
use quorate_types::{ClusterId, ErrorCode, Term};

use crate::test_cluster::{Cluster, TOPIC, code, create, node};
use crate::{BrokerState, Command, Envelope, Outcome};

#[test]
fn a_repeated_proposal_gets_its_first_outcomes_and_changes_nothing() {
    let mut cluster = Cluster::default();
    let envelope = cluster.envelope(vec![Command::AllocateProducerIds { count: 10 }]);
    let at = cluster.at();
    let first = cluster.image.apply(&envelope, at).outcomes;
    let at = cluster.at();
    assert_eq!(cluster.image.apply(&envelope, at).outcomes, first);
    let mut older = envelope.clone();
    older.origin.incarnation.start = 0;
    older.sequence = 50;
    let at = cluster.at();
    let refused = cluster.image.apply(&older, at).outcomes.remove(0);
    assert_eq!(code(refused), Some(ErrorCode::StaleProposal));
    for _ in 0..1_100 {
        cluster.run(Command::AllocateProducerIds { count: 1 });
    }
    let at = cluster.at();
    let refused = cluster.image.apply(&envelope, at).outcomes.remove(0);
    assert_eq!(code(refused), Some(ErrorCode::StaleProposal));
}

#[test]
fn an_envelope_for_another_term_or_with_a_refused_command_changes_nothing() {
    let mut cluster = Cluster::of_three();
    let epoch = cluster.epoch(1);
    let fence = Command::FenceBroker {
        node: node(1),
        epoch,
        cause: "late".into(),
    };
    let mut envelope = cluster.envelope(vec![fence.clone()]);
    envelope.required_term = Some(Term::new(7));
    let at = cluster.at();
    let refused = cluster.image.apply(&envelope, at).outcomes.remove(0);
    assert_eq!(code(refused), Some(ErrorCode::NotController));
    let both = cluster.envelope(vec![fence, create("t", TOPIC, 1, 1)]);
    let at = cluster.at();
    let outcomes = cluster.image.apply(&both, at).outcomes;
    assert!(
        outcomes
            .iter()
            .all(|outcome| matches!(outcome, Outcome::Refused(_)))
    );
    assert_eq!(
        cluster.image.broker(node(1)).unwrap().state,
        BrokerState::Active
    );
}

#[test]
fn unknown_fields_and_formats_are_refused() {
    let mut cluster = Cluster::default();
    let envelope = cluster.envelope(vec![Command::AllocateProducerIds { count: 1 }]);
    let bytes = envelope.encode();
    assert_eq!(Envelope::decode(&bytes).unwrap(), envelope);
    let text = String::from_utf8(bytes[1..].to_vec()).unwrap();
    let newer = text.replace("\"count\":1", "\"count\":1,\"more\":2");
    let mut changed = vec![bytes[0]];
    changed.extend(newer.into_bytes());
    assert!(Envelope::decode(&changed).is_err());
    changed[0] = u8::MAX;
    assert!(
        Envelope::decode(&changed)
            .unwrap_err()
            .to_string()
            .contains(&format!("format {} is newer", changed[0]))
    );
}

#[test]
fn an_entry_or_image_of_an_older_build_is_refused() {
    let mut cluster = Cluster::default();
    let mut entry = cluster.envelope(vec![Command::AdvanceUptime]).encode();
    let mut snapshot = cluster.image.encode();
    entry[0] = 3;
    snapshot[0] = 3;

    let entry_error = Envelope::decode(&entry).unwrap_err();
    let snapshot_error = crate::MetadataImage::decode(&snapshot).unwrap_err();
    for error in [entry_error.to_string(), snapshot_error.to_string()] {
        assert!(
            error.contains("format 3 is from 1.0.0-rc.1 or an earlier build"),
            "{error}"
        );
    }
}

#[test]
fn security_cannot_change_before_the_cluster_is_created() {
    let changes = vec![SecurityChange::SetPolicy(Policy::new(Mode::Trial))];
    let outcome = Cluster::default().run(Command::AlterSecurity { changes });
    assert_eq!(code(outcome), Some(ErrorCode::NotController));
}

#[test]
fn the_initial_security_mode_is_no_event_even_if_brokers_registered_first() {
    let set_mode = |mode| Command::AlterSecurity {
        changes: vec![SecurityChange::SetPolicy(Policy::new(mode))],
    };
    let bootstrap = Command::BootstrapCluster {
        cluster_id: ClusterId::from_bytes([1; 16]),
        level: 1,
    };
    let mut cluster = Cluster::of_three();

    let envelope = cluster.envelope(vec![bootstrap, set_mode(Mode::On)]);
    let at = cluster.at();
    let events = cluster.image.apply(&envelope, at).events;
    assert!(events.is_empty(), "{events:?}");
    assert_eq!(cluster.image.security().policy.mode, Mode::On);

    assert_eq!(cluster.events(set_mode(Mode::Trial)).len(), 1);
}
