//! The flags of `quorate cert`, `user`, `acl`, `quota` and `security`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quorate_types::parse_bytes;

/// `quorate cert`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a CA and certificates for nodes, administrators and clients, and renew certificates
    /// that expire within 60 days
    #[command(after_help = "Example:\n  \
        quorate cert create certs --node a,10.0.0.1 --node b,10.0.0.2 --node c,10.0.0.3 --admin root\n\n\
        This creates one credentials directory per name. Copy certs/a to the `tls` subdirectory \
        of node a's data directory, and do the same for the other nodes. A node that is added to \
        a secured cluster needs its certificate before it starts. Do not copy certs/ca to the \
        nodes: it contains the CA's private key.\n\n\
        To replace the CA, run this command three times: first with --new-ca, then with --renew, \
        and finally with --drop-old-ca. Distribute all credentials directories after each step.")]
    Create(CertCreateArgs),
    /// Show the details of the certificates in a file or a credentials directory
    #[command(after_help = "Example:\n  quorate cert show certs/a")]
    Show {
        /// A PEM file or a credentials directory
        path: PathBuf,
    },
    /// Permanently revoke a certificate, and all others with the same key
    #[command(after_help = "Example:\n  quorate cert revoke certs/billing/tls.crt")]
    Revoke {
        /// The certificate file or its credentials directory
        path: PathBuf,
        /// Revoke the certificate even if it is an intermediate CA or a node uses it; that node then
        /// leaves the cluster
        #[arg(long)]
        force: bool,
    },
}

/// `quorate cert create`.
#[derive(Debug, Default, Args)]
pub struct CertCreateArgs {
    /// Directory in which to create the CA and the credentials directories
    pub directory: PathBuf,
    /// Create a node certificate for these host names and addresses. List all that clients use to
    /// reach the node; the first becomes the name of the credentials directory
    #[arg(long, value_name = "NAME,...")]
    pub node: Vec<String>,
    /// Create a certificate for a super user
    #[arg(long, value_name = "NAME")]
    pub admin: Vec<String>,
    /// Create a certificate for an application, which has the permissions that ACLs grant to this
    /// name
    #[arg(long, value_name = "NAME")]
    pub client: Vec<String>,
    /// Reissue the listed certificates even if they are still valid
    #[arg(long, conflicts_with = "new_ca")]
    pub renew: bool,
    /// Add a new CA to ca.crt in the listed credentials directories; later runs sign with the new
    /// CA
    #[arg(long, conflicts_with = "drop_old_ca")]
    pub new_ca: bool,
    /// Remove all but the newest CA from ca.crt in the listed credentials directories
    #[arg(long)]
    pub drop_old_ca: bool,
}

/// `quorate user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user; the password is generated unless you provide one
    #[command(
        after_help = "Example:\n  quorate user create alice --folder alice\n  quorate --tls-dir alice topic list"
    )]
    Create {
        #[command(flatten)]
        user: PasswordArgs,
        /// Create a super user, who has all permissions
        #[arg(long = "super")]
        is_super: bool,
    },
    /// Change a user's password and end the user's existing sessions
    #[command(after_help = "Example:\n  quorate user password alice --folder alice")]
    Password(PasswordArgs),
    /// List the users
    #[command(after_help = "Example:\n  quorate user list")]
    List,
    /// Delete a user and end the user's sessions; ACLs for the user name are kept
    #[command(after_help = "Example:\n  quorate user delete alice")]
    Delete {
        /// Name of the user
        name: String,
    },
}

