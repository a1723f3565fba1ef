//! `trireme credentials create`: gets a client certificate through a CertificateSigningRequest, and prints a kubeconfig.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_client::{Client, DeleteOptions};
use trireme_identity::{CertificateId, Credential, user_request};
use trireme_model::kinds::CERTIFICATE_SIGNING_REQUEST as CSR;
use trireme_model::meta;

use crate::connect::Connection;
use crate::join::server_address;
use crate::rest::items;

/// Allows for a leader election.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub struct Options {
    /// Name of the user, such as an email address
    user: String,
    /// Group of the user; can be repeated
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Lifetime of the certificate in hours, up to that of the servers' own certificates
    #[arg(long, default_value_t = 720, value_parser = clap::value_parser!(u32).range(1..=87_600))]
    hours: u32,
    /// Address of the API in the kubeconfig, as HOST:PORT [default: the address that this command uses]
    #[arg(long, value_parser = server_address)]
    server: Option<String>,
}

pub async fn run(options: Options, connection: &Connection) -> Result<()> {
    for name in options.groups.iter().chain([&options.user]) {
        check_name(name)?;
    }
    let client = connection.client()?;
    let ca_pem = connection.ca_pem().await?;
    let (key_pem, request_pem) = user_request(&options.user, &options.groups)?;

    let request = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": {"generateName": "trireme-credentials-"},
        "spec": {
            "request": STANDARD.encode(request_pem),
            "signerName": "kubernetes.io/kube-apiserver-client",
            "usages": ["client auth"],
            "expirationSeconds": options.hours * 3600,
        },
    });
    let request = client.create(CSR, "", &request).await?;
    let name = meta::name(&request).to_owned();
    let signed = tokio::time::timeout(SIGNING_TIMEOUT, approve_and_wait(&client, request)).await;
    let signed = signed.context("timed out waiting for the certificate");
    let certificate_pem = match signed.and_then(|result| result) {
        Ok(pem) => pem,
        Err(error) => {
            // A leftover CSR is harmless: its private key is discarded, and it is deleted after a day.
            let _ = client
                .delete(CSR, "", &name, &DeleteOptions::default())
                .await;
            return Err(error);
        }
    };
    // The leader records it too, but possibly after the next command has listed the credentials.
    let _ = client.record_certificate(certificate_pem.clone()).await;

    let id = CertificateId::of_pem(&certificate_pem).context("the certificate is invalid")?;
    let address = options
        .server
        .as_deref()
        .unwrap_or(connection.access.address());
    let credential = Credential {
        certificate_pem,
        key_pem,
    };
    print!(
        "{}",
        trireme_daemon::user_kubeconfig(&options.user, address, &ca_pem, &credential)
    );
    eprintln!(
        "issued certificate {} for {}, which expires at {}",
        &id.fingerprint[..super::SHORT_ID_DIGITS],
        options.user,
        super::date(Timestamp::from_second(id.not_after).ok())
    );
    Ok(())
}

fn check_name(name: &str) -> Result<()> {
    ensure!(
        !name.is_empty() && name.trim() == name && !name.contains(char::is_control),
        "invalid name {name:?}: it is empty, has a control character, or begins or ends with a space"
    );
    ensure!(
        !name.starts_with("system:") && !name.starts_with("trireme:"),
        "the name {name:?} is reserved; for an administrator, bind the ClusterRole cluster-admin to a user or a group"
    );
    Ok(())
}

/// Approves a request, and returns its certificate as PEM.
async fn approve_and_wait(client: &Client, mut request: Value) -> Result<String> {
    request["status"]["conditions"] = json!([{
        "type": "Approved",
        "status": "True",
        "reason": "TriremeCredentialsCreate",
    }]);
    client.update_subresource(CSR, "approval", &request).await?;

    loop {
        let current = client.get(CSR, "", meta::name(&request)).await?;
        let status = &current["status"];
        if let Some(encoded) = status["certificate"].as_str() {
            return Ok(String::from_utf8(STANDARD.decode(encoded)?)?);
        }
        for condition in items(&status["conditions"]) {
            if condition["type"] != "Approved" {
                bail!("the request was not signed: {}", condition["message"]);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
