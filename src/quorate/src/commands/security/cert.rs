//! `quorate cert`: creates, shows and revokes certificates (SEC-2, SEC-11).

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_auth::{CertificateRole, Principal};
use quorate_net::tls::{
    Authority, CA_FILE, CERTIFICATE_FILE, Certificate, CertificateRequest, KEY_FILE,
};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::{InvalidValue, Timestamp};
use serde_json::json;

use crate::commands::security::args::{CertCommand, CertCreateArgs};
use crate::commands::security::client_files::{write_file, write_kafka_settings};
use crate::commands::security::{alter, day, lockout_check};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

/// A certificate is renewed if it expires within this many milliseconds.
const RENEW_BEFORE_MS: i64 = 60 * 86_400_000;
/// The subdirectory of the CA. It contains `ca.crt` and the two files named below.
const CA_DIRECTORY: &str = "ca";
const CA_KEY_FILE: &str = "ca.key";
const DOMAIN_FILE: &str = "domain";
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";

pub(crate) async fn run(global: &Global, command: CertCommand) -> Outcome {
    match command {
        CertCommand::Create(args) => print_folders(global, &create(&args)?),
        CertCommand::Show { path } => show(global, &path),
        CertCommand::Revoke { path, force } => {
            let file = if path.is_dir() {
                path.join(CERTIFICATE_FILE)
            } else {
                path
            };
            let what = "the certificate was not revoked";
            let certificate = Certificate::read_all(&file)
                .map_err(|error| Failure::new(what, error))?
                .remove(0);
            if certificate.is_authority && !force {
                return Err(Failure::usage(what, "it is a CA certificate").hint(
                    "if it is in ca.crt, follow \"Replacing the CA\" in the security guide; \
                     otherwise, use --force to revoke it together with all certificates that it has signed",
                ));
            }

            let message = format!("certificate {} is revoked", certificate.name);
            let fingerprint = certificate.fingerprint.to_string();
            let name = certificate.name;
            alter(
                global,
                [Change::Revoke(v1::RevokedCertificate { fingerprint, name })],
                lockout_check(force),
                &message,
            )
            .await
        }
    }
}

/// A node, administrator or client that gets a certificate, in a directory named after it.
struct Holder {
    name: String,
    hosts: Vec<String>,
    role: CertificateRole,
}

/// The state of a certificate directory after `quorate cert create`.
pub(crate) struct FolderState {
    folder: PathBuf,
    role: CertificateRole,
    is_new: bool,
    ends: Timestamp,
}

fn role_name(role: CertificateRole) -> &'static str {
    match role {
        CertificateRole::Node => "node",
        CertificateRole::Admin => "super user",
        CertificateRole::Client => "client",
    }
}

fn holders(args: &CertCreateArgs) -> Result<Vec<Holder>, InvalidValue> {
    let nodes = args.node.iter().map(|list| {
        let hosts: Vec<String> = list.split(',').map(|host| host.trim().to_owned()).collect();
        Holder {
            name: hosts[0].clone(),
            hosts,
            role: CertificateRole::Node,
        }
    });
    let others = [
        (&args.admin, CertificateRole::Admin),
        (&args.client, CertificateRole::Client),
    ];
    let callers = others.into_iter().flat_map(|(names, role)| {
        names.iter().cloned().map(move |name| Holder {
            name,
            hosts: Vec::new(),
            role,
        })
    });
    let holders: Vec<Holder> = nodes.chain(callers).collect();

    let mut folders = BTreeSet::from([CA_DIRECTORY.to_owned()]);
    for holder in &holders {
        let is_host = |host: &&String| {
            let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-._*".contains(letter);
            host.parse::<std::net::IpAddr>().is_ok()
                || !host.is_empty() && host.chars().all(is_plain)
        };
        if let Some(host) = holder.hosts.iter().find(|host| !is_host(host)) {
            return Err(format!(
                "{host:?} is neither a host name nor an IP address; do not include a port"
            )
            .into());
        }

        let name = &holder.name;
        Principal::new(name).map_err(|error| error.message)?;
        // The file systems of macOS and Windows ignore case.
        if name.contains('/') || name.starts_with('.') || !folders.insert(name.to_lowercase()) {
            return Err(format!(
                "{name:?} cannot be used as a directory name: it must differ from the others in more \
                 than case, must not contain a slash, and must not begin with a dot"
            )
            .into());
        }
    }
    Ok(holders)
}

