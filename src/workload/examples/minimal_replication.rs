//! A baseline that does the minimum work for a replication factor of three. `.ci/bench` compares Quorate with it.
//!
//! A producer sends batches to a leader, which forwards them to two followers, all over loopback TCP. Each of the three
//! nodes computes a batch's CRC and writes it to a file. With `fsync`, it syncs as often as the disk allows. The leader
//! acknowledges a batch once all three have it. The results are printed in the format of `quorate bench produce
//! --output json`.
//!
//! Usage: `minimal_replication DIRECTORY MEGABYTES BATCH_BYTES fsync|page-cache [overwrite]`. With `overwrite`, the nodes
//! write over blocks that were written before.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;
use std::thread::{self, Scope};
use std::time::Instant;

use crc_fast::CrcAlgorithm;
use nix::sys::socket::{MsgFlags, recv};
use nix::time::ClockId;
use parking_lot::Mutex;
use quorate_workload::Latencies;

/// The maximum number of unacknowledged batches.
const WINDOW: usize = 16;

#[derive(Clone, Copy)]
struct Load {
    batches: u64,
    batch_bytes: usize,
    syncs: bool,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [directory, megabytes, size, durability, flags @ ..] = &arguments[..] else {
        return Err("usage: DIRECTORY MEGABYTES BATCH_BYTES fsync|page-cache [overwrite]".into());
    };
    let batch_bytes: usize = size.parse()?;
    let load = Load {
        batches: megabytes.parse::<u64>()? * 1_000_000 / batch_bytes.max(1) as u64,
        batch_bytes,
        syncs: durability == "fsync",
    };

    let open = |name| {
        create(
            &Path::new(directory).join(name),
            load,
            flags == ["overwrite"],
        )
    };
    let files = [open("leader")?, open("follower-1")?, open("follower-2")?];
    let (producer, leader) = pair()?;
    let (to_first, first_follower) = pair()?;
    let (to_second, second_follower) = pair()?;

    // The number of batches that each node has stored.
    let positions = Mutex::new([0; 3]);
    // Records a node's new count, and acknowledges to the producer any further batches that all three nodes now have.
    let advance = |node: usize, count: u64| {
        let mut counts = positions.lock();
        let before = counts.iter().copied().min();
        counts[node] = count;
        match counts.iter().copied().min() {
            Some(minimum) if Some(minimum) > before => send_count(&leader, minimum),
            _ => Ok(()),
        }
    };

    let start = Instant::now();
    let process_cpu_before = cpu(ClockId::CLOCK_PROCESS_CPUTIME_ID)?;
    let producer_cpu_before = own_cpu()?;
    let latencies = thread::scope(|threads| {
        let followers = [&to_first, &to_second];
        let ends = [(&first_follower, &to_first), (&second_follower, &to_second)];
        run_node(
            threads,
            load,
            &leader,
            followers.into(),
            &files[0],
            |count| advance(0, count),
        );
        for (node, (follower, to_follower)) in (1..).zip(ends) {
            let acknowledge = move |count| send_count(follower, count);
            run_node(
                threads,
                load,
                follower,
                Vec::new(),
                &files[node],
                acknowledge,
            );
            spawn(threads, move || {
                let mut count = 0;
                while count < load.batches {
                    count = receive_count(to_follower)?;
                    advance(node, count)?;
                }
                Ok(())
            });
        }
        produce(&producer, load)
    })?;

    // The producer runs on this thread, so the CPU time of all other threads belongs to the nodes.
    let nodes_cpu = cpu(ClockId::CLOCK_PROCESS_CPUTIME_ID)?
        - process_cpu_before
        - (own_cpu()? - producer_cpu_before);
    print_report(load, start, nodes_cpu, &latencies);
    Ok(())
}

fn print_report(load: Load, start: Instant, cpu_seconds: f64, latencies: &Latencies) {
    let gigabytes = (load.batches * load.batch_bytes as u64) as f64 / 1e9;
    let report = serde_json::json!({
        "mb_per_second": gigabytes * 1e3 / start.elapsed().as_secs_f64(),
        "nodes_cpu_seconds_per_gb": cpu_seconds / gigabytes,
        "p99_ms": latencies.percentiles().p99_ms,
    });
    println!("{report}");
}

