//! The `quorate` binary.

use std::process::ExitCode;

/// glibc's allocator returns the memory of each batch to the kernel, and incurs page faults to get it back, so use
/// mimalloc. It is not set in the library, because fuzz targets need the system allocator to track their memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate::main()
}
