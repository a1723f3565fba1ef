//! The flags of `trireme node` for CNI plugins, OCI runtimes, and the CPU, memory and topology managers.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use trireme_agent::numa::{IdSet, Settings, TopologyPolicy};
use trireme_agent::{NetworkSettings, RuntimeHandlers};

#[derive(Args, Debug)]
pub struct NetworkFlags {
    /// Replace the built-in pod network with the first CNI configuration in --cni-conf-dir
    #[arg(long)]
    disable_pod_network: bool,
    /// Leave Services to another program, such as Cilium or kube-proxy
    #[arg(long, alias = "disable-kube-proxy")]
    disable_service_rules: bool,
    /// Leave NetworkPolicies to another program, such as Cilium or Calico
    #[arg(long)]
    disable_network_policy: bool,
    /// Directory of CNI configurations
    #[arg(long, value_name = "DIR", default_value = NetworkSettings::CNI_CONFIG_DIRECTORY)]
    cni_conf_dir: PathBuf,
    /// Directories of CNI plugins
    #[arg(long, value_name = "DIR", value_delimiter = ',', default_values = NetworkSettings::CNI_PLUGIN_DIRECTORIES)]
    cni_bin_dir: Vec<PathBuf>,
}

impl NetworkFlags {
    pub fn settings(&self) -> Result<NetworkSettings> {
        Ok(NetworkSettings {
            has_pod_network: !self.disable_pod_network,
            has_service_rules: !self.disable_service_rules,
            has_network_policy: !self.disable_network_policy,
            cni_config_directory: self.cni_conf_dir.clone(),
            cni_plugin_directories: self
                .cni_bin_dir
                .iter()
                .map(std::path::absolute)
                .collect::<Result<_, _>>()?,
        })
    }
}

#[derive(Args, Debug)]
pub struct RuntimeFlags {
    /// RuntimeClass handler and its OCI runtime binary; can be repeated. crun, nvidia and runsc are detected
    #[arg(long, value_name = "NAME=PATH")]
    runtime_handler: Vec<String>,
    /// Handler of the pods without a RuntimeClass [default: the built-in runtime]
    #[arg(long, value_name = "NAME")]
    default_runtime: Option<String>,
}

impl RuntimeFlags {
    pub fn handlers(&self) -> Result<RuntimeHandlers> {
        let mut handlers = RuntimeHandlers::default();
        for setting in &self.runtime_handler {
            let (name, path) = setting
                .split_once('=')
                .filter(|(name, path)| trireme_model::validate::name::label(name).is_empty() && path.starts_with('/'))
                .with_context(|| format!("invalid --runtime-handler {setting:?}: expected NAME=PATH, with a lowercase DNS label and an absolute path"))?;
            handlers.binaries.insert(name.to_owned(), path.into());
        }

        if let Some(name) = &self.default_runtime {
            ensure!(
                handlers.knows(name),
                "invalid --default-runtime {name:?}: define that handler with --runtime-handler"
            );
            handlers.default.clone_from(name);
        }
        Ok(handlers)
    }
}

#[derive(Args, Debug)]
pub struct ManagerFlags {
    /// With static, containers of Guaranteed pods that request whole CPUs get exclusive ones
    #[arg(long, value_name = "POLICY", default_value = "none", value_parser = ["none", "static"], ignore_case = true)]
    cpu_manager_policy: String,
    /// Options of the static CPU policy, such as full-pcpus-only=true
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',')]
    cpu_manager_policy_options: Vec<String>,
    /// CPUs that are never exclusive, such as 0-1,32-33. Replaces the cpu of --system-reserved
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    reserved_cpus: Vec<IdSet>,
    /// With Static, containers of Guaranteed pods get their memory and huge pages from the fewest NUMA nodes
    #[arg(long, value_name = "POLICY", default_value = "None", value_parser = ["None", "Static"], ignore_case = true)]
    memory_manager_policy: String,
    /// Reserved memory of a NUMA node, such as 0:memory=1Gi; can be repeated
    #[arg(long, value_name = "NODE:RESOURCE=AMOUNT", value_delimiter = ';')]
    reserved_memory: Vec<String>,
    /// How strictly CPUs, memory and devices must share NUMA nodes: none, best-effort, restricted or single-numa-node
    #[arg(long, value_name = "POLICY", default_value = "none", value_parser = TopologyPolicy::ALL.map(TopologyPolicy::name))]
    topology_manager_policy: String,
    /// Options of the topology manager, such as prefer-closest-numa-nodes=true
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',')]
    topology_manager_policy_options: Vec<String>,
    /// Whether each container or the whole pod is aligned
    #[arg(long, value_name = "SCOPE", default_value = "container", value_parser = ["container", "pod"])]
    topology_manager_scope: String,
}

impl ManagerFlags {
    pub fn settings(&self) -> Result<Settings> {
        let mut settings = Settings {
            has_static_cpus: self.cpu_manager_policy.eq_ignore_ascii_case("static"),
            reserved_cpus: self
                .reserved_cpus
                .iter()
                .flat_map(|range| range.iter().copied())
                .collect(),
            has_static_memory: self.memory_manager_policy.eq_ignore_ascii_case("static"),
            topology_policy: TopologyPolicy::ALL
                .into_iter()
                .find(|policy| policy.name() == self.topology_manager_policy)
                .unwrap_or_default(),
            has_pod_scope: self.topology_manager_scope == "pod",
            ..Settings::default()
        };

        for option in &self.cpu_manager_policy_options {
            settings
                .set_cpu_option(option)
                .with_context(|| format!("invalid --cpu-manager-policy-options {option:?}"))?;
        }
        for option in &self.topology_manager_policy_options {
            settings
                .set_topology_option(option)
                .with_context(|| format!("invalid --topology-manager-policy-options {option:?}"))?;
        }
        for reservation in &self.reserved_memory {
            settings
                .reserve_memory(reservation)
                .with_context(|| format!("invalid --reserved-memory {reservation:?}"))?;
        }
        Ok(settings)
    }
}
