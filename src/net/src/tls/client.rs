//! A client's credentials directory: the CAs that it trusts, and its identity. It is reloaded when it changes (SEC-1).

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use quorate_auth::Secret;
use rustls::ClientConfig;
use tonic::metadata::AsciiMetadataValue;

use crate::tls::folder::{
    CA_FILE, CERTIFICATE_FILE, Files, FolderError, KEY_FILE, LOGIN_FILE, TOKEN_FILE,
};
use crate::tls::verifiers::{system_roots, web_client};

const NAMES: [&str; 5] = [CA_FILE, CERTIFICATE_FILE, KEY_FILE, LOGIN_FILE, TOKEN_FILE];
/// The minimum time between checks for changed files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A client's credentials directory. Without `ca.crt`, the client trusts the system's CAs. Cheap to clone.
#[derive(Clone)]
pub struct ClientFolder {
    /// `None` if nothing is reloaded.
    path: Option<PathBuf>,
    loaded: Arc<Mutex<LoadedFolder>>,
}

/// The password or the token in a client's credentials directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientLogin {
    /// The content of the file `login`.
    Password {
        /// The text before the first colon.
        user: String,
        /// The text after it.
        password: Secret,
    },
    /// The content of the file `token`.
    Token(Secret),
}

struct LoadedFolder {
    files: Files,
    checked: Instant,
    config: Arc<ClientConfig>,
    login: Option<ClientLogin>,
    authorization: Option<AsciiMetadataValue>,
}

impl LoadedFolder {
    fn parse(files: Files) -> Result<Self, FolderError> {
        let roots = files.roots()?.unwrap_or_else(system_roots);
        let identity = files.identity([CERTIFICATE_FILE, KEY_FILE])?;

        let line = |name| {
            files
                .get(name)
                .map(|bytes| String::from_utf8_lossy(bytes.trim_ascii()))
        };
        let (login, header) = match (line(LOGIN_FILE), line(TOKEN_FILE)) {
            (Some(line), _) => {
                let why = "it must contain a single line of the form USER:PASSWORD";
                let parts = line.split_once(':');
                let (user, password) = parts.ok_or_else(|| files.error(LOGIN_FILE, why))?;
                let login = ClientLogin::Password {
                    user: user.to_owned(),
                    password: Secret::new(password),
                };
                Some((login, format!("Basic {}", STANDARD.encode(&*line))))
            }
            (None, Some(token)) => {
                let login = ClientLogin::Token(Secret::new(&*token));
                Some((login, format!("Bearer {token}")))
            }
            (None, None) => None,
        }
        .unzip();

        let mut authorization = header
            .map(AsciiMetadataValue::try_from)
            .transpose()
            .map_err(|_| files.error(TOKEN_FILE, "it must contain a single line with the token"))?;
        if let Some(value) = &mut authorization {
            value.set_sensitive(true);
        }

        Ok(Self {
            checked: Instant::now(),
            config: web_client(roots, identity, b"h2"),
            login,
            authorization,
            files,
        })
    }
}

fn read_directory(path: &Path, names: &[&'static str]) -> Result<Files, FolderError> {
    if !path.is_dir() {
        return Err(FolderError::new(path, "there is no such directory"));
    }
    Files::read(path, names)
}

impl ClientFolder {
    /// Reads a credentials directory.
    ///
    /// # Errors
    /// The directory does not exist, or one of its files cannot be used.
    pub fn open(path: &Path) -> Result<Self, FolderError> {
        let loaded = LoadedFolder::parse(read_directory(path, &NAMES)?)?;
        Ok(Self {
            path: Some(path.to_owned()),
            loaded: Arc::new(Mutex::new(loaded)),
        })
    }

    /// Logs in with a password. Of the directory `trusted`, only `ca.crt` is used, and it is not reloaded.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn with_password(
        trusted: Option<&Path>,
        user: &str,
        password: &Secret,
    ) -> Result<Self, FolderError> {
        let mut files = match trusted {
            Some(path) => read_directory(path, &[CA_FILE])?,
            None => Files::default(),
        };
        files.insert(
            LOGIN_FILE,
            [user.as_bytes(), b":", password.expose()].concat(),
        );
        Ok(Self {
            path: None,
            loaded: Arc::new(Mutex::new(LoadedFolder::parse(files)?)),
        })
    }

    /// Calls `read` with the last usable set of files. Unusable sets are ignored, because a directory that is being
    /// updated may be incomplete for a moment.
    fn current<T>(&self, read: impl FnOnce(&LoadedFolder) -> T) -> T {
        let mut loaded = self.loaded.lock();
        if loaded.checked.elapsed() >= CHECK_INTERVAL {
            loaded.checked = Instant::now();
            if let Some(path) = &self.path
                && let Ok(files) = Files::read(path, &NAMES)
                && files != loaded.files
                && !files.is_empty()
                && let Ok(newer) = LoadedFolder::parse(files)
            {
                *loaded = newer;
            }
        }
        read(&loaded)
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        self.current(|loaded| Arc::clone(&loaded.config))
    }

    /// The password or the token, if the directory contains one.
    pub fn login(&self) -> Option<ClientLogin> {
        self.current(|loaded| loaded.login.clone())
    }

    /// The value of the `authorization` header, if the directory contains a password or a token.
    pub fn authorization(&self) -> Option<AsciiMetadataValue> {
        self.current(|loaded| loaded.authorization.clone())
    }
}

impl fmt::Debug for ClientFolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
