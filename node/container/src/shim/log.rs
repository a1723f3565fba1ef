//! Container log writer with size-based rotation. Each line is in CRI format: timestamp, stream, tag (`F` for a full
//! line, `P` for a partial one) and content.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use jiff::Timestamp;

use crate::spec::LogSpec;

/// Maximum content of one log line. As in containerd, longer lines are split into partial lines.
const LINE_MAX_BYTES: usize = 16 * 1024;

/// Splits one output stream into CRI log lines.
pub(crate) struct LineSplitter {
    stream: &'static str,
    /// The start of a line whose newline has not arrived yet.
    pending: Vec<u8>,
}

impl LineSplitter {
    pub fn new(stream: &'static str) -> Self {
        LineSplitter {
            stream,
            pending: Vec::new(),
        }
    }

    /// Buffers `bytes`, which were read from the container at time `now`. Returns the CRI log lines that are ready to
    /// be written.
    pub fn push(&mut self, bytes: &[u8], now: Timestamp) -> Vec<u8> {
        let prefix = format!("{now:.9} {} ", self.stream);
        let mut text = Vec::with_capacity(bytes.len() + 2 * prefix.len());
        for chunk in bytes.split_inclusive(|b| *b == b'\n') {
            self.pending.extend_from_slice(chunk);
            let is_complete = self.pending.last() == Some(&b'\n');
            if is_complete {
                self.pending.pop();
            }
            while self.pending.len() > LINE_MAX_BYTES {
                let rest = self.pending.split_off(LINE_MAX_BYTES);
                append(&mut text, &prefix, b'P', &self.pending);
                self.pending = rest;
            }
            if is_complete {
                append(&mut text, &prefix, b'F', &self.pending);
                self.pending.clear();
            }
        }
        text
    }

    /// Returns any buffered output that has no final newline, as a CRI log line. The line is tagged as partial (`P`),
    /// so that readers do not append a newline.
    pub fn finish(&mut self, now: Timestamp) -> Vec<u8> {
        let mut text = Vec::new();
        if !self.pending.is_empty() {
            let prefix = format!("{now:.9} {} ", self.stream);
            append(&mut text, &prefix, b'P', &self.pending);
            self.pending.clear();
        }
        text
    }
}

/// Returns the offset after each newline in `text`.
fn line_ends(text: &[u8]) -> impl DoubleEndedIterator<Item = usize> + '_ {
    text.iter()
        .enumerate()
        .filter(|(_, byte)| **byte == b'\n')
        .map(|(index, _)| index + 1)
}

fn append(text: &mut Vec<u8>, prefix: &str, tag: u8, line: &[u8]) {
    text.extend_from_slice(prefix.as_bytes());
    text.push(tag);
    text.push(b' ');
    text.extend_from_slice(line);
    text.push(b'\n');
}

/// A log file and its rotated predecessors.
pub(crate) struct LogFile {
    spec: LogSpec,
    file: Option<File>,
    bytes: u64,
}

impl LogFile {
    pub fn open(spec: LogSpec) -> std::io::Result<Self> {
        if let Some(parent) = spec.path.parent() {
            fs::create_dir_all(parent)?;
        }
        let mut log = LogFile {
            spec,
            file: None,
            bytes: 0,
        };
        log.reopen()?;
        Ok(log)
    }

    fn reopen(&mut self) -> std::io::Result<()> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.spec.path)?;
        self.bytes = file.metadata()?.len();
        self.file = Some(file);
        Ok(())
    }

    /// Writes whole lines. The lines are dropped if the disk is full or failing, because a container must not block on
    /// its log.
    pub fn write(&mut self, mut text: &[u8]) {
        while !text.is_empty() {
            let remaining = self.spec.max_bytes.saturating_sub(self.bytes) as usize;
            let fitting = if text.len() <= remaining {
                text.len()
            } else {
                line_ends(&text[..remaining]).next_back().unwrap_or(0)
            };
            let length = match fitting {
                0 if self.bytes > 0 => {
                    self.rotate();
                    continue;
                }
                // The next line alone exceeds the file size limit, and the file is empty. Write the whole line anyway.
                0 => line_ends(text).next().unwrap_or(text.len()),
                count => count,
            };
            self.append(&text[..length]);
            text = &text[length..];
        }
    }

    fn append(&mut self, text: &[u8]) {
        // Another program may have deleted the file. The agent creates its directory again.
        let is_linked = |file: &File| file.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
        if !self.file.as_ref().is_some_and(is_linked) && self.reopen().is_err() {
            return;
        }
        if let Some(file) = &mut self.file {
            // Count the bytes even if the write fails, so that the file still reaches its size limit and is rotated
            // when the disk is full.
            self.bytes += text.len() as u64;
            let _ = file.write_all(text);
        }
    }

    fn rotate(&mut self) {
        // Shift each log file to the next higher number, starting with the oldest file. Missing files are ignored.
        for number in (1..self.spec.max_files).rev() {
            let older = self.numbered(number);
            let newer = if number == 1 {
                self.spec.path.clone()
            } else {
                self.numbered(number - 1)
            };
            let _ = fs::rename(newer, older);
        }
        if self.spec.max_files == 1 {
            let _ = fs::remove_file(&self.spec.path);
        }
        self.file = None;
        self.bytes = 0;
    }

    fn numbered(&self, number: u32) -> PathBuf {
        let mut name = self.spec.path.as_os_str().to_os_string();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_zero() -> Timestamp {
        Timestamp::from_nanosecond(1_767_225_600_000_000_000).expect("time")
    }

    fn to_text(bytes: Vec<u8>) -> String {
        String::from_utf8(bytes).expect("text")
    }

    #[test]
    fn lines_are_written_in_cri_format() {
        let mut splitter = LineSplitter::new("stdout");
        assert_eq!(
            to_text(splitter.push(b"one\ntw", at_zero())),
            "2026-01-01T00:00:00.000000000Z stdout F one\n"
        );
        assert_eq!(
            to_text(splitter.push(b"o\n\nend", at_zero())),
            "2026-01-01T00:00:00.000000000Z stdout F two\n\
             2026-01-01T00:00:00.000000000Z stdout F \n"
        );
        assert_eq!(
            to_text(splitter.finish(at_zero())),
            "2026-01-01T00:00:00.000000000Z stdout P end\n"
        );
        assert!(splitter.finish(at_zero()).is_empty());
    }

    #[test]
    fn long_lines_are_split_without_loss() {
        let mut splitter = LineSplitter::new("stderr");
        let line = vec![b'x'; LINE_MAX_BYTES * 2 + 5];
        let mut text = splitter.push(&line, at_zero());
        text.extend(splitter.push(b"\n", at_zero()));
        let text = to_text(text);
        let tags: Vec<&str> = text.lines().map(|l| &l[38..39]).collect();
        assert_eq!(tags, ["P", "P", "F"]);
        let total: usize = text.lines().map(|l| l.len() - 40).sum();
        assert_eq!(total, line.len());
    }

    #[test]
    fn rotation_deletes_oldest_file() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("0.log");
        let mut log = LogFile::open(LogSpec {
            path: path.clone(),
            max_bytes: 10,
            max_files: 3,
        })
        .expect("open");
        for number in 0..5 {
            log.write(format!("line {number}\n").as_bytes());
        }
        let read = |suffix: &str| {
            fs::read_to_string(format!("{}{suffix}", path.display())).unwrap_or_default()
        };
        assert_eq!(
            (read(""), read(".1"), read(".2"), read(".3")),
            (
                "line 4\n".into(),
                "line 3\n".into(),
                "line 2\n".into(),
                String::new()
            )
        );
    }
}
