use std::collections::BTreeSet;

use quorate_types::{ErrorCode, RaftIndex, Timestamp};

use crate::*;

const NOW: Timestamp = Timestamp::from_millis(1_000);

fn name(text: &str) -> Principal {
    Principal::in_acl(text).unwrap()
}

fn keys(mechanism: ScramMechanism, password: &str) -> ScramKeys {
    ScramKeys::from_salted(
        mechanism,
        &Secret::new(password),
        Secret::new("salt"),
        4_096,
    )
}

fn nobody() -> Login {
    Login::over_local_tls([10, 0, 0, 7].into())
}

/// A cluster in which entry 5 has created the super user `root`, and a login of that user.
fn with_root() -> (Security, Login) {
    let mut security = Security::default();
    let create = UserChange::Create {
        keys: vec![keys(ScramMechanism::Sha256, "a")],
        is_super: true,
    };
    for change in [
        SecurityChange::InitKey(Secret::new("key")),
        SecurityChange::User(name("root"), create),
    ] {
        security.apply(&change, RaftIndex::new(5)).unwrap();
    }
    (
        security,
        nobody().named(name("root"), LoginMethod::Password(RaftIndex::new(5)), None),
    )
}

#[test]
fn a_name_alone_makes_no_super_user() {
    let (security, root) = with_root();
    assert!(security.is_super(&root));
    for method in [
        LoginMethod::Token(RaftIndex::ZERO),
        LoginMethod::Certificate(Fingerprint::of(b"x")),
    ] {
        assert!(!security.is_super(&nobody().named(name("root"), method, None)));
    }
    assert!(security.needs_super_user(&SecurityChange::User(name("root"), UserChange::Delete)));
    assert!(!security.needs_super_user(&SecurityChange::User(name("other"), UserChange::Delete)));
}

#[test]
fn keys_from_kafkas_api_end_cookies_but_not_connections() {
    use ScramMechanism::{Sha256, Sha512};

    let (mut security, root) = with_root();
    let cookie = security.cookie_for(&root, NOW).unwrap();
    let session = security.read_cookie(&nobody(), &cookie).unwrap();
    assert_eq!(security.read_cookie(&nobody(), &cookie[1..]), None);
    assert_eq!(Security::default().read_cookie(&nobody(), &cookie), None);
    assert!(
        security
            .admit(Mode::On, &session, || session.expires_at.unwrap())
            .is_err()
    );

    for (entry, change, has_cookie, has_connection) in [
        (6, UserChange::SetKeys(keys(Sha512, "b")), true, true),
        (7, UserChange::SetKeys(keys(Sha256, "b")), false, true),
        (8, UserChange::DeleteKeys(Sha256), false, true),
        (
            9,
            UserChange::SetPassword(vec![keys(Sha256, "c")]),
            false,
            false,
        ),
    ] {
        let change = SecurityChange::User(name("root"), change);
        security.apply(&change, RaftIndex::new(entry)).unwrap();

        let session = security.read_cookie(&nobody(), &cookie);
        assert_eq!(session.is_some(), has_cookie, "{change}");
        let admitted = security.admit(Mode::Off, &root, || NOW);
        assert_eq!(admitted.is_ok(), has_connection, "{change}");
    }
}

#[test]
fn a_logout_ends_cookies_and_their_streams_but_no_other_login() {
    let (mut security, root) = with_root();
    let cookie = security.cookie_for(&root, NOW).unwrap();
    let session = security.read_cookie(&nobody(), &cookie).unwrap();

    let change = SecurityChange::LogOut(name("root"));
    security.apply(&change, RaftIndex::new(6)).unwrap();

    assert_eq!(security.read_cookie(&nobody(), &cookie), None);
    assert!(security.admit(Mode::On, &session, || NOW).is_err());
    assert_eq!(security.admit(Mode::On, &root, || NOW), Ok(()));
    let cookie = security.cookie_for(&root, NOW).unwrap();
    assert!(security.read_cookie(&nobody(), &cookie).is_some());
}

#[test]
fn a_login_does_not_outlive_the_last_keys_of_its_user() {
    let (mut security, root) = with_root();
    for (entry, change) in [
        (6, UserChange::DeleteKeys(ScramMechanism::Sha256)),
        (7, UserChange::SetKeys(keys(ScramMechanism::Sha256, "a"))),
    ] {
        let change = SecurityChange::User(name("root"), change);
        security.apply(&change, RaftIndex::new(entry)).unwrap();
        assert!(security.admit(Mode::Off, &root, || NOW).is_err());
    }
}

