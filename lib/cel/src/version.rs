//! Semantic versions, such as `1.2.3-rc.1+build`: their syntax and their precedence.

use std::cmp::Ordering;

/// A Semantic Versioning 2.0 version.
#[derive(Clone, Debug)]
pub struct Version {
    /// The major, minor and patch version.
    pub(crate) numbers: [u64; 3],
    /// Pre-release identifiers. A pre-release sorts before the corresponding release.
    prerelease: Vec<Identifier>,
}

/// A pre-release identifier. Numeric identifiers sort before alphanumeric ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identifier {
    Number(u64),
    Alphanumeric(String),
}

impl PartialEq for Version {
    fn eq(&self, other: &Version) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Version {}

impl PartialOrd for Version {
    fn partial_cmp(&self, other: &Version) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Version {
    /// Compares by precedence, which ignores build metadata.
    fn cmp(&self, other: &Version) -> Ordering {
        let released = |version: &Version| version.prerelease.is_empty();
        self.numbers
            .cmp(&other.numbers)
            .then_with(|| released(self).cmp(&released(other)))
            .then_with(|| self.prerelease.cmp(&other.prerelease))
    }
}

/// An error from parsing a semantic version. The messages follow those of the Go semver library that Kubernetes uses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("Version string empty")]
    Empty,
    #[error("No Major.Minor.Patch elements found")]
    MissingComponents,
    #[error("Invalid character(s) found in version number {0:?}")]
    Number(String),
    #[error("Invalid character(s) found in build meta data")]
    BuildMetadata,
    #[error("Invalid character(s) found in prerelease {0:?}")]
    Prerelease(String),
    #[error("Numeric PreRelease version must not contain leading zeroes {0:?}")]
    LeadingZero(String),
    #[error("short version cannot contain PreRelease/Build meta data")]
    ShortWithSuffix,
}

/// Parses a number that has no sign and no leading zeros.
fn number(text: &str) -> Option<u64> {
    let is_canonical = text == "0" || !text.starts_with(['0', '+']);
    text.parse().ok().filter(|_| is_canonical)
}

impl Version {
    pub fn parse(text: &str) -> Result<Version, VersionError> {
        if text.is_empty() {
            return Err(VersionError::Empty);
        }
        let (text, build) = match text.split_once('+') {
            Some((text, build)) => (text, Some(build)),
            None => (text, None),
        };
        let (numbers, prerelease) = match text.split_once('-') {
            Some((numbers, prerelease)) => (numbers, Some(prerelease)),
            None => (text, None),
        };
        let parts: Vec<&str> = numbers.split('.').collect();
        let [major, minor, patch] = parts.as_slice() else {
            return Err(VersionError::MissingComponents);
        };

        let read = |text: &str| number(text).ok_or_else(|| VersionError::Number(text.to_owned()));
        let numbers = [read(major)?, read(minor)?, read(patch)?];
        let are_identifiers = |text: &str| {
            let is_identifier = |part: &str| {
                !part.is_empty()
                    && part
                        .bytes()
                        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            };
            text.split('.').all(is_identifier)
        };
        if build.is_some_and(|build| !are_identifiers(build)) {
            return Err(VersionError::BuildMetadata);
        }

        let mut parts = Vec::new();
        for part in prerelease
            .into_iter()
            .flat_map(|prerelease| prerelease.split('.'))
        {
            if !are_identifiers(part) {
                return Err(VersionError::Prerelease(part.to_owned()));
            }
            if !part.bytes().all(|byte| byte.is_ascii_digit()) {
                parts.push(Identifier::Alphanumeric(part.to_owned()));
            } else if let Some(number) = number(part) {
                parts.push(Identifier::Number(number));
            } else {
                return Err(VersionError::LeadingZero(part.to_owned()));
            }
        }

        Ok(Version {
            numbers,
            prerelease: parts,
        })
    }

    /// Parses a version leniently. Unlike strict SemVer, this accepts a `v` prefix, missing components and leading
    /// zeros, as in `v1.2` and `01.2.3`.
    pub(crate) fn parse_tolerant(text: &str) -> Result<Version, VersionError> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let mut parts: Vec<String> = text
            .splitn(3, '.')
            .map(|part| {
                let trimmed = part.trim_start_matches('0');
                let digit = trimmed.starts_with(|first: char| first.is_ascii_digit());
                if part.len() > 1 && !digit {
                    format!("0{trimmed}")
                } else if part.len() > 1 {
                    trimmed.to_owned()
                } else {
                    part.to_owned()
                }
            })
            .collect();
        if parts.len() < 3 && parts.iter().any(|part| part.contains(['+', '-'])) {
            return Err(VersionError::ShortWithSuffix);
        }
        parts.resize(3, "0".to_owned());
        Version::parse(&parts.join("."))
    }
}

#[cfg(test)]
mod tests {
    use super::Version;

    #[test]
    fn versions_are_ordered_by_precedence() {
        let sorted = [
            "1.0.0-1",
            "1.0.0-alpha",
            "1.0.0-alpha.1",
            "1.0.0-rc.1",
            "1.0.0",
            "1.0.1",
            "1.10.0",
        ];
        for pair in sorted.windows(2) {
            let [one, other] = [pair[0], pair[1]].map(|text| Version::parse(text).expect(text));
            assert!(one < other, "{pair:?}");
        }
        assert_eq!(Version::parse("1.0.0+a"), Version::parse("1.0.0+b"));
        assert_eq!(Version::parse_tolerant("v01.2"), Version::parse("1.2.0"));
        for invalid in ["", "1.2", "01.2.3", "1.2.3-", "1.2.3-01", "1.2.3+", "a.b.c"] {
            assert!(Version::parse(invalid).is_err(), "{invalid}");
        }
    }
}
