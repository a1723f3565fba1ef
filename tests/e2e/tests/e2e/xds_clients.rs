//! Tests Trireme's xDS server with third-party clients: unmodified Envoy and proxyless gRPC. Both clients get their
//! configuration from real Trireme servers, and must route requests to real upstreams according to a VirtualService.
//! Envoy also exchanges mTLS traffic with a Trireme sidecar, both as the client and as the server.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::ChildGuard;
use e2e::kubectl::peers;
use e2e::{Cluster, Kubectl, eventually, http};
use serde_json::Value;

/// Timeout for pods and Envoy to start on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(90);
const NAMESPACE: &str = "members";
/// Port of the Envoy gateway, in the node's network namespace.
const GATEWAY_PORT: u16 = 18080;
const ADMIN_PORT: u16 = 15900;
/// Ports of the v1 and v2 gRPC upstreams, in the node's network namespace.
const GRPC_PORTS: [u16; 2] = [19001, 19002];
/// Number of requests over which a traffic split is measured. For an expected share of 75 %, the standard deviation of
/// the measured share is 2.2 percentage points.
const SAMPLE_SIZE: u32 = 400;
/// Maximum difference between the measured and the configured share of a traffic split. The value is five standard
/// deviations of the measured share.
const TOLERANCE: f64 = 0.11;

const SERVICES: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: members}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: members}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
";

const ROUTING: &str = "
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: gate, namespace: members}
spec:
  selector: {istio: members-gate}
  servers:
  - port: {number: 18080, name: http, protocol: HTTP}
    hosts: [web.example]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: web, namespace: members}
spec:
  host: web
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: echo, namespace: members}
spec:
  hosts: [echo.members.svc.cluster.local]
  location: MESH_INTERNAL
  resolution: STATIC
  ports: [{number: 9000, name: grpc, protocol: GRPC}]
  endpoints:
  - {address: ADDRESS, ports: {grpc: 19001}, labels: {version: v1}}
  - {address: ADDRESS, ports: {grpc: 19002}, labels: {version: v2}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: echo, namespace: members}
spec:
  host: echo.members.svc.cluster.local
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
";

/// Manifests for the mTLS test between Envoy and a pod that has a Trireme sidecar in STRICT mode. Envoy listens on two
/// ports and routes the requests from both to this pod. One of those ports requires mTLS. The pod can call that port
/// through two Services. The Service `envoy` expects Envoy's real identity, and the Service `impostor` expects a
/// different identity.
const MTLS_MANIFEST: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: sidecars, labels: {istio-injection: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: side, namespace: sidecars}
---
apiVersion: v1
kind: Pod
metadata: {name: side, namespace: sidecars, labels: {app: side}}
spec:
  serviceAccountName: side
  containers: [{name: hello, image: trireme.local/hello, imagePullPolicy: IfNotPresent}]
---
apiVersion: v1
kind: Service
metadata: {name: side, namespace: sidecars}
spec: {selector: {app: side}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: sidecars}
spec: {mtls: {mode: STRICT}}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: mutual, namespace: members}
spec:
  selector: {istio: members-gate}
  servers:
  - {port: {number: 18080, name: http, protocol: HTTP}, hosts: [side.example]}
  - {port: {number: 18443, name: https, protocol: HTTPS}, hosts: ['*.sidecars'], tls: {mode: ISTIO_MUTUAL}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: side, namespace: members}
spec:
  hosts: [side.example, envoy.sidecars, impostor.sidecars]
  gateways: [mutual]
  http: [{route: [{destination: {host: side.sidecars.svc.cluster.local}}]}]
";

