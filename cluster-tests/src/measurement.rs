//! Figures that tests measure but do not assert. `.ci/tiers.sh` stores them with their commit, and `.ci/bench` compares
//! those of two revisions.

use std::fs::OpenOptions;
use std::io::Write;
use std::time::Duration;

use serde_json::json;

/// Prints a figure, and appends it as a line of JSON to the file that `MEASUREMENTS` names, if that is set.
///
/// Call it on the test's own thread, whose name identifies the test. `name` must be unique within the test, and the
/// same in every run.
///
/// # Panics
/// If the file cannot be written.
pub fn record_figure(name: &str, value: f64, unit: &str) {
    println!("measured {name}: {value:.3} {unit}");
    let Some(path) = std::env::var_os("MEASUREMENTS") else {
        return;
    };

    let thread = std::thread::current();
    let line = json!({ "test": thread.name(), "name": name, "value": value, "unit": unit });
    let file = OpenOptions::new().create(true).append(true).open(path);
    // A single write keeps the lines of parallel tests apart.
    file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()))
        .expect("the file of measurements is writable");
}

/// Like [`record_figure`], for a duration, which is recorded in milliseconds.
pub fn record_duration(name: &str, duration: Duration) {
    record_figure(name, duration.as_secs_f64() * 1e3, "ms");
}
