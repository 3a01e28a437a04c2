//! Sets up logging to stderr, as text or JSON. The levels can be changed while the node runs.

mod recent;
pub(crate) mod writer;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{IsTerminal, stderr};
use std::sync::Arc;
use std::time::Duration;
use std::{panic, thread};

use quorate_config::SettingDefinition;
use quorate_node::{LogControl, RecentLog};
use quorate_types::InvalidValue;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use crate::logging::recent::{RecentLines, is_shareable};
use crate::logging::writer::LogWriter;

/// The argument of `quorate cluster log-level` that restores the levels that the node started with.
pub(crate) const DEFAULT_LEVELS: &str = "default";

/// The maximum time that an exiting process waits for its last log lines to be written.
pub(crate) const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The default levels of noisy dependencies. Each applies unless the configured levels name that module. For example,
/// openraft warns about every failed call, whereas the `quorum` crate reports an unresponsive member only once.
const NOISY_MODULE_LEVELS: [(&str, &str); 2] = [("openraft", "error"), ("sled", "warn")];

/// A handle to the logging of this process.
pub(crate) struct Logging {
    initial_levels: String,
    filter: reload::Handle<EnvFilter, Registry>,
    recent_lines: RecentLines,
}

impl Logging {
    /// Starts logging, and installs a hook that logs panics.
    ///
    /// # Errors
    /// Fails if `levels` is invalid.
    pub(crate) fn start(
        writer: &LogWriter,
        levels: &str,
        json: bool,
    ) -> Result<Self, InvalidValue> {
        let (filter, handle) = reload::Layer::new(parse(levels)?);
        let log_writer = writer.clone();
        let recent_lines = RecentLines::default();
        let recent_writer = recent_lines.clone();
        let shareable_lines =
            MakeWriterExt::with_filter(move || recent_writer.clone(), is_shareable);
        let layer = fmt::layer().with_writer((move || log_writer.clone()).and(shareable_lines));
        let format = if json {
            layer
                .json()
                .flatten_event(true)
                .with_current_span(false)
                .boxed()
        } else {
            layer.with_ansi(stderr().is_terminal()).boxed()
        };

        tracing_subscriber::registry()
            .with(filter)
            .with(format)
            .try_init()
            .map_err(|error| error.to_string())?;
        log_panics(writer.clone());

        Ok(Self {
            initial_levels: levels.to_owned(),
            filter: handle,
            recent_lines,
        })
    }

    /// Returns the function from which `quorate debug bundle` gets the latest log lines.
    pub(crate) fn recent_log(&self) -> RecentLog {
        let lines = self.recent_lines.clone();
        Arc::new(move || lines.text())
    }

    /// Turns off openraft's logging while the node stops, because it would report every late call as an error.
    pub(crate) fn silence_openraft(&self) {
        let silence = |filter: &mut EnvFilter| {
            let off = "openraft=off"
                .parse()
                .expect("it names a module and a level");
            *filter = std::mem::take(filter).add_directive(off);
        };
        // This fails only if the subscriber has been dropped, in which case nothing is logged anyway.
        let _ = self.filter.modify(silence);
    }

    /// Returns the function behind `quorate cluster log-level`, which shows and changes the levels.
    pub(crate) fn control(&self) -> LogControl {
        let handle = self.filter.clone();
        let initial_levels = self.initial_levels.clone();
        Arc::new(move |new_levels: Option<&str>| {
            if let Some(text) = new_levels {
                let key = SettingDefinition::find("log-level").expect("it is a setting");
                let levels = if text == DEFAULT_LEVELS {
                    &initial_levels
                } else {
                    key.check(text)
                        .map_err(|reason| format!("log-level: {reason}"))?;
                    text
                };
                let filter = parse(levels)?;
                handle.reload(filter).map_err(|error| error.to_string())?;
                tracing::warn!(levels, "log levels changed");
            }
            let current_levels = handle.with_current(ToString::to_string);
            Ok(current_levels.map_err(|error| error.to_string())?)
        })
    }
}

/// Logs panics instead of printing them, because a thread that prints to stderr can block.
fn log_panics(writer: LogWriter) {
    panic::set_hook(Box::new(move |panic| {
        let current = thread::current();
        let thread = current.name().unwrap_or("unnamed");
        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then_some(backtrace);
        let backtrace = backtrace.as_ref().map(tracing::field::display);
        let message = panic.to_string().replacen('\n', " ", 1);
        tracing::error!(thread, backtrace, "{message}");
        // Flush now, because the process exits after a panic of the main thread.
        writer.flush_within(LOG_FLUSH_TIMEOUT);
    }));
}

/// If the default level in `levels` is info or more verbose, adds a quieter level for each noisy module
/// ([`NOISY_MODULE_LEVELS`]) that `levels` does not mention.
fn with_quiet_modules(levels: &str) -> String {
    let directives: Vec<&str> = levels.split(',').map(str::trim).collect();
    let is_verbose_default =
        |directive: &&str| ["info", "debug", "trace"].contains(&directive.to_lowercase().as_str());
    if !directives.iter().any(is_verbose_default) {
        return levels.to_owned();
    }

    let is_named = |module: &str| {
        directives.iter().any(|directive| {
            let rest = directive.strip_prefix(module);
            rest.is_some_and(|after| after.is_empty() || after.starts_with(['=', ':', '[']))
        })
    };

    let mut result = levels.to_owned();
    for (module, level) in NOISY_MODULE_LEVELS
        .into_iter()
        .filter(|(module, _)| !is_named(module))
    {
        result.push_str(&format!(",{module}={level}"));
    }
    result
}

fn parse(levels: &str) -> Result<EnvFilter, InvalidValue> {
    let invalid = |reason: &dyn std::fmt::Display| {
        InvalidValue::from(format!("log-level = {levels:?}: {reason}"))
    };
    // Validate first, because `EnvFilter` would take a misspelled level for the name of a module.
    let key = SettingDefinition::find("log-level").expect("it is a setting");
    key.check(levels).map_err(|reason| invalid(&reason))?;
    EnvFilter::try_new(with_quiet_modules(levels)).map_err(|error| invalid(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_levels_of_the_configuration_keep_noisy_modules_quiet() {
        let filter = parse("info,quorate_gateway=debug").unwrap();
        assert!(filter.to_string().contains("openraft=error"), "{filter}");
    }

    #[test]
    fn modules_that_log_too_much_keep_their_level_unless_they_are_named() {
        for (given, all) in [
            ("debug", "debug,openraft=error,sled=warn"),
            ("info,sled=trace", "info,sled=trace,openraft=error"),
            (
                "debug,openraft::core=info",
                "debug,openraft::core=info,sled=warn",
            ),
            ("error", "error"),
            ("quorate_broker=debug", "quorate_broker=debug"),
        ] {
            assert_eq!(with_quiet_modules(given), all);
        }
    }
}
