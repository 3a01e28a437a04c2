//! Finds free ports for local clusters that run side by side, as they do in tests.

use std::io;
use std::net::ToSocketAddrs;
use std::ops::Range;
use std::sync::LazyLock;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

/// This range is below Linux's ephemeral ports, which the kernel assigns to outgoing connections and to port 0.
const PORTS: Range<u16> = 10_000..32_768;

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
    let mut next = NEXT_PORT.lock();
    for _ in 0..PORTS.len() {
        if next.saturating_add(count) > PORTS.end {
            *next = PORTS.start;
        }
        let first = *next;
        *next = first.saturating_add(count);

        match (first..*next).try_for_each(|port| probe_port(host, port)) {
            Ok(()) => return Ok(first),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Checks that a listener could use `port` on the first address of `host`.
///
/// The probe binds a socket but does not listen on it. A child process that another thread starts meanwhile holds a
/// copy of the socket until it executes its program, and a listening copy would keep the port in use for that long.
///
/// # Errors
/// [`io::ErrorKind::AddrInUse`] if the port is in use, and another kind if `host` is not an address of this machine.
pub fn probe_port(host: &str, port: u16) -> io::Result<()> {
    let mut addresses = (host, port).to_socket_addrs()?;
    let address = addresses.next().ok_or(io::ErrorKind::AddrNotAvailable)?;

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
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let error = probe_port("127.0.0.1", listener.local_addr().unwrap().port()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn an_address_of_another_machine_is_an_error() {
        let error = free_ports("192.0.2.1", 1).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
    }
}
