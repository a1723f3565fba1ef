//! Node allocatable: the machine's capacity, less the reserved resources and the eviction thresholds.

use crate::config::{AgentConfig, Reserved};
use crate::error::AgentError;
use crate::host::machine::{self, Machine};
use crate::host::{huge_pages, topology};
use serde_json::{Value, json};
use trireme_container::{Cgroup, ContainerError, Limits};
use trireme_model::quantity::Quantity;
use trireme_node_lifecycle::eviction::Signal;
use trireme_node_lifecycle::numa::{Allocator, Settings};

impl Reserved {
    /// Returns the default for a machine that also runs a server: a quarter of it, up to one CPU and 2 GiB.
    pub fn for_server() -> Reserved {
        let machine = Machine::read("/".as_ref());
        Reserved {
            cpu_millis: (machine.cpus * 250).min(1000),
            memory_bytes: (machine.memory_bytes / 4).min(2 << 30),
            storage_bytes: 0,
        }
    }

    /// Applies a setting such as `cpu=500m`. Returns `None` if it is invalid, or reserves all CPUs or all memory.
    pub fn with(mut self, setting: &str) -> Option<Reserved> {
        let (name, amount) = setting.trim().split_once('=')?;
        let amount = Quantity::parse(amount).ok()?;
        match name {
            "cpu" => self.cpu_millis = amount.milli().try_into().ok()?,
            "memory" => self.memory_bytes = amount.value().try_into().ok()?,
            "ephemeral-storage" => self.storage_bytes = amount.value().try_into().ok()?,
            _ => return None,
        }
        let machine = Machine::read("/".as_ref());
        (self.cpu_millis < machine.cpus * 1000 && self.memory_bytes < machine.memory_bytes)
            .then_some(self)
    }
}

impl AgentConfig {
    /// Configures the CPU, memory and topology managers. Set `reserved` and `eviction` first.
    pub fn enable_managers(&mut self, settings: Settings) -> Result<(), AgentError> {
        if settings == Settings::default() {
            return Ok(());
        }
        if !settings.reserved_cpus.is_empty() {
            self.reserved.cpu_millis = settings.reserved_cpus.len() as u64 * 1000;
        }

        let topology = topology::read_topology("/sys/devices/system".as_ref())
            .map_err(|error| AgentError::io("reading the CPU topology", error))?;
        let total_memory_bytes = machine::memory_bytes().map_or(0, |(_, total)| total);
        let reserved_memory_bytes =
            self.reserved.memory_bytes + self.eviction.minimum(Signal::Memory, total_memory_bytes);
        let allocator = Allocator::new(
            topology,
            settings,
            self.reserved.cpu_millis,
            reserved_memory_bytes,
        );
        self.allocator = allocator
            .map_err(|error| AgentError::Config {
                name: self.name.clone(),
                detail: error.to_string(),
            })?
            .into();
        Ok(())
    }
}

fn quantities(machine: &Machine, config: &AgentConfig, less: Reserved) -> Value {
    // The agent itself may be confined to the reserved CPUs, and then counts only those.
    let managed_cpus =
        config.allocator.allocatable_cpus().len() + config.allocator.settings().reserved_cpus.len();
    let cpu = (machine.cpus.max(managed_cpus as u64) * 1000).saturating_sub(less.cpu_millis);
    let mut all = json!({
        "cpu": if cpu.is_multiple_of(1000) { (cpu / 1000).to_string() } else { format!("{cpu}m") },
        "memory": format!("{}Ki", machine.memory_bytes.saturating_sub(less.memory_bytes) / 1024),
        "ephemeral-storage": format!("{}Ki", machine.storage_bytes.saturating_sub(less.storage_bytes) / 1024),
        "hugepages-2Mi": "0",
        "pods": config.max_pods.to_string(),
    });
    for pool in huge_pages::pools() {
        all[pool.resource()] = match pool.total_bytes {
            0 => "0".into(),
            bytes => format!("{}Ki", bytes / 1024).into(),
        };
    }
    all
}

pub(super) fn capacity(machine: &Machine, config: &AgentConfig) -> Value {
    quantities(machine, config, Reserved::default())
}

pub(super) fn allocatable(machine: &Machine, config: &AgentConfig) -> Value {
    let mut less = config.reserved;
    less.memory_bytes += huge_pages::pools()
        .iter()
        .map(|pool| pool.total_bytes)
        .sum::<u64>();
    less.memory_bytes = less.memory_bytes.saturating_add(
        config
            .eviction
            .minimum(Signal::Memory, machine.memory_bytes),
    );
    less.storage_bytes = less
        .storage_bytes
        .saturating_add(config.eviction.minimum(Signal::Disk, machine.storage_bytes));
    quantities(machine, config, less)
}

/// Returns the limit on the memory of all pods together, which keeps them out of the reserved memory.
fn limits(config: &AgentConfig) -> Limits {
    let unreserved = |(_, total): (u64, u64)| total.saturating_sub(config.reserved.memory_bytes);
    Limits {
        memory_bytes: machine::memory_bytes().map(unreserved),
        ..Limits::default()
    }
}

pub(crate) fn enforce(config: &AgentConfig) {
    let pods = Cgroup::new(&config.cgroup_root);
    if let Err(error) = pods.create().and_then(|()| pods.apply(&limits(config))) {
        tracing::warn!(%error, "failed to keep pods out of the reserved memory");
    }
}

/// Applies the limit again if it has been changed, and then adds the path of its cgroup to `restored`.
pub(super) fn restore(
    config: &AgentConfig,
    restored: &mut Vec<String>,
) -> Result<(), ContainerError> {
    Cgroup::new(&config.cgroup_root).restore(&limits(config), restored)
}
