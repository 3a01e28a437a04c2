//! Reads the input of `quorate produce`: one record per line, as text or JSON, or a whole file as one
//! record.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};

use quorate_types::InvalidValue;
use tokio::sync::mpsc;

use crate::commands::produce::args::{InputFormat, ProduceArgs};
use crate::commands::produce::json_record::{InputRecord, from_json};
use crate::failure::Failure;

/// The maximum number of lines in a block.
const BLOCK_LINES: usize = 1_024;
/// The maximum number of blocks that have been read but not sent.
const MAX_QUEUED_BLOCKS: usize = 16;
/// The largest batch that a topic can accept (`max.message.bytes`), in bytes.
pub(crate) const MAX_RECORD_BYTES: usize = 64 << 20;
/// The maximum size of a line or of a whole file. It exceeds [`MAX_RECORD_BYTES`] because base64 takes a third
/// more space.
const MAX_LINE_BYTES: usize = 96 << 20;
/// A block ends once its lines have this many bytes.
const BLOCK_BYTES: usize = 1 << 20;

/// The reason why a line is not a valid record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InputError {
    /// No topic accepts a record of that size.
    TooLarge,
    /// The line does not have the format that the flags specify.
    Malformed(InvalidValue),
}

impl From<InvalidValue> for InputError {
    fn from(reason: InvalidValue) -> Self {
        Self::Malformed(reason)
    }
}

/// A line without its newline, or a whole file. It is an error if it is longer than [`MAX_LINE_BYTES`].
pub(crate) type Line = Result<Vec<u8>, InputError>;

/// Returns whether the user is typing the records in a terminal.
pub(crate) fn is_interactive(args: &ProduceArgs) -> bool {
    args.file.is_none() && args.whole_file.is_none() && io::stdin().is_terminal()
}

pub(crate) fn decode(args: &ProduceArgs, line: Line) -> Result<InputRecord, InputError> {
    let record = match args.input_format {
        InputFormat::Json => from_json(&line?)?,
        InputFormat::Text => from_text(args, line?)?,
    };
    let bytes = [&record.key, &record.value].map(|part| part.as_deref().map_or(0, <[u8]>::len));
    match bytes.into_iter().sum::<usize>() {
        0..=MAX_RECORD_BYTES => Ok(record),
        _ => Err(InputError::TooLarge),
    }
}

fn from_text(args: &ProduceArgs, mut line: Vec<u8>) -> Result<InputRecord, InvalidValue> {
    let mut key = None;
    if let Some(separator) = &args.key_separator {
        let position = memchr::memmem::find(&line, separator.as_bytes());
        let position =
            position.ok_or_else(|| format!("the key separator {separator:?} is missing"))?;
        let value = line.split_off(position + separator.len());
        line.truncate(position);
        key = Some(std::mem::replace(&mut line, value));
    }

    let marker = args.null_marker.as_ref().map(String::as_bytes);
    let not_null = |bytes: &Vec<u8>| marker != Some(bytes.as_slice());
    Ok(InputRecord {
        key: key.filter(not_null).map(Into::into),
        value: Some(line).filter(not_null).map(Into::into),
        ..InputRecord::default()
    })
}

/// Returns a channel with blocks of lines, or with the whole file. A separate thread reads them, because a terminal or
/// a pipe can block.
pub(crate) fn read(args: &ProduceArgs) -> Result<mpsc::Receiver<io::Result<Vec<Line>>>, Failure> {
    let is_whole_file = args.whole_file.is_some();
    let source: Box<dyn Read + Send> = match args.whole_file.as_ref().or(args.file.as_ref()) {
        Some(path) => {
            let to_failure = |error| Failure::new(format!("cannot read {}", path.display()), error);
            let file = File::open(path).map_err(to_failure)?;
            if file.metadata().map_err(to_failure)?.is_dir() {
                return Err(to_failure(io::ErrorKind::IsADirectory.into()));
            }
            Box::new(file)
        }
        None => Box::new(io::stdin()),
    };

    let (sender, receiver) = mpsc::channel(MAX_QUEUED_BLOCKS);
    std::thread::spawn(move || {
        let mut reader = BufReader::with_capacity(1 << 18, source);
        let result = if is_whole_file {
            read_whole(&mut reader).map(|file| {
                let _ = sender.blocking_send(Ok(vec![file]));
            })
        } else {
            read_lines(&mut reader, |block| sender.blocking_send(Ok(block)).is_ok())
        };
        if let Err(error) = result {
            let _ = sender.blocking_send(Err(error));
        }
    });
    Ok(receiver)
}

fn read_whole(source: &mut impl Read) -> io::Result<Line> {
    let mut file = Vec::new();
    source
        .take(MAX_LINE_BYTES as u64 + 1)
        .read_to_end(&mut file)?;
    Ok(if file.len() > MAX_LINE_BYTES {
        Err(InputError::TooLarge)
    } else {
        Ok(file)
    })
}

