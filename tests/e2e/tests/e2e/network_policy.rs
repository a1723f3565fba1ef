//! End-to-end test of NetworkPolicy. It applies policies with kubectl and checks which pods can reach each other, both
//! on the same node and across nodes.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::drift::shell;
use e2e::{Cluster, Kubectl, Registry, eventually};
use trireme_network::{conntrack, run_in};

const TIMEOUT: Duration = Duration::from_secs(60);
const KUBECTL: &str = "1.37";
/// The two ports of the pod `web`. The first port has a name in the pod spec, and the second does not.
const PORTS: [u16; 2] = [8080, 9090];

/// The client pods and their namespaces.
const CALLERS: [(&str, &str); 3] = [
    ("client", "default"),
    ("near", "default"),
    ("guest", "friends"),
];

#[test]
fn network_policies_control_reachability() -> Result<()> {
    let registry = Registry::start(48, None)?;
    let image = registry.push_busybox("busybox", "v1", None)?;
    let host = registry.host();
    let mirrors = format!("mirrors: {{\"{host}\": {{endpoint: [\"http://{host}\"]}}}}");
    let mirrors = registry.scratch_file("open.yaml", &mirrors)?;
    let mirrors = mirrors.to_str().context("path is not valid UTF-8")?;
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "2", "--registries", mirrors])?;
    let kubectl = cluster.kubectl(KUBECTL)?;
    check_all(&cluster, &kubectl, &image).with_context(|| cluster.logs())?;
    cluster.down()
}

fn check_all(cluster: &Cluster, kubectl: &Kubectl, image: &str) -> Result<()> {
    let nodes = kubectl.json(&["get", "nodes"])?;
    let node = |number: usize| nodes["items"][number]["metadata"]["name"].as_str();
    let first = node(0).context("cluster has no node")?;
    let second = node(1).context("cluster has no second node")?;
    let pod = |name: &str, namespace: &str, node: &str, command: &str| {
        format!(
            "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: {image}
      command: [sh, -c, \"{command}\"]
      ports: [{{name: http, containerPort: 8080}}]
"
        )
    };
    let idle = "exec sleep 100000";
    let serve = "httpd -p 9090 -h /tmp; exec httpd -f -p 8080 -h /tmp";
    eventually("the default ServiceAccount exists", TIMEOUT, || {
        kubectl.ok(&["get", "serviceaccount", "default"])
    })?;
    let friends = "apiVersion: v1
kind: Namespace
metadata: {name: friends, labels: {team: friends}}
";
    let pods = [
        pod("web", "default", first, serve),
        pod("near", "default", first, idle),
        pod("client", "default", second, idle),
        pod("guest", "friends", second, idle),
    ];
    kubectl.apply(friends)?;
    eventually(
        "the ServiceAccount in the second namespace exists",
        TIMEOUT,
        || kubectl.ok(&["get", "serviceaccount", "default", "-n", "friends"]),
    )?;
    kubectl.apply(&pods.concat())?;
    let ready = ["wait", "--for=condition=Ready", "pod", "--all", "-A"];
    kubectl.ok(&[&ready[..], &["--timeout=60s"]].concat())?;
    let address_of = |pod: &str| kubectl.ok(&["get", "pod", pod, "-o", "jsonpath={.status.podIP}"]);
    let web = address_of("web")?;
    let reach =
        |description: &str, expected: &[(&str, u16)]| reach(kubectl, &web, description, expected);
    let all_pairs: Vec<(&str, u16)> = CALLERS
        .iter()
        .flat_map(|(caller, _)| PORTS.map(|port| (*caller, port)))
        .collect();
    reach("without policies", &all_pairs)?;

    let policy = |name: &str, spec: &str| {
        let text = format!(
            "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: {name}}}
spec: {spec}
"
        );
        kubectl.apply(&text)
    };
    policy("deny-all", "{podSelector: {}, policyTypes: [Ingress]}")?;
    reach("with default deny", &[])?;

    // Add two ingress rules for the pod `web`. The first allows pods that match a pod selector to reach a named port.
    // The second allows pods from namespaces that match a namespace selector to reach all ports. Both allowed client
    // pods run on a different node than `web`.
    policy(
        "clients",
        "{podSelector: {matchLabels: {app: web}}, ingress: [
            {from: [{podSelector: {matchLabels: {app: client}}}], ports: [{port: http}]},
            {from: [{namespaceSelector: {matchLabels: {team: friends}}}]}]}",
    )?;
    let chosen = [("client", 8080), ("guest", 8080), ("guest", 9090)];
    reach("with pod and namespace selectors", &chosen)?;

    let near = address_of("near")?;
    policy(
        "clients",
        &format!(
            "{{podSelector: {{matchLabels: {{app: web}}}}, ingress: [
            {{from: [{{ipBlock: {{cidr: 0.0.0.0/0, except: [{near}/32]}}}}], ports: [{{port: 9000, endPort: 9100}}]}}]}}"
        ),
    )?;
    reach("with an ipBlock", &[("client", 9090), ("guest", 9090)])?;

    // Test an egress policy that allows the selected pods to send only DNS traffic.
    kubectl.ok(&["delete", "networkpolicy", "--all"])?;
    policy(
        "names-only",
        "{podSelector: {matchExpressions: [{key: app, operator: NotIn, values: [web, near]}]},
            policyTypes: [Egress], egress: [{ports: [{port: 53, protocol: UDP}, {port: 53}]}]}",
    )?;
    let others: Vec<(&str, u16)> = all_pairs
        .iter()
        .copied()
        .filter(|(caller, _)| *caller != "client")
        .collect();
    reach("with DNS-only egress", &others)?;
    let lookup = ["getent", "ahostsv4", "kubernetes.default.svc.cluster.local"];
    kubectl.ok(&[&["exec", "client", "--"][..], &lookup].concat())?;

    // Leave conntrack entries for the next two addresses of the second node, as deleted pods would.
    let guest = kubectl.json(&["get", "pod", "guest", "-n", "friends"])?;
    let guest: Ipv4Addr = serde_json::from_value(guest["status"]["podIP"].clone())?;
    let last = guest.max(address_of("client")?.parse()?);
    let [next, unused] = [1, 2].map(|offset| Ipv4Addr::from_bits(last.to_bits() + offset));
    let netns: PathBuf = serde_json::from_value(cluster.machine(second)?["namespace"].clone())?;
    leave_conntrack_entry(&netns, next)?;
    leave_conntrack_entry(&netns, unused)?;

    // Create a pod that connects to `web` as soon as it starts. The connection must be blocked, because NetworkPolicies
    // must already apply to a new pod's first packet.
    let eager =
        format!("echo GET / | nc -w 1 {web} 8080 > /tmp/answer; echo yes > /tmp/called; {idle}");
    kubectl.apply(&pod("eager", "default", second, &eager))?;
    eventually("the pod has made its call", TIMEOUT, || {
        kubectl.ok(&["exec", "eager", "--", "cat", "/tmp/called"])
    })?;
    let response = kubectl.ok(&["exec", "eager", "--", "cat", "/tmp/answer"])?;
    ensure!(
        response.is_empty(),
        "the first call was not blocked: {response:?}"
    );

    // The new pod has not inherited the entry of its address.
    ensure!(address_of("eager")? == next.to_string());
    for (address, expected) in [(next, 0), (unused, 1)] {
        let found = run_in(&netns, || conntrack::delete_flows_of(address.into()))??;
        ensure!(found == expected, "{address} has {found} conntrack entries");
    }

    kubectl.ok(&["delete", "networkpolicy", "--all"])?;
    reach("without policies again", &all_pairs)
}

