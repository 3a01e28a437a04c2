//! Without rights nothing works (SEC-22). Every gRPC method, Kafka API, HTTP route and console page is called as nobody,
//! as a user without ACLs, and with each right alone. The table of rights in `src/auth/README.md` is the expectation. A call
//! that has no row here fails the test.

mod console;
mod grpc;
mod http;
mod identity;
pub mod kafka;
mod new_users;
mod queues;
mod registry;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use cluster_tests::{DevCluster, eventually};
use futures::future::join_all;
use quorate_auth::{
    Acl, Mode, Operation, Pattern, Policy, Principal, Resource, ResourceType, ScramKeys,
    ScramMechanism, Secret,
};
use quorate_client::{
    Client, ClientOptions, Credentials, LockoutCheck, OffsetToCommit, ProducerRecord,
};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::{Offset, PartitionId};

use crate::BINARY;

use Operation::{Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
use ResourceType::{Cluster, Group, Topic, TransactionalId};

const PASSWORD: &str = "marked-password-of-the-matrix";
/// A setting that each actor's group has.
const SESSION_TIMEOUT: &str = "consumer.session.timeout.ms";

type Right = (ResourceType, Operation);

/// A caller, with a topic and a group of its own.
struct Actor {
    /// `None` for the caller without a login.
    user: Option<String>,
    rights: Vec<Right>,
    topic: String,
    topic_id: Vec<u8>,
    group: String,
    folder: PathBuf,
}

impl Actor {
    fn has(&self, kind: ResourceType, wanted: Operation) -> bool {
        let includes = |held| match wanted {
            Describe => [Describe, Read, Write, Delete, Alter].contains(&held),
            DescribeConfigs => [DescribeConfigs, AlterConfigs].contains(&held),
            _ => held == wanted,
        };
        self.rights.iter().any(|it| it.0 == kind && includes(it.1))
    }

    fn may_create(&self) -> bool {
        self.has(Topic, Operation::Create) || self.has(Cluster, Operation::Create)
    }

    fn may_get_producer_id(&self) -> bool {
        self.has(Topic, Write) || self.has(Cluster, Operation::IdempotentWrite)
    }

    /// A line for the report, unless the call went as expected.
    fn judge(
        &self,
        call: &str,
        (is_expected, is_served): (bool, bool),
        answer: &str,
    ) -> Option<String> {
        let verdict = if is_served { "served" } else { "refused" };
        let shown: String = answer.chars().take(300).collect();
        (is_expected != is_served).then(|| {
            format!(
                "{call} was {verdict} for {:?} with {:?}: {shown}",
                self.user, self.rights
            )
        })
    }
}

/// A user with keys for a password.
pub fn new_user(name: &str, password: &str) -> Change {
    let keys = ScramKeys::derive(
        ScramMechanism::Sha256,
        &Secret::new(password),
        rand::random(),
    );
    Change::CreateUser(v1::UserPassword {
        name: name.to_owned(),
        keys: vec![quorate_wire::keys_to_proto(&keys)],
        is_super: false,
    })
}

/// Gives a user a right on the cluster, or on everything whose name begins with `rights-`.
pub fn grant(user: &str, (kind, operation): Right) -> Change {
    let (pattern, name) = match kind {
        Cluster => (Pattern::Literal, Resource::CLUSTER.name),
        _ => (Pattern::Prefixed, "rights-"),
    };
    let literal = Acl::allow(
        Principal::new(user).unwrap(),
        operation,
        Resource { kind, name },
    );
    Change::AddAcl(quorate_wire::acl_to_proto(&Acl { pattern, ..literal }))
}

/// Each right alone, and the pairs that some calls need.
fn sets_of_rights() -> Vec<Vec<Right>> {
    let each = |kind: ResourceType| kind.operations().iter().map(move |it| vec![(kind, *it)]);
    let pairs = [
        (Read, Read),
        (Describe, Describe),
        (Read, Delete),
        (Describe, Read),
    ];
    let both = pairs.map(|(topic, group)| vec![(Topic, topic), (Group, group)]);
    let transactional = |rights: &[Right]| [rights, &[(TransactionalId, Write)]].concat();
    [Topic, Group, Cluster, TransactionalId]
        .into_iter()
        .flat_map(each)
        .chain(both)
        .chain([&[(Topic, Write)][..], &[(Topic, Read), (Group, Read)]].map(transactional))
        .chain([DescribeConfigs, AlterConfigs].map(|it| vec![(Topic, Describe), (Topic, it)]))
        .chain([vec![(Group, Describe), (Group, DescribeConfigs)]])
        .collect()
}

async fn prepare(cluster: &DevCluster, admin: &Client, number: usize, rights: Vec<Right>) -> Actor {
    let (topic, group) = (format!("rights-t{number}x"), format!("rights-g{number}x"));
    let user = (number > 0).then(|| format!("user-{number}"));
    let folder = cluster.notes().join(&topic);
    fs::create_dir(&folder).unwrap();
    fs::copy(
        cluster.folder("admin").join("ca.crt"),
        folder.join("ca.crt"),
    )
    .unwrap();
    if let Some(name) = &user {
        fs::write(folder.join("login"), format!("{name}:{PASSWORD}")).unwrap();
        let granted = rights.iter().map(|right| grant(name, *right));
        let changes = granted.chain([new_user(name, PASSWORD)]);
        admin
            .alter_security(changes, LockoutCheck::Enforce)
            .await
            .unwrap();
    }
    let replicas = cluster.addresses.len() as u32;
    let created = admin
        .create_topic(&topic, 1, replicas, BTreeMap::new())
        .await;
    let record = ProducerRecord {
        value: Some(b"marked-record"),
        ..ProducerRecord::default()
    };
    eventually("a record", || admin.produce_record(&topic, None, &record)).await;
    let start = [OffsetToCommit::new(
        &topic,
        PartitionId::new(0),
        Offset::new(0),
    )];
    admin.alter_offsets(&group, &start).await.unwrap();
    let setting = BTreeMap::from([(SESSION_TIMEOUT.to_owned(), "60000".to_owned())]);
    let altered = admin.alter_group_settings(&group, setting, Vec::new());
    altered.await.unwrap();
    let topic_id = created.unwrap().topic_id.to_vec();
    Actor {
        user,
        rights,
        topic,
        topic_id,
        group,
        folder,
    }
}

/// A secure cluster that also serves plaintext, so that requests can be written by hand. The first actor has no login, and
/// the second no ACL.
async fn start(nodes: u16, sets: Vec<Vec<Right>>) -> (DevCluster, Vec<Actor>) {
    let cluster = DevCluster::start_secure(BINARY, nodes).await;
    let admin = cluster.client();
    let policy = Policy {
        is_tls_optional: true,
        ..Policy::new(Mode::On)
    };
    let change = Change::SetPolicy(quorate_wire::policy_to_proto(policy));
    admin
        .alter_security([change], LockoutCheck::Skip)
        .await
        .unwrap();
    let all = [vec![], vec![]].into_iter().chain(sets).enumerate();
    let actors =
        join_all(all.map(|(number, rights)| prepare(&cluster, &admin, number, rights))).await;
    (cluster, actors)
}

fn client_of(cluster: &DevCluster, actor: &Actor) -> Client {
    let credentials = Credentials::from_folder(&actor.folder).unwrap();
    Client::with_credentials(
        cluster.addresses.clone(),
        ClientOptions::default(),
        credentials,
    )
    .unwrap()
}

/// Fails with the calls that went wrong, or if a node has logged the password.
fn assert_none(cluster: &DevCluster, wrong: Vec<Vec<String>>) {
    let all = wrong.concat();
    assert!(all.is_empty(), "{} calls:\n{}", all.len(), all.join("\n"));
    let logged = cluster.logs();
    assert!(logged.contains("quorate::audit") && !logged.contains(PASSWORD));
}
