//! `trireme credentials revoke`: ends the access of a certificate, a user, a node or a server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use jiff::Timestamp;
use trireme_client::{Client, DeleteOptions, ListOptions};
use trireme_daemon::ETCD_USER_PREFIX;
use trireme_daemon::security::token::TokenRestrictions;
use trireme_identity::{CertificateId, MAX_ACCESS_DELAY, certificates};
use trireme_model::{kinds, meta};
use trireme_proto::v1::revoke_request::Target;
use trireme_proto::v1::{CredentialEntry, Server};

use super::explain;
use crate::rest::items;
use crate::status::collect_status;

const FINGERPRINT_DIGITS: usize = 64;
/// The shortest prefix of a fingerprint that identifies a certificate.
const MIN_ID_DIGITS: usize = 8;
/// Time for a revocation to reach the machines that are connected.
const PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// Further time in which a running node joins again if it has a valid token.
const REJOIN_DELAY: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
#[group(id = "target", required = true, multiple = false)]
pub struct Options {
    /// ID of a certificate in `trireme credentials list`, or the `credential-id` of an audit event
    id: Option<String>,
    /// PEM file of a certificate, or a kubeconfig that contains one
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Revoke all certificates that have been issued for this user so far, including unlisted ones
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Revoke the join token of this node, and delete its Node and its pods, which revokes their credentials
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Revoke the join token of this server or witness, remove it, and revoke its peer certificates and its node
    #[arg(long, value_name = "NAME")]
    server: Option<String>,
}

pub async fn run(options: Options, client: &Client) -> Result<()> {
    let entries = client.credentials().await.map_err(explain)?;
    // The caller's own credential may be the one that ends.
    let status = collect_status(client, None).await;

    if options.node.is_some() || options.server.is_some() {
        check_finalized(client).await?;
    }

    if let Some(user) = options.user {
        revoke_user(client, &entries, user).await?;
    } else if let Some(node) = &options.node {
        revoke_node(client, &entries, node).await?;
    } else if let Some(server) = &options.server {
        revoke_server(client, &entries, server).await?;
    } else {
        let fingerprint = match &options.certificate {
            Some(file) => fingerprint_of(file)?,
            None => resolve_id(&entries, &options.id.unwrap_or_default())?,
        };
        revoke_certificate(client, &entries, fingerprint).await?;
    }

    // When the command ends, the access has ended on every machine that is not named.
    tokio::time::sleep(PROPAGATION_DELAY + MAX_ACCESS_DELAY).await;
    if let Some(node) = &options.node {
        tokio::time::sleep(REJOIN_DELAY).await;
        ensure!(
            client.get(kinds::NODE, "", node).await.is_err(),
            "the machine has joined again with another token; run this command again, which revokes that token"
        );
    }
    let status = status.context("revoked, but failed to check that all machines are reachable")?;
    let servers = status.servers.iter().filter(|server| !server.healthy);
    let servers = servers.filter(|server| Some(&server.name) != options.server.as_ref());
    for server in servers {
        warn_unreachable("server", &server.name);
    }
    let nodes = status.nodes.iter().filter(|node| !node.ready);
    for node in nodes.filter(|node| Some(&node.name) != options.node.as_ref()) {
        warn_unreachable("node", &node.name);
    }
    for node in entries.iter().filter(|entry| entry.is_outdated) {
        eprintln!(
            "warning: node {} has not enrolled; if it runs release 0.3.0 or earlier, its kubelet API ignores revocations",
            node.name
        );
    }
    Ok(())
}

async fn check_finalized(client: &Client) -> Result<()> {
    let status = client.server_status().await?;
    let mut versions = status.servers.iter().map(|server| server.level);
    ensure!(
        versions.all(|version| version >= trireme_daemon::CREDENTIALS_CLUSTER_VERSION),
        "certificates can be revoked only after the upgrade is finalized; `trireme status` shows what blocks that"
    );
    Ok(())
}

fn warn_unreachable(role: &str, name: &str) {
    eprintln!(
        "warning: {role} {name} is not ready, and may accept the credential until it reaches the cluster again"
    );
}

fn fingerprint_of(file: &Path) -> Result<String> {
    let path = file.display();
    let text = std::fs::read_to_string(file).with_context(|| format!("failed to read {path}"))?;
    let text = text.trim_start_matches('\u{feff}');
    let pem = certificate_in_kubeconfig(text).unwrap_or_else(|| text.to_owned());
    let all = certificates(&pem).unwrap_or_default();
    let leaves = all.iter().filter_map(|der| CertificateId::of(der));
    ensure!(
        leaves.filter(|id| !id.is_ca).count() <= 1,
        "{path} has the certificates of several clients; revoke one at a time"
    );
    let id = CertificateId::of_pem(&pem);
    let id = id.with_context(|| {
        format!("{path} is neither a PEM certificate nor a kubeconfig with exactly one")
    })?;
    ensure!(
        !id.is_ca,
        "{path} is a CA; replace it with `trireme certificates rotate`"
    );
    ensure!(
        !id.name.starts_with("system:node:") && !id.name.starts_with("system:server:"),
        "{path} belongs to {}, which renews its certificate; use --node or --server",
        id.name
    );
    Ok(id.fingerprint)
}

