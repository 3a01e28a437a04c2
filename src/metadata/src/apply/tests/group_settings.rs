//! The settings of groups (G10).

use std::time::Duration;

use quorate_auth::{AclIdentity, Principal, Tenant};
use quorate_config::GroupSettings;
use quorate_types::{ErrorCode, GroupId};

use crate::apply::tests::groups::{commit, group};
use crate::limits::stored_size::MAX_GROUP_CONFIG_BYTES;
use crate::test_cluster::{Cluster, P0, code};
use crate::{AlterGroupSettings, Command, GroupClaim, MetadataImage, Outcome};

pub(crate) const SESSION: &str = "consumer.session.timeout.ms";
pub(crate) const HEARTBEAT: &str = "consumer.heartbeat.interval.ms";
pub(crate) const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
const COPY_RECORDS: &str = "errors.deadletterqueue.copy.record.enable";

/// A change by the principal `client`, or by a super user if that is "root". `max-groups` is 16.
pub(crate) fn alter_as(client: &str, group: &str, set: &[(&str, &str)], unset: &[&str]) -> Command {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    Command::AlterGroupSettings(AlterGroupSettings {
        group: GroupId::new(group).unwrap(),
        set: set.iter().map(owned).collect(),
        unset: unset.iter().map(|key| (*key).to_owned()).collect(),
        claim: GroupClaim {
            tenant: tenant(client),
            max_groups: 16,
        },
        user: user(client),
    })
}

fn user(name: &str) -> Option<AclIdentity> {
    let Tenant::Principal(principal) = tenant(name) else {
        return None;
    };
    let subject = Principal::new(&format!("CN={name}")).unwrap();
    Some(AclIdentity {
        certificate_names: [subject, principal.clone()].into(),
        principal,
        host: [10, 0, 0, 1].into(),
    })
}

fn tenant(name: &str) -> Tenant {
    match name {
        "root" => Tenant::Privileged,
        name => Tenant::Principal(Principal::new(name).unwrap()),
    }
}

fn set_session(
    cluster: &mut Cluster,
    client: &str,
    group: &str,
    millis: &str,
) -> Option<ErrorCode> {
    code(cluster.run(alter_as(client, group, &[(SESSION, millis)], &[])))
}

#[test]
fn settings_precede_their_group_and_outlast_it() {
    let mut cluster = Cluster::of_three();
    let id = group();
    let change = alter_as("alice", id.as_str(), &[(SESSION, "6000")], &[]);
    let events = cluster.events(change.clone());
    assert_eq!(events[0].to_string(), format!("group {id}: {SESSION}=6000"));
    assert!(cluster.events(change).is_empty(), "nothing has changed");
    assert!(cluster.image.group(&id).is_none());

    let commits = vec![commit(&cluster.image, None, P0, 1)];
    cluster.run(Command::CommitOffsets { commits });
    assert!(cluster.image.group(&id).is_some());
    cluster.image.remove_group(&id);

    let snapshot = MetadataImage::decode(&cluster.image.encode()).unwrap();
    assert_eq!(snapshot, cluster.image);
    assert_eq!(
        snapshot.group_settings(&id).consumer_session_timeout,
        Some(Duration::from_secs(6))
    );

    cluster.run(alter_as("alice", id.as_str(), &[], &[SESSION]));
    assert_eq!(cluster.image.group_settings(&id), GroupSettings::default());
    assert_eq!(cluster.image.group_configs, Default::default());
}