/// The CA of a certificate directory, which signs the certificates of all holders.
struct Signer {
    authority: Authority,
    /// The content of each holder's `ca.crt`: the trusted CAs in PEM format. The last one signs new certificates.
    trusted: String,
    /// The names of the trusted CAs.
    names: Vec<String>,
    /// The cluster's trust domain, as in a SPIFFE ID: a random name that is generated once per directory.
    domain: String,
}

impl Signer {
    fn open(args: &CertCreateArgs) -> Result<Self, Box<dyn Error>> {
        let folder = args.directory.join(CA_DIRECTORY);
        let certificate = folder.join(CA_FILE);
        let key = folder.join(CA_KEY_FILE);

        let mut trusted = String::new();
        if certificate.exists() {
            trusted = fs::read_to_string(&certificate)?;
        }
        if trusted.is_empty() || args.new_ca {
            let (_, new_ca) = Authority::generate(Timestamp::now())?;
            trusted += &new_ca.certificate;
            write_file(&folder, CA_FILE, trusted.as_bytes())?;
            write_file(&folder, CA_KEY_FILE, new_ca.key.expose())?;
        }

        let authority = Authority::read(&certificate, &key)?;
        if args.drop_old_ca {
            trusted.drain(..trusted.rfind(PEM_BEGIN).unwrap_or(0));
            write_file(&folder, CA_FILE, trusted.as_bytes())?;
        }

        if !folder.join(DOMAIN_FILE).exists() {
            write_file(
                &folder,
                DOMAIN_FILE,
                format!("quorate-{:016x}\n", rand::random::<u64>()).as_bytes(),
            )?;
        }

        Ok(Self {
            authority,
            trusted,
            names: Certificate::read_all(&certificate)?
                .into_iter()
                .map(|certificate| certificate.name)
                .collect(),
            domain: fs::read_to_string(folder.join(DOMAIN_FILE))?
                .trim()
                .to_owned(),
        })
    }

    /// Writes a holder's directory, issuing a certificate unless the existing one is still suitable.
    fn fill(&self, args: &CertCreateArgs, holder: &Holder) -> Result<FolderState, Box<dyn Error>> {
        let folder = args.directory.join(&holder.name);
        let now = Timestamp::now();
        let read = || {
            Certificate::read_all(&folder.join(CERTIFICATE_FILE)).map(|mut chain| chain.remove(0))
        };
        let is_reusable = |old: Certificate| {
            // Do not renew together with --new-ca, because no peer trusts the new CA yet.
            let may_keep = args.new_ca || old.ends.millis() - now.millis() > RENEW_BEFORE_MS;
            let has_same_identity =
                old.role == holder.role && holder.hosts.iter().all(|host| old.is_for(host));
            may_keep
                && has_same_identity
                && self.names.contains(&old.issuer)
                && folder.join(KEY_FILE).exists()
        };

        // If the file system ignores case, the directory may be that of another principal.
        if let Ok(Certificate { name, .. }) = read()
            && name != holder.name
            && name.to_lowercase() == holder.name.to_lowercase()
        {
            let folder = folder.display();
            return Err(format!("{folder} holds the certificate of {name:?}; choose a name that differs in more than case").into());
        }

        write_file(&folder, CA_FILE, self.trusted.as_bytes())?;
        let is_new = args.renew || !read().is_ok_and(is_reusable);
        if is_new {
            let credentials = self.authority.issue(&CertificateRequest {
                name: &holder.name,
                hosts: &holder.hosts,
                role: holder.role,
                domain: &self.domain,
                now,
            })?;
            write_file(&folder, KEY_FILE, credentials.key.expose())?;
            write_file(
                &folder,
                CERTIFICATE_FILE,
                credentials.certificate.as_bytes(),
            )?;
        }

        if holder.role != CertificateRole::Node {
            write_kafka_settings(&folder)?;
        }

        let ends = read()?.ends;
        Ok(FolderState {
            folder,
            role: holder.role,
            is_new,
            ends,
        })
    }
}

/// Creates the certificates that are missing or expire soon.
pub(crate) fn create(args: &CertCreateArgs) -> Result<Vec<FolderState>, Failure> {
    let what = format!("cannot create certificates in {}", args.directory.display());
    let holders = holders(args).map_err(|reason| Failure::usage(&what, reason))?;
    if holders.is_empty() {
        return Err(
            Failure::usage(what, "no node, administrator or client was specified")
                .hint("add --node NAME, --admin NAME or --client NAME"),
        );
    }

    let folders = Signer::open(args).and_then(|signer| {
        holders
            .iter()
            .map(|holder| signer.fill(args, holder))
            .collect()
    });
    folders.map_err(|error| Failure::new(what, error))
}

