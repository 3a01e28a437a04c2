//! Feeds the fuzz targets of `cluster_tests::fuzzed` with randomly changed samples, and with the corpora in `fuzz/`,
//! which have every input that once broke something.
//!
//! The tier sets the number of cases, and `SEED` the first of them. `.ci/long` also runs the same targets guided by
//! coverage.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::fuzzed::{
    CODECS, DECODERS, TARGETS, avro_record, avro_schema, batches, json_record, json_schema, kafka,
    logins, message_sets, messages, metadata, mirror, protobuf_record, protobuf_schema, recovery,
    responses, seeds,
};
use cluster_tests::hostile::batch;
use cluster_tests::{by_tier, seed};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

/// Runs a target with one seed after another. A panic prints the seed.
///
/// `quick_cases` is the number of cases in the quick tier, where each target should take about a second.
fn fuzz(quick_cases: u64, target: impl Fn(&mut StdRng)) {
    struct PrintSeed(u64);
    impl Drop for PrintSeed {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("again with SEED={}", self.0);
            }
        }
    }

    let first_seed = seed();
    for case in 0..quick_cases * by_tier(1, 10, 300) {
        let seed = first_seed.wrapping_add(case);
        let _printed = PrintSeed(seed);
        target(&mut StdRng::seed_from_u64(seed));
    }
}

/// Changes bytes: flips, numbers at the ends of their ranges, cuts, repeats, noise.
fn mutate(random: &mut StdRng, bytes: &mut Vec<u8>, from: usize) {
    for _ in 0..random.random_range(1..6) {
        if bytes.len() <= from + 8 {
            bytes.extend([0; 9]);
        }
        let place = random.random_range(from..bytes.len() - 8);
        match random.random_range(0..6) {
            0 => bytes[place] ^= 1 << random.random_range(0..8),
            1 => bytes[place] = random.random(),
            2 => {
                let ends = [i64::MAX, i64::MIN, -1, 0, i64::from(i32::MAX), 1 << 40];
                let end = ends[random.random_range(0..ends.len())].to_be_bytes();
                let width = [1, 2, 4, 8][random.random_range(0..4)];
                bytes[place..place + width].copy_from_slice(&end[8 - width..]);
            }
            3 => bytes.truncate(place),
            4 => {
                let piece = bytes[place..place + random.random_range(1..8)].to_vec();
                bytes.splice(place..place, piece);
            }
            _ => random.fill_bytes(&mut bytes[place..]),
        }
    }
}

/// Runs a target on randomly changed samples.
fn changed(target: &str, quick_cases: u64, taken: fn(&[u8])) {
    let samples = seeds(target);
    fuzz(quick_cases, |random| {
        let mut bytes = samples[random.random_range(0..samples.len())].1.clone();
        mutate(random, &mut bytes, 0);
        taken(&bytes);
    });
}

#[test]
fn no_batch_breaks_who_parses_or_reads_it() {
    fuzz(25_000, |random| {
        let owned: Vec<Vec<u8>> = (0..random.random_range(1..8))
            .map(|_| vec![random.random(); random.random_range(0..200)])
            .collect();
        let values: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
        let whole = batch(CODECS[random.random_range(0..CODECS.len())], 1_000, &values);
        // After the byte that says whether to correct length and CRC.
        let mut bytes = [&[random.random()], &whole.bytes()[..]].concat();
        mutate(random, &mut bytes, 1);
        batches(&bytes);
    });
}

#[test]
fn no_bytes_break_who_reads_a_kafka_request() {
    changed("kafka", 100_000, kafka);
}

#[test]
fn no_bytes_log_anybody_in() {
    changed("logins", 100_000, logins);
}

#[test]
fn no_bytes_break_who_converts_a_message_set() {
    changed("message_sets", 100_000, message_sets);
}

#[test]
fn no_bytes_break_who_decodes_a_message() {
    changed("messages", 15_000, messages);
}

#[test]
fn no_bytes_break_who_reads_or_applies_metadata() {
    changed("metadata", 15_000, metadata);
}

#[test]
fn no_files_break_who_recovers_a_log() {
    changed("recovery", 15_000, recovery);
}

#[test]
fn no_records_of_a_source_break_a_mirror() {
    changed("mirror", 10_000, mirror);
}

#[test]
fn no_response_of_a_source_breaks_a_link() {
    changed("responses", 100_000, responses);
}

#[test]
fn no_text_breaks_a_schema_parser() {
    changed("avro_schema", 2_000, avro_schema);
    changed("json_schema", 2_000, json_schema);
    changed("protobuf_schema", 500, protobuf_schema);
}

#[test]
fn no_record_breaks_a_decoder_or_a_validator() {
    changed("avro_record", 5_000, avro_record);
    changed("json_record", 5_000, json_record);
    changed("protobuf_record", 5_000, protobuf_record);
}

fn corpus(target: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("fuzz/corpus").join(target)
}

#[test]
fn every_file_of_the_corpora_is_taken() {
    for (name, taken) in TARGETS {
        let files: Vec<_> = fs::read_dir(corpus(name)).unwrap().collect();
        assert!(
            files.len() >= seeds(name).len(),
            "{name}: seeds are missing"
        );
        for file in files {
            let path = file.unwrap().path();
            println!("{}", path.display());
            taken(&fs::read(path).unwrap());
        }
    }
}

/// A seed in an older format is rejected at its first byte, so the fuzzer would start without a valid input.
#[test]
fn the_metadata_corpus_has_the_current_format() {
    for (seed, bytes) in seeds("metadata") {
        let recorded = fs::read(corpus("metadata").join(format!("seed-{seed}"))).unwrap();
        assert_eq!(recorded[0], bytes[0], "seed-{seed}: run write_the_seeds");
    }
}

/// Run this after a change of a target's input format:
/// `cargo test -p cluster-tests --test fuzz -- --ignored`.
#[test]
#[ignore = "records the seeds of the corpora"]
fn write_the_seeds() {
    for (name, _) in TARGETS {
        let corpus = corpus(name);
        fs::create_dir_all(&corpus).unwrap();
        for (seed, bytes) in seeds(name) {
            fs::write(corpus.join(format!("seed-{seed}")), bytes).unwrap();
        }
    }
}

#[test]
fn every_message_of_a_call_has_its_decoder() {
    let known: BTreeSet<&str> = DECODERS.iter().map(|(name, _)| *name).collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/quorate");
    let mut calls = 0;
    for folder in ["v1", "internal/v1"] {
        for file in fs::read_dir(root.join(folder)).unwrap() {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            let lines = text
                .lines()
                .filter_map(|line| line.trim().strip_prefix("rpc "));
            for call in lines {
                calls += 1;
                let parts = call.split(['(', ')', ' ', ';']).skip(1);
                let words =
                    parts.filter(|word| !["", "stream", "returns", "{", "}"].contains(word));
                for message in words {
                    let message = message.trim_start_matches("quorate.v1.");
                    assert!(known.contains(message), "{call}: {message} has no decoder");
                }
            }
        }
    }
    assert!(calls > 20, "{calls} calls were read");
}