#[test]
fn an_open_cluster_serves_strangers_only_if_it_is_public_and_a_secure_one_only_over_tls() {
    let (mut security, root) = with_root();
    let stranger = Login::anonymous([8, 8, 8, 8].into());
    assert_eq!(security.admit(Mode::Off, &stranger, || NOW), Ok(()));
    security.policy = Policy::new(Mode::Off);
    assert_eq!(
        security.admit(Mode::Trial, &stranger, || NOW),
        Err(Denial::TooFar)
    );
    let remote_root = Login {
        is_local_network: false,
        ..root
    };
    assert_eq!(security.admit(Mode::Off, &remote_root, || NOW), Ok(()));
    assert_eq!(
        security.admit(Mode::On, &stranger, || NOW),
        Err(Denial::Unencrypted)
    );
    security.policy.is_tls_optional = true;
    assert_eq!(security.admit(Mode::On, &stranger, || NOW), Ok(()));
}

#[test]
fn an_unknown_user_looks_like_a_known_one() {
    let (security, _) = with_root();
    let fake = |user| security.keys_of(&name(user), ScramMechanism::Sha512).0;
    assert_eq!(fake("eve"), fake("eve"));
    assert_ne!(fake("eve").salt, fake("mallory").salt);
    let real = ScramKeys::derive(ScramMechanism::Sha512, &Secret::new("a"), [1; 32]);
    let shape = |keys: &ScramKeys| (keys.iterations, keys.salt.expose().len());
    assert_eq!(shape(&fake("eve")), shape(&real));
}

#[test]
fn unknown_users_show_the_same_mix_of_keys_as_known_ones() {
    let mechanism = ScramMechanism::Sha256;
    let (mut security, _) = with_root();
    let own = UserChange::SetKeys(ScramKeys::derive(mechanism, &Secret::new("a"), [1; 32]));
    security
        .apply(&SecurityChange::User(name("app"), own), RaftIndex::new(6))
        .unwrap();

    let form = |user: &str| {
        let (keys, _) = security.keys_of(&name(user), mechanism);
        let salt = keys.salt.expose();
        (
            keys.iterations,
            salt.len(),
            salt.iter().all(u8::is_ascii_alphanumeric),
        )
    };
    let unknown: BTreeSet<_> = (0..50).map(|user| form(&user.to_string())).collect();

    assert_eq!(unknown, BTreeSet::from([form("root"), form("app")]));
}

#[test]
fn a_rule_without_effect_is_refused_only_if_it_is_a_misleading_denial() {
    let read = |resource| Acl::allow(name("a"), Operation::Read, resource);
    let is_accepted = |acl: &Acl, permission| {
        let acl = Acl {
            permission,
            ..acl.clone()
        };
        let applied = Security::default().apply(&SecurityChange::AddAcl(acl), RaftIndex::new(1));
        applied
            .inspect_err(|error| assert_eq!(error.code, ErrorCode::InvalidRequest))
            .is_ok()
    };
    let orders = read(Resource::topic("orders"));

    for acl in [
        read(Resource::topic("orders*")),
        read(Resource::group("billing-*")),
        read(Resource::topic("two words")),
        Acl {
            pattern: Pattern::Prefixed,
            ..read(Resource::topic("*"))
        },
        Acl {
            hosts: "db.example".parse().unwrap(),
            ..orders.clone()
        },
        Acl {
            principal_type: Some("Group".to_owned()),
            ..orders.clone()
        },
    ] {
        assert!(is_accepted(&acl, Permission::Allow), "{acl}");
        assert!(!is_accepted(&acl, Permission::Deny), "{acl}");

        let security = with_acls(vec![acl]);
        assert!(!may_read(
            &security,
            &nobody().named(name("a"), LoginMethod::None, None)
        ));
    }

    // Nobody can do these things, so denying them holds.
    for acl in [
        read(Resource::CLUSTER),
        Acl::allow(name("a"), Operation::Write, Resource::group("g")),
        Acl {
            resource_type: ResourceType::DelegationToken,
            ..orders.clone()
        },
    ] {
        assert!(
            Permission::ALL.iter().all(|it| is_accepted(&acl, *it)),
            "{acl}"
        );
    }

    for acl in [
        read(Resource::topic("")),
        Acl {
            resource_type: ResourceType::Cluster,
            ..orders
        },
    ] {
        assert!(!is_accepted(&acl, Permission::Allow), "{acl}");
    }
    assert!(Principal::new("ANONYMOUS").is_err() && Principal::new("a\nb").is_err());
}

fn with_acls(acls: Vec<Acl>) -> Security {
    Security {
        acls: acls.into(),
        ..Security::default()
    }
}

fn read_orders(principal: &str, permission: Permission) -> Acl {
    Acl {
        permission,
        ..Acl::allow(name(principal), Operation::Read, Resource::topic("orders"))
    }
}

fn may_read(security: &Security, login: &Login) -> bool {
    security
        .authorize(login, Operation::Read, Resource::topic("orders"))
        .is_ok()
}

