//! The metrics of the process, under the names that Prometheus client libraries use. A value that the system does not
//! report is omitted.

use quorate_types::Timestamp;

use super::exposition::Exposition;

/// Writes the metrics of this process, which started at `started`.
pub(super) fn write(out: &mut Exposition, started: Timestamp) {
    if let Some(usage) = quorate_os::process_usage(std::process::id()) {
        let name = "process_cpu_seconds_total";
        out.header(name, "counter", "User and system CPU time");
        out.value(name, "", usage.cpu_time.as_secs_f64());

        let name = "process_resident_memory_bytes";
        out.single(name, "Resident memory", usage.resident_memory);
        let name = "process_virtual_memory_bytes";
        out.single(name, "Virtual memory", usage.virtual_memory);
        if let Some(threads) = usage.threads {
            out.single("process_threads", "Threads", threads);
        }
    }

    if let Some(files) = quorate_os::open_files() {
        out.single("process_open_fds", "Open files and sockets", files);
    }
    out.single(
        "process_max_fds",
        "Limit on open files and sockets",
        quorate_os::open_file_limit(),
    );

    out.single(
        "process_start_time_seconds",
        "When the node started, in seconds since the Unix epoch",
        started.millis() / 1_000,
    );
}
