//! Selection of the cluster that a command acts on.
//!
//! The sources are tried in this order: `--kubeconfig`, `--data`, `KUBECONFIG`, `~/.kube/config`, a pod's service
//! account, and finally the cluster that runs on this machine. If a source is specified but unusable, the command fails
//! instead of trying the next source.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use trireme_client::kubeconfig::{self, ClusterAccess, Kubeconfig};
use trireme_client::{Client, ClientConfig};
use trireme_daemon::KUBECONFIG_CONTEXT;

use crate::config_file::server_directory;
use crate::local_cluster::state::State;
use crate::local_cluster::{self, API_PORT};
use crate::local_path;

/// Default data directory of `trireme up`.
const UP_DIRECTORY: &str = "/var/lib/trireme/up";
const FIELD_MANAGER: &str = "trireme";

#[derive(Args, Debug, Clone, Default)]
pub struct ClusterFlags {
    /// Act on the cluster in this data directory of `trireme up` or of a server
    #[arg(long, global = true)]
    pub data: Option<PathBuf>,
    /// Kubeconfig to use; takes precedence over --data [default: KUBECONFIG, else ~/.kube/config, else the cluster on this
    /// machine]
    #[arg(long, global = true)]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: current-context]
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
}

/// Inputs of the cluster selection other than command-line flags.
struct Environment {
    kubeconfig: Option<OsString>,
    home: Option<PathBuf>,
    in_cluster: fn() -> Result<Option<ClusterAccess>, kubeconfig::KubeconfigError>,
    /// Data directories that are searched, in order, for a cluster that runs on this machine.
    directories: Vec<PathBuf>,
}

impl Environment {
    fn from_process(directories: [PathBuf; 2]) -> Environment {
        Environment {
            kubeconfig: std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()),
            home: std::env::home_dir(),
            in_cluster: kubeconfig::in_cluster,
            directories: directories.into(),
        }
    }

    fn local_directory(&self) -> Option<&Path> {
        let mut directories = self.directories.iter().map(PathBuf::as_path);
        directories.find(|directory| directory.join("kubeconfig").is_file())
    }
}

impl ClusterFlags {
    pub fn client(&self) -> Result<Client> {
        self.connect()?.client()
    }

    /// Selects the cluster to act on, based on the flags and the environment. Call this once per command, so that every
    /// request goes to the same cluster.
    pub fn connect(&self) -> Result<Connection> {
        self.connect_in(&Environment::from_process([
            UP_DIRECTORY.into(),
            server_directory(),
        ]))
    }

    /// Like [`connect`](Self::connect), but if this machine runs both a server and a `trireme up` cluster, the server
    /// takes precedence.
    pub fn connect_preferring_server(&self) -> Result<Connection> {
        self.connect_in(&Environment::from_process([
            server_directory(),
            UP_DIRECTORY.into(),
        ]))
    }

    fn connect_in(&self, environment: &Environment) -> Result<Connection> {
        let context = self.context.as_deref().filter(|name| !name.is_empty());
        if let Some(file) = &self.kubeconfig {
            refresh(file)?;
            return Connection::new(Kubeconfig::load(file)?.select(context)?);
        }

        if let Some(data) = &self.data {
            return connect_to_directory(data, context);
        }
        if let Some(list) = &environment.kubeconfig {
            local_path::check(list).with_context(|| format!("invalid KUBECONFIG {list:?}"))?;
            let files: Vec<PathBuf> = std::env::split_paths(list).collect();
            files.iter().try_for_each(|file| refresh(file))?;
            let config = Kubeconfig::merge(&files)?;
            ensure!(
                !config.files().is_empty(),
                "none of the files listed in KUBECONFIG ({list:?}) exists; correct the variable, or unset it"
            );
            return Connection::new(config.select(context)?);
        }

        let default = environment
            .home
            .iter()
            .map(|home| home.join(".kube/config"));
        let config = Kubeconfig::merge(&default.collect::<Vec<_>>())?;
        let local = environment.local_directory();
        if !config.is_empty() {
            let access = config.select(context)?;
            if let Some(local) = local
                && context.is_none()
            {
                eprintln!(
                    "trireme: using {} from ~/.kube/config; for the cluster on this machine, add --data {}",
                    access.address(),
                    local.display()
                );
            }
            return Connection::new(access);
        }

        if context.is_none()
            && let Some(access) = (environment.in_cluster)()?
        {
            return Connection::new(access);
        }

        match local {
            Some(data) => connect_to_directory(data, context),
            None => bail!(
                "found no kubeconfig: set --kubeconfig or KUBECONFIG, run the command as root on a server, or start a \
                 cluster with `trireme up`"
            ),
        }
    }
}