fn certificate_in_kubeconfig(text: &str) -> Option<String> {
    let lines = text.lines();
    let mut values = lines.filter_map(|line| line.trim().strip_prefix("client-certificate-data:"));
    let only = values.next().filter(|_| values.next().is_none())?;
    String::from_utf8(STANDARD.decode(only.trim()).ok()?).ok()
}

/// Accepts a fingerprint as audit events and OpenSSL print it, or the prefix of a listed one.
fn resolve_id(entries: &[CredentialEntry], id: &str) -> Result<String> {
    let digits = id.rsplit('=').next().unwrap_or(id);
    let digits = digits.trim().replace(':', "").to_ascii_lowercase();
    ensure!(
        digits.len() >= MIN_ID_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit()),
        "{id:?} is not the ID of a certificate; use --user, --node or --server for a name, and `trireme token revoke` for \
         a join token"
    );
    if digits.len() == FINGERPRINT_DIGITS {
        return Ok(digits);
    }

    let fingerprints = entries.iter().map(|entry| &entry.fingerprint);
    let mut matching = fingerprints.filter(|fingerprint| fingerprint.starts_with(&digits));
    match (matching.next(), matching.next()) {
        (Some(only), None) => Ok(only.clone()),
        (Some(_), Some(_)) => bail!("several certificates begin with {id}; give more digits"),
        (None, _) => bail!("no certificate has the ID {id}; `trireme credentials list` shows them"),
    }
}

async fn revoke_certificate(
    client: &Client,
    entries: &[CredentialEntry],
    fingerprint: String,
) -> Result<()> {
    let target = Target::Fingerprint(fingerprint.clone());
    client.revoke(target).await.map_err(explain)?;
    match entries
        .iter()
        .find(|entry| entry.fingerprint == fingerprint)
    {
        Some(entry) => println!("revoked certificate {fingerprint} of {:?}", entry.name),
        None => println!(
            "revoked certificate {fingerprint}, which was not listed. If it is a machine's, use --node or --server too"
        ),
    }
    Ok(())
}

async fn revoke_user(client: &Client, entries: &[CredentialEntry], user: String) -> Result<()> {
    let count = |name: &str| {
        let certificates = entries.iter().filter(|entry| !entry.fingerprint.is_empty());
        certificates.filter(|entry| entry.name == name).count()
    };
    let target = Target::User(user.clone());
    client.revoke(target).await.map_err(explain)?;
    println!(
        "revoked all certificates of user {user:?}, of which {} were listed",
        count(&user)
    );

    let etcd_user = format!("{ETCD_USER_PREFIX}{user}");
    if count(&etcd_user) > 0 {
        eprintln!("warning: the etcd client {etcd_user} is another user, and was not revoked");
    } else if count(&user) == 0 {
        eprintln!("warning: check the spelling of the name, which is case-sensitive");
    }
    Ok(())
}

fn find<'a>(entries: &'a [CredentialEntry], kind: &str, name: &str) -> Option<&'a CredentialEntry> {
    let mut entries = entries.iter();
    entries.find(|entry| entry.kind == kind && entry.name == name)
}

/// Revokes the token with which a machine has joined. It is usually still on the machine, which would join again.
async fn revoke_token(client: &Client, machine: Option<&CredentialEntry>) -> Result<()> {
    match machine
        .map(|machine| &machine.token)
        .filter(|name| !name.is_empty())
    {
        Some(name) => {
            trireme_daemon::security::token::revoke(client, name).await?;
            println!("revoked join token {name}");
        }
        None => eprintln!(
            "warning: the machine's join token is not known; revoke those in `trireme token list` that it may have"
        ),
    }
    Ok(())
}

async fn revoke_node(client: &Client, entries: &[CredentialEntry], name: &str) -> Result<()> {
    let Some(node) = find(entries, "node", name) else {
        bail!(
            "no Node is named {name:?}. If it was deleted, its certificates are revoked, but the machine can join again: revoke \
             the tokens in `trireme token list` that it may have"
        );
    };

    if let Some((_, server)) = shared_machines(client)
        .await?
        .into_iter()
        .find(|(node, _)| node == name)
    {
        bail!(
            "{name} shares its machine with server {server}, which has the cluster's keys; use --server {server}"
        );
    }
    delete_node(client, node).await?;
    warn_about_tokens(client).await
}

