//! `quorate log`: reads the files of a stopped node, or an object from the object store, without modifying them.

pub(crate) mod args;
mod dump;
mod metadata;
mod object;
mod printer;
mod verify;

use std::path::Path;

use quorate_log::{LogError, Offline};

use crate::commands::log::args::LogCommand;
use crate::commands::log::object::ObjectFile;
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;

pub(crate) fn run(global: &Global, command: LogCommand) -> Outcome {
    silence_sled_panics();
    match command {
        LogCommand::Dump(args) => match open_object(&args.path)? {
            Some(object) => dump::run_on_object(&object, &args, global.output),
            None => dump::run(&open(&args.path)?, &args, global.output),
        },
        LogCommand::Verify(args) => match open_object(&args.path)? {
            Some(object) => verify::run_on_object(&object, &args.path, global.output),
            None => verify::run(&open(&args.path)?, &args.path, global.output),
        },
    }
}

fn open_object(path: &Path) -> Result<Option<ObjectFile>, Failure> {
    ObjectFile::open(path)
        .map_err(|error| Failure::new(format!("cannot read {}", path.display()), error))
}

/// Opens a data directory, a partition's directory or a segment.
fn open(path: &Path) -> Result<Offline, Failure> {
    Offline::open(path).map_err(|error| {
        let failure = Failure::new(format!("cannot read {}", path.display()), &error);
        if let LogError::Format(_) = error {
            return failure;
        }
        failure.hint(
            "specify the data directory of a stopped node, a partition directory under `logs`, \
             a segment file, or the file of an object from the object store",
        )
    })
}

/// Suppresses the messages of panics in sled, which panics on some damaged files. Such a panic is caught and reported
/// as a finding, and its message would look like a bug in this program.
pub(crate) fn silence_sled_panics() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let is_from_sled = panic
            .location()
            .is_some_and(|location| location.file().contains("/sled-"));
        if !is_from_sled {
            default_hook(panic);
        }
    }));
}