/// A user name, with the options for reading its password and saving its credentials.
#[derive(Debug, Args)]
pub struct PasswordArgs {
    /// Name of the user
    pub name: String,
    /// Write the credentials to this directory instead of printing the password. The directory
    /// works with --tls-dir and includes settings for Java and librdkafka; if you move it, update
    /// the absolute paths in librdkafka.conf
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
    /// Read the password from this file; use - to prompt for it or to read it from standard input
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

/// `quorate acl`.
#[derive(Debug, Subcommand)]
pub enum AclCommand {
    /// Allow a principal to perform operations on resources
    #[command(after_help = "Examples:\n  \
        quorate acl allow alice --read --write --topic orders --group billing\n  \
        quorate acl allow alice --all --prefix --topic alice.\n  \
        quorate acl allow ANONYMOUS --describe --cluster --host 10.0.0.9    # to scrape /metrics")]
    Allow(AclArgs),
    /// Deny operations to a principal; a deny ACL overrides all allow ACLs
    #[command(after_help = "Example:\n  quorate acl deny '*' --delete --topic orders")]
    Deny(AclArgs),
    /// Remove the ACLs that `allow` or `deny` created with the same flags
    #[command(after_help = "Example:\n  quorate acl remove alice --write --topic orders")]
    Remove(AclArgs),
    /// List the ACLs
    #[command(after_help = "Example:\n  quorate acl list alice")]
    List {
        /// List only the ACLs that apply to this user
        user: Option<String>,
    },
}

/// A set of ACLs: one for each chosen operation on each chosen resource that supports it.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("operations").required(true).multiple(true)))]
#[command(group(ArgGroup::new("resources").required(true).multiple(true)))]
pub struct AclArgs {
    /// The principal: a user name, a certificate's subject or common name, the name in a token,
    /// ANONYMOUS for unauthenticated clients, or '*' for everyone
    pub user: String,
    /// Consume from a topic; join a group and commit its offsets
    #[arg(long, group = "operations")]
    pub read: bool,
    /// Produce to a topic
    #[arg(long, group = "operations")]
    pub write: bool,
    /// Create a topic; with --cluster, create any topic
    #[arg(long, group = "operations")]
    pub create: bool,
    /// Delete a topic or its records; delete a group or its offsets
    #[arg(long, group = "operations")]
    pub delete: bool,
    /// Add partitions to a topic; with --cluster, manage users, ACLs and leaders
    #[arg(long, group = "operations")]
    pub alter: bool,
    /// View a topic or a group; with --cluster, view the cluster's state, metrics and console
    #[arg(long, group = "operations")]
    pub describe: bool,
    /// View settings; with --cluster, view cluster settings, quotas and log levels
    #[arg(long, group = "operations")]
    pub describe_configs: bool,
    /// Change settings; with --cluster, change cluster settings, quotas and log levels
    #[arg(long, group = "operations")]
    pub alter_configs: bool,
    /// Obtain a producer ID without having permission to write to any topic
    #[arg(long, group = "operations", hide = true)]
    pub idempotent_write: bool,
    /// All operations
    #[arg(long, group = "operations")]
    pub all: bool,
    /// Apply to this topic, or to all topics with '*'
    #[arg(long, group = "resources", value_name = "NAME")]
    pub topic: Vec<String>,
    /// Apply to this consumer group, or to all groups with '*'
    #[arg(long, group = "resources", value_name = "NAME")]
    pub group: Vec<String>,
    /// Apply to this transactional ID, or to all transactional IDs with '*'
    #[arg(long, group = "resources", value_name = "NAME")]
    pub transactional_id: Vec<String>,
    /// Apply to the cluster itself. With a value, --cluster=NAME selects a cluster from
    /// clusters.toml instead, as in other commands
    #[arg(long, id = "cluster", group = "resources", num_args = 0..=1, require_equals = true, default_missing_value = "", value_name = "NAME")]
    pub cluster: Option<String>,
    /// Treat the resource names as prefixes
    #[arg(long)]
    pub prefix: bool,
    /// Apply only to clients at this address or in this network, such as 10.0.0.0/8
    #[arg(long, default_value = "*", value_name = "ADDRESS")]
    pub host: String,
}

/// `quorate quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Set quotas for a user or a client ID; each node enforces them separately
    #[command(after_help = "Examples:\n  \
        quorate quota set --user alice --producer-byte-rate 10MiB\n  \
        quorate quota set --user '' --consumer-byte-rate 50MiB    # the default for each user")]
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
    Set {
        #[command(flatten)]
        entity: QuotaEntityArgs,
        /// Maximum bytes produced per second
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_bytes)]
        producer_byte_rate: Option<u64>,
        /// Maximum bytes fetched per second
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_bytes)]
        consumer_byte_rate: Option<u64>,
        /// Maximum request processing time, as a percentage of one thread
        #[arg(long, group = "limits", value_name = "PERCENT")]
        request_percentage: Option<f64>,
    },
    /// Remove the quotas of a user or a client ID
    #[command(after_help = "Example:\n  quorate quota remove --user alice")]
    Remove(QuotaEntityArgs),
    /// List the quotas
    #[command(after_help = "Example:\n  quorate quota list")]
    List,
}