fn certified(subject: &str) -> Login {
    let subject = Subject::parse(subject).unwrap();
    let short_name = subject.common_name().unwrap_or_default();
    nobody()
        .with_certificate(&subject, short_name, Fingerprint::of(b"x"), NOW)
        .unwrap()
}

#[test]
fn acls_match_a_certificate_by_its_subject_or_by_its_short_name() {
    let bob = certified("CN=bob,CN=Users,O=Example");
    for (principal, matches) in [
        ("CN=bob,CN=Users,O=Example", true),
        ("cn=bob, cn=Users, o=Example", true),
        ("bob", true),
        ("Users", false),
        ("CN=bob", false),
        ("CN=bob,CN=Users,O=Other", false),
    ] {
        let granted = with_acls(vec![read_orders(principal, Permission::Allow)]);
        assert_eq!(may_read(&granted, &bob), matches, "{principal}");

        for other in ["*", "bob", "CN=bob,CN=Users,O=Example"] {
            let acls = vec![
                read_orders(principal, Permission::Deny),
                read_orders(other, Permission::Allow),
            ];
            assert_eq!(may_read(&with_acls(acls), &bob), !matches, "{principal}");
        }
    }
}

#[test]
fn no_caller_poses_as_the_subject_of_another() {
    let security = with_acls(vec![
        read_orders("CN=bob,O=Example", Permission::Allow),
        read_orders("ANONYMOUS", Permission::Allow),
    ]);
    let bob = certified("CN=bob,O=Example");
    let with_token = |text| bob.named(name(text), LoginMethod::Token(RaftIndex::ZERO), None);

    assert!(may_read(&security, &with_token("CN=bob,O=Example")));
    for login in [
        certified(r"CN=CN\=bob\,O\=Example"),
        certified(r"CN=bob\,O\=Example"),
        certified("CN=ANONYMOUS"),
        with_token("cn=bob, o=Example"),
        with_token("mallory"),
    ] {
        assert!(!may_read(&security, &login), "{login}");
    }
}

#[test]
fn different_subjects_are_different_principals() {
    for (subject, principal) in [
        ("CN=bob", "bob"),
        ("CN=bob,OU=Sales", "CN=bob,OU=Sales"),
        ("UID=7,O=Example", "UID=7,O=Example"),
        ("CN=*", "CN=*"),
    ] {
        assert_eq!(certified(subject).principal.as_str(), principal);
    }
}

#[test]
fn a_quota_finds_a_certificate_by_its_subject_before_its_short_name() {
    let kind = QuotaKind::ProducerByteRate;
    let user = |name: &str| QuotaEntity::client(QuotaName::Named(name.into()), QuotaName::Absent);
    let mut quotas = Quotas::default();
    for name in ["bob", "CN=bob,OU=Sales"] {
        quotas.set(&user(name), kind, Rate::new(1.0).ok());
    }

    let sharing = |subject| quotas.find(&certified(subject), kind).unwrap().0;
    assert_eq!(sharing("CN=bob,OU=Sales"), user("CN=bob,OU=Sales"));
    assert_eq!(sharing("CN=bob,OU=Legal"), user("bob"));
}

#[test]
fn a_refusal_names_its_remedy_and_forges_no_line() {
    let alice = nobody().named(name("alice"), LoginMethod::Token(RaftIndex::ZERO), None);
    let told = |resource| {
        Denial::NotAllowed
            .explain(&alice, Operation::Write, resource)
            .message
    };
    assert_eq!(
        told(Resource::topic("orders")),
        "alice may not write to topic orders; to allow it, run `quorate acl allow alice --write --topic orders`"
    );
    assert!(!told(Resource::topic("a\nb")).contains('\n'));
}

#[test]
fn a_producer_needs_a_topic_that_no_denial_covers() {
    let alice = nobody().named(name("alice"), LoginMethod::Token(RaftIndex::ZERO), None);
    let write = |topic| Acl::allow(name("alice"), Operation::Write, Resource::topic(topic));
    let denial = Acl {
        permission: Permission::Deny,
        pattern: Pattern::Prefixed,
        ..write("o")
    };
    let mut security = Security {
        acls: vec![write("orders"), denial].into(),
        ..Security::default()
    };
    assert_eq!(security.writable_topic(&alice), None);
    security.acls.insert(&write("payments"));
    assert_eq!(security.writable_topic(&alice).as_deref(), Some("payments"));

    // A denial of one topic leaves the others that begin with its name.
    let prefix = Acl {
        pattern: Pattern::Prefixed,
        ..write("logs")
    };
    let denial = Acl {
        permission: Permission::Deny,
        ..write("logs")
    };
    assert!(
        with_acls(vec![prefix, denial])
            .writable_topic(&alice)
            .is_some()
    );
}
