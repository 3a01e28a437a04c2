//! `--cluster NAME`: clusters that have a name in a file of the user.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_types::Endpoint;

use crate::failure::Failure;
use crate::global_args::Global;

/// The file in the user's folder for settings.
const FILE: &str = "quorate/clusters.toml";

fn path() -> Option<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let named = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    let settings = named.or_else(|| Some(PathBuf::from(variable("HOME")?).join(".config")));
    Some(settings?.join(FILE))
}

/// An entry of the file: the nodes alone, or a table with the client's folder.
#[derive(serde::Deserialize)]
#[serde(untagged, deny_unknown_fields, rename_all_fields = "kebab-case")]
enum NamedCluster {
    Nodes(String),
    Secure { bootstrap: String, tls_dir: String },
}

/// The nodes of a cluster and the client's folder, from the text of the file.
fn find(text: &str, name: &str) -> Result<(Vec<Endpoint>, Option<String>), String> {
    let clusters: BTreeMap<String, NamedCluster> =
        toml::from_str(text).map_err(|error| error.to_string())?;
    let Some(entry) = clusters.get(name) else {
        let known: Vec<&str> = clusters.keys().map(String::as_str).collect();
        return Err(format!(
            "there is no cluster named {name}; the file defines {}",
            known.join(", ")
        ));
    };
    let (nodes, folder) = match entry {
        NamedCluster::Nodes(nodes) => (nodes, None),
        NamedCluster::Secure { bootstrap, tls_dir } => (bootstrap, Some(tls_dir.clone())),
    };
    let parsed = nodes.split(',').map(|node| node.trim().parse::<Endpoint>());
    let all = parsed.collect::<Result<_, _>>();
    Ok((all.map_err(|error| format!("{name}: {error}"))?, folder))
}

/// Replaces the name of a cluster by its nodes.
///
/// # Errors
/// If the file does not have it.
pub(crate) fn resolve(global: &mut Global) -> Result<(), Failure> {
    // `acl allow --cluster` without a name means the resource.
    let Some(name) = global.cluster.as_ref().filter(|it| !it.is_empty()) else {
        return Ok(());
    };
    let failed = |why: String| Failure::usage(format!("cannot use --cluster {name}"), why);
    let path = path().ok_or_else(|| failed("HOME is not set".to_owned()))?;
    let read = std::fs::read_to_string(&path);
    let text = read.map_err(|error| failed(format!("{}: {error}", path.display())))?;
    let (nodes, folder) =
        find(&text, name).map_err(|why| failed(format!("{}: {why}", path.display())))?;
    global.bootstrap = nodes;
    let typed = global.tls_dir.take();
    // The folder of the entry comes after the flag, and before the variable.
    let is_flag = typed != std::env::var("QUORATE_TLS_DIR").ok();
    global.tls_dir = if is_flag { typed } else { folder.or(typed) };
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
        assert!(find(file, "test").unwrap_err().starts_with("test: "));
        assert_eq!(
            find(file, "x").unwrap_err(),
            "there is no cluster named x; the file defines prod, test"
        );
    }
}
