//! StressChaos.

use serde::{Deserialize, Serialize};

use crate::field::{Field, Parsed};

/// Each worker is a thread.
const MAX_WORKERS: u64 = 1024;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stress {
    /// An empty list selects the pod's first container.
    pub containers: Vec<String>,
    pub cpu_workers: u64,
    pub cpu_load_percent: u64,
    pub memory: MemorySize,
    pub oom_score_adj: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum MemorySize {
    Bytes(u64),
    /// A share of the container's limit, or of the node's allocatable memory if there is none.
    Percent(u64),
}

impl Stress {
    pub(crate) fn parse(spec: &Field) -> Parsed<Stress> {
        spec.get("stressngStressors").unsupported()?;
        let stressors = spec.get("stressors");
        let cpu = stressors.get("cpu");
        let memory = stressors.get("memory");
        stressors.ensure(cpu.is_set() || memory.is_set(), "needs cpu or memory")?;
        cpu.get("options").unsupported()?;
        memory.get("options").unsupported()?;
        let size = memory.get("size");
        Ok(Stress {
            containers: spec.get("containerNames").read()?,
            cpu_workers: cpu
                .get("workers")
                .integer(cpu.is_set().into()..=MAX_WORKERS, 0)?,
            cpu_load_percent: cpu.get("load").integer(0..=100, 100)?,
            memory: match memory.is_set() {
                true => memory_size(&size)
                    .ok_or_else(|| size.invalid("must be a size such as 256MB, 1GiB or 25%"))?,
                false => MemorySize::Bytes(0),
            },
            // With a negative score, the kernel might find nothing to kill in the container.
            oom_score_adj: memory
                .get("oomScoreAdj")
                .read::<i64>()?
                .clamp(0, 1000)
                .unsigned_abs(),
        })
    }
}

fn memory_size(size: &Field) -> Option<MemorySize> {
    let (number, unit) = size.with_unit()?;
    if unit == "%" {
        return (number <= 100.0).then_some(MemorySize::Percent(number as u64));
    }
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (prefix, base) = unit
        .strip_suffix('i')
        .map_or((unit, 1000.0_f64), |it| (it, 1024.0));
    let power = ["", "k", "m", "g", "t"]
        .iter()
        .position(|it| *it == prefix)?;
    Some(MemorySize::Bytes((number * base.powi(power as i32)) as u64))
}
