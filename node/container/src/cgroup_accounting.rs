//! The cgroup statistics that only monitoring needs: CPU throttling, limits, page cache, swap and block I/O.

use std::collections::BTreeMap;

use crate::cgroup::{Cgroup, key_value};
use crate::hierarchy::is_unified;

/// cgroup v1 reports the absence of a memory limit as a number near `i64::MAX`.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// Statistics of one cgroup. A counter that the kernel does not provide is zero.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Accounting {
    pub cpu_quota_us: Option<u64>,
    pub cpu_period_us: Option<u64>,
    pub cpu_periods: u64,
    pub cpu_throttled_periods: u64,
    pub cpu_throttled_us: u64,
    pub memory_limit_bytes: Option<u64>,
    pub memory_cache_bytes: u64,
    pub memory_swap_bytes: u64,
    pub oom_kills: u64,
    /// Block I/O by device number, `major:minor`.
    pub devices: BTreeMap<String, DeviceIo>,
}

/// A cgroup's cumulative I/O on one block device.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DeviceIo {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

impl Cgroup {
    pub fn accounting(&self) -> Accounting {
        // The name of each file starts with the name of its controller.
        let read = |file: &str| {
            let directory = file
                .split('.')
                .next()
                .and_then(|name| self.controller(name));
            directory
                .and_then(|directory| std::fs::read_to_string(directory.join(file)).ok())
                .unwrap_or_default()
        };
        Accounting {
            oom_kills: self.oom_kills(),
            ..parse(is_unified(), read)
        }
    }
}

fn parse(unified: bool, read: impl Fn(&str) -> String) -> Accounting {
    let number = |file: &str, index: usize| {
        read(file)
            .split_whitespace()
            .nth(index)?
            .parse::<u64>()
            .ok()
    };
    let cpu = read("cpu.stat");
    let memory = read("memory.stat");
    let value = |text: &str, key: &str| key_value(text, key).unwrap_or(0);
    let common = Accounting {
        cpu_periods: value(&cpu, "nr_periods"),
        cpu_throttled_periods: value(&cpu, "nr_throttled"),
        ..Accounting::default()
    };
    if unified {
        return Accounting {
            cpu_quota_us: number("cpu.max", 0),
            cpu_period_us: number("cpu.max", 1),
            cpu_throttled_us: value(&cpu, "throttled_usec"),
            memory_limit_bytes: number("memory.max", 0),
            memory_cache_bytes: value(&memory, "file"),
            memory_swap_bytes: number("memory.swap.current", 0).unwrap_or(0),
            devices: read("io.stat").lines().filter_map(parse_io_stat).collect(),
            ..common
        };
    }

    Accounting {
        cpu_quota_us: number("cpu.cfs_quota_us", 0),
        cpu_period_us: number("cpu.cfs_period_us", 0),
        cpu_throttled_us: value(&cpu, "throttled_time") / 1000,
        memory_limit_bytes: number("memory.limit_in_bytes", 0)
            .filter(|bytes| *bytes < UNLIMITED_BYTES),
        memory_cache_bytes: value(&memory, "total_cache"),
        memory_swap_bytes: value(&memory, "total_swap"),
        devices: parse_blkio(
            &read("blkio.throttle.io_serviced_recursive"),
            &read("blkio.throttle.io_service_bytes_recursive"),
        ),
        ..common
    }
}

/// Parses a line such as `8:0 rbytes=1 wbytes=2 rios=3 wios=4`.
fn parse_io_stat(line: &str) -> Option<(String, DeviceIo)> {
    let (device, fields) = line.split_once(' ')?;
    let value = |key: &str| {
        fields
            .split(' ')
            .find_map(|field| field.strip_prefix(key)?.parse().ok())
    };
    let io = DeviceIo {
        reads: value("rios=")?,
        writes: value("wios=")?,
        read_bytes: value("rbytes=")?,
        written_bytes: value("wbytes=")?,
    };
    Some((device.to_owned(), io))
}

/// Parses two files with lines such as `8:0 Read 3`.
fn parse_blkio(operations: &str, bytes: &str) -> BTreeMap<String, DeviceIo> {
    let parse_device = |line: &str| {
        let (device, _) = line.split_once(" Read ")?;
        let value = |text: &str, operation: &str| {
            text.lines().find_map(|line| {
                line.strip_prefix(device)?
                    .strip_prefix(operation)?
                    .parse()
                    .ok()
            })
        };
        let io = DeviceIo {
            reads: value(operations, " Read ")?,
            writes: value(operations, " Write ")?,
            read_bytes: value(bytes, " Read ")?,
            written_bytes: value(bytes, " Write ")?,
        };
        Some((device.to_owned(), io))
    };
    operations.lines().filter_map(parse_device).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_result() {
        let v1 = BTreeMap::from([
            (
                "cpu.stat",
                "nr_periods 9\nnr_throttled 4\nthrottled_time 7000\n",
            ),
            ("cpu.cfs_quota_us", "20000\n"),
            ("cpu.cfs_period_us", "100000\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory.stat", "cache 1\ntotal_cache 5\ntotal_swap 6\n"),
            (
                "blkio.throttle.io_serviced_recursive",
                "8:0 Read 3\n8:0 Write 4\nTotal 7\n",
            ),
            (
                "blkio.throttle.io_service_bytes_recursive",
                "8:0 Read 1\n8:0 Write 2\nTotal 3\n",
            ),
        ]);

        let v2 = BTreeMap::from([
            (
                "cpu.stat",
                "nr_periods 9\nnr_throttled 4\nthrottled_usec 7\n",
            ),
            ("cpu.max", "20000 100000\n"),
            ("memory.max", "max\n"),
            ("memory.stat", "file_mapped 1\nfile 5\n"),
            ("memory.swap.current", "6\n"),
            ("io.stat", "8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=0\n"),
        ]);
        let io = DeviceIo {
            reads: 3,
            writes: 4,
            read_bytes: 1,
            written_bytes: 2,
        };

        let expected = Accounting {
            cpu_quota_us: Some(20_000),
            cpu_period_us: Some(100_000),
            cpu_periods: 9,
            cpu_throttled_periods: 4,
            cpu_throttled_us: 7,
            memory_limit_bytes: None,
            memory_cache_bytes: 5,
            memory_swap_bytes: 6,
            oom_kills: 0,
            devices: BTreeMap::from([("8:0".to_owned(), io)]),
        };
        assert_eq!(parse(false, |file| v1[file].to_owned()), expected);
        assert_eq!(parse(true, |file| v2[file].to_owned()), expected);
    }
}
