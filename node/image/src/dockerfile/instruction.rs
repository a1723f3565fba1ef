//! Parses individual Dockerfile instructions.

use super::device::RunDevice;
use super::error::{ArgumentError, DockerfileError, SyntaxError, TriggerError};
use super::flags::Flags;
use super::lines::{self, Line};
use super::mount::MountFlag;
use super::words;

/// The path at which a heredoc script with a shebang line is mounted. Files in `/dev` never become part of a layer.
pub(crate) const SCRIPT_PATH: &str = "/dev/pipes/script";
/// Maximum number of mounts of one `RUN`. Each can hold an open file, and real Dockerfiles have at most a few dozen.
pub(super) const MAX_MOUNTS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Instruction {
    pub line: usize,
    /// The instruction's source text on a single line, for progress output and the image history.
    pub text: String,
    pub kind: InstructionKind,
}

impl Instruction {
    pub fn keyword(&self) -> &str {
        self.text.split(' ').next().unwrap_or_default()
    }

    /// Returns the stages and images from which the instruction copies or mounts files.
    pub fn source_images(&self) -> Vec<&str> {
        match &self.kind {
            InstructionKind::Copy(args) => args.from.as_deref().into_iter().collect(),
            InstructionKind::Run(args) => args
                .mounts
                .iter()
                .filter_map(MountFlag::source_image)
                .collect(),
            _ => Vec::new(),
        }
    }
}

