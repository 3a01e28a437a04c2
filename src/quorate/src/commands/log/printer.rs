//! Prints the objects that `quorate log dump` finds, one per line.

use std::io::{self, BufWriter, StdoutLock, Write};

use serde_json::{Map, Value};

use crate::failure::{Failure, Outcome};
use crate::global_args::OutputFormat;

/// Buffers lines for stdout.
pub(crate) struct Printer {
    out: BufWriter<StdoutLock<'static>>,
    format: OutputFormat,
}

impl Printer {
    pub(crate) fn new(format: OutputFormat) -> Self {
        let out = BufWriter::new(io::stdout().lock());
        Self { out, format }
    }

    /// Prints an object: as JSON with its kind, or as a line of text.
    pub(crate) fn put(
        &mut self,
        kind: &str,
        object: Value,
        text: impl FnOnce() -> String,
    ) -> Outcome {
        let result = match self.format {
            OutputFormat::Json => {
                let mut tagged_object = Map::new();
                tagged_object.insert("kind".to_owned(), kind.into());
                if let Value::Object(fields) = object {
                    tagged_object.extend(fields);
                }
                serde_json::to_writer(&mut self.out, &tagged_object)
                    .map_err(io::Error::from)
                    .and_then(|()| self.out.write_all(b"\n"))
            }
            OutputFormat::Text => writeln!(self.out, "{}", text()),
        };
        result.map_err(Failure::stdout)
    }

    pub(crate) fn flush(&mut self) -> Outcome {
        self.out.flush().map_err(Failure::stdout)
    }
}
