//! The fuzz targets. Their files are included by path, because a dependency on `cluster-tests` would build the whole
//! server with a sanitizer.

#[path = "../src/fuzzed/mod.rs"]
pub mod fuzzed;
#[path = "../src/hostile.rs"]
pub mod hostile;
