//! The language of Dockerfiles: bytes in, checked instructions out. Pure: no disk, no clock.
//!
//! `text` makes text of bytes, `lines` makes instructions of lines, `instruction` says what each asks for, `words`
//! puts variables in when it is done, `pattern` says which files a pattern or a `.dockerignore` means. Whatever the
//! bytes are, the answer is a file's instructions or one [`DockerfileError`] that names the line and what would be right.

mod instruction;
mod lines;
pub(crate) mod pattern;
mod text;
pub(crate) mod words;

pub(crate) use instruction::{Command, CopyArgs, Instruction, InstructionKind, Source};

/// What is wrong with a Dockerfile, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DockerfileError {
    /// The first is 1.
    pub line: usize,
    pub message: String,
}

impl DockerfileError {
    fn new(line: usize, message: impl Into<String>) -> Self {
        DockerfileError {
            line,
            message: message.into(),
        }
    }
}

/// A Dockerfile as far as it can be understood before anything is done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dockerfile {
    /// `\`, or what `# escape=` says.
    pub escape: char,
    /// Never empty; what comes before the first `FROM` are `ARG`s.
    pub instructions: Vec<Instruction>,
}

pub(crate) fn parse(bytes: &[u8]) -> Result<Dockerfile, DockerfileError> {
    let text = text::decode(bytes)?;
    let (escape, lines) = lines::logical_lines(&text)?;
    let instructions = lines
        .into_iter()
        .map(|line| instruction::read(line, escape))
        .collect::<Result<Vec<_>, _>>()?;
    let Some(first) = instructions
        .iter()
        .find(|one| !matches!(one.kind, InstructionKind::Arg(_)))
    else {
        return Err(DockerfileError::new(
            1,
            "the Dockerfile has no FROM instruction; specify a base image, or `FROM scratch` for an empty one",
        ));
    };
    if !matches!(first.kind, InstructionKind::From { .. }) {
        return Err(DockerfileError::new(
            first.line,
            format!(
                "{} must come after a FROM instruction, which specifies the base image",
                first.keyword()
            ),
        ));
    }
    Ok(Dockerfile {
        escape,
        instructions,
    })
}

#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod tests;
