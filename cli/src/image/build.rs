//! `trireme image build`: builds an image from a Dockerfile.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use tokio_util::sync::CancellationToken;
use trireme_image::BuildOptions;

use super::build_sandbox::BuildSandbox;
use super::build_secrets;
use super::store::{LocalStores, short_id, short_name};
use crate::output::format_megabytes;

/// Environment variable that caps the timestamps of files in the image, as specified by reproducible-builds.org.
const EPOCH: &str = "SOURCE_DATE_EPOCH";

#[derive(Args, Debug)]
pub struct Options {
    /// Build context: the directory that COPY reads from
    #[arg(value_name = "DIR")]
    context: PathBuf,
    /// Name and tag of the image; can be repeated
    #[arg(long = "tag", short, required = true, value_name = "NAME:TAG")]
    tags: Vec<String>,
    /// Path to the Dockerfile; `-` means standard input [default: DIR/Dockerfile]
    #[arg(long, short, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Value for an ARG instruction; with only NAME, the value comes from the environment
    #[arg(long = "build-arg", value_name = "NAME=VALUE")]
    arguments: Vec<String>,
    /// Additional context for FROM and `--from`: a directory, a Git URL or docker-image://IMAGE; can be repeated
    #[arg(long = "build-context", value_name = "NAME=SOURCE", value_parser = named_context)]
    named_contexts: Vec<(String, String)>,
    /// Build stage to stop at
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Do not use the build cache
    #[arg(long)]
    no_cache: bool,
    /// Secret for `RUN --mount=type=secret`, as id=ID,src=FILE or id=ID,env=VARIABLE; can be repeated
    #[arg(long = "secret", value_name = "SECRET")]
    secrets: Vec<String>,
    /// SSH agent for `RUN --mount=type=ssh`, as `default`, ID=SOCKET or ID=KEY_FILE; can be repeated
    #[arg(long = "ssh", value_name = "AGENT")]
    ssh_agents: Vec<String>,
    /// Allow `RUN --network=host`, `RUN --security=insecure` or `RUN --device`
    #[arg(long, value_name = "ENTITLEMENT", value_delimiter = ',')]
    allow: Vec<Entitlement>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Entitlement {
    #[value(name = "network.host")]
    HostNetwork,
    #[value(name = "security.insecure")]
    Privileged,
    Device,
}

fn named_context(flag: &str) -> Result<(String, String)> {
    match flag.split_once('=') {
        Some((name, source)) if !name.is_empty() && !source.is_empty() => {
            Ok((name.to_owned(), source.to_owned()))
        }
        _ => bail!("expected NAME=SOURCE"),
    }
}

impl Options {
    fn arguments(&self) -> BTreeMap<String, String> {
        let mut values = BTreeMap::new();
        if let Ok(time) = std::env::var(EPOCH) {
            values.insert(EPOCH.to_owned(), time);
        }
        for argument in &self.arguments {
            match argument.split_once('=') {
                Some((name, value)) => drop(values.insert(name.to_owned(), value.to_owned())),
                // `--build-arg NAME` takes its value from the environment variable NAME. If that variable is not set,
                // the argument is ignored.
                None => {
                    values.extend(std::env::var(argument).map(|value| (argument.clone(), value)))
                }
            }
        }
        values
    }
}

pub async fn run(
    options: Options,
    stores: &LocalStores,
    shutdown: CancellationToken,
) -> Result<()> {
    let secrets = options
        .secrets
        .iter()
        .map(|flag| build_secrets::secret(flag));
    let mut key_agents = Vec::new();
    let agents = options
        .ssh_agents
        .iter()
        .map(|flag| build_secrets::ssh_agent(flag, &mut key_agents));
    let build_options = BuildOptions {
        arguments: options.arguments(),
        dockerfile: options.file.map(|file| match file == Path::new("-") {
            true => PathBuf::from("/dev/stdin"),
            false => file,
        }),
        context: options.context,
        tags: options.tags,
        named_contexts: options.named_contexts.into_iter().collect(),
        target: options.target,
        no_cache: options.no_cache,
        secrets: secrets.collect::<Result<_>>()?,
        ssh_agents: agents.collect::<Result<_>>()?,
        allow_host_network: options.allow.contains(&Entitlement::HostNetwork),
        allow_privileged: options.allow.contains(&Entitlement::Privileged),
    };

    let sandbox = BuildSandbox::new(
        &stores.directory,
        build_options.arguments.get("BUILDKIT_SANDBOX_HOSTNAME"),
        options.allow.contains(&Entitlement::Device),
        shutdown.clone(),
    );
    let mut building = stores.store.build(&build_options, &sandbox);
    let built = tokio::select! {
        built = &mut building => built.map_err(anyhow::Error::from),
        // The user interrupted the build. If a `RUN` step is in progress, the sandbox kills the step's command, which
        // makes the build fail. Wait for that failure.
        () = shutdown.cancelled() => match sandbox.is_busy() {
            true => building.as_mut().await.map_err(anyhow::Error::from),
            false => Err(anyhow::anyhow!("interrupted")),
        },
    };
    drop(building);

    let closed = sandbox.close().await;
    if shutdown.is_cancelled() && built.is_err() {
        closed?;
        bail!(
            "the build was interrupted and its processes were stopped; the next build resumes from the cache"
        );
    }

    let image = built?;
    closed?;
    stores.share(&image).await?;
    for tag in &build_options.tags {
        println!(
            "{tag} {} {}{}",
            short_id(&image.id),
            format_megabytes(image.size_bytes),
            stores.availability()
        );
    }

    let is_latest = |name: &&String| name.ends_with(":latest");
    if !stores.nodes.is_empty()
        && let Some(name) = image.references.iter().find(is_latest)
    {
        println!(
            "note: because the tag is `latest`, pods pull {} from its registry instead of using this local image, \
             unless they set `imagePullPolicy: IfNotPresent`",
            short_name(name)
        );
    }
    Ok(())
}
