//! `quorate_fuzz::fuzzed::logins`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| quorate_fuzz::fuzzed::logins(bytes));
