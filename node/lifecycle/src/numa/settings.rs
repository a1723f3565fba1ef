//! The policies and their options, in the syntax of the kubelet's flags.

use std::collections::BTreeMap;

use trireme_model::quantity::Quantity;

use super::id_set::IdSet;
use super::topology::MemoryAmounts;

/// Every set of NUMA nodes is a candidate for a container, so the cost doubles with each node.
pub(super) const MAX_NUMA_NODES: usize = 16;

/// The options of the static CPU policy.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuOptions {
    pub full_pcpus_only: bool,
    pub distribute_across_numa: bool,
    pub strict_reservation: bool,
    pub prefer_uncore_cache: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum TopologyPolicy {
    #[default]
    None,
    /// Uses the fewest NUMA nodes that have enough free resources.
    BestEffort,
    /// Rejects a pod if one of its resources would need fewer NUMA nodes on an empty machine.
    Restricted,
    /// Rejects a pod that needs several NUMA nodes.
    SingleNumaNode,
}

impl TopologyPolicy {
    pub const ALL: [TopologyPolicy; 4] = [
        Self::None,
        Self::BestEffort,
        Self::Restricted,
        Self::SingleNumaNode,
    ];

    /// Returns the value of `--topology-manager-policy`.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::BestEffort => "best-effort",
            Self::Restricted => "restricted",
            Self::SingleNumaNode => "single-numa-node",
        }
    }
}

/// The settings of the three managers. The default disables them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub has_static_cpus: bool,
    pub cpu_options: CpuOptions,
    /// The CPUs that are never exclusive.
    pub reserved_cpus: IdSet,
    pub has_static_memory: bool,
    pub reserved_memory: BTreeMap<u32, MemoryAmounts>,
    pub topology_policy: TopologyPolicy,
    /// True if all containers of a pod get the same NUMA nodes.
    pub has_pod_scope: bool,
    pub prefers_closest_nodes: bool,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum SettingsError {
    #[error("expected NAME=true or NAME=false")]
    InvalidOption,
    #[error("the supported options are {0}")]
    UnknownOption(&'static str),
    #[error(
        "expected NODE:memory=AMOUNT[,hugepages-SIZE=AMOUNT], with each NUMA node at most once"
    )]
    InvalidReservation,
    #[error("--cpu-manager-policy-options requires --cpu-manager-policy static")]
    OptionsWithoutPolicy,
    #[error("distribute-cpus-across-numa and prefer-align-cpus-by-uncorecache cannot be combined")]
    ConflictingOptions,
    #[error("the static CPU policy requires --reserved-cpus, or --system-reserved with cpu")]
    NoReservedCpu,
    #[error("the reserved CPUs must be some, but not all, of the online CPUs {0}")]
    InvalidReservedCpus(IdSet),
    #[error("--reserved-memory exceeds the {resource} of NUMA node {node}")]
    ExcessiveReservation { node: u32, resource: String },
    #[error(
        "--reserved-memory must add up to the memory of --system-reserved and --eviction-hard, for example 0:memory={0}"
    )]
    ReservationMismatch(u64),
    #[error("the memory and topology managers support at most {MAX_NUMA_NODES} NUMA nodes")]
    TooManyNodes,
}

impl Settings {
    /// Applies an item of `--cpu-manager-policy-options`.
    pub fn set_cpu_option(&mut self, option: &str) -> Result<(), SettingsError> {
        let (name, value) = split_option(option)?;
        let options = &mut self.cpu_options;
        let field = match name {
            "full-pcpus-only" => &mut options.full_pcpus_only,
            "distribute-cpus-across-numa" => &mut options.distribute_across_numa,
            "strict-cpu-reservation" => &mut options.strict_reservation,
            "prefer-align-cpus-by-uncorecache" => &mut options.prefer_uncore_cache,
            _ => {
                return Err(SettingsError::UnknownOption(
                    "full-pcpus-only, distribute-cpus-across-numa, strict-cpu-reservation and prefer-align-cpus-by-uncorecache",
                ));
            }
        };
        *field = parse_bool(value)?;
        Ok(())
    }

    /// Applies an item of `--topology-manager-policy-options`.
    pub fn set_topology_option(&mut self, option: &str) -> Result<(), SettingsError> {
        match split_option(option)? {
            ("prefer-closest-numa-nodes", value) => self.prefers_closest_nodes = parse_bool(value)?,
            // The option only raises the kubelet's limit, and the limit here is fixed.
            ("max-allowable-numa-nodes", value) if value.parse::<u32>().is_ok() => {}
            _ => {
                return Err(SettingsError::UnknownOption(
                    "prefer-closest-numa-nodes=BOOL and max-allowable-numa-nodes=N",
                ));
            }
        }
        Ok(())
    }

    /// Applies an item of `--reserved-memory`, such as `0:memory=1Gi,hugepages-2Mi=4Mi`.
    pub fn reserve_memory(&mut self, reservation: &str) -> Result<(), SettingsError> {
        let (node, amounts) =
            parse_reservation(reservation).ok_or(SettingsError::InvalidReservation)?;
        match self.reserved_memory.insert(node, amounts) {
            Some(_) => Err(SettingsError::InvalidReservation),
            None => Ok(()),
        }
    }

    /// Returns the resources that [eligible](super::is_eligible) pods get for themselves.
    pub fn exclusive_resources(&self) -> Vec<&'static str> {
        let cpu = self.has_static_cpus.then_some("cpu");
        let memory = self.has_static_memory.then_some("memory");
        cpu.into_iter().chain(memory).collect()
    }
}

fn split_option(option: &str) -> Result<(&str, &str), SettingsError> {
    option
        .trim()
        .split_once('=')
        .ok_or(SettingsError::InvalidOption)
}

fn parse_bool(value: &str) -> Result<bool, SettingsError> {
    value
        .to_ascii_lowercase()
        .parse()
        .map_err(|_| SettingsError::InvalidOption)
}

fn parse_reservation(text: &str) -> Option<(u32, MemoryAmounts)> {
    let (node, list) = text.trim().split_once(':')?;
    let mut amounts = MemoryAmounts::new();
    for item in list.split(',') {
        let (resource, amount) = item.trim().split_once('=')?;
        amounts.insert(
            resource.to_owned(),
            Quantity::parse(amount).ok()?.value().try_into().ok()?,
        );
    }
    Some((node.parse().ok()?, amounts))
}
