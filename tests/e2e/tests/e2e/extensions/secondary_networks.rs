//! Secondary networks from NetworkAttachmentDefinitions.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::extensions::lab::{Lab, NODE, peer, wait_for, wait_for_text};

fn run(test: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
    Lab::run("1", |lab| {
        lab.restart_agent(
            NODE,
            &[
                "--cni-bin-dir",
                &format!("{},{}", peer("cni"), lab.path("")),
            ],
        )?;
        test(lab)
    })
}

pub fn define(lab: &Lab, name: &str, version: &str, plugins: &[Value]) -> Result<()> {
    lab.apply(&json!({
        "apiVersion": "k8s.cni.cncf.io/v1",
        "kind": "NetworkAttachmentDefinition",
        "metadata": {"name": name},
        "spec": {"config": json!({"cniVersion": version, "plugins": plugins}).to_string()},
    }))
}

pub fn bridge(lab: &Lab) -> Value {
    let ipam = json!({"type": "host-local", "dataDir": lab.path("ipam"), "subnet": "192.0.2.0/24"});
    json!({"type": "bridge", "bridge": "lan0", "ipam": ipam, "capabilities": {"ips": true}})
}

pub fn pod_in(lab: &Lab, name: &str, networks: &str) -> Value {
    let mut pod = lab.pod(name);
    pod["metadata"]["annotations"] = json!({"k8s.v1.cni.cncf.io/networks": networks});
    pod
}

#[test]
fn pods_join_a_chain_of_plugins_and_leave_it() -> Result<()> {
    run(|lab| {
        let tuning =
            json!({"type": "tuning", "dataDir": lab.path("tuning"), "capabilities": {"mac": true}});
        let mut routed = bridge(lab);
        routed["ipam"]["routes"] = json!([{"dst": "0.0.0.0/0", "gw": "192.0.2.254"}]);
        define(lab, "lan", "1.0.0", &[routed, tuning])?;
        let fixed = json!([{"name": "lan", "interface": "data0", "ips": ["192.0.2.77/24"], "mac": "02:00:00:00:00:77", "default-route": ["192.0.2.1"]}]);
        lab.start(&pod_in(lab, "client", "lan"))?;
        lab.start(&pod_in(lab, "server", &fixed.to_string()))?;

        wait_for_text("server", || lab.get("client", "192.0.2.77"))?;
        let default_routes = lab.exec("server", "busybox ip route | busybox grep default")?;
        ensure!(
            default_routes == "default via 192.0.2.1 dev data0",
            "{default_routes}"
        );
        ensure!(lab.get("server", &lab.field("client", ".status.podIP")?)? == "client");
        lab.exec("server", "getent hosts kubernetes")?;

        let status: Value = serde_json::from_str(&lab.field(
            "server",
            r".metadata.annotations.k8s\.v1\.cni\.cncf\.io/network-status",
        )?)?;
        ensure!(
            status[0]["default"] == true
                && status[0]["ips"][0] == lab.field("server", ".status.podIP")?,
            "{status}"
        );
        ensure!(
            status[1]["name"] == "default/lan" && status[1]["mac"] == "02:00:00:00:00:77",
            "{status}"
        );

        // The repair of the pod's primary interface keeps each route where it was.
        let address = lab.field("server", ".status.podIP")?;
        let delete = format!("ip link delete $(ip route show {address} | grep -o 'tp[0-9a-f]*')");
        lab.on_node(NODE, &delete)?;
        wait_for_text("kubernetes", || {
            lab.exec("server", "getent hosts kubernetes")
        })?;
        ensure!(lab.exec("server", "busybox ip route | busybox grep default")? == default_routes);

        // The next agent checks the networks, and deletes them without their definition.
        let netns = format!(
            "{}/netns/{}",
            lab.machine(NODE, "data")?,
            lab.field("client", ".metadata.uid")?
        );
        e2e::drift::shell(netns.as_ref(), "ip address flush dev net1")?;
        lab.kubectl("delete net-attach-def lan")?;
        lab.restart_agent(NODE, &[])?;
        lab.wait_for_event("client", "CNI plugin \"bridge\" failed (CHECK)")?;

        ensure!(lab.leases("lan").len() == 2);
        lab.delete_pods()?;
        ensure!(lab.leases("lan").is_empty());
        Ok(())
    })
}