/// Returns the nodes that have the address of exactly one server, each with that server.
async fn shared_machines(client: &Client) -> Result<Vec<(String, String)>> {
    let status = client.cluster_status().await?;
    let servers: Vec<_> = status
        .servers
        .into_iter()
        .filter_map(|entry| entry.server)
        .collect();
    let mut shared = Vec::new();
    for node in client
        .list(kinds::NODE, &ListOptions::default())
        .await?
        .items
    {
        let addresses = items(&node["status"]["addresses"]);
        let has_address = |server: &&Server| {
            let ip = server
                .api_address
                .parse()
                .map(|address: SocketAddr| address.ip().to_string());
            ip.is_ok_and(|ip| addresses.iter().any(|entry| entry["address"] == ip))
        };
        if let [server] = servers.iter().filter(has_address).collect::<Vec<_>>()[..] {
            shared.push((meta::name(&node).to_owned(), server.name.clone()));
        }
    }
    Ok(shared)
}

/// The cluster cannot know which tokens have been copied to a machine since it joined.
async fn warn_about_tokens(client: &Client) -> Result<()> {
    for token in crate::token::tokens(client).await? {
        let restrictions = TokenRestrictions::of(&token);
        if restrictions.allow(false, Timestamp::now()).is_ok() {
            let name = meta::name(&token);
            eprintln!(
                "warning: join token {name} is still valid; if the machine has it, run `trireme token revoke {name}`"
            );
        }
    }
    Ok(())
}

async fn delete_node(client: &Client, node: &CredentialEntry) -> Result<()> {
    let name = &node.name;
    revoke_token(client, Some(node)).await?;
    let options = DeleteOptions::default();
    client.delete(kinds::NODE, "", name, &options).await?;
    match client.get(kinds::NODE, "", name).await {
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
        Ok(_) => bail!(
            "Node {name} still exists, so the machine still has access: remove the Node's finalizers, revoke the tokens in \
             `trireme token list`, and run this command again"
        ),
    }
    delete_pods(client, name).await?;
    println!(
        "deleted Node {name} and revoked its certificates; replace the Secrets that its pods used"
    );
    Ok(())
}

/// Deletes the pods of a deleted Node, which ends their tokens. The pod garbage collector would take up to a minute.
async fn delete_pods(client: &Client, node: &str) -> Result<()> {
    let selection = ListOptions {
        field_selector: format!("spec.nodeName={node}"),
        ..ListOptions::default()
    };
    let immediately = DeleteOptions {
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    for pod in client.list(kinds::POD, &selection).await?.items {
        let deleting = client.delete(
            kinds::POD,
            meta::namespace(&pod),
            meta::name(&pod),
            &immediately,
        );
        match deleting.await {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

async fn revoke_server(client: &Client, entries: &[CredentialEntry], name: &str) -> Result<()> {
    let status = client.cluster_status().await?;
    let members = status
        .servers
        .iter()
        .filter_map(|entry| entry.server.as_ref());
    let member = members.clone().find(|member| member.name == name);
    ensure!(
        member.is_none() || members.count() > 1,
        "cannot remove {name}: it is the only server in the cluster"
    );
    ensure!(
        member.is_some() || find(entries, "node", name).is_none(),
        "{name} is a node and not a member; use --node"
    );

    let shared = shared_machines(client).await?;
    revoke_token(client, find(entries, "server", name)).await?;
    match member {
        Some(member) => {
            client.remove_server(member.id).await?;
            println!("removed {name}, and revoked its peer certificates");
        }
        None => {
            let target = Target::Server(name.to_owned());
            client.revoke(target).await.map_err(explain)?;
            println!("revoked any peer certificate with the name {name}");
            eprintln!(
                "warning: {name} is not a member; unless it was removed earlier, check the spelling"
            );
        }
    }
    // While the server was a member, its node could have joined again through it. A new Node has no address yet.
    let mut nodes = client.credentials().await.map_err(explain)?;
    nodes.retain(|entry| {
        let has_address = shared.contains(&(entry.name.clone(), name.to_owned()));
        entry.kind == "node" && (has_address || entry.name == name)
    });
    for node in &nodes {
        delete_node(client, node).await?;
    }
    warn_about_tokens(client).await?;
    if member.is_none_or(|member| member.api_address != trireme_daemon::Member::WITNESS) {
        println!(
            "a server has the cluster's keys, and keeps full access until you run `trireme certificates rotate --all` and \
             `trireme certificates rotate --finish`"
        );
    }
    Ok(())
}
