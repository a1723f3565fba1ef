//! The errors of parsing a Dockerfile and of expanding its variables. Where possible, a message suggests a fix.

/// An error in a Dockerfile or a `.dockerignore`, with its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DockerfileError {
    /// One-based line number.
    pub line: usize,
    pub cause: SyntaxError,
}

impl DockerfileError {
    pub(super) fn new(line: usize, cause: impl Into<SyntaxError>) -> Self {
        DockerfileError {
            line,
            cause: cause.into(),
        }
    }
}

/// The reason why a line of a Dockerfile or a `.dockerignore` is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("invalid escape={0}: must be \\ or `")]
    InvalidEscapeDirective(String),
    #[error("invalid check directive: expected skip=RULES or error=true, got {0:?}")]
    UnknownCheckSetting(String),
    #[error("invalid check directive: {0}")]
    InvalidCheckSetting(InvalidBoolean),
    #[error("unterminated heredoc <<{name}: add a line that contains only {name}")]
    UnterminatedHeredoc { name: String },
    #[error(
        "the Dockerfile has no FROM instruction; specify a base image, or `FROM scratch` for an empty one"
    )]
    MissingFrom,
    #[error("{keyword} must come after a FROM instruction, which specifies the base image")]
    BeforeFrom { keyword: String },
    #[error("unknown instruction {keyword:?}; did you mean {suggestion}?")]
    MisspelledInstruction {
        keyword: String,
        suggestion: &'static str,
    },
    #[error(
        "unknown instruction {keyword:?}; to continue the previous line, end it with a backslash"
    )]
    UnknownInstruction { keyword: String },
    #[error("{keyword} requires at least one argument")]
    MissingArguments { keyword: String },
    #[error("{keyword}: {cause}")]
    InvalidArguments {
        keyword: String,
        cause: ArgumentError,
    },
    /// A finding of a build check.
    #[error("{rule}: {advice}")]
    FailedCheck { rule: String, advice: String },
    #[error(transparent)]
    InvalidIgnoreRule(#[from] PatternError),
}

/// The reason why the bytes of a file cannot be read as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the file has {bytes} bytes; a Dockerfile can have at most {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("UTF-32 is not supported; save the file as UTF-8")]
    Utf32,
    #[error("invalid UTF-16; save the file as UTF-8")]
    InvalidUtf16,
    #[error(
        "byte {byte:#04x} is not UTF-8: the file has another encoding (Windows-1252, perhaps); save it as UTF-8"
    )]
    InvalidUtf8 { byte: u8 },
    #[error("unexpected NUL byte; this is not a text file")]
    NulByte,
}

/// The reason why the flags or arguments of an instruction are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArgumentError {
    #[error("--{name} is not supported; supported flags: --{}", .supported.join(", --"))]
    UnsupportedFlag {
        name: String,
        supported: Vec<&'static str>,
    },
    #[error("--{name} has no value; use --{name}=VALUE")]
    MissingFlagValue { name: String },
    #[error("--{name}={value}: expected {expected}")]
    InvalidFlagValue {
        name: &'static str,
        value: String,
        expected: &'static str,
    },
    #[error(transparent)]
    InvalidBoolean(#[from] InvalidBoolean),
    #[error("expected exactly one {expected}, got {arguments:?}")]
    NotOneArgument {
        expected: &'static str,
        arguments: String,
    },
    #[error("invalid variable name {0:?}")]
    InvalidVariableName(String),
    #[error("{name} has no value; use {name}=value")]
    MissingValue { name: String },
    #[error("{0:?} is not NAME=value; put values that contain spaces in quotes")]
    InvalidAssignment(String),
    #[error("expected IMAGE or IMAGE AS NAME, got {0:?}")]
    InvalidFrom(String),
    #[error(
        "invalid stage name {0:?}: it must start with a letter and contain only letters, digits, '_', '.' and '-'"
    )]
    InvalidStageName(String),
    #[error("{0} contains typographic quotes; replace them with \"")]
    TypographicQuotes(String),
    #[error("{0} is not a JSON array; use double quotes: [\"like\", \"this\"]")]
    SingleQuotes(String),
    #[error(
        "{text} is not a JSON array of strings in double quotes, [\"like\", \"this\"]: {cause}"
    )]
    InvalidJsonArray { text: String, cause: String },
    #[error("expected a JSON array, such as SHELL [\"/bin/bash\", \"-c\"]")]
    InvalidShell,
    #[error("expected a command")]
    MissingCommand,
    #[error("the number of mounts exceeds the limit of {limit}")]
    TooManyMounts { limit: usize },
    #[error(transparent)]
    Mount(#[from] MountFlagError),
    #[error("expected CMD followed by a command, or NONE, got {0:?}")]
    InvalidHealthCheck(String),
    #[error("expected at least two paths: a source and a destination")]
    MissingCopyPath,
    #[error(transparent)]
    Trigger(#[from] TriggerError),
}

impl ArgumentError {
    pub(super) fn invalid_flag_value(
        name: &'static str,
        value: &str,
        expected: &'static str,
    ) -> Self {
        ArgumentError::InvalidFlagValue {
            name,
            value: value.to_owned(),
            expected,
        }
    }
}

/// The value of a Boolean option is neither true nor false.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name}={value}: expected true or false")]
pub(crate) struct InvalidBoolean {
    pub name: String,
    pub value: String,
}

/// The reason why the trigger of an `ONBUILD` instruction is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TriggerError {
    #[error(transparent)]
    Syntax(Box<SyntaxError>),
    #[error("expected one instruction as the trigger")]
    NotOneInstruction,
    #[error("{keyword} cannot be a trigger")]
    ForbiddenInstruction { keyword: String },
}