#[test]
fn a_default_route_never_returns_to_the_primary_network() -> Result<()> {
    const OUTSIDE: [&str; 2] = ["203.0.113.1", "2001:db8:9::1"];
    let environment = [
        ("TRIREME_CLUSTER_CIDR", "10.42.0.0/16,fd42::/56"),
        ("TRIREME_SERVICE_CIDR", "10.43.0.0/16,fd43::/112"),
    ];
    Lab::run_with("1", "1", &environment, |lab| {
        lab.restart_agent(NODE, &["--cni-bin-dir", &peer("cni")])?;
        let ranges = json!([[{"subnet": "198.51.100.0/24"}], [{"subnet": "fd78::/64"}]]);
        let ipam = json!({"type": "host-local", "dataDir": lab.path("ipam"), "ranges": ranges});
        let mut vpn = json!({"type": "bridge", "bridge": "vpn0", "ipam": ipam});
        define(lab, "plain", "1.0.0", &[vpn.clone()])?;
        vpn["bridge"] = "vpn1".into();
        vpn["ipam"]["routes"] =
            json!([{"dst": "0.0.0.0/0", "gw": "198.51.100.1"}, {"dst": "::/0", "gw": "fd78::1"}]);
        define(lab, "routed", "1.0.0", &[vpn])?;

        let via =
            |gateways: Value| json!([{"name": "plain", "default-route": gateways}]).to_string();
        let pods = [
            (
                "annotated",
                via(json!(["198.51.100.1", "fd78::1"])),
                ["net1", "net1"],
            ),
            ("routed", "routed".to_owned(), ["net1", "net1"]),
            ("split", via(json!(["198.51.100.1"])), ["net1", "eth0"]),
            ("plain", "plain".to_owned(), ["eth0", "eth0"]),
        ];
        for (name, networks, _) in &pods {
            lab.apply(&pod_in(lab, name, networks))?;
        }
        lab.wait_for_event("split", "IPv6 traffic leaves through the primary network")?;

        for (name, _, expected) in pods {
            lab.wait_until_ready(name)?;
            let uid = lab.field(name, ".metadata.uid")?;
            let netns = format!("{}/netns/{uid}", lab.machine(NODE, "data")?);
            let in_pod = |script: &str| e2e::drift::shell(netns.as_ref(), script);
            let check = |interfaces: [&str; 2]| {
                for (address, interface) in OUTSIDE.into_iter().zip(interfaces) {
                    // A real connection, because IPv6 looks its route up again with a source address.
                    let family = if address.contains(':') { "ip6" } else { "ip" };
                    let rule = format!("{family} daddr {address} oifname eth0 counter drop");
                    let counter = in_pod(&format!(
                        "nft 'table inet test {{ chain out {{ type filter hook postrouting priority 0; {rule}; }}; }}'
                        timeout 0.2 bash -c ': < /dev/tcp/{address}/80' || true
                        nft 'list table inet test'; nft 'delete table inet test'"
                    ))?;
                    ensure!(
                        counter.contains("packets 0") == (interface != "eth0"),
                        "{name}: {counter}"
                    );
                }
                Ok(())
            };
            check(expected)?;
            for script in [
                "ip link delete eth0",
                "ip link delete net1; ip link delete eth0",
            ] {
                in_pod(script)?;
                wait_for("the repair", || {
                    in_pod("ip -6 route show table 85 | grep eth0")
                })?;
                check(expected)?;
            }
        }
        lab.delete_pods()
    })
}

#[test]
fn the_mesh_covers_a_secondary_interface_unless_it_is_excluded() -> Result<()> {
    run(|lab| {
        define(lab, "lan", "1.0.0", &[bridge(lab)])?;
        crate::extensions::primary_network::require_mtls(lab)?;
        lab.start(&pod_in(lab, "client", "lan"))?;
        for (name, excluded) in [("covered", ""), ("excluded", "net1")] {
            let mut pod = pod_in(lab, name, "lan");
            pod["metadata"]["labels"]["sidecar.istio.io/inject"] = "true".into();
            pod["metadata"]["annotations"]["traffic.sidecar.istio.io/excludeInterfaces"] =
                excluded.into();
            lab.start(&pod)?;
        }

        for (pattern, scope) in [("192[0-9.]*/", ""), ("fe80.*/", "%net1")] {
            let get = |server| {
                let address = lab.exec(
                    server,
                    &format!(
                        "busybox ip address show net1 | busybox grep -o '{pattern}' | cut -d / -f 1"
                    ),
                )?;
                lab.exec(
                    "client",
                    &format!(
                        r"printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 2 {address}{scope} 8080 || true"
                    ),
                )
            };
            wait_for_text("excluded", || get("excluded"))?;
            ensure!(!get("covered")?.contains("covered"), "{pattern}");
        }
        Ok(())
    })
}

