//! The control socket of `quorate dev`, a Unix socket in its data directory. It receives actions such as `quorate dev
//! kill 2`.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use quorate_os::SocketPath;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::commands::security::client_files::create_folder;

/// The maximum time to wait for a connection's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum length of a request line.
const MAX_REQUEST_BYTES: u64 = 256;

/// The path of the socket in the data directory.
pub(crate) fn socket(directory: &Path) -> PathBuf {
    directory.join("dev.sock")
}

/// Locks the directory until the returned guard is dropped, so that two clusters cannot share its socket and data.
///
/// # Errors
/// [`io::ErrorKind::ResourceBusy`] if another `quorate dev` has the lock.
pub(crate) fn lock(directory: &Path) -> io::Result<Flock<File>> {
    create_folder(directory)?;
    let file = File::create(directory.join("dev.lock"))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| match error {
        Errno::EWOULDBLOCK => io::Error::new(
            io::ErrorKind::ResourceBusy,
            format!(
                "{} is in use by another `quorate dev` process",
                directory.display()
            ),
        ),
        other => other.into(),
    })
}

/// Returns the cluster ID from a node's data directory, once the node has written it.
pub(crate) fn cluster_id(directory: &Path, node: u32) -> Option<String> {
    let path = directory.join(format!("node-{node}/meta.properties"));
    let text = fs::read_to_string(path).ok()?;
    let mut lines = text.lines();
    lines.find_map(|line| Some(line.strip_prefix("cluster.id=")?.trim().to_owned()))
}

/// Returns the number of nodes that have data in `directory`, or `None` if there is no data.
pub(crate) fn nodes(directory: &Path) -> Option<u32> {
    let has_data = |node: &u32| cluster_id(directory, *node).is_some();
    (1..=9).rev().find(has_data)
}

/// Opens the socket. The caller must hold the [lock] of the directory.
pub(crate) fn listen(directory: &Path) -> io::Result<UnixListener> {
    let path = socket(directory);
    // A killed process may have left its socket behind. It cannot belong to a live process, which would hold the lock.
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(SocketPath::new(&path)?.as_path())?;

    // Any process that connects can kill the nodes.
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Reads one action from a connection.
pub(crate) async fn receive(stream: UnixStream) -> io::Result<(String, UnixStream)> {
    let mut reader = BufReader::new(stream.take(MAX_REQUEST_BYTES));
    let mut line = String::new();
    timeout(REQUEST_TIMEOUT, reader.read_line(&mut line))
        .await
        .map_err(io::Error::other)??;
    Ok((line.trim().to_owned(), reader.into_inner().into_inner()))
}

/// Responds to an action. `text` is empty on success, and otherwise the reason for the failure.
pub(crate) async fn answer(mut stream: UnixStream, text: &str) -> io::Result<()> {
    stream.write_all(text.as_bytes()).await
}

/// Whether a `quorate dev` runs in this directory.
pub(crate) fn is_running(directory: &Path) -> bool {
    let path = SocketPath::new(&socket(directory));
    path.is_ok_and(|path| std::os::unix::net::UnixStream::connect(path.as_path()).is_ok())
}

/// Sends an action to the `quorate dev` in `directory`, and returns the text of its [`answer`].
pub(crate) async fn send(directory: &Path, action: &str) -> io::Result<String> {
    let response = quorate_console::send_to_dev(&socket(directory), action).await;
    response.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            let reason = format!(
                "no `quorate dev` cluster is running in {}",
                directory.display()
            );
            io::Error::new(io::ErrorKind::NotFound, reason)
        }
        _ => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_data_directory_may_be_too_long_for_the_address_of_a_socket() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("long".repeat(30));
        let _lock = lock(&directory).unwrap();
        let listener = listen(&directory).unwrap();

        let echo = async {
            let (stream, _) = listener.accept().await.unwrap();
            let (action, stream) = receive(stream).await.unwrap();
            answer(stream, &action).await.unwrap();
        };
        let (response, ()) = tokio::join!(send(&directory, "kill 2"), echo);

        assert_eq!(response.unwrap(), "kill 2");
        assert!(is_running(&directory));
    }
}