impl From<DockerfileError> for TriggerError {
    /// Drops the line number, which is relative to the trigger.
    fn from(error: DockerfileError) -> Self {
        TriggerError::Syntax(Box::new(error.cause))
    }
}

/// The reason why a `--mount` flag is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MountFlagError {
    #[error("--mount: from cannot contain a variable; add a stage, FROM $IMAGE AS NAME")]
    VariableInFrom,
    /// The variables in the option `type` cannot be expanded.
    #[error(transparent)]
    TypeExpansion(#[from] ExpansionError),
    #[error("--mount=type={type_name}: {cause}")]
    InvalidOptions {
        type_name: String,
        cause: MountOptionError,
    },
}

/// The reason why the options of a mount are invalid for its type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MountOptionError {
    #[error("expected the type bind, cache, tmpfs, secret or ssh")]
    UnknownType,
    #[error("this type has no option {0:?}")]
    UnknownOption(String),
    #[error("{name}={value}: expected {expected}")]
    InvalidValue {
        name: String,
        value: String,
        expected: &'static str,
    },
    #[error(transparent)]
    InvalidBoolean(#[from] InvalidBoolean),
    #[error("id or target is required")]
    MissingSecretId,
    #[error("target is required")]
    MissingTarget,
    #[error(transparent)]
    Expansion(#[from] ExpansionError),
}

/// The reason why the quotes or variables in a word cannot be expanded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpansionError {
    #[error("missing closing {0} quote")]
    UnclosedQuote(char),
    #[error("missing closing }} in variable expansion")]
    UnclosedBrace,
    #[error("expected a variable name after ${{")]
    MissingName,
    #[error(
        "unsupported expansion ${{{name}…}}; supported forms are ${{{name}}}, ${{{name}:-value}}, \
         ${{{name}:+value}} and ${{{name}:?message}}"
    )]
    UnsupportedForm { name: String },
    /// The variable of `${name:?}` is not set.
    #[error("{name} is not set")]
    Unset { name: String },
    /// The variable of `${name:?message}` is not set.
    #[error("{name}: {message}")]
    UnsetWithMessage { name: String, message: String },
    #[error("variable expansions are nested more than {limit} levels deep")]
    TooDeep { limit: usize },
    #[error("variables expand to more than the limit of {limit} bytes")]
    TooLarge { limit: usize },
    #[error(transparent)]
    Pattern(#[from] PatternError),
}

/// The reason why a glob or an ignore rule cannot be compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("invalid glob pattern {0:?}")]
    Invalid(String),
    #[error("a pattern exceeds the limit of {limit} bytes")]
    TooLong { limit: usize },
    #[error("the number of ignore rules exceeds the limit of {limit}")]
    TooManyRules { limit: usize },
}