/// Returns the manifest of a Service whose endpoint is Envoy's mTLS port. Clients of this Service expect Envoy to
/// present the identity of the service account `account` in Envoy's namespace.
fn envoy_service(name: &str, account: &str, address: Ipv4Addr) -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: sidecars}}
spec: {{ports: [{{name: http, port: 80, targetPort: 18443}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: {name}, namespace: sidecars, labels: {{kubernetes.io/service-name: {name}}}}}
addressType: IPv4
endpoints: [{{addresses: [{address}]}}]
ports: [{{name: http, port: 18443}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: {name}, namespace: sidecars}}
spec:
  host: {name}
  trafficPolicy:
    tls: {{mode: ISTIO_MUTUAL, sni: {name}.sidecars, subjectAltNames: ['spiffe://cluster.local/ns/members/sa/{account}']}}
"
    )
}

/// Returns a VirtualService that sends all requests from one specific user to v2. Of the other requests, it sends
/// `to_v2` percent to v2 and the rest to v1.
fn virtual_service(name: &str, hosts: &str, to: &str, gateways: &str, to_v2: u32) -> String {
    format!(
        "
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: {name}, namespace: members}}
spec:
  hosts: [{hosts}]
  gateways: [{gateways}]
  http:
  - match: [{{headers: {{end-user: {{exact: jason}}}}}}]
    route: [{{destination: {{host: {to}, subset: v2}}}}]
  - route:
    - {{destination: {{host: {to}, subset: v1}}, weight: {}}}
    - {{destination: {{host: {to}, subset: v2}}, weight: {to_v2}}}
",
        100 - to_v2
    )
}

fn deployment(version: &str) -> String {
    format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web-{version}, namespace: members}}
spec:
  replicas: 1
  selector: {{matchLabels: {{app: web, version: {version}}}}}
  template:
    metadata: {{labels: {{app: web, version: {version}}}}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{{name: VERSION, value: {version}}}]
        ports: [{{containerPort: 8080}}]
"
    )
}

struct Fixture {
    cluster: Cluster,
    kubectl: Kubectl,
    node: PathBuf,
    address: Ipv4Addr,
    token: PathBuf,
}

#[test]
fn stock_envoy_and_proxyless_grpc_join_the_mesh() -> Result<()> {
    let mut fixture = Fixture::up()?;
    let result = fixture
        .envoy("delta", "server-1")
        .and_then(|()| fixture.envoy("state-of-the-world", ""))
        .and_then(|()| fixture.grpc())
        .with_context(|| fixture.cluster.logs());
    result?;
    fixture.cluster.down()
}

impl Fixture {
    fn up() -> Result<Self> {
        let cluster = Cluster::up(&["--servers", "3", "--nodes", "1"])?;
        let kubectl = cluster.kubectl("1.37")?;
        let node = cluster.machine("node-1")?;
        let text = |field: &str| {
            node[field]
                .as_str()
                .map(str::to_owned)
                .context("machine entry lacks a field")
        };
        let address: Ipv4Addr = text("address")?.parse()?;
        let mut manifest = SERVICES.to_owned();
        for version in ["v1", "v2"] {
            manifest.push_str("---");
            manifest.push_str(&deployment(version));
        }

        kubectl.apply(&manifest)?;
        kubectl.apply(&ROUTING.replace("ADDRESS", &address.to_string()))?;
        kubectl.apply(&virtual_service("web", "web.example", "web", "gate", 25))?;
        kubectl.apply(MTLS_MANIFEST)?;
        kubectl.apply(&envoy_service("envoy", "default", address))?;
        kubectl.apply(&envoy_service("impostor", "other", address))?;

        let echo = "echo.members.svc.cluster.local";
        kubectl.apply(&virtual_service("echo", echo, echo, "mesh", 25))?;
        let token = cluster.scratch().join("token");
        let (issued_token, _) = eventually("a token is issued", TIMEOUT, || {
            kubectl.ok(&[
                "-n",
                NAMESPACE,
                "create",
                "token",
                "default",
                "--duration=1h",
            ])
        })?;
        std::fs::write(&token, issued_token.trim())?;
        Ok(Self {
            node: PathBuf::from(text("namespace")?),
            cluster,
            kubectl,
            address,
            token,
        })
    }