/// Gives the node an address for the duration of one TCP connection, whose conntrack entry then lasts two minutes.
fn leave_conntrack_entry(netns: &Path, address: Ipv4Addr) -> Result<()> {
    shell(netns, &format!("ip address add {address}/32 dev lo"))?;
    run_in(netns, || {
        let listener = TcpListener::bind((address, 0))?;
        let _client = TcpStream::connect(listener.local_addr()?)?;
        listener.accept().map(drop)
    })??;
    shell(netns, &format!("ip address del {address}/32 dev lo")).map(drop)
}

/// Connects from every client pod to every port of the pod `web`. Waits until the connections that succeed are exactly
/// the (client, port) pairs in `expected`.
fn reach(kubectl: &Kubectl, web: &str, description: &str, expected: &[(&str, u16)]) -> Result<()> {
    let expected: BTreeSet<(&str, u16)> = expected.iter().copied().collect();
    let ports = PORTS.map(|port| port.to_string()).join(" ");
    let probe = format!(
        "for port in {ports}; do
            ([ -n \"$(echo GET / | nc -w 1 {web} $port)\" ] && echo $port) &
        done; wait"
    );
    let probe = |(caller, namespace): (&'static str, &str)| -> Result<Vec<(&'static str, u16)>> {
        let exec = ["exec", "-n", namespace, caller, "--", "sh", "-c", &probe];
        let stdout = kubectl.ok(&exec)?;
        let ports = stdout.split_whitespace().map(str::parse);
        ports.map(|port| Ok((caller, port?))).collect()
    };

    let check = || -> Result<()> {
        let found = thread::scope(|scope| {
            let threads = CALLERS.map(|caller| scope.spawn(move || probe(caller)));
            let results = threads.map(|one| one.join().expect("a client thread panicked"));
            results.into_iter().collect::<Result<Vec<_>>>()
        })?;
        let found: BTreeSet<(&str, u16)> = found.into_iter().flatten().collect();
        ensure!(
            found == expected,
            "reachable from {found:?}, expected {expected:?}"
        );
        Ok(())
    };

    let (_, elapsed) = eventually(description, TIMEOUT, check)?;
    eprintln!("{description}: {} ms", elapsed.as_millis());
    Ok(())
}
