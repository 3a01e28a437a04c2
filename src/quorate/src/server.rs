//! `quorate server`: runs one node until a signal stops it.

pub(crate) mod args;
pub(crate) mod ignored_signals;
mod stop_signal;

use std::io::Read;
use std::pin::pin;

use quorate_config::{ConfigError, KEYS, Layers, NodeSettings, Resolved};
use quorate_node::{Node, NodeError, NodeTools};
use quorate_types::{Endpoint, format_bytes};
use serde_json::{Map, Value, json};
use tracing::{info, warn};

use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::logging::writer;
use crate::logging::writer::LogWriter;
use crate::logging::{LOG_FLUSH_TIMEOUT, Logging};
use crate::output;
use crate::server::args::ServerArgs;
use crate::server::ignored_signals::log_ignored_signals;
use crate::server::stop_signal::stop_signal;

/// The open files that a node needs in addition to connections: logs, the metadata store and listeners.
const BASE_OPEN_FILES: u64 = 4_096;

/// Merges the settings from the configuration file, the environment and the flags.
pub(crate) fn resolve(args: &ServerArgs) -> Result<Resolved, ConfigError> {
    let mut layers = Layers::default();
    if let Some(path) = &args.config {
        layers = layers.file(path)?;
    }
    let merged = layers.environment(std::env::vars_os())?;
    Ok(merged.flags(args.settings.iter().cloned())?.resolve())
}

fn machine_name() -> String {
    let host = nix::unistd::gethostname().ok();
    let name = host.and_then(|name| name.into_string().ok());
    name.unwrap_or_else(|| "localhost".to_owned())
}

fn invalid_settings(error: &ConfigError) -> Failure {
    let failure = Failure::usage("the node's settings are invalid", error);
    match &error.hint {
        Some(hint) => failure.hint(hint.clone()),
        None => failure,
    }
}

/// Reads the settings. With --print-config, prints them and returns `None`.
pub(crate) fn prepare(global: &Global, args: &ServerArgs) -> Result<Option<NodeSettings>, Failure> {
    let resolved = resolve(args).map_err(|error| invalid_settings(&error))?;
    let settings = NodeSettings::from_resolved(&resolved, &machine_name());
    if args.print_config {
        print_settings(global, &resolved, settings.as_ref().ok())?;
        settings.map_err(|error| invalid_settings(&error))?;
        return Ok(None);
    }
    settings.map(Some).map_err(|error| invalid_settings(&error))
}

/// Prints the settings as a TOML file that would have the same effect. Settings without a value are
/// comments.
fn print_settings(
    global: &Global,
    resolved: &Resolved,
    settings: Option<&NodeSettings>,
) -> Outcome {
    let derived = |name: &str| match (name, settings) {
        ("advertise", Some(node)) => Some(node.advertise.to_string()),
        ("internal-advertise", Some(node)) => Some(node.internal_advertise.to_string()),
        ("kafka-listen", Some(node)) => {
            let listeners = node.kafka_listeners.iter();
            let texts = listeners.map(|listener| {
                format!(
                    "{}={}@{}",
                    listener.name, listener.listen, listener.advertise
                )
            });
            Some(texts.collect::<Vec<_>>().join(","))
        }
        _ => None,
    };

    let keys = KEYS.iter().filter(|key| {
        let is_changed = |setting: &quorate_config::SettingValue| setting.source != "default";
        !key.hidden || resolved.node.get(key.name).is_some_and(is_changed)
    });
    let rows = keys.map(|key| {
        let setting = resolved.node.get(key.name);
        let value = setting.map(|setting| setting.value.clone());
        let source = setting.map_or("not set", |setting| setting.source.as_str());
        match (value, derived(key.name)) {
            (None, Some(value)) => (key, Some(value), "derived from the listener"),
            (value, _) => (key, value, source),
        }
    });

    if global.output == OutputFormat::Json {
        let topics = resolved.topic.iter().map(|(name, setting)| {
            let row = json!({"name": name, "value": setting.value, "source": setting.source});
            row.as_object().cloned().unwrap_or_default()
        });
        let objects = rows.map(|(key, value, source)| {
            let row = json!({
                "name": key.name,
                "value": value,
                "source": source,
                "default": key.default,
                "range": key.kind.to_string(),
                "variable": key.env_var_name(),
                "help": key.help,
            });
            row.as_object().cloned().unwrap_or_default()
        });
        let objects: Vec<Map<String, Value>> = objects.chain(topics).collect();
        return output::json(&objects);
    }

    for (key, value, source) in rows {
        let (line, note) = match value {
            Some(text) => (format!("{} = {}", key.name, quoted(&text)), source),
            None => (format!("# {} =", key.name), source),
        };
        output::line(format!("{line:<56} # {note}"))?;
    }
    for (name, setting) in &resolved.topic {
        let line = format!("\"{name}\" = {}", quoted(&setting.value));
        output::line(format!("{line:<56} # {}", setting.source))?;
    }
    Ok(())
}