/// The user or client ID to which a quota applies.
#[derive(Debug, Args)]
#[group(required = true)]
pub struct QuotaEntityArgs {
    /// User name; use '' for the default, which applies to each user without a specific quota
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Client ID that an application sends; use '' for the default, which applies to each client ID
    /// without a specific quota
    #[arg(long, value_name = "NAME")]
    pub client_id: Option<String>,
}

/// `quorate security`.
#[derive(Debug, Args)]
#[command(after_help = "To secure a running cluster:\n  \
    quorate cert create certs --node a --node b --node c --admin root\n  \
    # Copy each node's credentials directory to that node, then continue.\n  \
    export QUORATE_TLS_DIR=certs/root\n  \
    quorate user create alice --folder alice\n  \
    quorate acl allow alice --read --write --topic orders --group billing\n  \
    quorate security trial    # then give the clients their credentials\n  \
    quorate security          # check which requests would still be refused\n  \
    quorate security on")]
pub struct SecurityArgs {
    #[command(subcommand)]
    pub action: Option<SecurityAction>,
}

/// Changes of security for the whole cluster. They need a super user.
#[derive(Debug, Subcommand)]
pub enum SecurityAction {
    /// Require TLS, and allow only the operations that an ACL permits
    #[command(after_help = "Example:\n  quorate security on")]
    On {
        #[command(flatten)]
        options: PolicyArgs,
        /// Turn security on even if a node is down, or if this would lock out clients that were
        /// active in the last hour
        #[arg(long)]
        force: bool,
        /// Skip the prompt to confirm the list of super users
        #[arg(long, short)]
        yes: bool,
    },
    /// Allow all operations, but record those that `security on` would refuse; running it again
    /// clears that list
    #[command(after_help = "Example:\n  quorate security trial")]
    Trial(PolicyArgs),
    /// Allow all operations for all clients; users and ACLs are kept
    #[command(after_help = "Example:\n  quorate security off --public")]
    Off(PolicyArgs),
    /// Authenticate clients with tokens from an OpenID Connect issuer
    #[command(
        after_help = "Example:\n  quorate security tokens --issuer https://login.example.com --audience quorate"
    )]
    Tokens {
        /// HTTPS URL of the issuer, as it appears in the `iss` claim
        #[arg(long, value_name = "URL", required_unless_present = "none")]
        issuer: Option<String>,
        /// Accepted audiences. The `aud` claim, or `client_id` if a token has no `aud`, must
        /// contain one of them [default: accept only tokens without `aud`]
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        audience: Vec<String>,
        /// HTTPS URL from which the nodes fetch the issuer's keys [default: found through OpenID
        /// discovery]
        #[arg(long, value_name = "URL", conflicts_with = "none")]
        keys_url: Option<String>,
        /// Claim that contains the principal's name
        #[arg(long, value_name = "NAME", default_value = "sub")]
        claim: String,
        /// Stop accepting tokens
        #[arg(long, conflicts_with = "issuer")]
        none: bool,
    },
}

/// The options that `security on`, `trial` and `off` share.
#[derive(Debug, Args)]
pub struct PolicyArgs {
    /// Whether clients must use TLS; choose `optional` if a proxy terminates TLS in front of the
    /// nodes [default: unchanged]
    #[arg(long, value_enum)]
    pub tls: Option<TlsArg>,
    /// Accept clients from public addresses. This matters only for `off` and `trial`, because `on`
    /// always accepts them. Without this flag, `trial` keeps the previous choice
    #[arg(long)]
    pub public: bool,
}

/// Whether clients must use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TlsArg {
    Required,
    Optional,
}
