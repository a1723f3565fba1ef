//! Delivers connections for the API's virtual IP to the server on this machine.
//!
//! The address is translated, and never assigned to an interface. Otherwise the kernel would keep answering ARP requests
//! for it after the server was killed.

use std::net::{Ipv4Addr, SocketAddr};

use crate::NetworkError;
use crate::nft;

/// Redirects the virtual IP to `server`, or removes the redirection.
pub fn redirect(address: Ipv4Addr, server: Option<SocketAddr>) -> Result<(), NetworkError> {
    let mut script = "add table ip trireme_api\ndelete table ip trireme_api\n".to_owned();
    if let Some((ip, port)) = server.map(|server| (server.ip(), server.port())) {
        script += &format!(
            "table ip trireme_api {{
  chain to_server {{ tcp dport {port} dnat to {ip}; icmp type echo-request dnat to {ip}; }}
  chain prerouting {{ type nat hook prerouting priority -110; ip daddr {address} goto to_server; }}
  chain output {{ type nat hook output priority -110; ip daddr {address} goto to_server; }}
  chain forward {{ type filter hook forward priority 0; ip daddr {address} ct state new drop; }}
}}\n"
        );
    }
    nft::apply("the rules for the virtual IP", &script)
}
