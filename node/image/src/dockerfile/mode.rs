//! File modes of `COPY --chmod`, in the octal or symbolic notation of chmod(1).

use super::error::ArgumentError;

const ALL_BITS: u32 = 0o7777;
/// Maximum length of a mode, which is evaluated for each file. Real modes have fewer than 30 characters.
const MAX_MODE_BYTES: usize = 256;
const OPERATORS: [char; 3] = ['+', '-', '='];

/// A valid `--chmod` value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mode(String);

impl Mode {
    pub fn parse(text: &str) -> Result<Mode, ArgumentError> {
        match text.len() <= MAX_MODE_BYTES && evaluate(text, 0, false).is_some() {
            true => Ok(Mode(text.to_owned())),
            false => Err(ArgumentError::invalid_flag_value(
                "chmod",
                text,
                "a mode such as 755 or u=rwX,go=rX",
            )),
        }
    }

    /// Returns the new mode of a file whose mode is `current`. The umask has no effect.
    pub fn apply(&self, current: u32, is_directory: bool) -> u32 {
        evaluate(&self.0, current, is_directory).unwrap_or(current)
    }
}

pub(super) fn octal(text: &str) -> Option<u32> {
    let mode = u32::from_str_radix(text, 8).ok()?;
    (mode <= ALL_BITS && !text.starts_with('+')).then_some(mode)
}

fn evaluate(text: &str, original: u32, is_directory: bool) -> Option<u32> {
    if let Some(mode) = octal(text) {
        return Some(mode);
    }
    let mut mode = original;
    for clause in text.split(',') {
        let (classes, actions) = clause.split_at(clause.find(OPERATORS)?);
        let mask = class_mask(classes)?;
        for (operator, letters) in actions
            .matches(OPERATORS)
            .zip(actions.split(OPERATORS).skip(1))
        {
            let bits =
                mask & permission_bits(letters, mode, is_directory || original & 0o111 != 0)?;
            mode = match operator {
                "+" => mode | bits,
                "-" => mode & !bits,
                _ => (mode & !mask) | bits,
            };
        }
    }
    Some(mode)
}

fn class_mask(classes: &str) -> Option<u32> {
    let initial = if classes.is_empty() { ALL_BITS } else { 0 };
    classes
        .chars()
        .try_fold(initial, |mask, class| match class {
            'u' => Some(mask | 0o4700),
            'g' => Some(mask | 0o2070),
            'o' => Some(mask | 0o1007),
            'a' => Some(ALL_BITS),
            _ => None,
        })
}

/// Returns the bits that `letters` stand for, in all classes.
fn permission_bits(letters: &str, mode: u32, is_executable: bool) -> Option<u32> {
    let copied = |shift: u32| ((mode >> shift) & 0o7) * 0o111;
    letters.chars().try_fold(0, |bits, letter| {
        let more = match letter {
            'r' => 0o444,
            'w' => 0o222,
            'X' if !is_executable => 0,
            'x' | 'X' => 0o111,
            's' => 0o6000,
            't' => 0o1000,
            'u' => copied(6),
            'g' => copied(3),
            'o' => copied(0),
            _ => return None,
        };
        Some(bits | more)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn modes_have_the_same_effect_as_chmod() {
        let directory = tempfile::tempdir().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in "750 0644 +x -w =r a+rX u=rwX,go=rX g=u o= ug+s +t u+x-w,o+g".split(' ') {
            for path in [directory.path(), file.path()] {
                for before in [0o600, 0o664, 0o751] {
                    fs::set_permissions(path, fs::Permissions::from_mode(before)).unwrap();
                    let mut chmod = Command::new("sh");
                    chmod.args(["-c", r#"umask 0; chmod -- "$0" "$1""#, text]);
                    assert!(chmod.arg(path).status().unwrap().success());
                    let expected = path.metadata().unwrap().permissions().mode() & ALL_BITS;
                    let actual = Mode::parse(text).unwrap().apply(before, path.is_dir());
                    assert_eq!(actual, expected, "{text} on {before:o}");
                }
            }
        }
    }

    #[test]
    fn invalid_modes_are_rejected() {
        for text in [
            "",
            "x",
            "888",
            "17777",
            "+7",
            "u+q",
            "z+x",
            "u+x,",
            &"+x".repeat(MAX_MODE_BYTES),
        ] {
            assert!(Mode::parse(text).is_err(), "{text}");
        }
    }
}
