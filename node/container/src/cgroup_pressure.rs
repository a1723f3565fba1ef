//! Pressure stall information (PSI) of a cgroup. Like the kubelet, this module reads it only on cgroup v2.

use crate::cgroup::Cgroup;
use crate::hierarchy::is_unified;

/// The time for which a cgroup's tasks waited for one resource.
#[derive(Debug, Default, PartialEq)]
pub struct Pressure {
    /// At least one task waited.
    pub some: StallTime,
    /// All tasks that were not idle waited.
    pub full: StallTime,
}

/// One line of a pressure file. The averages are percentages of the last 10, 60 and 300 seconds.
#[derive(Debug, Default, PartialEq)]
pub struct StallTime {
    pub total_us: u64,
    pub avg10: f64,
    pub avg60: f64,
    pub avg300: f64,
}

impl Cgroup {
    /// Returns true if the host's cgroup version can report pressure.
    pub fn supports_pressure() -> bool {
        is_unified()
    }

    /// Reads the pressure on `cpu`, `memory` or `io`. Returns `None` if the kernel does not provide it.
    pub fn pressure(&self, resource: &str) -> Option<Pressure> {
        if !Cgroup::supports_pressure() {
            return None;
        }
        parse(&self.read(resource, &format!("{resource}.pressure"))?)
    }
}

fn parse(text: &str) -> Option<Pressure> {
    Some(Pressure {
        some: parse_line(text, "some ")?,
        // `cpu.pressure` has no such line before Linux 5.13.
        full: parse_line(text, "full ").unwrap_or_default(),
    })
}

fn parse_line(text: &str, prefix: &str) -> Option<StallTime> {
    let fields = text.lines().find_map(|line| line.strip_prefix(prefix))?;
    let value = |key: &str| fields.split(' ').find_map(|field| field.strip_prefix(key));
    Some(StallTime {
        total_us: value("total=")?.parse().ok()?,
        avg10: value("avg10=")?.parse().ok()?,
        avg60: value("avg60=")?.parse().ok()?,
        avg300: value("avg300=")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOME: &str = "some avg10=1.50 avg60=0.50 avg300=0.25 total=900\n";
    const FULL: &str = "full avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";

    #[test]
    fn parses_both_lines() {
        let pressure = parse(&format!("{SOME}{FULL}")).unwrap();
        let expected = StallTime {
            total_us: 900,
            avg10: 1.5,
            avg60: 0.5,
            avg300: 0.25,
        };
        assert_eq!(pressure.some, expected);
        assert_eq!(pressure.full.total_us, 7);
    }

    #[test]
    fn missing_data_is_not_an_error() {
        assert_eq!(parse(SOME).unwrap().full, StallTime::default());
        assert_eq!(parse(""), None);
        assert_eq!(Cgroup::new("/no-such-cgroup").pressure("cpu"), None);
    }
}
