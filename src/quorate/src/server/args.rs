//! The flags of `quorate server`. There is one for each node setting, generated from [`KEYS`].

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use quorate_config::{KEYS, SettingDefinition};

const CONFIG: &str = "config";
const PRINT: &str = "print-config";
const WITH_PARENT: &str = "exit-with-parent";

/// The headings of the help text, each with the name of the first setting in [`KEYS`] that it covers.
const HEADINGS: [(&str, &str); 6] = [
    ("broker-session-timeout", "Failure detection"),
    ("disk-reserve", "Storage"),
    ("num-partitions", "Topics and producers"),
    ("memory", "Memory and connections"),
    ("group-session-timeout", "Consumer groups"),
    ("log-level", "Logging"),
];

/// `quorate server`.
#[derive(Debug)]
pub struct ServerArgs {
    pub config: Option<PathBuf>,
    pub print_config: bool,
    pub exit_with_parent: bool,
    /// Settings that were given as flags, by name.
    pub settings: Vec<(&'static str, String)>,
}

/// The flag of a node setting.
pub(crate) fn setting(key: &'static SettingDefinition) -> Arg {
    let range = key.kind.to_string();
    let mut notes = Vec::new();
    if let Some(default) = key.default {
        notes.push(format!("default: {default}"));
    }
    if !range.is_empty() {
        notes.push(range);
    }
    let suffix = if notes.is_empty() {
        String::new()
    } else {
        format!(" [{}]", notes.join("; "))
    };

    Arg::new(key.name)
        .long(key.name)
        .value_name(key.kind.placeholder())
        .help(format!("{}{suffix}", key.help))
        .hide(key.hidden)
}

/// The flag that names the configuration file.
pub(crate) fn config_flag() -> Arg {
    Arg::new(CONFIG)
        .long(CONFIG)
        .value_name("FILE")
        .value_parser(clap::value_parser!(PathBuf))
        .help("Read settings from this TOML file [env: QUORATE_CONFIG]")
        .env("QUORATE_CONFIG")
        .hide_env(true)
}

impl ServerArgs {
    /// Reads only the node's settings, from a command that has their flags and [`config_flag`].
    pub(crate) fn with_settings_of(matches: &ArgMatches) -> Self {
        let flag_value =
            |name: &'static str| Some((name, matches.get_one::<String>(name)?.clone()));
        // clap fills the global --tls-dir from its variable. The settings read the environment themselves.
        let is_flag = |name: &&str| matches.value_source(name) != Some(ValueSource::EnvVariable);
        let names = KEYS.iter().map(|key| key.name).filter(is_flag);
        Self {
            config: matches.get_one::<PathBuf>(CONFIG).cloned(),
            print_config: false,
            exit_with_parent: false,
            settings: names.filter_map(flag_value).collect(),
        }
    }
}

impl Args for ServerArgs {
    fn augment_args(command: Command) -> Command {
        let mut command = command;
        let mut heading = None;
        for key in &KEYS {
            let new_heading = HEADINGS.iter().find(|(first, _)| *first == key.name);
            heading = new_heading.map(|(_, heading)| *heading).or(heading);
            command = command.arg(setting(key).help_heading(heading));
        }
        command
            .arg(config_flag())
            .arg(
                Arg::new(PRINT)
                    .long(PRINT)
                    .action(ArgAction::SetTrue)
                    .help("Print every setting with its value and source, and exit"),
            )
            .arg(
                Arg::new(WITH_PARENT)
                    .long(WITH_PARENT)
                    .action(ArgAction::SetTrue)
                    .hide(true)
                    .help(
                        "Exit immediately when standard input closes, which means that the \
                         parent process has exited",
                    ),
            )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ServerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            print_config: matches.get_flag(PRINT),
            exit_with_parent: matches.get_flag(WITH_PARENT),
            ..Self::with_settings_of(matches)
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