fn print_folders(global: &Global, folders: &[FolderState]) -> Outcome {
    if global.output == OutputFormat::Json {
        let row = |state: &FolderState| json!({ "folder": state.folder, "role": role_name(state.role), "new": state.is_new, "expires_ms": state.ends.millis() });
        return output::json(&folders.iter().map(row).collect::<Vec<_>>());
    }

    let columns: [Column<FolderState>; 4] = [
        Column::words("DIRECTORY", |state| state.folder.display().to_string()),
        Column::words("ROLE", |state| role_name(state.role).to_owned()),
        Column::words("CERTIFICATE", |state| {
            if state.is_new { "new" } else { "kept" }.to_owned()
        }),
        Column::words("EXPIRES", |state| day(state.ends.millis())),
    ];
    output::line(output::table(&columns, folders))
}

fn show(global: &Global, path: &Path) -> Outcome {
    let candidates = [CERTIFICATE_FILE, "public.crt", CA_FILE].map(|name| path.join(name));
    let mut files: Vec<PathBuf> = candidates
        .into_iter()
        .filter(|file| file.exists())
        .collect();
    if files.is_empty() {
        files.push(path.to_owned());
    }

    let mut rows = Vec::new();
    for file in files {
        let certificates = Certificate::read_all(&file)
            .map_err(|error| Failure::new("cannot show the certificate", error))?;
        for certificate in certificates {
            let role = if certificate.is_authority {
                "CA"
            } else {
                role_name(certificate.role)
            };
            rows.push(json!({
                "file": file, "name": certificate.name, "subject": certificate.subject.to_string(), "role": role, "hosts": certificate.hosts, "domain": certificate.domain, "issuer": certificate.issuer,
                "valid_from_ms": certificate.begins.millis(), "expires_ms": certificate.ends.millis(), "fingerprint": certificate.fingerprint,
            }));
            if global.output == OutputFormat::Text {
                let begins = day(certificate.begins.millis());
                let ends = day(certificate.ends.millis());
                output::line(format!(
                    "{}: {role} {}\n  subject:    {}\n  hosts:      {}\n  valid:      {begins} to {ends}\n  signed by:  {}\n  key:        {}",
                    file.display(),
                    certificate.name,
                    certificate.subject,
                    output::list(&certificate.hosts),
                    certificate.issuer,
                    certificate.fingerprint
                ))?;
            }
        }
    }

    match global.output {
        OutputFormat::Json => output::json(&rows),
        OutputFormat::Text => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_run_makes_only_what_has_changed_and_a_ca_is_replaced_in_three_steps() {
        let directory = tempfile::tempdir().unwrap();
        let run = |node: &str, step: fn(&mut CertCreateArgs)| {
            let mut args = CertCreateArgs {
                directory: directory.path().to_owned(),
                node: vec![node.to_owned()],
                admin: vec!["root".to_owned()],
                ..CertCreateArgs::default()
            };
            step(&mut args);
            let new: Vec<bool> = create(&args).ok()?.iter().map(|it| it.is_new).collect();
            let folder = directory.path().join("a");
            assert_eq!(quorate_net::tls::NodeTls::new(&folder).reload(), Ok(true));
            Some((
                new,
                Certificate::read_all(&folder.join(CA_FILE)).unwrap().len(),
            ))
        };
        assert_eq!(run("a", |_| {}), Some((vec![true, true], 1)));
        assert_eq!(run("a", |_| {}), Some((vec![false, false], 1)));
        assert_eq!(run("a,10.0.0.1", |_| {}), Some((vec![true, false], 1)));
        assert_eq!(
            run("a", |args| args.new_ca = true),
            Some((vec![false, false], 2))
        );
        assert_eq!(
            run("a", |args| args.renew = true),
            Some((vec![true, true], 2))
        );
        assert_eq!(
            run("a", |args| args.drop_old_ca = true),
            Some((vec![false, false], 1))
        );
        for wrong in ["a:7070", "root", "Root", "ca", "CA", "../a", "a,"] {
            assert_eq!(run(wrong, |_| {}), None, "{wrong}");
        }

        // This is what a file system that ignores case would show.
        fs::rename(directory.path().join("a"), directory.path().join("A")).unwrap();
        assert_eq!(run("A", |_| {}), None);
    }
}
