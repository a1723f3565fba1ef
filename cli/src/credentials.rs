//! `trireme credentials`: issues kubeconfigs for people, and lists and revokes credentials.

mod create;
mod revoke;

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use trireme_client::Client;
use trireme_daemon::security::token::TokenRestrictions;
use trireme_model::meta;
use trireme_proto::v1::CredentialEntry;

use crate::connect::ClusterFlags;
use crate::output::Format;

/// The digits of a fingerprint that the table shows, which are enough to tell certificates apart.
const SHORT_ID_DIGITS: usize = 16;

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Print a kubeconfig with a new certificate for a user. RBAC decides what the user may do
    Create(create::Options),
    /// List the certificates of people and programs, the machines and the join tokens
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
    },
    /// Revoke a certificate, or all access of a user, a node or a server. This cannot be undone
    Revoke(revoke::Options),
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect_preferring_server()?;
    match options.command {
        Command::Create(options) => create::run(options, &connection).await,
        Command::List { output } => list(&connection.client()?, output).await,
        Command::Revoke(options) => revoke::run(options, &connection.client()?).await,
    }
}

/// Explains the error with which a server of release 0.3.0 rejects the calls of this release, and shortens the others.
pub fn explain(error: trireme_client::Error) -> anyhow::Error {
    if error.is_unknown_call() {
        return anyhow!("a server runs release 0.3.0 or earlier; upgrade all servers first");
    }
    match error {
        trireme_client::Error::Protocol { message, .. } => anyhow!(message),
        other => other.into(),
    }
}

async fn list(client: &Client, output: Format) -> Result<()> {
    let entries = client.credentials().await.map_err(explain)?;
    let mut rows: Vec<_> = entries.iter().map(|entry| row(entry, output)).collect();
    match crate::token::tokens(client).await {
        Ok(tokens) => rows.extend(tokens.iter().filter_map(token_row)),
        Err(error) => eprintln!("warning: failed to list the join tokens: {error:#}"),
    }
    let headings = ["KIND", "NAME", "GROUPS", "EXPIRES", "STATUS", "ID"];
    print!("{}", output.rows(&headings, &rows));
    Ok(())
}

fn row(entry: &CredentialEntry, output: Format) -> Vec<String> {
    let expiry = Timestamp::from_second(entry.not_after).ok();
    let id = match output {
        Format::Text => entry.fingerprint.chars().take(SHORT_ID_DIGITS).collect(),
        Format::Json => entry.fingerprint.clone(),
    };
    // The names in a certificate are untrusted input.
    let text = |name: &str| match output {
        Format::Text => name.replace(char::is_control, "?"),
        Format::Json => name.to_owned(),
    };
    vec![
        entry.kind.clone(),
        text(&entry.name),
        text(&entry.groups.join(",")),
        date(expiry.filter(|_| entry.not_after != 0)),
        if entry.is_revoked { "revoked" } else { "valid" }.to_owned(),
        id,
    ]
}

fn token_row(token: &serde_json::Value) -> Option<Vec<String>> {
    let expiry = TokenRestrictions::of(token).expires_at;
    let is_valid = expiry.is_none_or(|expiry| expiry > Timestamp::now());
    let name = meta::name(token);
    let cells = ["join-token", name, "", &date(expiry), "valid", ""];
    is_valid.then(|| cells.map(str::to_owned).to_vec())
}

fn date(time: Option<Timestamp>) -> String {
    time.map_or("never".to_owned(), |time| {
        time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
    })
}
