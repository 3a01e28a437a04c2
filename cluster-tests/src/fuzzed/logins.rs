//! What a caller sends before it has logged in: SCRAM messages, tokens and cookies.

use std::net::Ipv4Addr;

use quorate_auth::{
    Login, Principal, ScramMechanism, ScramRequest, Secret, Security, TokenIssuer, TokenKeys,
};
use quorate_types::Timestamp;

/// The key of RFC 8037, appendix A.
const KEYS: &[u8] = br#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

/// Takes each line as each kind of message. Nobody has a password or a key here, so nothing may be accepted.
pub fn logins(bytes: &[u8]) {
    let security = Security::default();
    let nobody = Login::over_local_tls(Ipv4Addr::LOCALHOST.into());
    let keys = TokenKeys::parse(KEYS, None).expect("a good set of keys");
    let issuer = TokenIssuer {
        url: "https://login.test".to_owned(),
        audiences: vec!["quorate".to_owned()],
        keys_url: None,
        claim: "sub".to_owned(),
    };
    let mut challenge = None;
    for line in bytes.split(|byte| *byte == b'\n').take(4) {
        assert!(
            keys.verify(&issuer, &Secret::new(line), Timestamp::from_millis(0))
                .is_err()
        );
        assert!(
            security
                .read_cookie(&nobody, &String::from_utf8_lossy(line))
                .is_none()
        );
        if let Ok(request) = ScramRequest::parse(line) {
            let user = Principal::new(&request.user).unwrap_or_else(|_| Principal::anonymous());
            challenge = Some(
                request
                    .challenge(security.keys_of(&user, ScramMechanism::Sha256).0, "node")
                    .0,
            );
        }
        assert!(challenge.as_ref().and_then(|it| it.verify(line)).is_none());
    }
}

/// A SCRAM login, a token and a cookie.
pub(super) fn samples() -> Vec<Vec<u8>> {
    let proof = "A".repeat(43);
    let signature = "A".repeat(86);
    let texts = [
        format!("n,a=a=2Cb,n=a=2Cb,r=client,x=y\nc=bixhPWE9MkNiLA==,r=clientnode,p={proof}="),
        format!("eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJhIn0.{signature}"),
        format!("MSAxIGFsaWNl.{proof}"),
    ];
    texts.map(String::into_bytes).into()
}