    fn trireme(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(e2e::cluster::trireme()?)
            .args(arguments)
            .arg("--data")
            .arg(self.cluster.data())
            .output()?;
        ensure!(
            output.status.success(),
            "trireme {arguments:?} failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts a process in the node's network namespace, from which pods are reachable.
    fn spawn(&self, program: &Path, arguments: &[&str], log: &str) -> Result<ChildGuard> {
        let log = std::fs::File::create(self.cluster.scratch().join(log))?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = trireme_network::spawn_in_netns(&mut command, &self.node)?;
        Ok(ChildGuard(child))
    }

    /// Returns the control plane server that a workload is connected to, and the workload's sync state for each xDS
    /// resource type.
    fn states(&self, workload: &str) -> Result<(String, BTreeMap<String, String>)> {
        let status: Value =
            serde_json::from_str(&self.trireme(&["mesh", "status", "-o", "json"])?)?;
        let all = status["workloads"]
            .as_array()
            .context("mesh status has no workloads")?;
        let found = all.iter().find(|one| one["name"] == workload);
        let found = found.with_context(|| format!("{workload} is not connected: {status}"))?;
        let kinds = found["kinds"]
            .as_array()
            .context("workload status has no kinds")?
            .iter();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let states = kinds.map(|kind| (text(&kind["service"]), text(&kind["state"])));
        Ok((text(&found["server"]), states.collect()))
    }

    /// Runs Envoy as a gateway. If `failover` is not empty, the server that Envoy is connected to is killed during the
    /// test.
    fn envoy(&mut self, protocol: &str, failover: &str) -> Result<()> {
        let token = self.token.display().to_string();
        let admin = ADMIN_PORT.to_string();
        let bootstrap = self.trireme(&[
            "mesh",
            "bootstrap",
            "--envoy",
            "--namespace",
            NAMESPACE,
            "--workload",
            "gate",
            "--label",
            "istio=members-gate",
            "--router",
            "--address",
            &self.address.to_string(),
            "--token-file",
            &token,
            "--admin-port",
            &admin,
            "--protocol",
            protocol,
        ])?;
        let file = self.cluster.scratch().join("envoy.yaml");
        std::fs::write(&file, bootstrap)?;
        let program = peers().join("envoy/bin/envoy");
        ensure!(
            program.exists(),
            "{} is missing; run scripts/peers.sh to download it",
            program.display()
        );
        let file = file.display().to_string();
        let arguments = ["-c", &file, "--concurrency", "1", "--use-dynamic-base-id"];
        let _envoy = self.spawn(&program, &arguments, &format!("envoy-{protocol}.log"))?;
        let log = || {
            let path = self.cluster.scratch().join(format!("envoy-{protocol}.log"));
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(30)..].join("\n")
        };
        let (_, elapsed) = eventually("Envoy serves requests", TIMEOUT, || {
            self.responding_version(&[])
        })
        .with_context(log)?;
        println!(
            "envoy, {protocol}: serving after {:.2} s",
            elapsed.as_secs_f64()
        );
        self.check_split(0.25).with_context(log)?;
        self.check_mtls().with_context(log)?;
        let (server, states) = self.all_synced("gate.members")?;
        println!("envoy, {protocol}: connected to {server}: {states:?}");
        for kind in ["CDS", "EDS", "LDS", "RDS"] {
            ensure!(
                states.contains_key(kind),
                "{kind} is missing from {states:?}"
            );
        }

        let changed = std::time::Instant::now();
        self.kubectl
            .apply(&virtual_service("web", "web.example", "web", "gate", 100))?;
        // The previous route sent only 25 % of requests to v2. Twenty consecutive responses from v2 therefore show that
        // the new route is in effect.
        eventually("all requests go to v2", TIMEOUT, || {
            for _ in 0..20 {
                ensure!(self.responding_version(&[])? == "v2");
            }
            Ok(())
        })?;
        println!(
            "envoy, {protocol}: route change applied after {:.2} s, including kubectl",
            changed.elapsed().as_secs_f64()
        );
        for _ in 0..50 {
            ensure!(
                self.responding_version(&[])? == "v2",
                "some requests still go to v1"
            );
        }
        if !failover.is_empty() {
            self.check_server_failover(&server)?;
        }
        self.kubectl
            .apply(&virtual_service("web", "web.example", "web", "gate", 25))?;
        eventually("v1 receives traffic again", TIMEOUT, || {
            let mut versions = (0..20)
                .map(|_| self.responding_version(&[]))
                .collect::<Result<Vec<_>>>()?;
            versions.sort();
            ensure!(versions[0] == "v1");
            Ok(())
        })?;
        Ok(())
    }

    /// Checks mTLS in both directions between Envoy and a pod with a Trireme sidecar. One request goes from Envoy to
    /// the pod, back to Envoy, and to the pod again. Each receiving proxy must add the client's identity and its own
    /// identity to `x-forwarded-client-cert`.
    fn check_mtls(&self) -> Result<()> {
        let gateway = SocketAddr::from((self.address, GATEWAY_PORT));
        let call_via = |service: &str| {
            let path = format!("/call/{service}.sidecars/headers");
            http::get(gateway, "side.example", &path, &[])
        };
        let [envoy, side] = ["members/sa/default", "sidecars/sa/side"]
            .map(|it| format!("spiffe://cluster.local/ns/{it}"));
        eventually("mTLS works in both directions", TIMEOUT, || {
            let response = call_via("envoy")?;
            let mut lines = response.body.lines();
            let header = lines.find_map(|it| it.strip_prefix("x-forwarded-client-cert: "));
            let hops: Vec<&str> = header.unwrap_or_default().split(',').collect();
            for (server, client) in [(&envoy, &side), (&side, &envoy)] {
                let identity_fields = [format!("By={server}"), format!("URI={client}")];
                let has_identities =
                    |hop: &&str| identity_fields.iter().all(|end| hop.contains(end));
                ensure!(
                    hops.iter().any(has_identities),
                    "{identity_fields:?}: {response:?}"
                );
            }
            Ok(())
        })?;
        eventually(
            "a connection that expects another identity fails",
            TIMEOUT,
            || {
                let response = call_via("impostor")?;
                ensure!(
                    response.status == 503 && response.body.contains("connection failure"),
                    "{response:?}"
                );
                Ok(())
            },
        )
        .map(drop)
    }

    /// Kills the server that Envoy is connected to. Requests must keep working, and Envoy must reconnect to another
    /// server.
    fn check_server_failover(&self, server: &str) -> Result<()> {
        let pid = self.cluster.pid_of(server)?;
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(pid),
            nix::sys::signal::Signal::SIGKILL,
        )?;
        for _ in 0..50 {
            self.responding_version(&[])
                .context("request failed while Envoy's server was down")?;
        }
        let (new_server, elapsed) =
            eventually("Envoy connects to another server", TIMEOUT, || {
                let (new_server, states) = self.all_synced("gate.members")?;
                ensure!(
                    new_server != server,
                    "still connected to {server}: {states:?}"
                );
                Ok(new_server)
            })?;
        println!(
            "envoy: {server} killed, connected to {new_server} after {:.1} s",
            elapsed.as_secs_f64()
        );
        Ok(())
    }

