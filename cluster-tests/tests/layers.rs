//! Checks the dependencies between crates: each depends only on lower layers, the pure crates reach no runtime,
//! network, store or source of randomness, and `cargo run` and `cargo test` share one build.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

/// The crates of each layer, from the lowest to the highest.
const LAYERS: [&[&str]; 12] = [
    &[
        "quorate-types",
        "quorate-proto",
        "quorate-macros",
        "quorate-os",
    ],
    &[
        "quorate-record",
        "quorate-schema",
        "quorate-config",
        "quorate-auth",
    ],
    &[
        "quorate-wire",
        "quorate-net",
        "quorate-metadata",
        "quorate-log",
    ],
    &[
        "quorate-replication",
        "quorate-group",
        "quorate-liveness",
        "quorate-balance",
    ],
    &["quorate-queue", "quorate-link"],
    &[
        "quorate-quorum",
        "quorate-client",
        "quorate-store",
        "quorate-sim",
    ],
    &["quorate-broker", "quorate-controller", "quorate-workload"],
    &["quorate-gateway", "quorate-insight"],
    &[
        "quorate-rpc",
        "quorate-http",
        "quorate-kafka",
        "quorate-console",
    ],
    &["quorate-node"],
    &["quorate"],
    &["cluster-tests"],
];

const PURE_CRATES: [&str; 13] = [
    "quorate-schema",
    "quorate-balance",
    "quorate-auth",
    "quorate-types",
    "quorate-record",
    "quorate-config",
    "quorate-metadata",
    "quorate-log",
    "quorate-replication",
    "quorate-group",
    "quorate-liveness",
    "quorate-queue",
    "quorate-link",
];

const IMPURE_LIBRARIES: [&str; 4] = ["tokio", "tonic", "sled", "rand"];

/// Runs a cargo command that needs only what the build has already downloaded, and returns its output.
fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .args(["--locked", "--offline", "--color", "never"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .unwrap();

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// The packages that `cargo tree` lists with these arguments, each as `NAME VERSION [FEATURES]`.
fn packages(arguments: &[&str]) -> BTreeSet<String> {
    let format = ["tree", "--prefix", "none", "--format", "{p} [{f}]"];
    let tree = cargo(&[&format, arguments].concat());

    let lines = tree.lines().filter(|line| !line.is_empty());
    lines
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn a_crate_depends_only_on_lower_layers() {
    let layers: BTreeMap<&str, usize> = (0..)
        .zip(LAYERS)
        .flat_map(|(layer, names)| names.iter().map(move |name| (*name, layer)))
        .collect();
    let metadata = cargo(&["metadata", "--format-version", "1", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert_eq!(packages.len(), layers.len(), "LAYERS must list every crate");

    for package in packages {
        let name = package["name"].as_str().unwrap();
        let layer = layers
            .get(name)
            .unwrap_or_else(|| panic!("{name} is not in LAYERS"));

        for dependency in package["dependencies"].as_array().unwrap() {
            let dependency = dependency["name"].as_str().unwrap();
            if let Some(other_layer) = layers.get(dependency) {
                assert!(
                    other_layer < layer,
                    "{name} (layer {layer}) depends on {dependency} (layer {other_layer})"
                );
            }
        }
    }
}

#[test]
fn pure_crates_reach_no_runtime_network_store_or_randomness() {
    let mut arguments = vec!["--edges", "normal"];
    arguments.extend(PURE_CRATES.iter().flat_map(|name| ["--package", name]));

    for package in packages(&arguments) {
        let (name, _) = package.split_once(' ').unwrap();
        assert!(
            !IMPURE_LIBRARIES.contains(&name),
            "a pure crate depends on {name}: `cargo tree --edges normal --invert {name}` shows which"
        );
    }
}

/// A feature that only a dev-dependency turns on makes cargo compile that library, and everything that depends on it,
/// a second time for the tests.
#[test]
fn the_tests_compile_no_library_a_second_time() {
    let for_run = packages(&["--edges", "normal,build"]);
    let for_tests = packages(&["--edges", "normal,build,dev"]);

    let compiled_twice: Vec<&String> = for_run.difference(&for_tests).collect();
    assert!(
        compiled_twice.is_empty(),
        "the tests need other features of {compiled_twice:#?}: turn them on in cluster-tests/Cargo.toml"
    );
}
