//! Authentication and authorization: users, SCRAM, tokens, ACLs and quotas. The rules (SEC) are specified in this
//! crate's README.md.
//!
//! This crate performs no I/O: its callers pass in the time and random bytes. `quorate-metadata` stores a [`Security`]
//! in the metadata image, and `quorate-gateway` consults it for every request.

mod acl;
mod acls;
mod change;
mod der;
mod fair_share;
mod login;
mod logins;
mod network;
mod principal;
mod quota;
mod report;
mod secret;
mod security;
mod shared_limit;
mod subject;
mod tenant;

pub use acl::{Acl, AclSet, Operation, Pattern, Permission, Resource, ResourceType};
pub use acls::Acls;
pub use change::{SecurityChange, UserChange};
pub use der::DerElement;
pub use fair_share::fair_share;
pub use login::{AclIdentity, CertificateRole, Fingerprint, Login, LoginMethod};
pub use logins::cookie::COOKIE_LIFETIME;
pub use logins::guesses::{Failures, Guesses};
pub use logins::scram::{ScramKeys, ScramMechanism, draw_password};
pub use logins::scram_client::{ScramClient, ScramError, ScramSignature};
pub use logins::scram_exchange::{ScramChallenge, ScramRequest};
pub use logins::token::{TokenError, TokenIssuer, TokenKeys};
pub use network::{Hosts, NETWORK_LEVELS, is_nearby, network_of, networks_of};
pub use principal::{Principal, shell_word};
pub use quota::{Bucket, QuotaEntity, QuotaKind, QuotaName, Quotas, Rate};
pub use report::{CertificateReport, SecurityReport, SeenClient, SeenRefusal};
pub use secret::Secret;
pub use security::{Denial, Mode, Policy, Security, User};
pub use shared_limit::{SharedLimit, SharedPermit};
pub use subject::Subject;
pub use tenant::Tenant;
