//! The constructors of [`Client`]. They differ in how the client authenticates and how it discovers the servers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use trireme_atomic_file::{KnownServers, ServersFile};

use crate::call::Servers;
use crate::client::Client;
use crate::config::ClientConfig;
use crate::error::Error;
use crate::kubeconfig::{ClusterAccess, Credentials};
use crate::members::Tracking;
use crate::pool::Pool;

impl Client {
    /// Creates a client, which connects on its first call. It then discovers the cluster's other servers, and keeps
    /// their addresses in memory only.
    pub fn new(config: ClientConfig) -> Result<Client, Error> {
        Client::tracking(config, Default::default(), Default::default())
    }

    /// Creates a client that sends the bearer token and the impersonation headers of `credentials` with every call. Take
    /// both arguments from the same [`ClusterAccess`].
    pub fn with_credentials(
        config: ClientConfig,
        credentials: Arc<Credentials>,
    ) -> Result<Client, Error> {
        let client = Client::new(config)?;
        client.servers.authentication.set_credentials(credentials);
        Ok(client)
    }

    /// Creates a client that uses only the configured addresses and does not track members.
    pub fn fixed(config: ClientConfig) -> Result<Client, Error> {
        let servers = Servers::new(config.servers, config.tls, config.dialer, config.deadline)?;
        Ok(Client {
            servers: Arc::new(servers),
            field_manager: config.field_manager.into(),
            node_topology_only: false,
            omits_managed_fields: false,
        })
    }

    /// Returns a client with the same credentials that uses only the server at `address`, on a connection of its own.
    pub fn for_server(&self, address: &str, deadline: Duration) -> Result<Client, Error> {
        let pool = &self.servers.pool;
        Client::fixed(ClientConfig {
            servers: vec![address.to_owned()],
            tls: pool.tls.clone(),
            field_manager: self.field_manager.to_string(),
            deadline,
            dialer: pool.dialer.clone(),
        })
    }

    /// Creates a client that starts with the addresses in `known` and publishes every change of the addresses to
    /// `known`. To save the addresses, pass a receiver of `known` to [`persist_servers`](crate::persist_servers).
    ///
    /// With servers older than version 0.2.0, the client discovers members from the `kubernetes` Endpoints, provided
    /// that it has permission to read them.
    pub fn with_known_servers(
        config: ClientConfig,
        known: watch::Sender<KnownServers>,
    ) -> Result<Client, Error> {
        Client::with_tracking_started(config, known, None)
    }

    /// Like [`Client::with_known_servers`], but keeps the addresses in a file. The file is ignored if it was written
    /// for other configured addresses. A failure to read or write the file is logged, and does not affect calls.
    pub fn with_state_file(config: ClientConfig, path: PathBuf) -> Result<Client, Error> {
        let file = ServersFile::new(path, &config.servers);
        let saved = file.load().unwrap_or_else(|error| {
            let path = file.path().display();
            tracing::warn!(%path, %error, "failed to read the server list; using the configured addresses");
            None
        });
        let known = watch::Sender::new(saved.unwrap_or_default());
        Client::with_tracking_started(config, known, Some(file))
    }

    fn with_tracking_started(
        config: ClientConfig,
        known: watch::Sender<KnownServers>,
        file: Option<ServersFile>,
    ) -> Result<Client, Error> {
        let tracking = Tracking {
            poll_legacy: true,
            file,
        };
        let client = Client::tracking(config, known, tracking)?;
        client.servers.start_tracking();
        Ok(client)
    }

    fn tracking(
        config: ClientConfig,
        known: watch::Sender<KnownServers>,
        tracking: Tracking,
    ) -> Result<Client, Error> {
        known.send_if_modified(|known| {
            if *known == KnownServers::default() {
                *known = KnownServers::configured(&config.servers);
            }
            false
        });
        let pool = Pool::new(config.servers, config.tls, config.dialer, known)?;
        Ok(Client {
            servers: Arc::new(Servers::with_pool(pool, Some(tracking), config.deadline)),
            field_manager: config.field_manager.into(),
            node_topology_only: false,
            omits_managed_fields: false,
        })
    }
}

impl ClusterAccess {
    /// Returns a client of the cluster that authenticates as the user.
    pub fn client(&self, field_manager: &str) -> Result<Client, Error> {
        Client::with_credentials(self.config(field_manager), self.credentials().clone())
    }
}
