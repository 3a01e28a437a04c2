//! The files of a folder with certificates (SEC-1).

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// The CAs that the folder's owner trusts.
pub const CA_FILE: &str = "ca.crt";
/// The owner's certificate, then any intermediate CAs.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// The owner's private key.
pub const KEY_FILE: &str = "tls.key";
/// One line, `USER:PASSWORD`.
pub const LOGIN_FILE: &str = "login";
/// A token of the cluster's issuer.
pub const TOKEN_FILE: &str = "token";
/// The certificate and the key that a node shows to clients instead of its own.
pub(crate) const PUBLIC_FILES: [&str; 2] = ["public.crt", "public.key"];

/// Bytes of a file that are read.
const MAX_BYTES: u64 = 1 << 20;

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));

/// A file that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} cannot be used: {why}", file.display())]
pub struct FolderError {
    file: PathBuf,
    why: String,
}

impl FolderError {
    /// `why` is a clause about the file, such as "it is missing".
    pub fn new(file: &Path, why: impl ToString) -> Self {
        Self {
            file: file.to_owned(),
            why: why.to_string(),
        }
    }
}

/// A file's bytes; `None` if it does not exist.
fn read_optional(file: &Path) -> Result<Option<Vec<u8>>, FolderError> {
    let mut bytes = Vec::new();
    match File::open(file).and_then(|open| open.take(MAX_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FolderError::new(file, error)),
    }
}

pub(crate) fn read_required(file: &Path) -> Result<Vec<u8>, FolderError> {
    read_optional(file)?.ok_or_else(|| FolderError::new(file, "it is missing"))
}

/// The certificates of a PEM file: at least one.
pub(crate) fn certificates(
    file: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, FolderError> {
    let parsed = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    let found = parsed.ok().filter(|all| !all.is_empty());
    found.ok_or_else(|| FolderError::new(file, "it contains no complete certificate in PEM format"))
}

/// Some files of a folder as they were at one moment. Comparing two shows whether something has changed.
#[derive(Clone, PartialEq, Eq)]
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

    pub(crate) fn is_empty(&self) -> bool {
        self.present.is_empty()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        let found = self.present.iter().find(|(known, _)| *known == name);
        found.map(|(_, bytes)| &bytes[..])
    }

    pub(crate) fn error(&self, name: &str, why: impl ToString) -> FolderError {
        FolderError::new(&self.folder.join(name), why)
    }

    /// The certificates of `ca.crt`, if that exists.
    pub(crate) fn trusted(&self) -> Result<Option<Vec<CertificateDer<'static>>>, FolderError> {
        let file = self.folder.join(CA_FILE);
        self.get(CA_FILE)
            .map(|pem| certificates(&file, pem))
            .transpose()
    }

    /// The CAs of `ca.crt`, if that exists.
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

    /// A certificate with its key, if one of both files exists.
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

        // `CertifiedKey::from_der` compares the keys, too, but refuses certificates of version 1.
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
