//! `trireme import` from a real kube-apiserver with its controllers, and from a snapshot of its etcd. The tests that need
//! no nodes are Python scripts in this directory.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::{ChildGuard, Cluster, Kubectl, eventually};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(120);
const SNAPSHOT: &str =
    "--etcd-snapshot snapshot.db --encryption-config encryption.yaml --allow-unencrypted";

fn run(kubectl: &Kubectl, arguments: &str) -> Result<String> {
    kubectl.ok(&["-n", "shop"]
        .into_iter()
        .chain(arguments.split(' '))
        .collect::<Vec<_>>())
}

fn expect(kubectl: &Kubectl, object: &str, path: &str, expected: &str) -> Result<()> {
    eventually(object, TIMEOUT, || {
        let found = run(kubectl, &format!("get {object} -o jsonpath={path}"))?;
        ensure!(found == expected, "{path} is {found:?}, not {expected:?}");
        Ok(())
    })
    .map(drop)
}

/// Starts Kubernetes, fills it, and leaves its kubeconfig and a snapshot in `directory`.
fn start_source(programs: &Path, directory: &Path) -> Result<Vec<ChildGuard>> {
    let client = trireme_testing::reserve_address();
    let peer = trireme_testing::reserve_address();
    let api = trireme_testing::reserve_address();
    let kubeconfig = json!({
        "clusters": [{"name": "a", "cluster": {"server": format!("https://{api}"), "insecure-skip-tls-verify": true}}],
        "users": [{"name": "a", "user": {"token": "test"}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}], "current-context": "a",
    });
    for (name, text) in [
        ("source", &*kubeconfig.to_string()),
        ("tokens", "test,admin,1,system:masters"),
        (
            "key",
            &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem(),
        ),
        ("encryption.yaml", include_str!("import/encryption.yaml")),
    ] {
        std::fs::write(directory.join(name), text)?;
    }

    ensure!(
        Command::new("openssl")
            .args("pkey -in key -pubout -out public".split(' '))
            .current_dir(directory)
            .status()?
            .success()
    );

    let start = |name: &str, arguments: &str| {
        let mut command = Command::new(programs.join(name));
        command
            .args(arguments.split_whitespace())
            .current_dir(directory)
            .stdout(Stdio::null());
        anyhow::Ok(ChildGuard(
            command
                .stderr(std::fs::File::create(directory.join(name))?)
                .spawn()?,
        ))
    };

    let mut processes = vec![
        start("etcd", &format!("--listen-client-urls http://{client} --advertise-client-urls http://{client} --listen-peer-urls http://{peer}"))?,
        start("kube-apiserver", &format!(
            "--etcd-servers http://{client} --bind-address 127.0.0.1 --secure-port {} --advertise-address 192.0.2.1
            --cert-dir certificates --token-auth-file tokens --authorization-mode RBAC --service-account-issuer test
            --service-account-key-file public --service-account-signing-key-file key --encryption-provider-config encryption.yaml
            --service-cluster-ip-range 10.42.0.0/15 --service-node-port-range 29000-32767", api.port()))?,
    ];
    let kubectl = Kubectl::new("1.37", &directory.join("source"), directory)?;
    eventually("kube-apiserver is ready", TIMEOUT, || {
        run(&kubectl, "get --raw /readyz")
    })
    .with_context(|| {
        std::fs::read_to_string(directory.join("kube-apiserver")).unwrap_or_default()
    })?;
    kubectl.apply(include_str!("import/source.yaml"))?;
    processes.push(start(
        "kube-controller-manager",
        "--kubeconfig source --secure-port 0 --leader-elect=false",
    )?);
    expect(&kubectl, "pvc/data", "{.status.phase}", "Bound")?;
    expect(&kubectl, "deploy/web", "{.status.replicas}", "1")?;
    kubectl.apply(
        "apiVersion: example.com/v1\nkind: Database\nmetadata: {name: main, namespace: shop}",
    )?;

    let uid = run(
        &kubectl,
        r#"patch database main --subresource=status --type=merge -p {"status":{"phase":"Ready"}} -o jsonpath={.metadata.uid}"#,
    )?;
    let owner =
        json!({"apiVersion": "example.com/v1", "kind": "Database", "name": "main", "uid": uid});
    run(
        &kubectl,
        &format!(
            "patch configmap settings -p {}",
            json!({"metadata": {"ownerReferences": [owner]}})
        ),
    )?;
    run(&kubectl, "delete configmap deleted")?;

    let saved = Command::new("etcdctl")
        .args([
            "--endpoints",
            &client.to_string(),
            "snapshot",
            "save",
            "snapshot.db",
        ])
        .current_dir(directory)
        .output()?;
    ensure!(saved.status.success(), "{saved:?}");
    Ok(processes)
}

fn check_import(directory: &Path, source: &str) -> Result<()> {
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "1", "--no-sample"])?;
    let kubectl = cluster.kubectl("1.37")?;
    let command = |arguments: &str| {
        let mut command = Command::new(trireme()?);
        command
            .args(["import", "--data"])
            .arg(cluster.data())
            .args(arguments.split(' '))
            .current_dir(directory);
        anyhow::Ok(command)
    };
    let import = |arguments: &str, succeeds: bool, expected: &str| {
        let output = command(arguments)?.output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.success() == succeeds && text.contains(expected),
            "{arguments}: expected {expected:?} in\n{text}"
        );
        Ok(())
    };
    import(
        "--etcd-snapshot truncated.db",
        false,
        "truncated or damaged",
    )?;
    import(
        "--etcd-snapshot snapshot.db --dry-run",
        false,
        "rejected  secrets/shop/password: encrypted",
    )?;
    import(
        "--etcd-snapshot snapshot.db --encryption-config encryption.yaml --dry-run",
        false,
        "rejected  ConfigMap shop/settings: loses its encryption",
    )?;
    import(
        &format!("{source} --dry-run"),
        true,
        "imported  Service shop/outside: gets a new",
    )?;
    ensure!(
        run(&kubectl, "get namespace shop").is_err(),
        "a dry run changed the cluster"
    );

    let mut interrupted = ChildGuard(command(source)?.stdout(Stdio::piped()).spawn()?);
    let mut lines = BufReader::new(interrupted.0.stdout.take().context("piped")?)
        .lines()
        .map_while(Result::ok);
    ensure!(lines.any(|it| it.contains("ConfigMap shop/settings")));
    drop(interrupted);
    import(
        source,
        true,
        "skipped   ConfigMap kube-system/coredns: Trireme replaces",
    )?;
    import(source, true, "\n0 imported")?;

    // The node handles its pods in order, so it has seen the imported pod when a later one is ready.
    run(
        &kubectl,
        "run later --image trireme.local/hello --image-pull-policy IfNotPresent",
    )?;
    expect(&kubectl, "pod/later", "{.status.phase}", "Running")?;
    expect(
        &kubectl,
        "pod/db-0",
        "{.status.conditions[0].reason}",
        "SchedulingGated",
    )?;
    expect(
        &kubectl,
        "pod/pinned job/report",
        "{.items[*].status.startTime}",
        "",
    )?;
    import("--start", true, "started   Pod shop/pinned")?;

    let uid = |object| {
        run(
            &kubectl,
            &format!("get {object} -o jsonpath={{.metadata.uid}}"),
        )
    };
    for (object, path, expected) in [
        ("secret/password", "{.data.value}", "c3dvcmRmaXNo"),
        (
            "configmaps",
            "{.items[*].metadata.name}",
            "kube-root-ca.crt settings",
        ),
        (
            "configmap/settings",
            "{.metadata.ownerReferences[*].uid}",
            &uid("database/main")?,
        ),
        ("database/main", "{.status.phase}", "Ready"),
        ("sa/default", "{.imagePullSecrets[0].name}", "registry"),
        (
            "service/inside",
            "{.spec.clusterIP},{.spec.ports[0].nodePort}",
            "10.43.7.7,30007",
        ),
        (
            "deploy/web statefulset/db",
            "{.items[*].status.readyReplicas}",
            "1 1",
        ),
        (
            "replicasets",
            "{.items[*].metadata.ownerReferences[*].uid}",
            &uid("deploy/web")?,
        ),
        ("pod/pinned", "{.status.phase}", "Running"),
        ("job/report", "{.status.active}", "1"),
        ("hpa/web", "{.spec.metrics[0].resource.name}", "memory"),
        (
            "pvc/data",
            "{.status.phase},{.spec.volumeName}",
            "Bound,data",
        ),
        ("pv/data", "{.spec.persistentVolumeReclaimPolicy}", "Retain"),
        ("nodes", "{.items[*].metadata.name}", "node-1"),
    ] {
        expect(&kubectl, object, path, expected)?;
    }
    cluster.down()
}

