//! The server's flags for the etcd API.

use std::time::Duration;

use clap::{Args, value_parser};
use trireme_daemon::EtcdOptions;

/// etcd's client port.
pub const DEFAULT_PORT: u16 = 2379;

#[derive(Args, Debug)]
pub struct EtcdFlags {
    /// Serve the etcd v3 API on this port, usually 2379. Its keys are separate from the cluster's objects.
    #[arg(long, value_name = "PORT", env = "TRIREME_ETCD_PORT", value_parser = value_parser!(u16).range(1..))]
    etcd_port: Option<u16>,
    /// Size of the etcd keys and their history at which the NOSPACE alarm is raised. Use the same value on all servers.
    #[arg(long, value_name = "MIB", env = "TRIREME_ETCD_QUOTA_MIB", default_value_t = 2048, value_parser = value_parser!(u32).range(1..))]
    etcd_quota_mib: u32,
    /// Maximum number of comparisons, and of operations in each branch, of an etcd transaction. At most 10240.
    #[arg(long, value_name = "COUNT", env = "TRIREME_ETCD_MAX_TXN_OPS", default_value_t = 128, value_parser = value_parser!(u16).range(2..=10_240))]
    etcd_max_txn_ops: u16,
    /// Compact the history of etcd keys that is older than this. By default, only clients compact.
    #[arg(long, value_name = "SECONDS", env = "TRIREME_ETCD_HISTORY_RETENTION_SECONDS", value_parser = value_parser!(u32).range(1..))]
    etcd_history_retention_seconds: Option<u32>,
    /// Interval between the progress notifications of an idle etcd watch.
    #[arg(long, value_name = "SECONDS", env = "TRIREME_ETCD_WATCH_PROGRESS_SECONDS", default_value_t = 600, value_parser = value_parser!(u32).range(1..))]
    etcd_watch_progress_seconds: u32,
}

impl EtcdFlags {
    /// Returns `None` if the etcd API is not enabled.
    pub fn into_options(self) -> Option<EtcdOptions> {
        let seconds = |count: u32| Duration::from_secs(count.into());
        Some(EtcdOptions {
            port: self.etcd_port?,
            quota_bytes: u64::from(self.etcd_quota_mib) << 20,
            max_txn_operations: self.etcd_max_txn_ops.into(),
            progress_interval: seconds(self.etcd_watch_progress_seconds),
            retention: self.etcd_history_retention_seconds.map(seconds),
        })
    }
}