/// An instruction and its arguments. Variables are not expanded until the instruction is executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InstructionKind {
    From {
        image: String,
        name: Option<String>,
        platform: Option<String>,
    },
    Arg(Vec<(String, Option<String>)>),
    Env(Vec<(String, String)>),
    Label(Vec<(String, String)>),
    WorkDir(String),
    User(String),
    StopSignal(String),
    Expose(Vec<String>),
    Volume(Vec<String>),
    Run(RunArgs),
    Cmd(Command),
    EntryPoint(Command),
    Shell(Vec<String>),
    /// `None` represents `HEALTHCHECK NONE`, which disables the base image's health check.
    HealthCheck(Option<HealthCheckArgs>),
    Copy(CopyArgs),
    Maintainer(String),
    /// The text of a trigger, including its heredocs.
    OnBuild(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunArgs {
    pub command: Command,
    /// A heredoc with a shebang line, which `command` expects at [`SCRIPT_PATH`].
    pub script: Option<String>,
    pub mounts: Vec<MountFlag>,
    pub network: RunNetwork,
    /// True for `--security=insecure`.
    pub privileged: bool,
    pub devices: Vec<RunDevice>,
}

/// The value of `RUN --network`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub enum RunNetwork {
    Default,
    /// Only a loopback interface.
    None,
    Host,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    /// Shell form, run by the image's shell.
    Shell(String),
    Exec(Vec<String>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HealthCheckArgs {
    pub command: Command,
    /// The `HEALTHCHECK` options that are durations, in nanoseconds. Each is paired with the name of its field in
    /// Docker's image config.
    pub times_ns: Vec<(&'static str, i64)>,
    pub retries: Option<i64>,
}

/// Arguments of `COPY`, or of `ADD`, which also extracts archives and fetches URLs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CopyArgs {
    pub is_add: bool,
    /// `--from`: the stage or image to copy from instead of the build context.
    pub from: Option<String>,
    pub owner: Option<String>,
    pub mode: Option<String>,
    pub exclude: Vec<String>,
    pub parents: bool,
    pub unpack: Option<bool>,
    pub checksum: Option<String>,
    pub keep_git_dir: bool,
    pub sources: Vec<Source>,
    pub target: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Path(String),
    /// A heredoc: file content embedded in the Dockerfile.
    Text {
        name: String,
        content: String,
        /// True if variable references in the heredoc's content are expanded at build time.
        expands: bool,
    },
}

const KEYWORDS: [&str; 18] = [
    "ADD",
    "ARG",
    "CMD",
    "COPY",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "FROM",
    "HEALTHCHECK",
    "LABEL",
    "MAINTAINER",
    "ONBUILD",
    "RUN",
    "SHELL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];

pub(super) fn read(line: Line, escape: char) -> Result<Instruction, DockerfileError> {
    let line_error = |cause: SyntaxError| DockerfileError::new(line.number, cause);
    let keyword = line.keyword.as_str();
    if !KEYWORDS.contains(&keyword) {
        return Err(line_error(unknown_instruction(keyword)));
    }
    if line.rest.is_empty() {
        return Err(line_error(SyntaxError::MissingArguments {
            keyword: keyword.to_owned(),
        }));
    }
    let kind = parse_kind(&line, escape).map_err(|cause| {
        line_error(SyntaxError::InvalidArguments {
            keyword: keyword.to_owned(),
            cause,
        })
    })?;
    Ok(Instruction {
        line: line.number,
        text: format!(
            "{keyword} {}",
            line.rest.split_whitespace().collect::<Vec<_>>().join(" ")
        ),
        kind,
    })
}

/// Returns the error for an unknown keyword, which suggests a similar one if there is any.
fn unknown_instruction(keyword: &str) -> SyntaxError {
    let nearest = KEYWORDS
        .into_iter()
        .map(|known| (edit_distance(keyword, known), known))
        .min();
    match nearest {
        Some((distance, known)) if distance <= 1 + known.len() / 3 => {
            SyntaxError::MisspelledInstruction {
                keyword: keyword.to_owned(),
                suggestion: known,
            }
        }
        _ => SyntaxError::UnknownInstruction {
            keyword: keyword.to_owned(),
        },
    }
}

/// Returns the Damerau-Levenshtein distance, in which a transposition of adjacent letters counts as one edit.
fn edit_distance(left: &str, right: &str) -> usize {
    // Only this many letters of each word are compared. A longer word cannot be a misspelled Dockerfile keyword.
    const MAX_LETTERS: usize = 20;
    let left: Vec<char> = left.chars().take(MAX_LETTERS).collect();
    let right: Vec<char> = right.chars().collect();
    let mut rows: Vec<Vec<usize>> = vec![(0..=right.len()).collect()];
    for i in 1..=left.len() {
        let mut row = vec![i];
        for j in 1..=right.len() {
            let changed = usize::from(left[i - 1] != right[j - 1]);
            let mut best = (rows[i - 1][j - 1] + changed)
                .min(rows[i - 1][j] + 1)
                .min(row[j - 1] + 1);
            if i > 1 && j > 1 && left[i - 1] == right[j - 2] && left[i - 2] == right[j - 1] {
                best = best.min(rows[i - 2][j - 2] + 1);
            }
            row.push(best);
        }
        rows.push(row);
    }
    rows[left.len()][right.len()]
}

fn parse_kind(line: &Line, escape: char) -> Result<InstructionKind, ArgumentError> {
    let rest = line.rest.as_str();
    let one = |expected: &'static str| -> Result<String, ArgumentError> {
        match words::split(rest, escape).as_slice() {
            [word] => Ok(word.clone()),
            _ => Err(ArgumentError::NotOneArgument {
                expected,
                arguments: rest.to_owned(),
            }),
        }
    };
    Ok(match line.keyword.as_str() {
        "FROM" => from(rest, escape)?,
        "ARG" => InstructionKind::Arg(
            words::split(rest, escape)
                .into_iter()
                .map(|word| match word.split_once('=') {
                    Some((name, value)) => Ok((variable(name)?, Some(value.to_owned()))),
                    None => Ok((variable(&word)?, None)),
                })
                .collect::<Result<_, ArgumentError>>()?,
        ),
        "ENV" => InstructionKind::Env(pairs(rest, escape)?),
        "LABEL" => InstructionKind::Label(pairs(rest, escape)?),
        // As in Docker, the whole rest of a `WORKDIR` line is the path, including any spaces.
        "WORKDIR" => InstructionKind::WorkDir(rest.to_owned()),
        "USER" => InstructionKind::User(one("user")?),
        "STOPSIGNAL" => InstructionKind::StopSignal(one("signal")?),
        "EXPOSE" => InstructionKind::Expose(words::split(rest, escape)),
        "VOLUME" => InstructionKind::Volume(match json(rest)? {
            Some(list) => list,
            None => words::split(rest, escape),
        }),
        "RUN" => InstructionKind::Run(run(line, escape)?),
        "CMD" => InstructionKind::Cmd(command(rest)?),
        "ENTRYPOINT" => InstructionKind::EntryPoint(command(rest)?),
        "SHELL" => match json(rest)? {
            Some(list) if !list.is_empty() => InstructionKind::Shell(list),
            _ => {
                return Err(ArgumentError::InvalidShell);
            }
        },
        "HEALTHCHECK" => InstructionKind::HealthCheck(health(rest, escape)?),
        "COPY" | "ADD" => InstructionKind::Copy(parse_copy(line, escape)?),
        "MAINTAINER" => InstructionKind::Maintainer(rest.to_owned()),
        _ => {
            let trigger = line.with_heredocs(rest);
            parse_trigger(&trigger, line.number, escape)?;
            InstructionKind::OnBuild(trigger)
        }
    })
}

/// Parses the trigger of an `ONBUILD` instruction. The result has the line number `number`.
pub(crate) fn parse_trigger(
    text: &str,
    number: usize,
    escape: char,
) -> Result<Instruction, TriggerError> {
    let lines = lines::split(text, escape)?;
    let [line]: [Line; 1] = lines
        .try_into()
        .map_err(|_| TriggerError::NotOneInstruction)?;
    if matches!(line.keyword.as_str(), "ONBUILD" | "FROM" | "MAINTAINER") {
        return Err(TriggerError::ForbiddenInstruction {
            keyword: line.keyword,
        });
    }
    let mut instruction = read(Line { number, ..line }, escape)?;
    instruction.text.insert_str(0, "ONBUILD ");
    Ok(instruction)
}

fn variable(name: &str) -> Result<String, ArgumentError> {
    let valid_start =
        name.starts_with(|character: char| character.is_ascii_alphabetic() || character == '_');
    // Docker allows dots and dashes in variable names, and some applications use such names for their settings.
    match valid_start
        && name
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "_.-".contains(character))
    {
        true => Ok(name.to_owned()),
        false => Err(ArgumentError::InvalidVariableName(name.to_owned())),
    }
}

fn from(rest: &str, escape: char) -> Result<InstructionKind, ArgumentError> {
    let (flags, rest) = Flags::parse(rest, escape, &["platform"])?;
    let words = words::split(rest, escape);
    let (image, name) = match words.as_slice() {
        [image] => (image, None),
        [image, word, name] if word.eq_ignore_ascii_case("as") => {
            (image, Some(name.to_lowercase()))
        }
        _ => return Err(ArgumentError::InvalidFrom(rest.to_owned())),
    };
    let is_name = |name: &String| {
        name.starts_with(|character: char| character.is_ascii_lowercase())
            && name
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "_.-".contains(character))
    };
    if let Some(name) = name.as_ref().filter(|name| !is_name(name)) {
        return Err(ArgumentError::InvalidStageName(name.clone()));
    }
    Ok(InstructionKind::From {
        image: image.clone(),
        name,
        platform: flags.get("platform"),
    })
}

