//! Addresses and networks of callers.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use quorate_types::RequestError;
use serde::{Deserialize, Serialize};

use crate::principal::invalid;

/// The callers to which an ACL applies (KIP-1276). The default is all of them, written `*`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hosts(Option<IpNet>);

impl Hosts {
    pub(crate) fn contains(self, host: IpAddr) -> bool {
        self.0.is_none_or(|network| network.contains(&host))
    }
}

impl FromStr for Hosts {
    type Err = RequestError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "*" {
            return Ok(Self(None));
        }
        let single = text.parse::<IpAddr>().map(|one| one.to_canonical().into());
        match single.or_else(|_| text.parse::<IpNet>()) {
            Ok(network) => Ok(Self(Some(network.trunc()))),
            Err(_) => Err(invalid(format!(
                "the host {text:?} would never match: write an address, a network such as 10.0.0.0/24, or *"
            ))),
        }
    }
}

impl fmt::Display for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("*"),
            Some(one) if one.prefix_len() == one.max_prefix_len() => one.addr().fmt(f),
            Some(network) => network.fmt(f),
        }
    }
}

/// The /24 or /64 network of an address.
pub fn network_of(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 24 } else { 64 }).trunc()
}

/// Whether a caller has a loopback, private or link-local address, or is in the network of the `local` address that it
/// called (SEC-5).
pub fn is_nearby(caller: IpAddr, local: IpAddr) -> bool {
    let is_private = match caller {
        // Carriers, Kubernetes and VPNs use 100.64.0.0/10 (RFC 6598).
        IpAddr::V4(v4) if v4.octets()[0] == 100 => v4.octets()[1] & 0xc0 == 64,
        IpAddr::V4(v4) => v4.is_private() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unique_local() || v6.is_unicast_link_local(),
    };
    is_private || caller.is_loopback() || network_of(local).contains(&caller)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_an_address_a_network_or_everybody() {
        let shown = |text: &str| text.parse::<Hosts>().map(|it| it.to_string()).ok();
        for text in ["*", "10.0.0.7", "10.0.0.0/8", "::1", "fd00::/8"] {
            assert_eq!(shown(text).as_deref(), Some(text));
        }
        assert_eq!(shown("::ffff:10.0.0.7").as_deref(), Some("10.0.0.7"));
        for text in ["10.0.0.*", "db.example", "", "10.0.0.0/33"] {
            assert_eq!(shown(text), None);
        }
    }

    #[test]
    fn only_private_addresses_and_neighbours_are_nearby() {
        let local = "203.0.113.5".parse().unwrap();
        let near = |text: &str| is_nearby(text.parse().unwrap(), local);
        let neighbours = "127.0.0.9 10.1.2.3 172.17.0.1 100.100.0.1 fe80::1 fd00::1 203.0.113.200";
        assert!(neighbours.split(' ').all(near));
        let strangers = "203.0.114.5 100.128.0.1 172.32.0.1 2001:db8::1";
        assert!(!strangers.split(' ').any(near));
    }
}
