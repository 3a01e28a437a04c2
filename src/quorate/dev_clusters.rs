//! Finds the clusters that `quorate dev` runs on this machine, and selects the one that an action is for.
//! Each cluster has a marker file among the user's temporary files. It contains the data directory, which
//! has the addresses.
//!
//! Other local users can create files there, too. A marker is never trusted, and a directory never removed, unless it
//! belongs to this user.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use quorate_types::Endpoint;

use crate::client_files::create_folder;
use crate::dev_control::is_running;
use crate::failure::Failure;
use crate::global_args::Global;
use crate::output::{list, notice};

/// A cluster that `quorate dev` runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DevCluster {
    pub(crate) directory: PathBuf,
    /// Where its nodes listen for clients.
    pub(crate) addresses: Vec<Endpoint>,
}

impl fmt::Display for DevCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = self.directory.display();
        write!(f, "{} (data in {directory})", list(&self.addresses))
    }
}

/// The marker file of a running cluster, removed on drop.
pub(crate) struct Marker(PathBuf);

impl Drop for Marker {
    fn drop(&mut self) {
        // If this fails, [`running`] removes the file later.
        let _ = fs::remove_file(&self.0);
    }
}

/// The directory of the marker files; each user has one.
fn markers() -> PathBuf {
    let user = nix::unistd::geteuid();
    std::env::temp_dir().join(format!("quorate-dev-clusters-{user}"))
}

/// Whether a file or a directory belongs to this user, and no other user can change it. A symbolic link never counts, because
/// its mode allows everything.
fn is_own(path: &Path) -> bool {
    const WRITABLE_BY_OTHERS: u32 = 0o022;

    fs::symlink_metadata(path).is_ok_and(|metadata| {
        metadata.uid() == nix::unistd::geteuid().as_raw()
            && metadata.mode() & WRITABLE_BY_OTHERS == 0
    })
}

fn addresses_of(directory: &Path) -> PathBuf {
    directory.join("dev.addresses")
}

/// The file that marks a data directory as temporary: it is removed with its cluster.
fn temporary_mark(directory: &Path) -> PathBuf {
    directory.join("dev.temporary")
}

impl DevCluster {
    /// Lets actions find the cluster; its socket must be open. If this process is killed, the next
    /// `quorate dev` removes a `temporary` directory.
    ///
    /// Returns `None` if another user controls the directory of the markers. The cluster can run without one.
    pub(crate) fn announce(&self, temporary: bool) -> io::Result<Option<Marker>> {
        fs::write(addresses_of(&self.directory), list(&self.addresses))?;
        if temporary {
            fs::write(temporary_mark(&self.directory), "")?;
        }

        let markers = markers();
        let created = create_folder(&markers);
        if fs::symlink_metadata(&markers).is_ok() && !is_own(&markers) {
            notice(format_args!(
                "warning: other users can change {}, so commands such as `quorate dev stop` need --data-dir; \
                 remove that directory, or set TMPDIR",
                markers.display()
            ));
            return Ok(None);
        }
        created?;

        let marker = markers.join(std::process::id().to_string());
        fs::write(&marker, self.directory.as_os_str().as_encoded_bytes())?;
        Ok(Some(Marker(marker)))
    }

    fn read(directory: PathBuf) -> Self {
        let text = fs::read_to_string(addresses_of(&directory)).unwrap_or_default();
        let addresses = text.split(',').filter_map(|at| at.parse().ok());
        Self {
            addresses: addresses.collect(),
            directory,
        }
    }

    fn listens_at(&self, named: &Endpoint) -> bool {
        let host = match named.host.as_str() {
            "localhost" => "127.0.0.1",
            host => host,
        };
        let mut addresses = self.addresses.iter();
        addresses.any(|at| at.host == host && at.port == named.port)
    }
}

/// Lists the running clusters by their addresses. Removes the markers and temporary data of dead ones.
pub(crate) fn running() -> Vec<DevCluster> {
    running_in(&markers())
}

fn running_in(markers: &Path) -> Vec<DevCluster> {
    if !is_own(markers) {
        return Vec::new();
    }

    let markers = fs::read_dir(markers).into_iter().flatten().flatten();
    let mut running: Vec<DevCluster> = markers
        .filter_map(|marker| {
            let directory = PathBuf::from(fs::read_to_string(marker.path()).ok()?);
            if is_running(&directory) {
                return Some(DevCluster::read(directory));
            }
            if is_own(&directory) && temporary_mark(&directory).exists() {
                let _in_use = fs::remove_dir_all(&directory);
            }
            drop(Marker(marker.path()));
            None
        })
        .collect();
    running.sort_by(|a, b| a.addresses.cmp(&b.addresses));
    running
}

