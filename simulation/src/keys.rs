//! The prefixes of the store keys that the simulated clients write and the checkers read.

/// Prefix of the store keys that simulated clients read and write directly, without the Kubernetes API. The same string
/// is the HTTP path prefix for these requests.
pub const RAW_PREFIX: &str = "/simulation/";
/// Storage key prefix of the ConfigMaps.
pub const CONFIG_MAP_PREFIX: &str = "/registry/configmaps/default/";
/// Storage key prefix of the pods.
pub const POD_PREFIX: &str = "/registry/pods/default/";