/// Passes blocks of lines to `on_block` until the input ends or it returns false.
fn read_lines<S: Read>(
    source: &mut BufReader<S>,
    mut on_block: impl FnMut(Vec<Line>) -> bool,
) -> io::Result<()> {
    let mut block = Vec::with_capacity(BLOCK_LINES);
    let mut bytes = 0;
    loop {
        let mut line = Vec::new();
        let result = source
            .by_ref()
            .take(MAX_LINE_BYTES as u64 + 1)
            .read_until(b'\n', &mut line);
        // At the end of the input or after an error, first pass on the lines that have been read.
        if !matches!(result, Ok(1..)) {
            if !block.is_empty() {
                on_block(block);
            }
            return result.map(|_| ());
        }

        // A terminal reports the end of the input (Ctrl-D) only once; another read would wait for more.
        let is_last = !line.ends_with(b"\n");
        if !is_last {
            line.pop();
        }
        let is_too_long = line.len() > MAX_LINE_BYTES;
        bytes += line.len();
        block.push(if is_too_long {
            Err(InputError::TooLarge)
        } else {
            Ok(line)
        });

        // The next line from a terminal or `tail -f` can take a long time, so do not wait for a full block.
        let is_drained = source.buffer().is_empty();
        let is_complete =
            block.len() == BLOCK_LINES || bytes >= BLOCK_BYTES || is_drained || is_last;
        if is_complete {
            bytes = 0;
            if !on_block(std::mem::take(&mut block)) {
                return Ok(());
            }
        }

        if is_too_long {
            source.skip_until(b'\n')?;
        } else if is_last {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn args(given: &[&str]) -> ProduceArgs {
        let all = ["quorate", "produce", "t"].iter().chain(given);
        match Cli::try_parse_from(all).unwrap().command {
            Command::Produce(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_line_becomes_key_and_value_and_the_marker_null() {
        let decoded = |given: &[&str], line: &str| {
            let record = decode(&args(given), Ok(line.into()))?;
            let text =
                |bytes: Option<&[u8]>| bytes.map(|text| str::from_utf8(text).unwrap().to_owned());
            Ok::<_, InputError>((text(record.key.as_deref()), text(record.value.as_deref())))
        };
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(decoded(&[], "a=b"), Ok((None, some("a=b"))));
        let keyed = ["--key-separator", "=", "--null-marker", "NULL"];
        assert_eq!(decoded(&keyed, "a=b=c"), Ok((some("a"), some("b=c"))));
        assert_eq!(decoded(&keyed, "a="), Ok((some("a"), some(""))));
        assert_eq!(decoded(&keyed, "a=NULL"), Ok((some("a"), None)));
        assert_eq!(decoded(&keyed, "NULL=NULL!"), Ok((None, some("NULL!"))));
        let why = decoded(&keyed, "abc").unwrap_err();
        assert!(
            matches!(why, InputError::Malformed(text) if text.to_string().contains("is missing"))
        );
        let json = ["--input-format", "json"];
        let line = r#"{"key": "a", "value": null}"#;
        assert_eq!(decoded(&json, line), Ok((some("a"), None)));
    }

    /// Returns one chunk with each read, as a terminal does.
    struct Typed(VecDeque<&'static [u8]>);

    impl Read for Typed {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            self.0
                .pop_front()
                .map_or(Ok(0), |mut piece| piece.read(out))
        }
    }

    #[test]
    fn lines_are_read_to_the_end_with_or_without_a_newline() {
        for text in ["a\n\nb\n", "a\n\nb"] {
            let mut lines = Vec::new();
            let mut source = BufReader::new(text.as_bytes());
            let read = read_lines(&mut source, |mut block| {
                lines.append(&mut block);
                true
            });
            read.unwrap();
            assert_eq!(lines, ["a", "", "b"].map(|line| Ok(line.into())));
        }
        // A terminal reports the end once, here in the middle of a line, and more may be typed after it.
        let typed = Typed([&b"a\nb"[..], b"", b"c\n"].into());
        let mut lines = Vec::new();
        let read = read_lines(&mut BufReader::new(typed), |mut block| {
            lines.append(&mut block);
            true
        });
        read.unwrap();
        assert_eq!(lines, ["a", "b"].map(|line| Ok(line.into())));
    }

    #[test]
    fn what_no_topic_accepts_is_skipped() {
        let long = io::repeat(b'a').take(MAX_LINE_BYTES as u64 + 5);
        let mut source = BufReader::new(b"a\n".chain(long).chain(&b"\nb"[..]));
        let mut lines = Vec::new();
        let read = read_lines(&mut source, |mut block| {
            lines.append(&mut block);
            true
        });
        read.unwrap();
        let too_large = Err(InputError::TooLarge);
        let whole = read_whole(&mut io::repeat(b'a')).unwrap();
        assert_eq!(whole, too_large);
        assert_eq!(lines, [Ok(b"a".into()), too_large, Ok(b"b".into())]);
        let large = decode(&args(&[]), Ok(vec![0; MAX_RECORD_BYTES + 1]));
        assert_eq!(large, Err(InputError::TooLarge));
    }
}
