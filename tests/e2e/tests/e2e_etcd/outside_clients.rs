//! Runs kube-apiserver, Patroni and CoreDNS on the etcd API.

use anyhow::Result;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::{Fixture, free_address, has_peer};

fn kill_leader(fixture: &Fixture) -> Result<()> {
    fixture
        .cluster
        .stop_machine(&fixture.cluster.leader()?, Signal::SIGKILL)
        .map(drop)
}

#[test]
#[ignore = "needs kube-apiserver"]
fn kube_apiserver_runs_and_survives_the_loss_of_the_leader() -> Result<()> {
    if !has_peer("kubernetes") {
        return Ok(());
    }
    let fixture = Fixture::start(3, &[])?;
    let address = free_address()?;
    fixture.run(&format!(
        "openssl genrsa -out key; echo token,admin,1,system:masters > tokens; KUBECONFIG=guest
        kubectl config set-cluster a --server https://{address} --insecure-skip-tls-verify
        kubectl config set-credentials a --token token
        kubectl config set-context a --cluster a --user a; kubectl config use-context a"
    ))?;

    let _server = fixture.spawn("apiserver", &format!("kube-apiserver --etcd-servers $ETCDCTL_ENDPOINTS
        --etcd-cafile ca.pem --etcd-certfile guest.pem --etcd-keyfile guest-key.pem
        --bind-address 127.0.0.1 --secure-port {} --advertise-address 192.0.2.1 --cert-dir certificates --token-auth-file tokens
        --service-account-issuer test --service-account-key-file key --service-account-signing-key-file key
        --service-cluster-ip-range 10.96.0.0/16 --etcd-compaction-interval 3s --event-ttl 5s", address.port()))?;
    let guest = |script: &str| fixture.wait_for(&format!("KUBECONFIG=guest; {script}"));
    guest("kubectl get --raw /readyz")?;

    let _controllers = fixture.spawn(
        "controllers",
        "kube-controller-manager --kubeconfig guest --secure-port 0",
    )?;
    guest("kubectl create deployment web --image web --replicas 20")?;
    guest("[ $(kubectl get pods -o name --chunk-size 7 | wc -l) = 20 ]")?;
    fixture.fails("kubectl get deployment web", "NotFound")?;
    kill_leader(&fixture)?;
    guest(
        "kubectl scale deployment web --replicas 3; [ $(kubectl get pods -o name | wc -l) = 3 ]",
    )?;

    // Events expire through leases, and kube-apiserver compacts.
    guest("events=$(kubectl get events -o name); [ -z \"$events\" ]; kubectl get --raw /readyz")?;
    fixture.fails("etcdctl get a --rev 2", "has been compacted")
}

#[test]
#[ignore = "needs Patroni and PostgreSQL"]
fn patroni_fails_over() -> Result<()> {
    if !has_peer("patroni") {
        return Ok(());
    }
    let fixture = Fixture::start(3, &[])?;

    // PostgreSQL does not run as root, and another user cannot read root's home.
    fixture.run("chmod 755 .; chmod 644 *.pem; install -d -o nobody data
        cp -r $(dirname $(which patroni))/../lib/*/site-packages python
        etcdctl role add db; etcdctl role grant-permission db readwrite /service/ --prefix; etcdctl user add db:secret
        etcdctl user grant-role db db; etcdctl user add root:secret; etcdctl auth enable")?;

    let start = |name: &str| {
        let api = free_address()?;
        let database = free_address()?;
        let config = json!({
            "scope": "shop", "name": name, "restapi": {"listen": api}, "watchdog": {"mode": "off"},
            "etcd3": {
                "hosts": fixture.addresses, "protocol": "https", "username": "db", "password": "secret",
                "cacert": "ca.pem", "cert": "guest.pem", "key": "guest-key.pem",
            },
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 6}},
            "postgresql": {
                "listen": database, "connect_address": database, "data_dir": fixture.path(&format!("data/{name}")),
                "bin_dir": fixture.run("ls -d /usr/lib/postgresql/*/bin | tail -n 1")?, "pgpass": fixture.path(&format!("data/{name}.pass")),
                "parameters": {"unix_socket_directories": "."}, "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
            },
        });
        std::fs::write(fixture.path(name), config.to_string())?;
        // The namespaces end PostgreSQL and free its shared memory when Patroni is killed.
        let process = fixture.spawn(name, &format!("unshare --pid --ipc --mount-proc --kill-child setpriv --reuid nobody --regid nogroup --clear-groups --pdeathsig keep
            env HOME=data PYTHONPATH=python /usr/bin/python3 -m patroni {name}"))?;
        anyhow::Ok((process, format!("psql postgres://postgres@{database} -Atc")))
    };

    let (first, on_first) = start("first")?;
    fixture.wait_for(&format!(
        "{on_first} 'create table orders as select 1 as id'"
    ))?;
    let (_second, on_second) = start("second")?;
    fixture.wait_for(&format!("{on_second} 'select * from orders'"))?;
    fixture.fails(
        &format!("{on_second} 'insert into orders values (2)'"),
        "read-only",
    )?;
    kill_leader(&fixture)?;
    drop(first);
    fixture.wait_for(&format!("{on_second} 'insert into orders values (2)'"))?;
    assert_eq!(
        fixture.run(&format!("{on_second} 'select sum(id) from orders'"))?,
        "3"
    );
    assert_eq!(
        fixture.run("etcdctl --user db:secret get /service/shop/leader --print-value-only")?,
        "second"
    );
    Ok(())
}

#[test]
#[ignore = "needs CoreDNS"]
fn coredns_resolves_records() -> Result<()> {
    if !has_peer("coredns") {
        return Ok(());
    }
    let fixture = Fixture::start(1, &[])?;
    let address = free_address()?;
    let config = format!(
        "example.test:{} {{\nbind 127.0.0.1\netcd {{\nendpoint https://{}\ntls guest.pem guest-key.pem ca.pem\n}}\n}}\n",
        address.port(),
        fixture.addresses[0]
    );
    std::fs::write(fixture.path("Corefile"), config)?;
    let _server = fixture.spawn("coredns", "coredns")?;
    let lookup = format!("busybox nslookup -type=a web.example.test {address}");
    fixture.run(r#"etcdctl put /skydns/test/example/web/one '{"host": "192.0.2.7"}'"#)?;
    fixture.wait_for(&format!("{lookup} | grep 192.0.2.7"))?;
    fixture.run("etcdctl del /skydns --prefix")?;
    fixture.fails(&lookup, "NXDOMAIN")
}