    fn all_synced(&self, workload: &str) -> Result<(String, BTreeMap<String, String>)> {
        let (found, _) = eventually(
            "the workload has acknowledged all configuration",
            TIMEOUT,
            || {
                let (server, states) = self.states(workload)?;
                let synced = states
                    .values()
                    .all(|state| state == "SYNCED" || state == "NOT SENT");
                ensure!(synced, "{states:?}");
                Ok((server, states))
            },
        )?;
        Ok(found)
    }

    /// Sends a request through the Envoy gateway, and returns the version (`v1` or `v2`) of the backend that responded.
    fn responding_version(&self, headers: &[(&str, &str)]) -> Result<String> {
        let gateway = SocketAddr::from((self.address, GATEWAY_PORT));
        let response = http::get(gateway, "web.example", "/", headers)?;
        ensure!(response.status == 200, "{response:?}");
        let found = ["v1", "v2"]
            .into_iter()
            .find(|version| response.body.contains(version));
        Ok(found.with_context(|| format!("{response:?}"))?.to_owned())
    }

    fn check_split(&self, share: f64) -> Result<()> {
        for _ in 0..20 {
            let version = self.responding_version(&[("end-user", "jason")])?;
            ensure!(version == "v2", "jason was routed to {version}");
        }
        let mut v2_count = 0;
        for _ in 0..SAMPLE_SIZE {
            v2_count += u32::from(self.responding_version(&[])? == "v2");
        }
        check_share(v2_count, share)
    }

