//! The `quorate` binary.

use std::process::ExitCode;

/// glibc's allocator returns the memory of each batch to the kernel, and takes page faults to get it back. This is not in
/// the library, because fuzz targets need the system's allocator to watch their memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate::main()
}
