//! The size of the conntrack table, which holds every connection to a Service.

const SETTING: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
/// kube-proxy's minimum.
const MIN_ENTRIES: u64 = 131_072;

/// Enlarges the table if it is too small, and then returns true. The setting exists once the Service rules have loaded
/// the kernel module.
pub(crate) fn ensure_size(entries_per_core: u64) -> std::io::Result<bool> {
    let cores = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    let wanted = entries_per_core
        .saturating_mul(cores)
        .clamp(MIN_ENTRIES, i32::MAX as u64);
    let current = std::fs::read_to_string(SETTING)
        .ok()
        .and_then(|text| text.trim().parse::<u64>().ok());
    // A size of 0 means no limit. Outside the host's network namespace, the setting is read-only.
    let is_too_small =
        entries_per_core > 0 && current.is_some_and(|current| (1..wanted).contains(&current));
    if is_too_small {
        std::fs::write(SETTING, wanted.to_string())?;
    }
    Ok(is_too_small)
}
