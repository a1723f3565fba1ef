//! StressChaos: CPU load and memory consumption in containers.

use serde::{Deserialize, Serialize};

use crate::field::{Field, FieldResult, Quantity};

/// Each worker is a thread.
const MAX_WORKERS: u64 = 1024;
/// The kernel's maximum for `oom_score_adj`.
const MAX_OOM_SCORE_ADJ: i64 = 1000;

/// The fault of a StressChaos.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stress {
    /// The names of the containers to stress. An empty list selects the pod's first container.
    pub containers: Vec<String>,
    /// The number of threads that consume CPU. It is 0 if only memory is stressed.
    pub cpu_workers: u64,
    /// The percentage of one CPU that each worker consumes.
    pub cpu_load_percent: u64,
    /// The memory to allocate. It is 0 bytes if only the CPU is stressed.
    pub memory: MemorySize,
    /// The `oom_score_adj` of the stress process, from 0 to 1000.
    pub oom_score_adj: u64,
}

/// The amount of memory that a [`Stress`] allocates.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum MemorySize {
    /// An absolute size.
    Bytes(u64),
    /// A percentage of the container's limit, or of the node's allocatable memory if the container has no limit.
    Percent(u64),
}

impl Stress {
    pub(crate) fn parse(spec: &Field) -> FieldResult<Stress> {
        spec.get("stressngStressors").reject_as_unsupported()?;

        let stressors = spec.get("stressors");
        let cpu = stressors.get("cpu");
        let memory = stressors.get("memory");
        stressors.ensure(cpu.is_set() || memory.is_set(), "needs cpu or memory")?;
        cpu.get("options").reject_as_unsupported()?;
        memory.get("options").reject_as_unsupported()?;

        Ok(Stress {
            containers: spec.get("containerNames").deserialize()?,
            cpu_workers: parse_cpu_workers(&cpu)?,
            cpu_load_percent: cpu.get("load").optional_integer(0..=100)?.unwrap_or(100),
            memory: parse_memory_size(&memory)?,
            oom_score_adj: parse_oom_score_adj(&memory)?,
        })
    }
}

fn parse_cpu_workers(cpu: &Field) -> FieldResult<u64> {
    if !cpu.is_set() {
        return Ok(0);
    }
    cpu.get("workers").integer(1..=MAX_WORKERS)
}

fn parse_memory_size(memory: &Field) -> FieldResult<MemorySize> {
    if !memory.is_set() {
        return Ok(MemorySize::Bytes(0));
    }

    let size = memory.get("size");
    size.quantity()
        .and_then(to_memory_size)
        .ok_or_else(|| size.error("must be a size such as 256MB, 1GiB or 25%"))
}

fn parse_oom_score_adj(memory: &Field) -> FieldResult<u64> {
    let score: i64 = memory.get("oomScoreAdj").deserialize()?;
    // With a negative score, the kernel might find nothing to kill in the container.
    Ok(score.clamp(0, MAX_OOM_SCORE_ADJ).unsigned_abs())
}

fn to_memory_size(Quantity { number, unit }: Quantity) -> Option<MemorySize> {
    if unit == "%" {
        return (number <= 100.0).then_some(MemorySize::Percent(number as u64));
    }
    Some(MemorySize::Bytes((number * bytes_per_unit(&unit)?) as u64))
}

/// Returns the size of a lowercase unit such as `mb` or `gi`. The final `b` is optional, and `i` selects base 1024.
fn bytes_per_unit(unit: &str) -> Option<f64> {
    let unit = unit.strip_suffix('b').unwrap_or(unit);
    let (prefix, base) = match unit.strip_suffix('i') {
        Some(prefix) => (prefix, 1024.0_f64),
        None => (unit, 1000.0),
    };

    let exponent = match prefix {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return None,
    };
    Some(base.powi(exponent))
}
