//! A company's CA as the cluster CA. OpenSSL creates the CAs, and judges the chains together with kubectl.

use anyhow::{Result, ensure};

use super::rig::{Rig, with_rig};
use super::{expect_error, shell};

/// Creates a root, an RSA intermediate as Active Directory names it, an ECDSA root, and an employee's certificate.
const COMPANY: &str = r"
    new() { name=$1 subject=$2; shift 2; openssl req -x509 -key $name.key -subj $subject -days 30 -out $name.pem $@; }
    openssl genrsa -out root.key 2048
    new root /CN=Root
    openssl genrsa -traditional -out rsa.key 3072
    new rsa /DC=com/DC=example/CN=Cluster -CA root.pem -CAkey root.key
    openssl ecparam -genkey -name secp384r1 -out ec.key
    new ec /CN=Next
    cp ec.key limited.key
    new limited /CN=Limited -addext 'nameConstraints=permitted;DNS:.example.com'
    openssl genrsa -out employee.key 2048
    new employee /O=system:masters/CN=employee -CA root.pem -CAkey root.key -addext basicConstraints=CA:FALSE
    cat rsa.pem root.pem > chain.pem";

/// Returns the status of a request by curl, which trusts only `ca_file`.
fn status(rig: &Rig, ca_file: &str, certificate: &str, key: &str) -> Result<String> {
    let url = format!("https://127.0.0.1:{}/api/v1/secrets", Rig::api_port(1));
    let flags = format!("--cacert {ca_file} --cert {certificate} --key {key}");
    let script = format!("curl -sS --noproxy '*' -o /dev/null -w '%{{http_code}}' {flags} {url}");
    shell(rig.scratch(), &script)
}

fn rotate_to(rig: &Rig, certificate: &str, key: &str) -> Result<String> {
    let path = |name: &str| rig.scratch().join(name).display().to_string();
    let files = [
        "--ca-certificate",
        &path(certificate),
        "--ca-key",
        &path(key),
    ];
    rig.run(1, &[&["certificates", "rotate"][..], &files].concat())
}

#[test]
fn company_ca_is_used_at_bootstrap_and_in_a_rotation() -> Result<()> {
    with_rig(|rig| {
        shell(rig.scratch(), COMPANY)?;
        shell(
            rig.scratch(),
            "mkdir -p s1/tls; sed 's/$/\\r/' chain.pem > s1/tls/ca.pem; cp ec.key s1/tls/ca-key.pem",
        )?;
        rig.spawn(1, &["--bootstrap"])?;
        rig.wait_for_exit(1, "does not belong to the certificate")?;

        shell(
            rig.scratch(),
            "cmp ec.key s1/tls/ca-key.pem; sed 's/$/\\r/' rsa.key > s1/tls/ca-key.pem",
        )?;
        rig.start(1, &["--bootstrap"])?;
        rig.join(2, "server")?;
        let admin = |ca_file| status(rig, ca_file, "s1/tls/admin.pem", "s1/tls/admin-key.pem");
        ensure!(admin("root.pem")? == "200");
        ensure!(status(rig, "root.pem", "employee.pem", "employee.key")? == "401");

        expect_error(
            rotate_to(rig, "employee.pem", "employee.key"),
            "not that of a CA",
        )?;
        expect_error(
            rotate_to(rig, "root.pem", "root.key"),
            "must not be the current CA",
        )?;
        expect_error(
            rotate_to(rig, "limited.pem", "limited.key"),
            "name constraints",
        )?;
        expect_error(
            rig.run(1, &["certificates", "rotate", "--all"]),
            "uses your own CA",
        )?;
        rotate_to(rig, "ec.pem", "ec.key")?;
        ensure!(admin("ec.pem")? == "200");
        ensure!(status(rig, "ec.pem", "employee.pem", "employee.key")? == "401");
        rig.run(1, &["certificates", "rotate", "--finish"])?;
        rig.kubectl(2)?.ok(&["get", "secrets"])?;

        expect_error(
            rotate_to(rig, "chain.pem", "rsa.key"),
            "has used that CA's key before",
        )
    })
}

#[test]
fn openssl_verifies_servers_with_the_previous_and_the_new_ca() -> Result<()> {
    with_rig(|rig| {
        rig.start(1, &["--bootstrap"])?;
        let admin = |ca_file| status(rig, ca_file, "s1/tls/admin.pem", "s1/tls/admin-key.pem");
        for _ in 0..2 {
            shell(rig.scratch(), "cp s1/tls/ca.pem previous.pem")?;
            for flags in [&[][..], &["--finish"]] {
                rig.run(1, &[&["certificates", "rotate"][..], flags].concat())?;
                ensure!(admin("previous.pem")? == "200");
                ensure!(admin("s1/tls/ca.pem")? == "200");
            }
        }
        Ok(())
    })
}
