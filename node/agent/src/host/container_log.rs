//! Reads container log files in the CRI format, across rotations.

use jiff::Timestamp;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// Size of one read from a log file.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// Options of a log request, as in `PodLogOptions`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LogOptions {
    pub follow: bool,
    pub previous: bool,
    pub timestamps: bool,
    pub tail_lines: Option<usize>,
    pub since: Option<Timestamp>,
    pub limit_bytes: Option<u64>,
    /// The stream to return, or `None` for both stdout and stderr.
    pub stream: Option<&'static str>,
}

/// Parses a CRI log line into four parts: the timestamp, the stream, a flag that is false for a partial line, and the
/// text.
fn parse_line(line: &[u8]) -> Option<(&[u8], &[u8], bool, &[u8])> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = parts.next()?;
    let stream = parts.next()?;
    let tag = parts.next()?;
    let text = parts.next().unwrap_or_default();
    Some((time, stream, tag != b"P", text))
}

/// Filters and formats CRI log lines for the client.
pub(crate) struct Formatter {
    options: LogOptions,
    remaining_bytes: Option<u64>,
}

impl Formatter {
    pub fn new(options: LogOptions) -> Self {
        Formatter {
            remaining_bytes: options.limit_bytes,
            options,
        }
    }

    /// Formats one CRI log line and appends it to `out`, unless the request's options filter it out. Returns false once
    /// the request's `limitBytes` is reached.
    pub fn push(&mut self, line: &[u8], out: &mut Vec<u8>) -> bool {
        let Some((time, stream, is_full_line, text)) = parse_line(line) else {
            return true;
        };
        if self
            .options
            .stream
            .is_some_and(|only| only.as_bytes() != stream)
        {
            return true;
        }

        if let Some(since) = self.options.since {
            let at = std::str::from_utf8(time)
                .ok()
                .and_then(|text| text.parse::<Timestamp>().ok());
            if at.is_some_and(|at| at < since) {
                return true;
            }
        }

        let before = out.len();
        if self.options.timestamps {
            out.extend_from_slice(time);
            out.push(b' ');
        }

        out.extend_from_slice(text);
        if is_full_line {
            out.push(b'\n');
        }
        if let Some(left) = &mut self.remaining_bytes {
            let added = (out.len() - before) as u64;
            if added >= *left {
                out.truncate(before + usize::try_from(*left).unwrap_or(usize::MAX));
                *left = 0;
                return false;
            }
            *left -= added;
        }
        true
    }
}

/// Returns the paths of a container's rotated log files and of its current log file, oldest first.
fn files(path: &Path) -> Vec<PathBuf> {
    let mut found = VecDeque::from([path.to_path_buf()]);
    for number in 1.. {
        let mut name = path.to_path_buf().into_os_string();
        name.push(format!(".{number}"));
        let rotated = PathBuf::from(name);
        if !rotated.exists() {
            break;
        }
        found.push_front(rotated);
    }
    found.into()
}

/// Returns the byte offset at which the last `lines` lines of a file start, and the number of lines found.
fn tail_offset(file: &mut File, lines: usize) -> io::Result<(u64, usize)> {
    let mut end = file.seek(SeekFrom::End(0))?;
    let mut found = 0;
    let mut buffer = vec![0; CHUNK_BYTES];
    let length = end;
    while end > 0 {
        let size = end.min(CHUNK_BYTES as u64);
        let start = end - size;
        file.seek(SeekFrom::Start(start))?;
        let chunk = &mut buffer[..usize::try_from(size).unwrap_or(CHUNK_BYTES)];
        file.read_exact(chunk)?;
        for (index, byte) in chunk.iter().enumerate().rev() {
            let position = start + index as u64;
            // The final newline does not start another line.
            if *byte == b'\n' && position + 1 < length {
                found += 1;
                if found == lines {
                    return Ok((position + 1, lines));
                }
            }
        }
        end = start;
    }
    Ok((0, if length > 0 { found + 1 } else { 0 }))
}

/// Opens a container's rotated and current log files, oldest first. If `tail_lines` is set, skips everything before the
/// last `tail_lines` lines. Returns each file with the offset at which reading starts.
pub(crate) fn open_files(
    path: &Path,
    tail_lines: Option<usize>,
) -> io::Result<Vec<(PathBuf, File, u64)>> {
    let mut chosen = VecDeque::new();
    let mut left = tail_lines;
    for name in files(path).into_iter().rev() {
        let mut file = match File::open(&name) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let offset = match left {
            None => 0,
            Some(0) if chosen.is_empty() => file.seek(SeekFrom::End(0))?,
            Some(0) => break,
            Some(lines) => {
                let (offset, found) = tail_offset(&mut file, lines)?;
                left = Some(lines - found.min(lines));
                offset
            }
        };
        file.seek(SeekFrom::Start(offset))?;
        chosen.push_front((name, file, offset));
    }
    Ok(chosen.into())
}

/// Returns the tail of a log without timestamps, for termination messages.
pub(crate) fn tail_text(path: &Path, lines: usize, bytes: u64) -> String {
    let mut out = Vec::new();
    let mut formatter = Formatter::new(LogOptions::default());
    for (_, mut file, _) in open_files(path, Some(lines)).unwrap_or_default() {
        let mut content = Vec::new();
        if file.read_to_end(&mut content).is_err() {
            break;
        }
        for line in content
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            formatter.push(line, &mut out);
        }
    }
    let keep = usize::try_from(bytes).unwrap_or(usize::MAX);
    let start = out.len().saturating_sub(keep);
    String::from_utf8_lossy(&out[start..]).into_owned()
}