/// Parses the arguments of `ENV` or `LABEL`. They are either `NAME=value ...` pairs, or the legacy form in which one
/// name is followed by a value that fills the rest of the line. Quotes are not removed from the values.
fn pairs(rest: &str, escape: char) -> Result<Vec<(String, String)>, ArgumentError> {
    let words = words::split(rest, escape);
    let first = words.first().map(String::as_str).unwrap_or_default();
    if !first.contains('=') {
        let value = rest[first.len()..].trim();
        return match value.is_empty() {
            true => Err(ArgumentError::MissingValue {
                name: first.to_owned(),
            }),
            false => Ok(vec![(first.to_owned(), value.to_owned())]),
        };
    }
    words
        .iter()
        .map(|word| match word.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
            _ => Err(ArgumentError::InvalidAssignment(word.clone())),
        })
        .collect()
}

/// Parses the exec form of a Dockerfile instruction's arguments, which is a JSON array. Returns `None` if the arguments
/// are in shell form. A malformed array is an error, because the shell would otherwise try to run the array's text as a
/// command.
fn json(text: &str) -> Result<Option<Vec<String>>, ArgumentError> {
    let Some(inner) = text.strip_prefix('[') else {
        return Ok(None);
    };
    match serde_json::from_str::<Vec<String>>(text) {
        Ok(list) => Ok(Some(list)),
        // Text that starts with `[` or `[[` and whitespace but is not valid JSON is one of the shell's test commands.
        Err(_)
            if inner
                .strip_prefix('[')
                .unwrap_or(inner)
                .starts_with(char::is_whitespace) =>
        {
            Ok(None)
        }
        Err(_) if text.contains(['“', '”', '„', '‘', '’', '«', '»']) => {
            Err(ArgumentError::TypographicQuotes(text.to_owned()))
        }
        Err(_) if text.contains('\'') && !text.contains('"') => {
            Err(ArgumentError::SingleQuotes(text.to_owned()))
        }
        Err(error) => Err(ArgumentError::InvalidJsonArray {
            text: text.to_owned(),
            cause: error.to_string(),
        }),
    }
}

