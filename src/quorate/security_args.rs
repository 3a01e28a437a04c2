//! The flags of `quorate cert`, `user`, `acl`, `quota` and `security`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quorate_config::parse_bytes;

/// `quorate cert`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Make a CA and a folder for each node, administrator and client; renew what ends within 60 days
    #[command(after_help = "Example:\n  \
        quorate cert create certs --node a,10.0.0.1 --node b,10.0.0.2 --node c,10.0.0.3 --admin root\n\n\
        Copy certs/a to the folder `tls` in the data directory of node a, and so on. Keep certs/ca off the nodes.\n\n\
        To replace the CA, run it with --new-ca, with --renew, and with --drop-old-ca. Hand out all folders after each step.")]
    Create(CertCreateArgs),
    /// Print what the certificates in a file or a folder say
    #[command(after_help = "Example:\n  quorate cert show certs/a")]
    Show {
        /// A PEM file, or a folder
        path: PathBuf,
    },
    /// Make every node refuse a certificate, for good
    #[command(after_help = "Example:\n  quorate cert revoke certs/billing/tls.crt")]
    Revoke {
        /// The certificate, or its folder
        path: PathBuf,
        /// Revoke it even if it is marked as a CA, or if a node uses it, which then leaves the cluster
        #[arg(long)]
        force: bool,
    },
}

/// `quorate cert create`.
#[derive(Debug, Default, Args)]
pub struct CertCreateArgs {
    /// Directory for the CA and the folders
    pub directory: PathBuf,
    /// A node, by all names and addresses that clients use for it; the first one names its folder
    #[arg(long, value_name = "NAME,...")]
    pub node: Vec<String>,
    /// A super user
    #[arg(long, value_name = "NAME")]
    pub admin: Vec<String>,
    /// A program, with the rights that ACLs give its name
    #[arg(long, value_name = "NAME")]
    pub client: Vec<String>,
    /// Make the named certificates anew, even if they are still good
    #[arg(long, conflicts_with = "new_ca")]
    pub renew: bool,
    /// Add a new CA to ca.crt of the named folders; it signs from the next run on
    #[arg(long, conflicts_with = "drop_old_ca")]
    pub new_ca: bool,
    /// Keep only the newest CA in ca.crt of the named folders
    #[arg(long)]
    pub drop_old_ca: bool,
}

/// `quorate user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, with a random password unless one is given
    #[command(
        after_help = "Example:\n  quorate user create alice --folder alice\n  quorate --tls-dir alice topic list"
    )]
    Create {
        #[command(flatten)]
        user: PasswordArgs,
        /// The user may do everything
        #[arg(long = "super")]
        is_super: bool,
    },
    /// Give a user another password; the user's logins end
    #[command(after_help = "Example:\n  quorate user password alice --folder alice")]
    Password(PasswordArgs),
    /// List the users
    #[command(after_help = "Example:\n  quorate user list")]
    List,
    /// Delete a user; the user's logins end, and ACLs with the name stay
    #[command(after_help = "Example:\n  quorate user delete alice")]
    Delete {
        /// Name of the user
        name: String,
    },
}

/// A user, and where its password comes from and goes to.
#[derive(Debug, Args)]
pub struct PasswordArgs {
    /// Name of the user
    pub name: String,
    /// Write the login to this folder, for --tls-dir, Java and librdkafka, instead of printing it
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
    /// Read the password from this file; - asks for it, or reads standard input
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

/// `quorate acl`.
#[derive(Debug, Subcommand)]
pub enum AclCommand {
    /// Allow a user something
    #[command(after_help = "Examples:\n  \
        quorate acl allow alice --read --write --topic orders --group billing\n  \
        quorate acl allow alice --all --prefix --topic alice.\n  \
        quorate acl allow ANONYMOUS --describe --cluster --host 10.0.0.9      a scraper of /metrics")]
    Allow(AclArgs),
    /// Deny a user something, whatever other ACLs allow
    #[command(after_help = "Example:\n  quorate acl deny '*' --delete --topic orders")]
    Deny(AclArgs),
    /// Remove the ACLs that `allow` or `deny` has made with the same flags
    #[command(after_help = "Example:\n  quorate acl remove alice --write --topic orders")]
    Remove(AclArgs),
    /// List the ACLs
    #[command(after_help = "Example:\n  quorate acl list alice")]
    List {
        /// Only those that apply to this user
        user: Option<String>,
    },
}

/// Some ACLs: each operation on each resource that has it.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("operations").required(true).multiple(true)))]
#[command(group(ArgGroup::new("resources").required(true).multiple(true)))]
pub struct AclArgs {
    /// A user, the subject or common name of a certificate, the name in a token, ANONYMOUS for callers without a login, or '*' for everybody
    pub user: String,
    /// Consume from a topic; be a member of a group and commit its offsets
    #[arg(long, group = "operations")]
    pub read: bool,
    /// Produce to a topic
    #[arg(long, group = "operations")]
    pub write: bool,
    /// Create a topic; on the cluster, any topic
    #[arg(long, group = "operations")]
    pub create: bool,
    /// Delete a topic or its records; delete a group or its offsets
    #[arg(long, group = "operations")]
    pub delete: bool,
    /// Add partitions to a topic; on the cluster, manage users, ACLs and leaders
    #[arg(long, group = "operations")]
    pub alter: bool,
    /// See a topic or a group; on the cluster, its state, metrics and console
    #[arg(long, group = "operations")]
    pub describe: bool,
    /// Read settings; on the cluster, quotas and log levels
    #[arg(long, group = "operations")]
    pub describe_configs: bool,
    /// Change those
    #[arg(long, group = "operations")]
    pub alter_configs: bool,
    /// Get a producer id without the right to write to any topic
    #[arg(long, group = "operations", hide = true)]
    pub idempotent_write: bool,
    /// Every operation
    #[arg(long, group = "operations")]
    pub all: bool,
    /// A topic, or '*' for every topic
    #[arg(long, group = "resources", value_name = "NAME")]
    pub topic: Vec<String>,
    /// A consumer group, or '*' for every group
    #[arg(long, group = "resources", value_name = "NAME")]
    pub group: Vec<String>,
    /// A transactional id, or '*' for every one
    #[arg(long, group = "resources", value_name = "NAME")]
    pub transactional_id: Vec<String>,
    /// The cluster as a whole; --cluster=NAME chooses a cluster of clusters.toml, as elsewhere
    #[arg(long, id = "cluster", group = "resources", num_args = 0..=1, require_equals = true, default_missing_value = "", value_name = "NAME")]
    pub cluster: Option<String>,
    /// The names are beginnings of names
    #[arg(long)]
    pub prefix: bool,
    /// Only from this address or network, such as 10.0.0.0/8
    #[arg(long, default_value = "*", value_name = "ADDRESS")]
    pub host: String,
}

/// `quorate quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Limit what a user or a client id may take of each node
    #[command(after_help = "Examples:\n  \
        quorate quota set --user alice --producer-byte-rate 10MiB\n  \
        quorate quota set --user '' --consumer-byte-rate 50MiB      each user without a quota of its own")]
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
    Set {
        #[command(flatten)]
        entity: QuotaEntityArgs,
        /// Bytes a second that may be produced
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_bytes)]
        producer_byte_rate: Option<u64>,
        /// Bytes a second that may be fetched
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_bytes)]
        consumer_byte_rate: Option<u64>,
        /// Share of one thread's time that requests may take
        #[arg(long, group = "limits", value_name = "PERCENT")]
        request_percentage: Option<f64>,
    },
    /// Remove the quotas of a user or a client id
    #[command(after_help = "Example:\n  quorate quota remove --user alice")]
    Remove(QuotaEntityArgs),
    /// List the quotas
    #[command(after_help = "Example:\n  quorate quota list")]
    List,
}

