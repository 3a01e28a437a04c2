//! This test has a process of its own, because its child processes would inherit the sockets of other tests.

use std::net::TcpListener;
use std::process::Command;
use std::thread;

use quorate_net::free_ports;

const HOST: &str = "127.0.0.77";

#[test]
#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs Linux: binds a port next to a copy of the probe"
)]
fn a_free_port_can_be_used_while_another_thread_starts_processes() {
    let spawner = thread::spawn(|| {
        for _ in 0..200 {
            Command::new("true").status().unwrap();
        }
    });

    for _ in 0..20_000 {
        let port = free_ports(HOST, 1).unwrap();
        TcpListener::bind((HOST, port)).unwrap();
    }
    spawner.join().unwrap();
}
