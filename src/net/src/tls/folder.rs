//! Reads the certificates, keys and other credentials in a TLS directory (SEC-1).

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// The CAs that the directory's owner trusts.
pub const CA_FILE: &str = "ca.crt";
/// The owner's certificate, followed by any intermediate CAs.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// The owner's private key.
pub const KEY_FILE: &str = "tls.key";
/// A single line of the form `USER:PASSWORD`.
pub const LOGIN_FILE: &str = "login";
/// A bearer token from the cluster's token issuer.
pub const TOKEN_FILE: &str = "token";
/// The certificate and key that a node presents to clients, if they differ from those that it presents to nodes.
pub(crate) const PUBLIC_FILES: [&str; 2] = ["public.crt", "public.key"];

/// The maximum number of bytes that are read from a file.
const MAX_BYTES: u64 = 1 << 20;

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));

/// A file that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} cannot be used: {why}", file.display())]
pub struct FolderError {
    file: PathBuf,
    why: String,
    remedy: Option<&'static str>,
}

impl FolderError {
    /// Creates an error. `why` is a clause about the file, such as "it is missing".
    pub fn new(file: &Path, why: impl ToString) -> Self {
        Self {
            file: file.to_owned(),
            why: why.to_string(),
            remedy: None,
        }
    }

    pub(crate) fn unreadable(file: &Path, error: &io::Error) -> Self {
        let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
        Self {
            remedy: is_denied.then_some(
                "make the directory and its files readable by the user that runs the node",
            ),
            ..Self::new(file, error)
        }
    }

    /// What the operator of a node should do, if creating new credentials would not help.
    pub fn remedy(&self) -> Option<&'static str> {
        self.remedy
    }
}

/// Reads a file, or returns `None` if it does not exist.
fn read_optional(file: &Path) -> Result<Option<Vec<u8>>, FolderError> {
    let mut bytes = Vec::new();
    match File::open(file).and_then(|reader| reader.take(MAX_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FolderError::unreadable(file, &error)),
    }
}

/// Fails if a subdirectory of `folder` contains a certificate. Copying a credentials directory into a directory that
/// already exists has that result.
pub(crate) fn check_not_nested(folder: &Path) -> Result<(), FolderError> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Ok(());
    };

    let certificates = entries
        .flatten()
        .map(|entry| entry.path().join(CERTIFICATE_FILE));
    let Some(certificate) = certificates.filter(|file| file.is_file()).min() else {
        return Ok(());
    };
    let why = format!("it is in a subdirectory of {}", folder.display());
    Err(FolderError {
        remedy: Some("move this node's files up one level"),
        ..FolderError::new(&certificate, why)
    })
}

pub(crate) fn read_required(file: &Path) -> Result<Vec<u8>, FolderError> {
    read_optional(file)?.ok_or_else(|| FolderError::new(file, "it is missing"))
}

/// Parses the certificates in a PEM file. The result is never empty.
pub(crate) fn certificates(
    file: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, FolderError> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(FolderError::new(
            file,
            "it contains no complete certificate in PEM format",
        )),
    }
}

/// A snapshot of some files in a directory. Comparing two snapshots shows whether any of the files has changed.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Files {
    folder: PathBuf,
    present: Vec<(&'static str, Vec<u8>)>,
}

impl Files {
    pub(crate) fn read(folder: &Path, names: &[&'static str]) -> Result<Self, FolderError> {
        let mut present = Vec::new();
        for name in names {
            present.extend(read_optional(&folder.join(name))?.map(|bytes| (*name, bytes)));
        }
        Ok(Self {
            folder: folder.to_owned(),
            present,
        })
    }

    /// Adds a file that was not read from the directory.
    pub(crate) fn insert(&mut self, name: &'static str, bytes: Vec<u8>) {
        self.present.push((name, bytes));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.present.is_empty()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        let entry = self
            .present
            .iter()
            .find(|(file_name, _)| *file_name == name);
        entry.map(|(_, bytes)| &bytes[..])
    }

    pub(crate) fn error(&self, name: &str, why: impl ToString) -> FolderError {
        FolderError::new(&self.folder.join(name), why)
    }

    /// The certificates in `ca.crt`, if the file exists.
    pub(crate) fn trusted(&self) -> Result<Option<Vec<CertificateDer<'static>>>, FolderError> {
        let file = self.folder.join(CA_FILE);
        self.get(CA_FILE)
            .map(|pem| certificates(&file, pem))
            .transpose()
    }

    /// The certificates in `ca.crt` as a root store, if the file exists.
    pub(crate) fn roots(&self) -> Result<Option<RootCertStore>, FolderError> {
        let Some(trusted) = self.trusted()? else {
            return Ok(None);
        };

        let mut roots = RootCertStore::empty();
        for authority in trusted {
            roots
                .add(authority)
                .map_err(|error| self.error(CA_FILE, error))?;
        }
        Ok(Some(roots))
    }

    /// Loads a certificate chain with its key. Returns `None` if neither file exists.
    pub(crate) fn identity(
        &self,
        [chain_file, key_file]: [&str; 2],
    ) -> Result<Option<Arc<CertifiedKey>>, FolderError> {
        let (chain, key) = match (self.get(chain_file), self.get(key_file)) {
            (None, None) => return Ok(None),
            (Some(chain), Some(key)) => (chain, key),
            (Some(_), None) => return Err(self.error(key_file, "it is missing")),
            (None, Some(_)) => return Err(self.error(chain_file, "it is missing")),
        };

        let unreadable = |_| {
            self.error(
                key_file,
                "it contains no complete, unencrypted private key in PEM format",
            )
        };
        let private = PrivateKeyDer::from_pem_slice(key).map_err(unreadable)?;
        let key = PROVIDER.key_provider.load_private_key(private);
        let key = key.map_err(|error| self.error(key_file, error))?;
        let chain = certificates(&self.folder.join(chain_file), chain)?;

        // `CertifiedKey::from_der` would also compare the keys, but it rejects X.509 version 1 certificates.
        let (_, certificate) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|_| self.error(chain_file, "it is malformed"))?;
        if key
            .public_key()
            .is_some_and(|public| *public != *certificate.public_key().raw)
        {
            let why = format!("the key does not match the certificate in {chain_file}");
            return Err(self.error(key_file, why));
        }
        Ok(Some(Arc::new(CertifiedKey::new(chain, key))))
    }
}
