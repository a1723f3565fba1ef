//! Audit log file with size-based rotation, as in kube-apiserver: `audit.log` is renamed to
//! `audit-2026-01-31T12-00-00.000.log`.

use std::cmp::Reverse;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S.%3f";
const TIME_BYTES: usize = "2026-01-31T12-00-00.000".len();
/// Delay before retrying when the rotated file's name already exists, which happens after two rotations in one
/// millisecond.
const NAME_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Limits for rotating the log and for keeping rotated files; 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    pub max_bytes: u64,
    pub max_files: usize,
    pub max_days: u32,
}

pub struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    /// The open file; `None` right after a rotation.
    file: Option<File>,
    /// Size of the file up to its last complete line.
    bytes: u64,
}

impl RotatingFile {
    /// Opens a log file for appending; `-` means standard output.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let mut lines = RotatingFile {
            path: path.to_owned(),
            rotation,
            file: None,
            bytes: 0,
        };
        if !lines.is_stdout() {
            if let Some(parent) = path.parent() {
                std::fs::create_dir_all(parent)?;
            }
            lines.file()?;
        }
        Ok(lines)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    fn is_stdout(&self) -> bool {
        self.path.as_os_str() == "-"
    }

    fn file(&mut self) -> io::Result<&mut File> {
        let file = match self.file.take() {
            Some(file) => file,
            None => {
                let mut options = OpenOptions::new();
                // Only the owner may read the log, because it reveals user activity.
                let file = options.create(true).append(true).mode(0o600);
                let file = file.open(&self.path)?;
                self.bytes = file.metadata()?.len();
                file
            }
        };
        Ok(self.file.insert(file))
    }

    /// Appends `lines`, which must end with a newline, to the audit log. If the write fails, none of the lines remain
    /// in the file.
    pub fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if self.is_stdout() {
            let mut output = io::stdout().lock();
            output.write_all(lines)?;
            return output.flush();
        }
        let after = self.bytes + lines.len() as u64;
        if self.rotation.max_bytes > 0 && self.bytes > 0 && after > self.rotation.max_bytes {
            self.rotate()?;
        }
        let file = self.file()?;
        let written = file.write_all(lines);
        match &written {
            Ok(()) => self.bytes += lines.len() as u64,
            // The write failed. Truncate the file to its size before the write, because a partial line would corrupt
            // the next line.
            Err(_) => {
                let complete_bytes = self.bytes;
                self.file()?.set_len(complete_bytes).ok();
            }
        }
        written
    }

    /// Returns the prefix and suffix of the names of rotated files.
    fn name_affixes(&self) -> (String, String) {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.map(|part| part.to_string_lossy().into_owned())
                .unwrap_or_default()
        };
        let end = match text(self.path.extension()).as_str() {
            "" => String::new(),
            extension => format!(".{extension}"),
        };
        (format!("{}-", text(self.path.file_stem())), end)
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (start, end) = self.name_affixes();
        let rotated = loop {
            let time = Timestamp::now().strftime(TIME_FORMAT);
            let rotated = self.path.with_file_name(format!("{start}{time}{end}"));
            if !rotated.exists() {
                break rotated;
            }
            std::thread::sleep(NAME_RETRY_DELAY);
        };
        std::fs::rename(&self.path, rotated)?;
        self.file = None;
        self.bytes = 0;
        self.prune()
    }

    /// Deletes the rotated files that exceed the age or count limit.
    fn prune(&self) -> io::Result<()> {
        let (start, end) = self.name_affixes();
        let directory = match self.path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let mut rotated = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let name = entry?.file_name();
            let time = name
                .to_str()
                .and_then(|name| name.strip_prefix(&start)?.strip_suffix(&end));
            if let Some(time) = time.filter(|time| time.len() == TIME_BYTES) {
                rotated.push(time.to_owned());
            }
        }

        // Sort newest first. A name from the future stems from another clock, and is older than the file just rotated.
        let now = Timestamp::now().strftime(TIME_FORMAT).to_string();
        rotated.sort_by_key(|time| Reverse((*time <= now, time.clone())));
        let Rotation {
            max_files,
            max_days,
            ..
        } = self.rotation;
        let oldest = match max_days {
            0 => String::new(),
            days => {
                let age = SignedDuration::from_hours(24 * i64::from(days));
                (Timestamp::now() - age).strftime(TIME_FORMAT).to_string()
            }
        };
        for (at, time) in rotated.iter().enumerate() {
            if *time < oldest || max_files > 0 && at >= max_files {
                std::fs::remove_file(directory.join(format!("{start}{time}{end}")))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_from_a_wrong_clock_does_not_displace_newer_ones() {
        let directory = tempfile::tempdir().unwrap();
        let future = directory.path().join("audit-2999-01-31T12-00-00.000.log");
        std::fs::write(&future, "").unwrap();
        let rotation = Rotation {
            max_bytes: 1,
            max_files: 1,
            max_days: 0,
        };
        let mut file = RotatingFile::open(&directory.path().join("audit.log"), rotation).unwrap();
        file.write(b"one\n").unwrap();
        file.write(b"two\n").unwrap();
        assert_eq!(names(directory.path()).len(), 2);
        assert!(!future.exists());
    }

    #[test]
    fn large_files_are_rotated_and_old_ones_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        for name in [
            "audit-2001-01-31T12-00-00.000.log",
            "audit-notes.log",
            "other.log",
        ] {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        let rotation = Rotation {
            max_bytes: 20,
            max_files: 2,
            max_days: 30,
        };
        let mut lines = RotatingFile::open(&path, rotation).unwrap();
        for n in 10..20 {
            lines.write(format!("line {n}\n").as_bytes()).unwrap();
        }
        let names = names(directory.path());
        assert_eq!(names.len(), 5, "{names:?}");
        assert!(!names.iter().any(|name| name.contains("2001")));
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            "line 18\nline 19\n"
        );
        // Check that the most recently rotated file holds the two lines that precede those in the current log file.
        let last = directory.path().join(&names[1]);
        assert_eq!(std::fs::read_to_string(last).unwrap(), "line 16\nline 17\n");
    }

    #[test]
    fn reopened_file_is_appended_to() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        for n in 0..3 {
            let mut lines = RotatingFile::open(&path, Rotation::default()).unwrap();
            lines.write(format!("{n}\n").as_bytes()).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "0\n1\n2\n");
    }
}