/// Selects the cluster that runs from the data directory `data`. This ignores `current-context` in the directory's
/// kubeconfig, which kubectl may have changed to another cluster.
fn connect_to_directory(data: &Path, context: Option<&str>) -> Result<Connection> {
    let file = data.join("kubeconfig");
    refresh(&file)?;
    let config = Kubeconfig::load(&file).with_context(|| {
        let data = data.display();
        format!(
            "failed to open the cluster in {data} (check that it is running, or start one as root with `trireme up`)"
        )
    })?;
    let generated = Some(KUBECONFIG_CONTEXT).filter(|name| config.has_context(name));
    Connection::new(config.select(context.or(generated))?)
}

/// Returns the state of the `trireme up` cluster whose data directory contains `file`. Only root can read the state
/// file, whereas the kubeconfig belongs to the user who ran `sudo`.
fn up_state_for(file: &Path) -> Result<Option<State>> {
    let Some(data) = file.parent() else {
        return Ok(None);
    };
    let unreadable = |error: &anyhow::Error| {
        let kind = error.downcast_ref().map(std::io::Error::kind);
        matches!(
            kind,
            Some(ErrorKind::PermissionDenied | ErrorKind::NotADirectory)
        )
    };
    match State::load(data) {
        Err(error) if unreadable(&error) => Ok(None),
        state => state,
    }
}

/// If `file` is the kubeconfig that `trireme up` generated, updates it with the renewed certificates from a server's
/// own kubeconfig.
fn refresh(file: &Path) -> Result<()> {
    if file.ends_with("kubeconfig")
        && let Some(state) = up_state_for(file)?
    {
        let mut sources = state.servers().map(|server| server.data.join("kubeconfig"));
        if let Some(source) = sources.find(|source| source.exists()) {
            local_cluster::kubeconfig::refresh(file, &source, state.api_port)?;
        }
    }
    Ok(())
}

/// Returns the `trireme up` cluster that `trireme image` operates on. Its directory is `data` if given, else the
/// directory of the first file in `KUBECONFIG`, else the default directory.
pub fn local_up(data: Option<&Path>) -> Result<Option<State>> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let file = std::env::split_paths(&list).find(|path| path.is_file());
    let data = data.or(file.as_deref().and_then(Path::parent));
    State::load(data.unwrap_or(Path::new(UP_DIRECTORY)))
}

/// The cluster that a command acts on, and the credentials that the command uses.
pub struct Connection {
    pub access: ClusterAccess,
    pub config: ClientConfig,
    /// State of the local `trireme up` cluster, if that is the cluster that the command acts on.
    pub up: Option<State>,
}

impl Connection {
    fn new(access: ClusterAccess) -> Result<Connection> {
        let mut config = access.config(FIELD_MANAGER);
        // The user may have edited the kubeconfig of `trireme up` to point to another cluster. Use the local cluster's
        // state only if the kubeconfig still has that cluster's API address.
        let up = up_state_for(access.cluster_file())?;
        let up = up
            .filter(|state| access.address() == local_cluster::kubeconfig::address(state.api_port));
        // Connect directly to the servers of `trireme up`, so that commands work while its load balancer is down. Skip
        // this if the user changed the kubeconfig's TLS settings.
        if let Some(state) = &up
            && access.ca_pem().is_some()
            && config.servers == [access.address()]
        {
            let addresses = state
                .servers()
                .map(|server| SocketAddr::new(server.address, API_PORT));
            config.servers = addresses.map(|address| address.to_string()).collect();
        }
        Ok(Connection { access, config, up })
    }