fn cpu(clock: ClockId) -> io::Result<f64> {
    Ok(std::time::Duration::from(clock.now()?).as_secs_f64())
}

fn own_cpu() -> io::Result<f64> {
    cpu(ClockId::CLOCK_THREAD_CPUTIME_ID)
}

/// Creates a node's file. With `prefill`, fills it with zeros, so that the load overwrites existing blocks.
fn create(path: &Path, load: Load, prefill: bool) -> io::Result<File> {
    let mut file = File::create(path)?;
    if prefill {
        let zeros = vec![0; load.batch_bytes];
        (0..load.batches).try_for_each(|_| file.write_all(&zeros))?;
        file.sync_all()?;
    }
    Ok(file)
}

/// Returns both ends of a new loopback connection.
fn pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

/// Runs `work` on a thread. A failure exits the process, because the other threads would wait forever.
fn spawn<'a>(threads: &'a Scope<'a, '_>, work: impl FnOnce() -> io::Result<()> + Send + 'a) {
    threads.spawn(|| {
        if let Err(error) = work() {
            eprintln!("{error}");
            std::process::exit(1);
        }
    });
}

fn send_count(mut to: &TcpStream, count: u64) -> io::Result<()> {
    to.write_all(&count.to_be_bytes())
}

/// Fills the buffer with one system call, unless a signal interrupts it.
fn receive_all(mut from: &TcpStream, buffer: &mut [u8]) -> io::Result<()> {
    let received = recv(from.as_raw_fd(), buffer, MsgFlags::MSG_WAITALL)?;
    from.read_exact(&mut buffer[received..])
}

fn receive_count(from: &TcpStream) -> io::Result<u64> {
    let mut bytes = [0; 8];
    receive_all(from, &mut bytes)?;
    Ok(u64::from_be_bytes(bytes))
}

/// Stores and forwards all batches. Calls `on_stored` with the number of batches written (or, with `fsync`, synced).
fn run_node<'a>(
    threads: &'a Scope<'a, '_>,
    load: Load,
    source: &'a TcpStream,
    followers: Vec<&'a TcpStream>,
    file: &'a File,
    on_stored: impl Fn(u64) -> io::Result<()> + Copy + Send + 'a,
) {
    let (written, unsynced) = mpsc::channel();
    spawn(threads, move || {
        while let Ok(first) = unsynced.recv() {
            let count = unsynced.try_iter().last().unwrap_or(first);
            file.sync_data()?;
            on_stored(count)?;
        }
        Ok(())
    });

    spawn(threads, move || {
        let mut batch = vec![0; load.batch_bytes];
        for number in 0..load.batches {
            receive_all(source, &mut batch)?;
            std::hint::black_box(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, &batch));
            file.write_all_at(&batch, number * load.batch_bytes as u64)?;
            followers
                .iter()
                .try_for_each(|&(mut follower)| follower.write_all(&batch))?;
            if load.syncs {
                written.send(number + 1).map_err(io::Error::other)?;
            } else {
                on_stored(number + 1)?;
            }
        }
        Ok(())
    });
}

fn produce(mut leader: &TcpStream, load: Load) -> io::Result<Latencies> {
    let mut batch = vec![0; load.batch_bytes];
    rand::fill(&mut batch[..]);

    let mut latencies = Latencies::default();
    let mut sent_at = VecDeque::new();
    let mut acknowledged = 0;
    while acknowledged < load.batches {
        while sent_at.len() < WINDOW && acknowledged + (sent_at.len() as u64) < load.batches {
            sent_at.push_back(Instant::now());
            leader.write_all(&batch)?;
        }
        let count = receive_count(leader)?;
        for send_time in sent_at.drain(..(count - acknowledged) as usize) {
            latencies.record(send_time.elapsed());
        }
        acknowledged = count;
    }
    Ok(latencies)
}
