//! WireGuard between the guest and a second node in one of its network namespaces.

use std::process::Command;

use anyhow::{Context, Result};
use e2e::eventually;
use serde_json::json;

use crate::kernel::fixture::Fixture;
use crate::kernel::machine::{ADDRESS, GATEWAY, TIMEOUT, output};

/// The link to the second node carries neither plain pod traffic nor VXLAN. BusyBox's own `ip` lacks these commands.
const LINK: &str = "ip=/usr/local/bin/ip
$ip netns add second; $ip link add cable up type veth peer name eth0 netns second; $ip address add 198.51.100.1/24 dev cable
for it in 'link set lo up' 'link set eth0 up' 'address add 198.51.100.2/24 dev eth0' 'route add default via 198.51.100.1'; do
  $ip -n second $it
done
nft 'add table cable; add chain cable in { type filter hook prerouting priority -400; }
  add rule cable in iifname cable ip saddr != 198.51.100.2 drop; add rule cable in udp dport 8472 drop'";

pub fn check_all(fixture: &Fixture) -> Result<()> {
    let kubectl = |arguments: &str| {
        fixture
            .kubectl
            .ok(&arguments.split(' ').collect::<Vec<_>>())
    };
    output(Command::new("ip").args([
        "route",
        "add",
        "198.51.100.0/24",
        "via",
        &ADDRESS.to_string(),
    ]))?;
    fixture.machine.run(&format!(
        "{LINK}
        $ip netns exec second sh -c 'mount -t cgroup2 cgroup /sys/fs/cgroup; exec trireme node --name second --join {GATEWAY} \
          --token {} --address 198.51.100.2 --data /second' >> /node.log 2>&1 &",
        fixture.server.token
    ))?;
    fixture.wait(&["--for=create", "node/second"])?;
    kubectl("annotate nodes --all trireme.dev/pod-network=wireguard")?;
    kubectl(r#"run web --image=trireme.local/hello --overrides={"spec":{"nodeName":"second"}}"#)?;
    kubectl("expose pod web --port=8080 --type=NodePort")?;
    fixture.start("client", json!({"nodeName": "guest"}))?;
    fixture.wait_until_ready("web")?;

    let large = format!(
        "exec client -- busybox timeout 10 busybox wget -qO- http://web:8080/?{}",
        "x".repeat(5000)
    );
    let state = || fixture.machine.run("wg; ip route").unwrap_or_default();
    eventually("a pod reaches the other node's pod", TIMEOUT, || {
        kubectl(&large)
    })
    .with_context(state)?;

    let port = kubectl("get service web -o jsonpath={..nodePort}")?;
    output(Command::new("curl").args(["-fsS", "-m", "20", &format!("http://{ADDRESS}:{port}/")]))
        .with_context(state)?;
    fixture.machine.run("wg | grep 'latest handshake'")?;

    for change in [
        "wg set trireme-wg peer $(wg show trireme-wg peers) remove",
        "ip link delete trireme-wg",
    ] {
        let has_peer = "wg show trireme-wg peers | grep -q .";
        fixture.machine.time_repair(change, has_peer)?;
        eventually(change, TIMEOUT, || kubectl(&large)).with_context(state)?;
    }
    Ok(())
}
