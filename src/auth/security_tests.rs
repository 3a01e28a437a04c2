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
    Login::anonymous([10, 0, 0, 7].into(), true, true)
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
fn a_login_ends_with_its_password_but_not_with_a_second_mechanism() {
    let (mut security, root) = with_root();
    let cookie = security.cookie_for(&root, NOW).unwrap();
    let session = security.read_cookie(&nobody(), &cookie).unwrap();
    assert_eq!(security.read_cookie(&nobody(), &cookie[1..]), None);
    assert_eq!(Security::default().read_cookie(&nobody(), &cookie), None);
    assert!(
        security
            .admit(Mode::On, &session, || session.ends.unwrap())
            .is_err()
    );
    for (entry, mechanism, lasts) in [
        (6, ScramMechanism::Sha512, true),
        (7, ScramMechanism::Sha256, false),
    ] {
        let change = SecurityChange::User(name("root"), UserChange::SetKeys(keys(mechanism, "b")));
        security.apply(&change, RaftIndex::new(entry)).unwrap();
        for login in [&root, &session] {
            assert_eq!(security.admit(Mode::Off, login, || NOW).is_ok(), lasts);
        }
    }
}

#[test]
fn an_open_cluster_serves_strangers_only_if_it_is_public_and_a_secure_one_only_over_tls() {
    let (mut security, root) = with_root();
    let stranger = Login::anonymous([8, 8, 8, 8].into(), false, false);
    assert_eq!(security.admit(Mode::Off, &stranger, || NOW), Ok(()));
    security.policy = Policy::new(Mode::Off);
    assert_eq!(
        security.admit(Mode::Trial, &stranger, || NOW),
        Err(Denial::TooFar)
    );
    let remote_root = Login {
        is_nearby: false,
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
    let fake = |user| {
        security
            .keys_of(&name(user), Some(ScramMechanism::Sha512))
            .0
    };
    assert_eq!(fake("eve"), fake("eve"));
    assert_ne!(fake("eve").salt, fake("mallory").salt);
    let real = ScramKeys::derive(ScramMechanism::Sha512, &Secret::new("a"), [1; 32]);
    let shape = |keys: &ScramKeys| (keys.iterations, keys.salt.expose().len());
    assert_eq!(shape(&fake("eve")), shape(&real));
}

#[test]
fn a_rule_that_can_never_match_is_refused() {
    let prefixed = |acl| Acl {
        pattern: Pattern::Prefixed,
        ..acl
    };
    let read = |resource| Acl::allow(name("a"), Operation::Read, resource);
    let mut security = Security::default();
    for acl in [
        read(Resource::topic("orders*")),
        read(Resource::group("billing-*")),
        read(Resource::topic("two words")),
        read(Resource::topic("")),
        prefixed(read(Resource::topic("*"))),
        read(Resource::CLUSTER),
        Acl::allow(name("a"), Operation::Write, Resource::group("g")),
        Acl {
            name: "prod".to_owned(),
            ..Acl::allow(name("a"), Operation::Alter, Resource::CLUSTER)
        },
    ] {
        let applied = security.apply(&SecurityChange::AddAcl(acl.clone()), RaftIndex::new(1));
        assert_eq!(
            applied.map_err(|error| error.code),
            Err(ErrorCode::InvalidRequest),
            "{acl}"
        );
    }
    assert_eq!(security, Security::default());
    assert!(Principal::new("ANONYMOUS").is_err() && Principal::new("a\nb").is_err());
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
        "alice may not write to topic orders; `quorate acl allow alice --write --topic orders` allows it"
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
    security.acls.set(&write("payments"), true);
    assert_eq!(security.writable_topic(&alice), Some("payments"));
}