/// Those whom a quota limits.
#[derive(Debug, Args)]
#[group(required = true)]
pub struct QuotaEntityArgs {
    /// A user; '' for each user without a quota of its own
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// The name that a program gives itself; '' for each one without a quota of its own
    #[arg(long, value_name = "NAME")]
    pub client_id: Option<String>,
}

/// `quorate security`.
#[derive(Debug, Args)]
#[command(after_help = "To secure a running cluster:\n  \
    quorate cert create certs --node a --node b --node c --admin root      then copy each node its folder\n  \
    export QUORATE_TLS_DIR=certs/root\n  \
    quorate user create alice --folder alice\n  \
    quorate acl allow alice --read --write --topic orders --group billing\n  \
    quorate security trial                                                 then move the clients over\n  \
    quorate security                                                       what would be refused?\n  \
    quorate security on")]
pub struct SecurityArgs {
    #[command(subcommand)]
    pub action: Option<SecurityAction>,
}

/// Changes of security for the whole cluster. They need a super user.
#[derive(Debug, Subcommand)]
pub enum SecurityAction {
    /// Demand TLS, and allow only what an ACL allows
    #[command(after_help = "Example:\n  quorate security on")]
    On {
        #[command(flatten)]
        options: PolicyArgs,
        /// Go on even if that shuts out clients of the last hour, or if a node is down
        #[arg(long)]
        force: bool,
        /// Do not ask whether the super users are the right ones
        #[arg(long, short)]
        yes: bool,
    },
    /// Allow everything, and note what `on` would refuse; each call begins that list anew
    #[command(after_help = "Example:\n  quorate security trial")]
    Trial(PolicyArgs),
    /// Allow everybody everything; users and ACLs stay
    #[command(after_help = "Example:\n  quorate security off --public")]
    Off(PolicyArgs),
    /// Accept the tokens of an OpenID issuer as logins
    #[command(
        after_help = "Example:\n  quorate security tokens --issuer https://login.example.com --audience quorate"
    )]
    Tokens {
        /// The issuer's https address, as the claim `iss` has it
        #[arg(long, value_name = "URL", required_unless_present = "none")]
        issuer: Option<String>,
        /// A value that the claim `aud` must contain, or `client_id` if there is no `aud`; any one of several will do
        /// [default: accept only tokens without `aud`]
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        audience: Vec<String>,
        /// The https address at which the nodes fetch the issuer's keys [default: from OpenID discovery]
        #[arg(long, value_name = "URL", conflicts_with = "none")]
        keys_url: Option<String>,
        /// The claim with the caller's name
        #[arg(long, value_name = "NAME", default_value = "sub")]
        claim: String,
        /// Accept no tokens any more
        #[arg(long, conflicts_with = "issuer")]
        none: bool,
    },
}

/// The options of a mode.
#[derive(Debug, Args)]
pub struct PolicyArgs {
    /// `optional` if TLS ends in front of the nodes [default: as before]
    #[arg(long, value_enum)]
    pub tls: Option<TlsArg>,
    /// While everybody may do everything, serve callers outside private networks, too [default: as before with trial]
    #[arg(long)]
    pub public: bool,
}

/// Whether clients must use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TlsArg {
    Required,
    Optional,
}