fn command(rest: &str) -> Result<Command, ArgumentError> {
    match json(rest)? {
        Some(list) => Ok(Command::Exec(list)),
        None => Ok(Command::Shell(rest.to_owned())),
    }
}

fn run(line: &Line, escape: char) -> Result<RunArgs, ArgumentError> {
    let (flags, rest) = Flags::parse(
        &line.rest,
        escape,
        &["mount", "network", "security", "device"],
    )?;
    let is_one_word = || lines::arguments(rest, escape).len() == 1;
    let (command, script) = match line.heredocs.as_slice() {
        [] => (command(rest)?, None),
        // If the heredoc marker is the only argument, the heredoc is the script to run.
        [only] if is_one_word() => match only.content.starts_with("#!") {
            true => (
                Command::Shell(SCRIPT_PATH.to_owned()),
                Some(only.content.clone()),
            ),
            false => (Command::Shell(only.content.clone()), None),
        },
        _ => (Command::Shell(line.with_heredocs(rest) + "\n"), None),
    };
    if rest.is_empty() || command == Command::Exec(Vec::new()) {
        return Err(ArgumentError::MissingCommand);
    }

    if flags.all("mount").count() > MAX_MOUNTS {
        return Err(ArgumentError::TooManyMounts { limit: MAX_MOUNTS });
    }

    let mounts = flags.all("mount").map(|text| MountFlag::parse(&text));
    Ok(RunArgs {
        command,
        script,
        mounts: mounts.collect::<Result<_, _>>()?,
        devices: flags
            .all("device")
            .map(|text| RunDevice::parse(&text))
            .collect::<Result<_, _>>()?,
        network: match flags.get("network").as_deref() {
            None | Some("default") => RunNetwork::Default,
            Some("none") => RunNetwork::None,
            Some("host") => RunNetwork::Host,
            Some(other) => {
                return Err(ArgumentError::invalid_flag_value(
                    "network",
                    other,
                    "default, none or host",
                ));
            }
        },
        privileged: match flags.get("security").as_deref() {
            None | Some("sandbox") => false,
            Some("insecure") => true,
            Some(other) => {
                return Err(ArgumentError::invalid_flag_value(
                    "security",
                    other,
                    "sandbox or insecure",
                ));
            }
        },
    })
}

