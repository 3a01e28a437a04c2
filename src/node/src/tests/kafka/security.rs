//! What programs without a login hear about ACLs, quotas, users and logins while security is off.

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::*;
use quorate_types::ErrorCode;

use crate::tests::kafka::{KafkaClient, text};

/// As a Kafka cluster without an authorizer answers.
pub(crate) async fn security(client: &mut KafkaClient) {
    let disabled = ErrorCode::SecurityDisabled.number();
    for version in 1..=3 {
        let described = client.call(version, &DescribeAclsRequest::default()).await;
        assert_eq!(
            (described.error_code, described.resources),
            (disabled, vec![])
        );
        let create = CreateAclsRequest::default().with_creations(vec![AclCreation::default(); 2]);
        let created = client.call(version, &create).await;
        let codes = created.results.iter().map(|result| result.error_code);
        assert!(codes.eq([disabled; 2]));
        let delete = DeleteAclsRequest::default().with_filters(vec![DeleteAclsFilter::default()]);
        let deleted = client.call(version, &delete).await;
        assert_eq!(deleted.filter_results[0].error_code, disabled);
    }
    for version in 0..=1 {
        let quotas = client
            .call(version, &DescribeClientQuotasRequest::default())
            .await;
        assert_eq!((quotas.error_code, quotas.entries), (0, Some(vec![])));
        let entries = [true, false].map(|removes| {
            let change = OpData::default()
                .with_key(text("producer_byte_rate"))
                .with_value(1e6)
                .with_remove(removes);
            EntryData::default()
                .with_entity(vec![
                    EntityData::default()
                        .with_entity_type(text("user"))
                        .with_entity_name(None),
                ])
                .with_ops(vec![change])
        });
        let alter = AlterClientQuotasRequest::default().with_entries(entries.into());
        let altered = client.call(version, &alter).await;
        let codes = altered.entries.iter().map(|entry| entry.error_code);
        assert!(codes.eq([0, 0]), "{altered:?}");
        let removal = AlterClientQuotasRequest::default().with_entries(alter.entries[..1].to_vec());
        client.call(version, &removal).await;
        let kerberos = SaslHandshakeRequest::default().with_mechanism(text("GSSAPI"));
        let offered = client.call(version, &kerberos).await.mechanisms;
        assert_eq!(offered, ["SCRAM-SHA-256", "SCRAM-SHA-512"].map(text));
    }
    let ask = DescribeUserScramCredentialsRequest::default().with_users(None);
    let all = client.call(0, &ask).await;
    assert_eq!((all.error_code, all.results), (0, vec![]));
    let missing = ErrorCode::ResourceNotFound.number();
    let users = vec![UserName::default().with_name(text("a"))];
    let one = DescribeUserScramCredentialsRequest::default().with_users(Some(users));
    assert_eq!(client.call(0, &one).await.results[0].error_code, missing);
    // Nobody can create a user before security is on (SEC-14).
    let upsertion = ScramCredentialUpsertion::default()
        .with_name(text("a"))
        .with_mechanism(1)
        .with_iterations(4_096)
        .with_salt(vec![1; 16].into())
        .with_salted_password(vec![1; 32].into());
    let alter = AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion]);
    let altered = client.call(0, &alter).await;
    let refused = ErrorCode::ClusterAuthorizationFailed.number();
    assert_eq!(altered.results[0].error_code, refused);
}

/// A login without a handshake. The connection serves nothing else afterwards.
pub(crate) async fn login_out_of_order(client: &mut KafkaClient) {
    for version in 0..=2 {
        let answer = client
            .call(version, &SaslAuthenticateRequest::default())
            .await;
        assert_eq!(answer.error_code, ErrorCode::IllegalSaslState.number());
    }
}
