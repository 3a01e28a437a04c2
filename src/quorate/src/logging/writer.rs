//! Writes log lines to stderr.
//!
//! Invariant: a thread that logs never waits for the reader of stderr. A container engine, a pager or a terminal can
//! stop reading, and the threads that log also serve partitions. A dedicated thread therefore writes the lines from a
//! bounded buffer. Lines that do not fit are dropped and counted.

use std::io::{self, Write};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use metrics::{counter, describe_counter};
use parking_lot::{Condvar, Mutex};

/// The size of the buffer, which holds several thousand lines.
const BUFFER_BYTES: usize = 1 << 20;

/// The writer thread pauses this long after each write. A thread that logs a line for each of thousands of partitions would
/// otherwise wake it for every line, and on a busy machine lose the CPU each time. A process that is killed loses the lines of
/// the current pause.
const WRITE_INTERVAL: Duration = Duration::from_millis(1);

const DROPPED: &str = "quorate_log_lines_dropped_total";

pub(crate) fn describe_metrics() {
    describe_counter!(
        DROPPED,
        "Log lines that were dropped because stderr was not read or could not be written"
    );
}

#[derive(Default)]
struct Buffer {
    text: Vec<u8>,
    lines: u64,
    /// Lines dropped since the last successful write.
    dropped: u64,
    /// Whether the writer thread is writing lines that it has taken out of the buffer.
    writing: bool,
}

#[derive(Default)]
struct SharedBuffer {
    buffer: Mutex<Buffer>,
    changed: Condvar,
}

/// A non-blocking writer of log lines. Each call of `write` must pass exactly one line. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct LogWriter(Arc<SharedBuffer>);

impl LogWriter {
    /// Starts the thread that writes to `output`. It lives as long as the process.
    ///
    /// # Errors
    /// If the thread cannot be created.
    pub(crate) fn start(output: impl Write + Send + 'static) -> io::Result<Self> {
        let writer = Self::default();
        let shared = Arc::clone(&writer.0);
        thread::Builder::new()
            .name("quorate-log".to_owned())
            .spawn(move || write_out(&shared, output))?;
        Ok(writer)
    }

    /// Waits until all buffered lines are written, or until `limit` has passed.
    pub(crate) fn flush_within(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let mut buffer = self.0.buffer.lock();
        while !buffer.text.is_empty() || buffer.writing {
            if self.0.changed.wait_until(&mut buffer, deadline).timed_out() {
                return;
            }
        }
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut buffer = self.0.buffer.lock();
        if buffer.text.len() + line.len() > BUFFER_BYTES {
            buffer.drop_lines(1);
        } else {
            buffer.text.extend_from_slice(line);
            buffer.lines += 1;
            // Unlock first. The lock could otherwise be handed to the writer thread while that waits for a CPU, and the next
            // line would wait with it.
            drop(buffer);
            self.0.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Buffer {
    fn drop_lines(&mut self, lines: u64) {
        self.dropped += lines;
        counter!(DROPPED).increment(lines);
    }
}

fn write_out(shared: &SharedBuffer, mut output: impl Write) {
    let mut text = Vec::new();
    loop {
        let mut buffer = shared.buffer.lock();
        while buffer.text.is_empty() {
            shared.changed.wait(&mut buffer);
        }

        text.clear();
        std::mem::swap(&mut text, &mut buffer.text);
        let lines = std::mem::take(&mut buffer.lines);
        buffer.writing = true;
        drop(buffer);

        let result = output.write_all(&text);
        let mut buffer = shared.buffer.lock();
        let dropped = if result.is_ok() {
            std::mem::take(&mut buffer.dropped)
        } else {
            buffer.drop_lines(lines);
            0
        };
        drop(buffer);
        if dropped > 0 {
            tracing::error!(
                dropped,
                "log lines were dropped here: stderr was not read fast enough, or could not be written"
            );
        }

        shared.buffer.lock().writing = false;
        shared.changed.notify_all();
        thread::sleep(WRITE_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Hands over the text of each write, and waits until the test has received it.
    struct Reader(mpsc::SyncSender<Vec<u8>>);

    impl Write for Reader {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
            self.0.send(text.to_vec()).map_err(gone)?;
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    const LINE: [u8; 1_000] = [b'x'; 1_000];

    #[test]
    fn a_log_that_nobody_reads_blocks_nobody_and_is_bounded() {
        let (output, reader) = mpsc::sync_channel(0);
        let mut log = LogWriter::start(Reader(output)).unwrap();
        let written = 3 * BUFFER_BYTES / LINE.len();
        for _ in 0..written {
            log.write_all(&LINE).unwrap();
        }
        // Nobody reads before this returns.
        log.flush_within(Duration::from_millis(20));
        let dropped = log.0.buffer.lock().dropped;
        assert!(dropped > 0);
        // When the reader continues, it gets every line that was not dropped.
        let kept = written - usize::try_from(dropped).unwrap();
        let mut read = 0;
        while read < kept * LINE.len() {
            read += reader.recv_timeout(Duration::from_secs(30)).unwrap().len();
        }
        assert_eq!(read, kept * LINE.len());
        log.flush_within(Duration::from_secs(30));
        assert_eq!(
            log.0.buffer.lock().dropped,
            0,
            "the dropped lines were reported"
        );
    }

    #[test]
    fn a_burst_of_lines_takes_few_writes() {
        const LINES: usize = 500;
        let (output, reader) = mpsc::sync_channel(LINES);
        let mut log = LogWriter::start(Reader(output)).unwrap();

        let begun = Instant::now();
        for _ in 0..LINES {
            log.write_all(&LINE).unwrap();
            // Gives the writer thread the chance to write each line separately.
            thread::sleep(Duration::from_micros(10));
        }
        log.flush_within(Duration::from_secs(30));
        let intervals = begun.elapsed().as_nanos() / WRITE_INTERVAL.as_nanos();

        let writes: Vec<_> = reader.try_iter().collect();
        assert_eq!(writes.concat().len(), LINES * LINE.len());
        assert!(
            writes.len() as u128 <= intervals + 1,
            "{} writes in {intervals} intervals",
            writes.len()
        );
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        let (output, reader) = mpsc::sync_channel(0);
        drop(reader);
        let mut log = LogWriter::start(Reader(output)).unwrap();
        for _ in 0..3 {
            log.write_all(&LINE).unwrap();
        }
        log.flush_within(Duration::from_secs(30));
        assert_eq!(log.0.buffer.lock().dropped, 3);
    }
}
