//! Dockerfile parser. It performs no I/O.
//!
//! The `text` module decodes the file's bytes. The `lines` module joins continuation lines and heredocs. The
//! `instruction` module parses each instruction. The `words` module expands variables at build time. The `pattern`
//! module implements globs and `.dockerignore`.
//!
//! Parsing returns either the instructions or one [`DockerfileError`]. The error has the line number and a suggested
//! fix.

mod checks;
mod device;
pub(crate) mod error;
mod flags;
mod instruction;
mod lines;
pub(crate) mod mode;
pub(crate) mod mount;
pub(crate) mod pattern;
mod text;
pub(crate) mod words;

pub use device::RunDevice;
use error::{DockerfileError, SyntaxError};
pub(crate) use flags::boolean;
pub use instruction::RunNetwork;
pub(crate) use instruction::{
    Command, CopyArgs, Instruction, InstructionKind, RunArgs, SCRIPT_PATH, Source, parse_trigger,
};

/// A parsed Dockerfile, with variables not yet expanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dockerfile {
    /// The escape character: a backslash, unless the `# escape=` directive overrides it.
    pub escape: char,
    /// The instructions, of which there is at least one. Only `ARG`s can precede the first `FROM`.
    pub instructions: Vec<Instruction>,
    /// The findings of the build checks.
    pub warnings: Vec<DockerfileError>,
}

pub(crate) fn parse(bytes: &[u8]) -> Result<Dockerfile, DockerfileError> {
    let text = text::decode(bytes)?;
    let (escape, lines) = lines::logical_lines(&text)?;
    let instructions = lines
        .iter()
        .cloned()
        .map(|line| instruction::read(line, escape))
        .collect::<Result<Vec<_>, _>>()?;
    let Some(first) = instructions
        .iter()
        .find(|one| !matches!(one.kind, InstructionKind::Arg(_)))
    else {
        return Err(DockerfileError::new(1, SyntaxError::MissingFrom));
    };
    if !matches!(first.kind, InstructionKind::From { .. }) {
        return Err(DockerfileError::new(
            first.line,
            SyntaxError::BeforeFrom {
                keyword: first.keyword().to_owned(),
            },
        ));
    }

    Ok(Dockerfile {
        escape,
        warnings: checks::run(&text, &lines, &instructions, escape)?,
        instructions,
    })
}

#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod tests;