/// Finds the cluster that an action is for: the one that `--data-dir`, `--base-port` or `--bootstrap`
/// names, or the only one.
///
/// # Errors
/// `what` failed because no cluster matches, or several do. The error lists the running ones.
pub(crate) fn find(
    what: &str,
    global: &Global,
    directory: Option<PathBuf>,
    base_port: Option<u16>,
) -> Result<DevCluster, Failure> {
    if let Some(named) = directory {
        return Ok(DevCluster::read(named));
    }
    let at_port = base_port.map(|port| Endpoint {
        host: "127.0.0.1".to_owned(),
        port,
    });
    let named = at_port.map_or_else(|| global.bootstrap.clone(), |at| vec![at]);
    choose(running(), &named).map_err(|(why, hint)| Failure::new(what, why).hint(hint))
}

/// The hint for a command that reached no node at `tried`: a cluster that runs here at other addresses, or
/// a new one.
pub(crate) fn address_hint(tried: &str) -> String {
    let mut running = running().into_iter();
    let other = running.find(|cluster| {
        let mut addresses = cluster.addresses.iter();
        !addresses.any(|at| tried.contains(&at.to_string()))
    });
    match other {
        Some(cluster) => format!(
            "a local cluster is running at other addresses; to use it, run: export \
             QUORATE_BOOTSTRAP={}",
            list(&cluster.addresses)
        ),
        None => "start the nodes, or set --bootstrap (or QUORATE_BOOTSTRAP) to the addresses of a \
             running cluster; to start a local cluster, run `quorate dev`"
            .to_owned(),
    }
}

fn choose(
    running: Vec<DevCluster>,
    named: &[Endpoint],
) -> Result<DevCluster, (String, &'static str)> {
    let meant =
        |cluster: &&DevCluster| named.is_empty() || named.iter().any(|at| cluster.listens_at(at));
    let found: Vec<&DevCluster> = running.iter().filter(meant).collect();
    if let [cluster] = found[..] {
        return Ok(cluster.clone());
    }
    if running.is_empty() {
        let why = "no running `quorate dev` cluster was found".to_owned();
        return Err((
            why,
            "start a cluster with `quorate dev`, or select one with --data-dir",
        ));
    }
    let why = match (named.is_empty(), found.is_empty()) {
        (true, _) => "several clusters are running on this machine".to_owned(),
        (_, none) => format!(
            "{} belongs to {} of the running clusters",
            list(named),
            if none { "none" } else { "several" },
        ),
    };
    let clusters = running.iter().map(|cluster| format!("\n    {cluster}"));
    let hint = "select one with --bootstrap HOST:PORT or --data-dir DIR";
    Err((format!("{why}:{}", clusters.collect::<String>()), hint))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn data_is_removed_only_if_no_other_user_could_have_marked_it() {
        for (markers_mode, data_mode, is_kept) in [
            (0o700, 0o700, false),
            (0o777, 0o700, true),
            (0o700, 0o1777, true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let [markers, data] = ["markers", "data"].map(|name| root.path().join(name));
            for (directory, mode) in [(&markers, markers_mode), (&data, data_mode)] {
                fs::create_dir(directory).unwrap();
                fs::set_permissions(directory, fs::Permissions::from_mode(mode)).unwrap();
            }
            fs::write(temporary_mark(&data), "").unwrap();
            fs::write(markers.join("1"), data.as_os_str().as_encoded_bytes()).unwrap();

            assert_eq!(running_in(&markers), []);
            assert_eq!(data.exists(), is_kept, "{markers_mode:o} {data_mode:o}");
        }
    }

    fn cluster(port: u16) -> DevCluster {
        let at = |port| Endpoint {
            host: "127.0.0.1".to_owned(),
            port,
        };
        DevCluster {
            directory: PathBuf::from(format!("/d/{port}")),
            addresses: vec![at(port), at(port + 10)],
        }
    }

    #[test]
    fn an_action_is_for_the_named_cluster_or_the_only_one() {
        let chosen = |ports: &[u16], text: &str| {
            let running = ports.iter().map(|port| cluster(*port)).collect();
            let each = text.split(',').filter(|at| !at.is_empty());
            let named: Vec<Endpoint> = each.map(|at| at.parse().unwrap()).collect();
            choose(running, &named).map_err(|(why, _)| why)
        };
        assert_eq!(chosen(&[7070], ""), Ok(cluster(7070)));
        for named in [
            "127.0.0.1:8080",
            "localhost:8070",
            "127.0.0.1:1,127.0.0.1:8070",
        ] {
            assert_eq!(chosen(&[7070, 8070], named), Ok(cluster(8070)), "{named}");
        }
        let none = chosen(&[], "127.0.0.1:7070").unwrap_err();
        assert!(none.contains("no running"), "{none}");
        for named in ["", "127.0.0.1:9", "127.0.0.1:7070,127.0.0.1:8070"] {
            let why = chosen(&[7070, 8070], named).unwrap_err();
            for listed in ["127.0.0.1:7070,127.0.0.1:7080 (data in /d/7070)", "/d/8070"] {
                assert!(why.contains(listed), "{named:?}: {why}");
            }
        }
        assert!(
            chosen(&[7070], "a:7070").is_err(),
            "another machine's cluster"
        );
    }
}