    fn grpc(&self) -> Result<()> {
        let python = peers().join("grpc/bin/python");
        ensure!(
            python.exists(),
            "{} is missing; run scripts/peers.sh to download it",
            python.display()
        );

        let script =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/xds_clients/grpc_member.py");
        let script = script.display().to_string();
        let mut upstreams = Vec::new();
        for (port, version) in GRPC_PORTS.into_iter().zip(["v1", "v2"]) {
            let port = port.to_string();
            let arguments = [&script, "serve", &port, version];
            upstreams.push(self.spawn(&python, &arguments, &format!("grpc-{version}.log"))?);
        }

        let ca = self.cluster.scratch().join("ca.crt");
        let kubeconfig = std::fs::read_to_string(self.kubectl.kubeconfig())?;
        let kubeconfig: Value = trireme_yaml::from_str(&kubeconfig)?;
        let encoded = kubeconfig["clusters"][0]["cluster"]["certificate-authority-data"].as_str();
        let encoded = encoded.context("kubeconfig has no CA")?;
        let decoded = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, encoded)?;
        std::fs::write(&ca, decoded)?;

        let bootstrap = self.trireme(&[
            "mesh",
            "bootstrap",
            "--grpc",
            "--namespace",
            NAMESPACE,
            "--workload",
            "caller",
            "--token-file",
            &self.token.display().to_string(),
            "--ca-file",
            &ca.display().to_string(),
        ])?;

        let file = self.cluster.scratch().join("grpc.json");
        std::fs::write(&file, bootstrap)?;
        let call = |count: u32, metadata: &[&str]| -> Result<BTreeMap<String, u32>> {
            let mut command = Command::new(&python);
            command
                .args([
                    &script,
                    "call",
                    "xds:///echo.members.svc.cluster.local:9000",
                ])
                .arg(count.to_string())
                .args(metadata)
                .env("GRPC_XDS_BOOTSTRAP", &file)
                .env("GRPC_EXPERIMENTAL_XDS_BOOTSTRAP_CALL_CREDS", "true")
                .env("GRPC_VERBOSITY", "ERROR")
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            let child = trireme_network::spawn_in_netns(&mut command, &self.node)?;
            let output = child.wait_with_output()?;
            ensure!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
            Ok(serde_json::from_slice(&output.stdout)?)
        };

        let (_, elapsed) = eventually("gRPC calls succeed", TIMEOUT, || call(1, &[]))?;
        println!("grpc: first response after {:.2} s", elapsed.as_secs_f64());
        let jason = call(20, &["end-user=jason"])?;
        ensure!(
            jason == BTreeMap::from([("v2".to_owned(), 20)]),
            "jason: {jason:?}"
        );

        let all = call(SAMPLE_SIZE, &[])?;
        println!("grpc: {all:?} of {SAMPLE_SIZE}");
        check_share(all.get("v2").copied().unwrap_or(0), 0.25)
    }
}

fn check_share(v2_count: u32, share: f64) -> Result<()> {
    let found = f64::from(v2_count) / f64::from(SAMPLE_SIZE);
    ensure!(
        (found - share).abs() < TOLERANCE,
        "{v2_count} of {SAMPLE_SIZE} requests went to v2, expected a share of {share}"
    );
    Ok(())
}