/// Returns the directory with the binaries of Kubernetes, or reports the test as skipped.
fn kubernetes_programs() -> Option<PathBuf> {
    let programs = std::env::var_os("TRIREME_KUBERNETES")
        .map_or_else(|| e2e::kubectl::peers().join("kubernetes"), PathBuf::from);
    if !programs.join("kube-apiserver").exists() {
        trireme_testing::skip(format!(
            "{} has no kube-apiserver; set TRIREME_KUBERNETES",
            programs.display()
        ));
        return None;
    }
    Some(programs)
}

/// Returns the command for a script in this directory, with kubectl and Helm in its `PATH`.
fn script(name: &str) -> Result<Command> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/import");
    let tools = e2e::kubectl::peers().join("kubectl-1.37");
    let mut command = Command::new("python3");
    command
        .arg("-B")
        .arg(directory.join(name))
        .env("TRIREME", trireme()?)
        .env(
            "PATH",
            format!("{}:{}", tools.display(), std::env::var("PATH")?),
        );
    Ok(command)
}

fn run_script(command: &mut Command) -> Result<()> {
    let status = e2e::isolation::in_private_network(|| Ok(command.status()?))?;
    ensure!(status.success(), "the script failed: {status}");
    Ok(())
}

#[test]
fn an_import_changes_nothing_silently() -> Result<()> {
    run_script(&mut script("rules.py")?)
}

#[test]
#[ignore = "needs the binaries of Kubernetes"]
fn generated_clusters_behave_like_their_sources() -> Result<()> {
    let Some(programs) = kubernetes_programs() else {
        return Ok(());
    };
    // The default covers each format of the source once.
    let clusters = std::env::var("TRIREME_IMPORT_CLUSTERS").unwrap_or_else(|_| "5".to_owned());
    run_script(
        script("equivalence.py")?
            .args(["0", &clusters])
            .env("TRIREME_KUBERNETES", programs),
    )
}

#[test]
#[ignore = "needs the binaries of Kubernetes"]
fn a_kubernetes_cluster_moves_in() -> Result<()> {
    let Some(programs) = kubernetes_programs() else {
        return Ok(());
    };
    let scratch = tempfile::tempdir()?;
    let _source = start_source(&programs, scratch.path())?;
    let snapshot = std::fs::read(scratch.path().join("snapshot.db"))?;
    std::fs::write(
        scratch.path().join("truncated.db"),
        &snapshot[..snapshot.len() / 2],
    )?;
    check_import(scratch.path(), SNAPSHOT).context("from the snapshot")?;
    check_import(scratch.path(), "--kubeconfig source").context("through the kubeconfig")
}