#[test]
fn gc_lists_the_live_attachments_and_a_failed_del_is_retried() -> Result<()> {
    // Debian 12's plugins predate version 1.1 of the specification.
    const RECORDER: &str = r#"[ -e "$0.broken" ] && exit 1; cat > "$0.$CNI_COMMAND"; echo "$CNI_NETNS" >> "$0.$CNI_COMMAND"; echo '{"cniVersion": "1.1.0"}'"#;
    run(|lab| {
        let recorder = lab.script("recorder", RECORDER)?;
        let request = |command: &str| Ok(std::fs::read_to_string(format!("{recorder}.{command}"))?);
        define(lab, "recorded", "1.1.0", &[json!({"type": "recorder"})])?;
        lab.start(&pod_in(lab, "stays", "recorded@stays"))?;
        lab.start(&pod_in(lab, "leaves", "recorded@leaves"))?;

        std::fs::write(format!("{recorder}.broken"), "")?;
        lab.kubectl("delete pod leaves")?;
        lab.wait_for_event("leaves", "CNI plugin \"recorder\" failed (DEL)")?;
        lab.restart_agent(NODE, &[])?;
        std::fs::remove_file(format!("{recorder}.broken"))?;

        wait_for_text("prevResult", || request("DEL"))?;
        wait_for_text("/var/run/netns/cni-", || request("DEL"))?;
        wait_for_text("stays", || request("GC"))?;
        ensure!(!request("GC")?.contains("leaves"));
        Ok(())
    })
}

#[test]
fn a_killed_agent_takes_the_children_of_its_plugins_with_it() -> Result<()> {
    const PARENT: &str =
        r#"[ "$CNI_COMMAND" = ADD ] || exit 0; sleep 600 & echo "$!." > "$0.child"; wait"#;
    run(|lab| {
        let parent = lab.script("parent", PARENT)?;
        define(lab, "slow", "1.0.0", &[json!({"type": "parent"})])?;
        lab.apply(&pod_in(lab, "waiting", "slow"))?;
        let child = || Ok(std::fs::read_to_string(format!("{parent}.child"))?);
        wait_for_text(".", child)?;

        let command_line = format!("/proc/{}/cmdline", child()?.trim().trim_end_matches('.'));
        let is_running = || std::fs::read(&command_line).is_ok_and(|line| !line.is_empty());
        // The command line is empty during the child's `execve`, so wait until it shows the program.
        wait_for_text("sleep", || Ok(std::fs::read_to_string(&command_line)?))?;
        lab.cluster.stop_machine(NODE, Signal::SIGKILL)?;
        wait_for("the end of the plugin's child", || {
            ensure!(!is_running());
            Ok(())
        })
    })
}

#[test]
fn a_broken_plugin_is_named_and_leaks_no_address() -> Result<()> {
    const BROKEN: [(&str, &str, &str); 4] = [
        (
            "hangs",
            r#"if mkdir "$0.once"; then sleep 600; fi; exit 1"#,
            "timed out",
        ),
        ("crashes", "kill -SEGV $$", "signal: 11"),
        (
            "babbles",
            "head -c 999 /dev/urandom",
            "its output is not a CNI result",
        ),
        ("missing", "", "it is not installed"),
    ];
    run(|lab| {
        for (name, script, _) in BROKEN {
            if !script.is_empty() {
                lab.script(name, script)?;
            }
            define(lab, name, "1.0.0", &[bridge(lab), json!({"type": name})])?;
            lab.apply(&pod_in(lab, name, name))?;
        }
        define(lab, "lan", "0.3.1", &[bridge(lab)])?;
        lab.start(&pod_in(lab, "healthy", "lan"))?;

        for (name, _, cause) in BROKEN {
            lab.wait_for_event(name, &format!("CNI plugin {name:?} failed (ADD): {cause}"))?;
        }
        define(lab, "crashes", "1.0.0", &[bridge(lab)])?;
        lab.wait_until_ready("crashes")?;
        ensure!(lab.leases("crashes").len() == 1);

        lab.delete_pods()?;
        wait_for("the release of all addresses", || {
            ensure!(BROKEN.iter().all(|(name, ..)| lab.leases(name).is_empty()));
            Ok(())
        })
    })
}