#[test]
fn dead_letters_follow_the_last_user_who_set_one_of_their_settings() {
    let mut cluster = Cluster::default();
    let id = GroupId::new("g").unwrap();
    let set = |client, key, value| alter_as(client, "g", &[(key, value)], &[]);
    let unset = |client, key| alter_as(client, "g", &[], &[key]);

    for (change, expected) in [
        (set("alice", DEAD_LETTER_TOPIC, "dead"), user("alice")),
        (set("eve", COPY_RECORDS, "true"), user("eve")),
        (set("root", SESSION, "6000"), user("eve")),
        (unset("root", COPY_RECORDS), user("eve")),
        (set("root", DEAD_LETTER_TOPIC, "dead"), None),
        (set("eve", DEAD_LETTER_TOPIC, "dead"), user("eve")),
        (unset("eve", DEAD_LETTER_TOPIC), None),
    ] {
        assert_eq!(cluster.run(change.clone()), Outcome::Done);
        let image = &cluster.image;
        assert_eq!(image.dead_letter_user(&id), expected.as_ref(), "{change:?}");
        assert_eq!(MetadataImage::decode(&image.encode()).unwrap(), *image);

        let stored = serde_json::to_vec(&image.group_configs.to_stored()).unwrap();
        let charged = image.group_configs.bytes.held_by(&tenant("alice"));
        assert!(charged >= stored.len() as u64);
    }
}

#[test]
fn an_invalid_change_changes_nothing() {
    let mut cluster = Cluster::default();
    assert_eq!(set_session(&mut cluster, "root", "g", "6000"), None);
    let before = cluster.image.group_configs.clone();

    for change in [
        alter_as("root", "g", &[(SESSION, "0"), (HEARTBEAT, "500")], &[]),
        alter_as("root", "g", &[(HEARTBEAT, "6000")], &[]),
        alter_as("root", "g", &[("unknown", "1")], &[SESSION]),
        alter_as("root", "g", &[(HEARTBEAT, "500")], &["unknown"]),
        alter_as("root", "g", &[(SESSION, "7000")], &[SESSION]),
    ] {
        assert_eq!(code(cluster.run(change)), Some(ErrorCode::InvalidConfig));
        assert_eq!(cluster.image.group_configs, before);
    }
}

#[test]
fn no_principal_can_use_all_names() {
    let mut cluster = Cluster::default();
    for (client, share) in [("eve", 12), ("alice", 3), ("root", 1)] {
        for number in 0..share {
            let group = format!("{client}-{number}");
            assert_eq!(set_session(&mut cluster, client, &group, "6000"), None);
        }
        let refusal = set_session(&mut cluster, client, "another", "6000");
        assert_eq!(refusal, Some(ErrorCode::PolicyViolation), "{client}");
    }

    // At the limit, settings can still be changed, and removing them frees their name.
    assert_eq!(set_session(&mut cluster, "eve", "eve-0", "70000"), None);
    let removal = cluster.run(alter_as("eve", "eve-0", &[], &[SESSION]));
    assert_eq!(removal, Outcome::Done);
    assert_eq!(set_session(&mut cluster, "root", "another", "6000"), None);
}

#[test]
fn settings_grow_only_within_their_tenants_share_of_the_bytes() {
    let mut cluster = Cluster::default();
    let eve = tenant("eve");
    assert_eq!(set_session(&mut cluster, "root", "g", "6000"), None);
    assert_eq!(set_session(&mut cluster, "eve", "g", "7000"), None);

    let stored = serde_json::to_vec(&cluster.image.group_configs.to_stored()).unwrap();
    let bytes = &mut cluster.image.group_configs.bytes;
    assert!(bytes.held_by(&eve) >= stored.len() as u64);
    let headroom = bytes.headroom(&eve, MAX_GROUP_CONFIG_BYTES);
    bytes.replace(None, Some((&eve, headroom)));

    let refused = Some(ErrorCode::PolicyViolation);
    assert_eq!(set_session(&mut cluster, "eve", "g", "70000"), refused);
    assert_eq!(set_session(&mut cluster, "eve", "h", "7000"), refused);
    assert_eq!(set_session(&mut cluster, "eve", "g", "8000"), None);
    assert_eq!(set_session(&mut cluster, "root", "g", "70000"), None);
    assert_eq!(set_session(&mut cluster, "alice", "h", "7000"), None);
}
