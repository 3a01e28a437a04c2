//! Finds free ports for local clusters that run side by side, as they do in tests.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

/// This range is below the ephemeral ports of Linux and macOS, which the kernel assigns to outgoing connections and to port 0.
const PORTS: Range<u16> = 10_000..32_768;

/// How long to wait for a connection to a port of this machine.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The first port that this process has not tried yet. It starts at random, so that processes rarely collide.
static NEXT_PORT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::random_range(PORTS)));

/// Returns the first of `count` consecutive ports that are free on `host`.
///
/// Unlike a port chosen by the kernel, these stay free while their node is down: outgoing connections never use them,
/// and this process does not return them again until it has gone through all 22,768 candidates.
///
/// # Errors
/// If `host` is not an address of this machine, or if it has no such ports.
pub fn free_ports(host: &str, count: u16) -> io::Result<u16> {
    probe_port(host, 0)?;

    let mut next = NEXT_PORT.lock();
    for _ in 0..PORTS.len() {
        if next.saturating_add(count) > PORTS.end {
            *next = PORTS.start;
        }
        let first = *next;
        *next = first.saturating_add(count);

        if !(first..*next).any(|port| is_port_in_use(host, port)) {
            return Ok(first);
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Returns the loopback address 127.0.0.`number`, or 127.0.0.1 if that is the machine's only one, as on macOS.
pub fn loopback_host(number: u32) -> String {
    let host = format!("127.0.0.{number}");
    match probe_port(&host, 0) {
        Ok(()) => host,
        Err(_) => "127.0.0.1".to_owned(),
    }
}

/// Whether another process listens on `port` of `host`, which is an address of this machine.
pub fn is_port_in_use(host: &str, port: u16) -> bool {
    if quorate_os::CAN_RESERVE_PORTS {
        return probe_port(host, port).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    }

    // On macOS, binding one address succeeds although another process listens on all of them, and a child's copy of the
    // bound socket would keep the port from its server.
    let address = first_address(host, port);
    address.is_ok_and(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

fn first_address(host: &str, port: u16) -> io::Result<SocketAddr> {
    let mut addresses = (host, port).to_socket_addrs()?;
    Ok(addresses.next().ok_or(io::ErrorKind::AddrNotAvailable)?)
}

/// Checks that a listener could use `port` on the first address of `host`.
///
/// The probe binds a socket but does not listen on it. A child process that another thread starts meanwhile holds a
/// copy of the socket until it executes its program, and a listening copy would keep the port in use for that long.
///
/// # Errors
/// [`io::ErrorKind::AddrInUse`] if the port is in use, and another kind if `host` is not an address of this machine.
fn probe_port(host: &str, port: u16) -> io::Result<()> {
    let address = first_address(host, port)?;
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn no_port_is_returned_twice() {
        let firsts = (0..1_000).map(|_| free_ports("127.0.0.1", 3).unwrap());
        let ports: BTreeSet<u16> = firsts.flat_map(|first| first..first + 3).collect();
        assert_eq!(ports.len(), 3_000);
        assert!(ports.iter().all(|port| PORTS.contains(port)));
    }

    #[test]
    fn a_port_with_a_listener_is_in_use() {
        for host in ["127.0.0.1", "0.0.0.0"] {
            let port = free_ports(host, 1).unwrap();
            assert!(!is_port_in_use("127.0.0.1", port));

            let _listener = TcpListener::bind((host, port)).unwrap();
            assert!(is_port_in_use("127.0.0.1", port));
        }
    }

    #[test]
    fn an_address_of_another_machine_is_an_error() {
        let error = free_ports("192.0.2.1", 1).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
    }
}
