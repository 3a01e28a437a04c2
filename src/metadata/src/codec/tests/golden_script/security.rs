//! Users, ACLs, the security mode, and who requested a change.

use quorate_auth::{
    Acl, Fingerprint, Mode, Operation, Pattern, Permission, Policy, Principal, QuotaEntity,
    QuotaKind, QuotaName, Rate, Resource, ScramKeys, ScramMechanism, Secret, SecurityChange,
    TokenIssuer, UserChange,
};

use super::{Life, TOPIC};
use crate::{AlterTopic, Command};

/// Every kind of change, and some that are refused.
fn changes() -> Vec<SecurityChange> {
    use ScramMechanism::{Sha256, Sha512};
    let name = |text| Principal::new(text).expect("a good name");
    let keys = |mechanism, iterations| {
        ScramKeys::from_salted(
            mechanism,
            &Secret::new("salted"),
            Secret::new("salt"),
            iterations,
        )
    };
    let user = |text, change| SecurityChange::User(name(text), change);
    let create = |is_super| UserChange::Create {
        keys: vec![keys(Sha512, 4_096), keys(Sha256, 4_096)],
        is_super,
    };
    let read = |topic| Acl::allow(name("alice"), Operation::Read, Resource::topic(topic));
    let denial = Acl {
        pattern: Pattern::Prefixed,
        hosts: "10.0.0.0/8".parse().expect("a network"),
        permission: Permission::Deny,
        ..read("secret.")
    };
    let limited = QuotaEntity::client(QuotaName::Named("alice".into()), QuotaName::Default);
    let issuer = |url: &str| TokenIssuer {
        url: url.to_owned(),
        audiences: vec!["quorate".to_owned()],
        keys_url: None,
        claim: "sub".to_owned(),
    };
    vec![
        SecurityChange::InitKey(Secret::new("first")),
        SecurityChange::InitKey(Secret::new("second")),
        SecurityChange::SetPolicy(Policy::new(Mode::Trial)),
        user("root", create(true)),
        user("root", create(false)),
        user("root", UserChange::SetPassword(vec![keys(Sha256, 8_192)])),
        user("alice", UserChange::SetKeys(keys(Sha256, 1))),
        user("alice", UserChange::SetKeys(keys(Sha256, 4_096))),
        user("alice", UserChange::DeleteKeys(Sha512)),
        user("bob", create(false)),
        user("bob", UserChange::Delete),
        SecurityChange::AddAcl(read("orders")),
        SecurityChange::AddAcl(read("orders*")),
        SecurityChange::AddAcl(Acl {
            permission: Permission::Deny,
            ..read("orders*")
        }),
        SecurityChange::AddAcl(denial),
        SecurityChange::AddAcl(read("payments")),
        SecurityChange::RemoveAcl(read("payments")),
        SecurityChange::SetQuota(limited, QuotaKind::RequestPercentage, Rate::new(12.5).ok()),
        SecurityChange::SetIssuer(Some(issuer("ftp://login.test"))),
        SecurityChange::SetIssuer(Some(issuer("https://login.test"))),
        SecurityChange::Revoke(Fingerprint::of(b"lost"), "laptop".to_owned()),
    ]
}

pub(super) fn security(life: &mut Life) {
    life.restart_all(14);
    let who = "root (10.0.0.7)".to_owned();
    let set = [("retention.ms".to_owned(), "7000".to_owned())].into();
    let alter = Command::AlterTopic(AlterTopic {
        topic_id: TOPIC,
        set,
        unset: Vec::new(),
        tenant: crate::Tenant::Privileged,
    });
    life.all(vec![
        Command::RequestedBy { client: who },
        Command::AlterSecurity { changes: changes() },
        alter,
        Command::ReportVoters {
            voters: vec![quorate_types::NodeId::new(1)],
            replaced: None,
        },
    ]);
    let on = vec![SecurityChange::SetPolicy(Policy::new(Mode::On))];
    life.run(Command::AlterSecurity { changes: on });
}
