//! `trireme token`: prints, creates, lists and revokes join tokens.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand, ValueEnum};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use trireme_client::{Client, JoinToken, ListOptions, certificate_sha256};
use trireme_daemon::Directory;
use trireme_daemon::security::token::{
    self, NAMESPACE, SECRET_TYPE, TokenRestrictions, TokenScope,
};
use trireme_model::{kinds, meta};

use crate::config_file::server_directory;
use crate::connect::ClusterFlags;
use crate::local_cluster::state::State;
use crate::output::Format;

/// The token is printed without a running cluster too, so the command does not wait long for one.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Without a subcommand, prints the token with which this server created or joined the cluster, if it is still valid.
#[derive(Subcommand, Debug)]
enum Command {
    /// Create a join token and print it
    Create {
        /// Role of the machines that may join with the token
        #[arg(long = "for", value_enum, default_value_t = Role::Node)]
        role: Role,
        /// Lifetime of the token in hours
        #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..))]
        hours: u32,
    },
    /// List all join tokens
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
    },
    /// Revoke a join token
    Revoke {
        /// Name of the token, as shown by `trireme token list`
        name: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Only nodes may join
    Node,
    /// Servers and nodes may join. A joining server receives the cluster's CA keys
    Server,
    /// Only witnesses may join. A witness receives no keys
    Witness,
}

pub async fn run(options: Options) -> Result<()> {
    let cluster = options.cluster;
    let Some(command) = options.command else {
        if cluster.kubeconfig.is_some() || cluster.context.is_some() {
            bail!(
                "`trireme token` prints the token of the server on this machine and takes neither --kubeconfig nor \
                 --context; use `trireme token create` for another cluster"
            );
        }
        return print(cluster.data.unwrap_or_else(server_directory)).await;
    };

    let connection = cluster.connect_preferring_server()?;
    let client = connection.client()?;
    match command {
        Command::Create { role, hours } => {
            for old in tokens(&client).await? {
                // Delete expired tokens.
                let expiry = TokenRestrictions::of(&old).expires_at;
                if expiry.is_some_and(|expiry| expiry <= Timestamp::now()) {
                    token::revoke(&client, meta::name(&old)).await?;
                }
            }
            let scope = match role {
                Role::Node => TokenScope::Nodes,
                Role::Server => TokenScope::ServersAndNodes,
                Role::Witness => TokenScope::Witnesses,
            };
            let new_token = create(&connection, scope, hours).await?;
            println!("{new_token}");
        }
        Command::List { output } => {
            let rows: Vec<Vec<String>> = tokens(&client).await?.iter().map(row).collect();
            print!("{}", output.rows(&["NAME", "FOR", "ENDS"], &rows));
        }
        Command::Revoke { name } => {
            if !tokens(&client)
                .await?
                .iter()
                .any(|token| meta::name(token) == name)
            {
                bail!("token {name:?} not found; `trireme token list` shows the tokens");
            }
            token::revoke(&client, &name).await?;
            println!("token {name} revoked");
        }
    }
    Ok(())
}

async fn print(data: PathBuf) -> Result<()> {
    let first = State::load(&data)?
        .and_then(|state| state.servers().next().map(|server| server.data.clone()));
    let server = first.unwrap_or_else(|| data.clone());
    let path = server.join("token");
    let token = std::fs::read_to_string(&path).with_context(|| {
        format!(
            "failed to read {} (run this command on a server, as root)",
            path.display()
        )
    })?;

    // The first server publishes its token shortly after it has started.
    let identity = Directory::at(&server).identity_or_copy().ok().flatten();
    let is_starting = identity.is_some_and(|identity| identity.bootstrap)
        && !server.join("token-published").exists();
    if !is_starting {
        let checking = tokio::time::timeout(CHECK_TIMEOUT, is_valid(data, &token));
        match checking
            .await
            .context("timed out")
            .and_then(|result| result)
        {
            Ok(true) => {}
            Ok(false) => bail!(
                "this server's join token has expired or was revoked; create one with `trireme token create`"
            ),
            Err(error) => {
                eprintln!("warning: failed to check that the token is still valid: {error:#}")
            }
        }
    }
    println!("{}", token.trim());
    Ok(())
}

async fn is_valid(data: PathBuf, text: &str) -> Result<bool> {
    let own: JoinToken = text.parse()?;
    let flags = ClusterFlags {
        data: Some(data),
        ..ClusterFlags::default()
    };
    let is_current = |secret: &Value| {
        let expiry = TokenRestrictions::of(secret).expires_at;
        token::is_stored_in(&own, secret) && expiry.is_none_or(|expiry| expiry > Timestamp::now())
    };
    Ok(tokens(&flags.client()?).await?.iter().any(is_current))
}

pub async fn tokens(client: &Client) -> Result<Vec<Value>> {
    let options = ListOptions {
        namespace: Some(NAMESPACE.to_owned()),
        field_selector: format!("type={SECRET_TYPE}"),
        ..ListOptions::default()
    };
    let mut secrets = client.list(kinds::SECRET, &options).await?.items;
    secrets.retain(|secret| secret["metadata"]["deletionTimestamp"].is_null());
    Ok(secrets)
}

fn row(token: &Value) -> Vec<String> {
    let restrictions = TokenRestrictions::of(token);
    vec![
        meta::name(token).to_owned(),
        match restrictions.scope {
            TokenScope::Nodes => "nodes",
            TokenScope::ServersAndNodes => "servers and nodes",
            TokenScope::Witnesses => "witnesses",
        }
        .to_owned(),
        match restrictions.expires_at {
            Some(expiry) if expiry <= Timestamp::now() => "has ended".to_owned(),
            Some(expiry) => expiry.strftime("%Y-%m-%d %H:%M UTC").to_string(),
            None => "when it is revoked".to_owned(),
        },
    ]
}

/// Creates and returns a join token.
pub async fn create(
    connection: &crate::connect::Connection,
    scope: TokenScope,
    hours: u32,
) -> Result<String> {
    let new_token = token::generate(certificate_sha256(&connection.ca_pem().await?)?);
    let restrictions = TokenRestrictions {
        scope,
        expires_at: Some(Timestamp::now() + SignedDuration::from_hours(hours.into())),
    };
    let mut object = token::object(
        "",
        &new_token,
        &restrictions,
        "made by trireme token create",
    );
    object["metadata"] = serde_json::json!({"generateName": "join-token-", "namespace": NAMESPACE});
    connection
        .client()?
        .create(kinds::SECRET, NAMESPACE, &object)
        .await?;
    Ok(new_token.to_string())
}
