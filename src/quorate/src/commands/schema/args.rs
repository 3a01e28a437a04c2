//! The flags of `quorate schema`.

use std::path::PathBuf;
use std::str::FromStr;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use quorate_types::{
    CompatibilityLevel, InvalidValue, RegistryMode, SchemaId, SchemaType, SchemaVersion,
    SubjectName,
};

use crate::completion::subjects;

/// `quorate schema`.
#[derive(Debug, Subcommand)]
pub enum SchemaCommand {
    /// List the subjects with their latest versions, or all versions of one subject
    #[command(after_help = "Examples:\n  \
        quorate schema list\n  \
        quorate schema list orders-value --deleted")]
    List {
        /// List the versions of this subject
        #[arg(add = subjects())]
        subject: Option<SubjectName>,
        /// List all versions, including soft-deleted ones
        #[arg(long)]
        deleted: bool,
    },
    /// Print a schema
    Show(ShowArgs),
    /// Add a schema to a subject as its next version, unless the subject already has it
    #[command(after_help = "Examples:\n  \
        quorate schema register orders-value order.avsc\n  \
        quorate schema register orders-value order.proto --reference money.proto=money:1\n\n\
        Serializers use the subjects TOPIC-key and TOPIC-value by default.")]
    Register(SchemaFile),
    /// Check whether a schema is compatible with a subject, and exit with code 1 if it is not
    #[command(after_help = "Example:\n  quorate schema check orders-value order.avsc")]
    Check(SchemaFile),
    /// Delete a subject or one of its versions
    Delete(DeleteArgs),
    /// Change the compatibility level or the mode of a subject or of the whole registry
    Alter(AlterSchemaArgs),
    /// Copy all schemas from another registry, with their IDs
    Import(ImportArgs),
}

/// `quorate schema show`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate schema show orders-value\n  \
    quorate schema show orders-value --version 1 > order.avsc\n  \
    quorate schema show --id 7\n\n\
    Only the schema is printed to standard output. Its ID and references go to standard error.")]
pub struct ShowArgs {
    /// Name of the subject
    #[arg(required_unless_present = "id", add = subjects())]
    pub subject: Option<SubjectName>,

    /// Show this version, even if it is soft-deleted [default: the latest]
    #[arg(long, value_name = "N")]
    pub version: Option<SchemaVersion>,

    /// Show the schema with this ID instead
    #[arg(long, conflicts_with_all = ["subject", "version"])]
    pub id: Option<SchemaId>,
}

/// The schema for `quorate schema register` and `quorate schema check`.
#[derive(Debug, Args)]
pub struct SchemaFile {
    /// Name of the subject
    #[arg(add = subjects())]
    pub subject: SubjectName,

    /// File with the schema [default: standard input]
    pub file: Option<PathBuf>,

    /// avro, protobuf or json [default: by the file's extension, which is .avsc, .proto or .json]
    #[arg(long = "type", value_name = "TYPE")]
    pub schema_type: Option<SchemaType>,

    /// A schema that this one refers to by NAME, which is an Avro type's full name, a Protobuf
    /// import's path or a JSON Schema's $ref; can be repeated. VERSION defaults to the latest
    #[arg(long = "reference", value_parser = reference, value_name = "NAME=SUBJECT[:VERSION]")]
    pub references: Vec<(String, SubjectVersion)>,
}

/// `quorate schema delete`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate schema delete orders-value --version 1\n  \
    quorate schema delete orders-value --version 1 --permanent\n\n\
    The first deletion is soft: the version leaves listings and compatibility checks, but its \
    records can still be decoded.")]
pub struct DeleteArgs {
    /// Name of the subject
    #[arg(add = subjects())]
    pub subject: SubjectName,

    /// Delete only this version [default: all versions]
    #[arg(long, value_name = "N")]
    pub version: Option<SchemaVersion>,

    /// Remove what is already soft-deleted. Its records can then no longer be decoded, unless
    /// another version has the same ID
    #[arg(long)]
    pub permanent: bool,

    /// Skip the confirmation prompt, which appears only in a terminal
    #[arg(short = 'y', long)]
    pub yes: bool,
}

/// `quorate schema alter`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate schema alter orders-value --compatibility full_transitive\n  \
    quorate schema alter orders-value --unset compatibility\n  \
    quorate schema alter --mode readonly")]
#[group(id = "change", required = true, args = ["compatibility", "mode", "unset"])]
pub struct AlterSchemaArgs {
    /// Name of the subject [default: the registry, whose settings the subjects inherit]
    #[arg(add = subjects())]
    pub subject: Option<SubjectName>,

    /// backward, forward, full, each also with the suffix _transitive, or none
    #[arg(long, value_name = "LEVEL")]
    pub compatibility: Option<CompatibilityLevel>,

    /// readwrite, readonly or import
    #[arg(long)]
    pub mode: Option<RegistryMode>,

    /// Remove a setting, so that it is inherited or has its default; can be repeated
    #[arg(long, value_enum, value_name = "SETTING")]
    pub unset: Vec<Setting>,

    /// Enter the mode import even though there are schemas
    #[arg(long)]
    pub force: bool,
}

/// `quorate schema import`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate schema import http://registry:8081\n  \
    quorate schema import https://registry:8081 --source-tls-dir registry-credentials\n  \
    quorate schema import http://registry:8081 --finish\n\n\
    The command sets the mode to IMPORT, in which clients can use the copied schemas but cannot add \
    any. Repeat it to copy later changes, and add --finish when no client registers schemas with \
    the other registry anymore. The exit code is 1 if something cannot be copied.")]
#[command(group = ArgGroup::new("action").required(true).multiple(true).args(["url", "finish"]))]
pub struct ImportArgs {
    /// URL of a registry with Confluent's API
    pub url: Option<String>,
    /// Directory with the credentials for that registry: ca.crt, tls.crt with tls.key, and `login`
    /// (USER:PASSWORD) or `token`, each of which is optional
    #[arg(long, value_name = "DIR", requires = "url")]
    pub source_tls_dir: Option<PathBuf>,
    /// Import although this cluster has already assigned IDs, which may collide with the imported ones
    #[arg(long, requires = "url")]
    pub force: bool,
    /// Switch to the mode READWRITE; with a URL, only after a last complete copy
    #[arg(long)]
    pub finish: bool,
}

/// A setting of a subject or of the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs)]
pub enum Setting {
    Compatibility,
    Mode,
}

/// `SUBJECT[:VERSION]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubjectVersion {
    pub subject: SubjectName,
    /// `None` for the latest.
    pub version: Option<SchemaVersion>,
}

impl FromStr for SubjectVersion {
    type Err = InvalidValue;

    /// A subject's name may contain colons. One that ends in `:7` can be written as `name:7:latest`.
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (subject, version) = match text.rsplit_once(':') {
            Some((subject, "latest")) => (subject, None),
            Some((subject, number)) if number.parse::<i64>().is_ok() => {
                let version = number.parse();
                let version = version.map_err(|reason| format!("the version {reason}"))?;
                (subject, Some(version))
            }
            _ => (text, None),
        };

        let subject = SubjectName::new(subject).map_err(|reason| reason.to_string())?;
        Ok(Self { subject, version })
    }
}

fn reference(text: &str) -> Result<(String, SubjectVersion), InvalidValue> {
    match text.split_once('=') {
        Some((name, target)) if !name.is_empty() => Ok((name.to_owned(), target.parse()?)),
        _ => Err("expected NAME=SUBJECT[:VERSION], such as money.proto=money:1".into()),
    }
}
