//! The metrics of the process, under the names that Prometheus client libraries use. They are read from `/proc`, and a
//! value that the system does not report is omitted.

use std::fs;

use quorate_types::Timestamp;

use super::exposition::Exposition;

/// The unit of the CPU times in `/proc`, which Linux keeps fixed regardless of the kernel's timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;

/// Writes the metrics of this process, which started at `started`.
pub(super) fn write(out: &mut Exposition, started: Timestamp) {
    let read = |name| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();

    if let Some(seconds) = cpu_seconds(&read("stat")) {
        let name = "process_cpu_seconds_total";
        out.header(name, "counter", "User and system CPU time");
        out.value(name, "", seconds);
    }

    let status = read("status");
    let memory = |label| number_after(&status, label).map(|kibibytes| kibibytes << 10);
    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory",
            memory("VmRSS:"),
        ),
        (
            "process_virtual_memory_bytes",
            "Virtual memory",
            memory("VmSize:"),
        ),
        (
            "process_threads",
            "Threads",
            number_after(&status, "Threads:"),
        ),
        ("process_open_fds", "Open files and sockets", open_files()),
        (
            "process_max_fds",
            "Limit on open files and sockets",
            number_after(&read("limits"), "Max open files"),
        ),
    ] {
        if let Some(value) = value {
            out.single(name, help, value);
        }
    }

    out.single(
        "process_start_time_seconds",
        "When the node started, in seconds since the Unix epoch",
        started.millis() / 1_000,
    );
}

/// The sum of the user and system times in the content of `/proc/PID/stat`.
fn cpu_seconds(stat: &str) -> Option<f64> {
    // The second field is the program's name, which may contain spaces and parentheses. The times are fields 14 and 15.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) as f64 / TICKS_PER_SECOND)
}

/// The first number on the line that starts with `label`.
fn number_after(text: &str, label: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn open_files() -> Option<u64> {
    const DIRECTORY: &str = "/proc/self/fd";
    // Since Linux 6.2, the directory's size is the number of its entries, which saves listing thousands of them.
    match fs::metadata(DIRECTORY).ok()?.len() {
        0 => Some(fs::read_dir(DIRECTORY).ok()?.count() as u64),
        count => Some(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_the_program_does_not_shift_the_cpu_times() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 90 0 3 0 250 125 9 9 20 0 4 0 800";
        assert_eq!(cpu_seconds(stat), Some(3.75));
        assert_eq!(cpu_seconds(""), None);
    }

    #[test]
    fn the_soft_limit_on_open_files_is_reported() {
        let limits =
            "Max processes  unlimited  unlimited  processes\nMax open files  1024  524288  files\n";
        assert_eq!(number_after(limits, "Max open files"), Some(1_024));
        assert_eq!(number_after(limits, "Max processes"), None);
    }
}
