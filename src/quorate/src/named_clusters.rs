//! `--cluster NAME`: looks up a cluster by name in the user's configuration file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_types::{Endpoint, InvalidValue};

use crate::failure::Failure;
use crate::global_args::Global;

/// The path of the file, relative to the user's configuration directory.
const FILE: &str = "quorate/clusters.toml";

fn path() -> Option<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let xdg_directory = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    let directory =
        xdg_directory.or_else(|| Some(PathBuf::from(variable("HOME")?).join(".config")));
    Some(directory?.join(FILE))
}

/// An entry of the file: either only the addresses, or a table that also has the client's credentials directory.
#[derive(serde::Deserialize)]
#[serde(untagged, deny_unknown_fields, rename_all_fields = "kebab-case")]
enum NamedCluster {
    Nodes(String),
    Secure { bootstrap: String, tls_dir: String },
}

/// Parses the file's text, and returns the addresses and the credentials directory of the cluster `name`.
fn find(text: &str, name: &str) -> Result<(Vec<Endpoint>, Option<String>), InvalidValue> {
    let clusters: BTreeMap<String, NamedCluster> =
        toml::from_str(text).map_err(|error| error.to_string())?;
    let Some(entry) = clusters.get(name) else {
        let names: Vec<&str> = clusters.keys().map(String::as_str).collect();
        return Err(format!(
            "there is no cluster named {name}; the file defines {}",
            names.join(", ")
        )
        .into());
    };

    let (nodes, folder) = match entry {
        NamedCluster::Nodes(nodes) => (nodes, None),
        NamedCluster::Secure { bootstrap, tls_dir } => (bootstrap, Some(tls_dir.clone())),
    };
    let endpoints = nodes.split(',').map(|node| node.trim().parse::<Endpoint>());
    let endpoints = endpoints.collect::<Result<_, _>>();
    Ok((
        endpoints.map_err(|error| format!("{name}: {error}"))?,
        folder,
    ))
}

/// If --cluster is set, fills in the bootstrap addresses and the credentials directory from the file.
///
/// # Errors
/// Fails if the file cannot be read or does not define the cluster.
pub(crate) fn resolve(global: &mut Global) -> Result<(), Failure> {
    // In `acl allow --cluster`, the flag has no value and means the cluster resource.
    match global.cluster.clone() {
        Some(name) if !name.is_empty() => select(global, "--cluster", &name),
        _ => Ok(()),
    }
}

/// Like [`resolve`], for the cluster that another flag names.
pub(crate) fn select(global: &mut Global, flag: &str, name: &str) -> Result<(), Failure> {
    let to_failure = |reason: String| Failure::usage(format!("cannot use {flag} {name}"), reason);
    let path = path().ok_or_else(|| to_failure("HOME is not set".to_owned()))?;
    let text = std::fs::read_to_string(&path);
    let text = text.map_err(|error| to_failure(format!("{}: {error}", path.display())))?;
    let (nodes, folder) =
        find(&text, name).map_err(|reason| to_failure(format!("{}: {reason}", path.display())))?;

    global.bootstrap = nodes;
    let tls_dir = global.tls_dir.take();
    // The order of precedence is --tls-dir, then the file's entry, then the environment variable. clap has merged the
    // flag with the variable, so a value that differs from the variable must have come from the flag.
    let is_from_flag = tls_dir.is_some() && tls_dir != std::env::var("QUORATE_TLS_DIR").ok();
    global.tls_dir = if is_from_flag {
        tls_dir
    } else {
        folder.or(tls_dir)
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_its_nodes() {
        let file = "prod = \"a:7070, b:7070\"\ntest = \"c\"\n";
        let (nodes, _) = find(file, "prod").unwrap();
        let secure = find("s = { bootstrap = 'a:1', tls-dir = '/keys' }", "s");
        assert_eq!(secure.unwrap().1.as_deref(), Some("/keys"));
        assert_eq!(
            nodes.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["a:7070", "b:7070"]
        );
        assert!(
            find(file, "test")
                .unwrap_err()
                .to_string()
                .starts_with("test: ")
        );
        assert_eq!(
            find(file, "x").unwrap_err().to_string(),
            "there is no cluster named x; the file defines prod, test"
        );
    }
}