/// Formats a value for TOML.
fn quoted(value: &str) -> String {
    match value.parse::<u64>() {
        Ok(number) if number.to_string() == value => value.to_owned(),
        _ => Value::from(value).to_string(),
    }
}

/// Warns if the limit on open files is too low for `connections`.
fn check_file_limit(connections: usize) {
    let required = BASE_OPEN_FILES + 3 * connections as u64;
    let limit = quorate_os::open_file_limit();
    if limit < required {
        warn!(
            limit,
            wanted = required,
            "the open file limit is too low for `max-connections`; raise the limit (LimitNOFILE \
             in systemd, ulimits in Docker, ulimit -n in a shell) or lower the setting"
        );
    }
}

/// Warns if an advertised name cannot be resolved. This is not an error, because containers and pods can start before
/// their own names are registered.
async fn check_advertised(addresses: [(&'static str, Endpoint); 2]) {
    for (setting, endpoint) in addresses {
        let lookup = tokio::net::lookup_host((endpoint.host.as_str(), endpoint.port)).await;
        if let Err(error) = lookup {
            warn!(
                setting,
                %endpoint,
                %error,
                "the advertised name cannot be resolved on this machine, so clients and other \
                 nodes may be unable to reach this node; set `{setting}` to a name or address \
                 that they can reach"
            );
        }
    }
}

pub(crate) async fn run(
    settings: NodeSettings,
    exit_with_parent: bool,
    logging: &Logging,
    log: &LogWriter,
) -> Outcome {
    if exit_with_parent {
        let writer = log.clone();
        std::thread::spawn(move || {
            // The pipe closes when the parent exits, for whatever reason.
            let mut buffer = [0; 64];
            while std::io::stdin()
                .read(&mut buffer)
                .is_ok_and(|count| count > 0)
            {}
            writer.flush_within(LOG_FLUSH_TIMEOUT);
            std::process::exit(1);
        });
    }

    if let Some(level) = settings.test_max_level {
        quorate_metadata::limit_level(level);
    }

    let id = settings.node_id;
    let what = format!("node {id} failed");
    let stop = stop_signal(log.clone())?;
    log_ignored_signals();
    check_file_limit(settings.max_connections);
    let advertised = [
        ("advertise", settings.advertise.clone()),
        ("internal-advertise", settings.internal_advertise.clone()),
    ];
    // Check in the background, because a name server can be slow.
    tokio::spawn(check_advertised(advertised));

    let version = env!("CARGO_PKG_VERSION");
    let round_down_to_mib = |bytes: u64| (bytes >> 20) << 20;
    let buffer_limit = format_bytes(round_down_to_mib(settings.buffer_bound()));
    let memory_limit = format_bytes(round_down_to_mib(settings.memory_bound()));
    let data = settings.data_dir.display();
    info!(version, node = %settings.node_id, %data, %buffer_limit, %memory_limit, "starting; `memory_limit` is the sum of all memory budgets, and `buffer_limit` is the part for connections and records; metadata, partitions and the handling of requests need additional memory");
    let metrics = quorate_console::install_metrics();
    writer::describe_metrics();
    let tools = NodeTools {
        log_level: Some(logging.control()),
        recent_log: Some(logging.recent_log()),
        metrics: Some(metrics),
        confirm_interval: None,
        schema_checker: Some(
            quorate_os::own_program()
                .map_err(|error| Failure::new("cannot find the path of this program", error))?,
        ),
    };

    let result = tokio::select! {
        result = Node::start(settings, tools) => result,
        () = stop.cancelled() => {
            info!("stopped by a signal during startup");
            return Ok(());
        }
    };
    let node = result.map_err(|error| Failure::new(&what, error))?;

    let mut running = pin!(node.run(stop.clone()));
    let result = tokio::select! {
        result = &mut running => result,
        () = stop.cancelled() => {
            logging.silence_openraft();
            running.await
        }
    };
    result.map_err(|error| match error {
        NodeError::NotClosed { .. } => {
            Failure::new(format!("node {id} did not stop cleanly"), error)
        }
        // A supervisor must not restart it, or it would take over as soon as the other process restarts (M32).
        NodeError::Duplicate(_) => Failure::usage(&what, error),
        _ => Failure::new(&what, error),
    })
}
