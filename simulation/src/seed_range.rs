//! The syntax of `--seeds`.

use std::ops::Range;

#[derive(Debug, thiserror::Error)]
#[error("invalid seed range {0:?}: expected A..B")]
pub struct InvalidSeedRange(String);

pub fn parse(text: &str) -> Result<Range<u64>, InvalidSeedRange> {
    let malformed = || InvalidSeedRange(text.into());
    let (start, end) = text.split_once("..").ok_or_else(malformed)?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| malformed());
    Ok(number(start)?..number(end)?)
}