fn health(rest: &str, escape: char) -> Result<Option<HealthCheckArgs>, ArgumentError> {
    const TIMES: [(&str, &str); 4] = [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start-period", "StartPeriod"),
        ("start-interval", "StartInterval"),
    ];

    let mut known: Vec<&str> = TIMES.iter().map(|(name, _)| *name).collect();
    known.push("retries");
    let (flags, rest) = Flags::parse(rest, escape, &known)?;
    let (word, command_text) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    if word.eq_ignore_ascii_case("none") {
        return Ok(None);
    }

    if !word.eq_ignore_ascii_case("cmd") || command_text.trim().is_empty() {
        return Err(ArgumentError::InvalidHealthCheck(rest.to_owned()));
    }

    let mut times_ns = Vec::new();
    for (name, field) in TIMES {
        if let Some(value) = flags.get(name) {
            let time = duration_ns(&value).ok_or_else(|| {
                ArgumentError::invalid_flag_value(name, &value, "a duration such as 30s or 1m30s")
            })?;
            times_ns.push((field, time));
        }
    }

    let retries = flags.get("retries").map(|value| {
        value
            .parse()
            .map_err(|_| ArgumentError::invalid_flag_value("retries", &value, "a number"))
    });
    Ok(Some(HealthCheckArgs {
        command: command(command_text.trim())?,
        times_ns,
        retries: retries.transpose()?,
    }))
}

/// Parses a Go duration such as `1h2m3.5s` or `100ms` into nanoseconds.
fn duration_ns(text: &str) -> Option<i64> {
    let mut rest = if text == "0" { "0s" } else { text };
    let mut total = 0.0;
    while !rest.is_empty() {
        let end = rest.find(|character: char| !character.is_ascii_digit() && character != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        rest = &rest[end..];
        let end = rest
            .find(|character: char| character.is_ascii_digit() || character == '.')
            .unwrap_or(rest.len());
        total += number
            * match &rest[..end] {
                "h" => 3600e9,
                "m" => 60e9,
                "s" => 1e9,
                "ms" => 1e6,
                "us" | "µs" => 1e3,
                "ns" => 1.0,
                _ => return None,
            };
        rest = &rest[end..];
    }
    (!text.is_empty()).then_some(total as i64)
}

fn parse_copy(line: &Line, escape: char) -> Result<CopyArgs, ArgumentError> {
    let is_add = line.keyword == "ADD";
    let known: &[&str] = match is_add {
        true => &[
            "chown",
            "chmod",
            "link",
            "exclude",
            "checksum",
            "unpack",
            "keep-git-dir",
        ],
        false => &["from", "chown", "chmod", "link", "exclude", "parents"],
    };

    let (flags, rest) = Flags::parse(&line.rest, escape, known)?;
    let mut words = match json(rest) {
        Ok(Some(list)) => list,
        Err(error) if rest.ends_with(']') => return Err(error),
        // A pattern can start with a bracket too, as in `COPY [a-c]*.txt /`.
        _ => lines::arguments(rest, escape),
    };
    let target = words.pop().unwrap_or_default();
    if words.is_empty() {
        return Err(ArgumentError::MissingCopyPath);
    }

    let mut heredocs = line.heredocs.iter();
    let sources = words.into_iter().map(|word| {
        if word.starts_with("<<")
            && let Some(heredoc) = heredocs.next()
        {
            return Source::Text {
                name: heredoc.name.clone(),
                content: heredoc.content.clone(),
                expands: !heredoc.quoted,
            };
        }
        Source::Path(word)
    });
    Ok(CopyArgs {
        is_add,
        sources: sources.collect(),
        target,
        from: flags.get("from"),
        owner: flags.get("chown"),
        mode: flags.get("chmod"),
        exclude: flags.all("exclude").collect(),
        parents: flags.boolean("parents")? == Some(true),
        unpack: flags.boolean("unpack")?,
        checksum: flags.get("checksum"),
        keep_git_dir: flags.boolean("keep-git-dir")? == Some(true),
    })
}