    pub fn client(&self) -> Result<Client> {
        let credentials = self.access.credentials().clone();
        Ok(Client::with_credentials(self.config.clone(), credentials)?)
    }

    /// Returns the value of `--namespace` if it was given, else the context's namespace.
    pub fn namespace(&self, flag: Option<&str>) -> String {
        flag.unwrap_or(self.access.namespace()).to_owned()
    }

    /// Returns the cluster's CA bundle, as reported by the servers. The bundle in the kubeconfig may be absent,
    /// outdated or shared with other clusters, so it is used only if the servers run a release that cannot report the
    /// bundle.
    pub async fn ca_pem(&self) -> Result<String> {
        let config = self.config.clone();
        let tls = rustls::ClientConfig::clone(&config.tls);
        let reported = trireme_client::ca_bundle(config.servers, tls, config.dialer).await;
        match (reported, self.access.ca_pem()) {
            (Err(error), Some(pem)) if error.is_unknown_call() => Ok(pem.to_owned()),
            (reported, _) => reported.context("failed to get the cluster's CA"),
        }
    }
}

/// Returns a client that connects to `servers`. The client authenticates with the administrator credentials from a
/// server's own kubeconfig.
pub fn client(kubeconfig: &Path, servers: Vec<String>) -> Result<Client> {
    let access = Kubeconfig::load(kubeconfig)?.select(Some(KUBECONFIG_CONTEXT))?;
    let mut connection = Connection::new(access)?;
    connection.config.servers = servers;
    connection.client()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a kubeconfig with two contexts: the current context points to `host`, and the generated context points to
    /// `generated-host`.
    fn write(path: &Path, host: &str) -> PathBuf {
        let text = format!(
            "current-context: mine
contexts: [{{name: trireme, context: {{cluster: a}}}}, {{name: mine, context: {{cluster: b}}}}]
clusters:
- {{name: a, cluster: {{server: 'https://generated-{host}:1', insecure-skip-tls-verify: true}}}}
- {{name: b, cluster: {{server: 'https://{host}:1', insecure-skip-tls-verify: true}}}}
"
        );
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        path.to_owned()
    }

    fn selected(flags: &ClusterFlags, environment: &Environment) -> String {
        match flags.connect_in(environment) {
            Ok(connection) => connection.config.servers.join(","),
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn each_source_takes_precedence_over_the_next_and_none_falls_back() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let mut flags = ClusterFlags::default();
        let mut environment = Environment {
            kubeconfig: None,
            home: Some(path("home")),
            in_cluster: || Ok(None),
            directories: vec![path("up"), path("server")],
        };
        assert!(selected(&flags, &environment).starts_with("found no kubeconfig"));
        write(&path("server/kubeconfig"), "server");
        assert_eq!(selected(&flags, &environment), "generated-server:1");

        let default = write(&path("home/.kube/config"), "home");
        assert_eq!(selected(&flags, &environment), "home:1");
        std::fs::write(&default, "current-context: gone").unwrap();
        assert!(selected(&flags, &environment).contains("\"gone\" is not defined"));
        std::fs::write(&default, "kind: Config").unwrap();
        assert_eq!(selected(&flags, &environment), "generated-server:1");

        environment.kubeconfig = Some(path("listed").into());
        assert!(
            selected(&flags, &environment).starts_with("none of the files listed in KUBECONFIG")
        );
        write(&path("listed"), "listed");
        assert_eq!(selected(&flags, &environment), "listed:1");

        flags.data = Some(path("data"));
        assert!(selected(&flags, &environment).starts_with("failed to open the cluster"));
        write(&path("data/kubeconfig"), "data");
        assert_eq!(selected(&flags, &environment), "generated-data:1");

        flags.kubeconfig = Some(path("flag"));
        assert!(selected(&flags, &environment).starts_with("failed to read kubeconfig"));
        write(&path("flag"), "flag");
        assert_eq!(selected(&flags, &environment), "flag:1");
        flags.context = Some("trireme".to_owned());
        assert_eq!(selected(&flags, &environment), "generated-flag:1");
    }
}
