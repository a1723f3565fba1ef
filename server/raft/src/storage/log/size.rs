//! Tracks the size of the Raft log in bytes. openraft only counts entries, but entry sizes can differ by a factor of
//! 1,000.

use std::collections::VecDeque;

/// The Raft log's size is tracked in segments, each of which is the log's size limit divided by this number. The
/// tracked size is accurate to one segment.
const MARKS_PER_LIMIT: u64 = 32;

/// A sample point for tracking the size of the Raft log: the index of an entry, and the total bytes appended up to that
/// entry.
struct Mark {
    index: u64,
    /// Total bytes ever appended, up to and including this entry.
    total_bytes: u64,
}

/// Tracks the approximate size of the log. The log is divided into segments, each a fixed fraction of the size limit,
/// and a [`Mark`] records the end of each segment.
#[derive(Default)]
pub struct LogSize {
    marks: VecDeque<Mark>,
    /// Total number of bytes that have been purged from the start of the Raft log.
    start: u64,
    /// Total number of bytes ever appended to the Raft log, including bytes that have since been purged.
    end: u64,
    /// How many bytes must be appended to the log before the next `Mark` is added to `marks`.
    stride: u64,
}

impl LogSize {
    pub fn new(limit: u64) -> LogSize {
        LogSize {
            stride: (limit / MARKS_PER_LIMIT).max(1),
            ..LogSize::default()
        }
    }

    /// Adds an appended log entry to the tracked size. Returns true if the log has grown by another `stride` bytes, in
    /// which case the caller should check the size limit.
    pub fn append(&mut self, index: u64, bytes: u64) -> bool {
        self.end += bytes;
        let last = self
            .marks
            .back()
            .map_or(self.start, |mark| mark.total_bytes);
        let passed = self.end - last >= self.stride;
        if passed {
            let through = self.end;
            self.marks.push_back(Mark {
                index,
                total_bytes: through,
            });
        }
        passed
    }

    /// Reduces the tracked size after the log entries from `index` onwards have been removed. The size is rounded to
    /// the nearest earlier `Mark`, so it is approximate.
    pub fn truncate(&mut self, index: u64) {
        while self.marks.back().is_some_and(|mark| mark.index >= index) {
            self.marks.pop_back();
        }
        self.end = self
            .marks
            .back()
            .map_or(self.start, |mark| mark.total_bytes);
    }

    /// Reduces the tracked size after the log entries up to and including `index` have been purged. The purged amount
    /// is rounded down to a `Mark`, so the size is approximate.
    pub fn purge(&mut self, index: u64) {
        while let Some(mark) = self.marks.front()
            && mark.index <= index
        {
            self.start = mark.total_bytes;
            self.marks.pop_front();
        }
    }

    /// Returns the total number of bytes ever appended.
    pub fn appended(&self) -> u64 {
        self.end
    }

    /// Returns the index up to which the log must be purged to fit in `limit` bytes, or `None` if it already fits.
    pub fn excess(&self, limit: u64) -> Option<u64> {
        if self.end - self.start <= limit {
            return None;
        }
        let enough = |mark: &&Mark| self.end - mark.total_bytes <= limit;
        self.marks.iter().find(enough).map(|mark| mark.index)
    }
}

#[cfg(test)]
mod tests {
    use super::LogSize;

    #[test]
    fn excess_leaves_no_more_than_the_limit() {
        let mut size = LogSize::new(320);
        for index in 1..=100 {
            size.append(index, 10);
        }
        // The log holds 1000 bytes. Purging up to entry 68 leaves the last 320 bytes.
        assert_eq!(size.excess(320), Some(68));
        size.purge(68);
        assert_eq!(size.excess(320), None);
        size.append(101, 10);
        assert_eq!(size.excess(320), Some(69));
    }

    #[test]
    fn truncation_reduces_the_size() {
        let mut size = LogSize::new(320);
        for index in 1..=40 {
            size.append(index, 10);
        }
        assert_eq!(size.appended(), 400);
        size.truncate(21);
        assert_eq!(size.appended(), 200);
        assert_eq!(size.excess(320), None);
        size.truncate(1);
        assert_eq!(size.appended(), 0);
    }

    #[test]
    fn one_large_entry_completes_a_segment() {
        let mut size = LogSize::new(320);
        assert!(size.append(1, 5000));
        // The only entry exceeds the limit by itself, so it can be purged as soon as a snapshot covers it.
        assert_eq!(size.excess(320), Some(1));
    }
}
