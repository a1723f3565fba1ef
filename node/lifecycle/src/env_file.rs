//! Parser for `fileKeyRef` environment files: shell-style `NAME='value'` entries, with comments and empty lines.

const BLANKS: [char; 3] = [' ', '\t', '\r'];

/// An entry of an environment file is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid environment variable format at line {line}: expected NAME='value'")]
pub struct InvalidEntry {
    line: usize,
}

/// Returns the value of the first entry named `key` in an environment file. An error includes the line number but not
/// the line's content, which may be secret.
pub fn value<'a>(file: &'a str, key: &str) -> Result<Option<&'a str>, InvalidEntry> {
    let first_line = |text: &'a str| text.split_once('\n').unwrap_or((text, ""));
    let mut rest = file;
    loop {
        let entry = rest.trim_start();
        if entry.is_empty() {
            return Ok(None);
        }
        if entry.starts_with('#') {
            rest = first_line(entry).1;
            continue;
        }

        let invalid = || {
            let line = file[..file.len() - entry.len()].matches('\n').count() + 1;
            InvalidEntry { line }
        };
        let (name, after) = entry.split_once('=').ok_or_else(invalid)?;
        let (value, after) = match after.strip_prefix('\'') {
            Some(quoted) => quoted.split_once('\'').ok_or_else(invalid)?,
            None => ("", after),
        };
        let (tail, next) = first_line(after);
        let comment = tail.trim_start_matches(BLANKS);
        let has_valid_tail = comment.is_empty() || (comment.starts_with('#') && comment != tail);
        if name.is_empty() || name.contains('\n') || name.ends_with(BLANKS) || !has_valid_tail {
            return Err(invalid());
        }
        if name == key {
            return Ok(Some(value));
        }
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use super::value;

    #[test]
    fn quoted_values_are_literal() {
        let file = "# it's\n\n  A='$1 \\n' # one\r\nB='two\nC=lines'\nD= # none\nA='again'";
        assert_eq!(value(file, "A"), Ok(Some("$1 \\n")));
        assert_eq!(value(file, "B"), Ok(Some("two\nC=lines")));
        assert_eq!(value(file, "C"), Ok(None));
        assert_eq!(value(file, "D"), Ok(Some("")));
        for line in [
            "B", "B\nC='1'", "B=1", "B='1", "B ='1'", "B= '1'", "B='1'#", "='1'",
        ] {
            let message = value(&format!("A=''\n{line}"), "B")
                .unwrap_err()
                .to_string();
            assert!(message.contains("line 2"), "{line}: {message}");
        }
    }
}
