//! Build checks: the lint rules that the `# check` directive configures, under BuildKit's names.

use std::collections::BTreeSet;

use super::error::{DockerfileError, SyntaxError};
use super::lines::{Line, directive};
use super::{Command, Instruction, InstructionKind, flags, words};

const SECRET_WORDS: [&str; 10] = [
    "apikey",
    "auth",
    "credential",
    "credentials",
    "key",
    "password",
    "pword",
    "passwd",
    "secret",
    "token",
];

/// Runs the checks if the Dockerfile has a `# check` directive. With `error=true`, the first finding is an error.
pub(super) fn run(
    text: &str,
    lines: &[Line],
    instructions: &[Instruction],
    escape: char,
) -> Result<Vec<DockerfileError>, DockerfileError> {
    let Some((number, settings)) = directive(text, "check") else {
        return Ok(Vec::new());
    };
    let mut checker = Checker::default();
    let mut is_fatal = false;
    for setting in settings
        .split(';')
        .filter(|setting| !setting.trim().is_empty())
    {
        match setting
            .split_once('=')
            .map(|(name, value)| (name.trim(), value.trim()))
        {
            Some(("skip", rules)) => checker.skipped.extend(rules.split(',').map(str::trim)),
            Some(("error", value)) => {
                is_fatal = flags::boolean("error", value).map_err(|cause| {
                    DockerfileError::new(number, SyntaxError::InvalidCheckSetting(cause))
                })?;
            }
            Some(("experimental", _)) => {}
            _ => {
                let cause = SyntaxError::UnknownCheckSetting(setting.to_owned());
                return Err(DockerfileError::new(number, cause));
            }
        }
    }

    let lowercase_lines = lines.iter().filter(|line| is_lowercase(&line.spelling));
    let prefers_lowercase = lowercase_lines.count() * 2 > lines.len();
    for (line, instruction) in lines.iter().zip(instructions) {
        checker.line = line.number;
        let is_consistent = if prefers_lowercase {
            is_lowercase(&line.spelling)
        } else {
            line.spelling == line.keyword
        };
        checker.require(
            is_consistent,
            "ConsistentInstructionCasing",
            "write all instructions in the same case",
        );
        checker.require(
            !line.has_empty_continuation,
            "NoEmptyContinuation",
            "remove the empty line after the line continuation",
        );
        checker.instruction(line, &instruction.kind, &words::split(&line.rest, escape));
    }

    match checker.findings.first().filter(|_| is_fatal) {
        Some(first) => Err(first.clone()),
        None => Ok(checker.findings),
    }
}

fn is_lowercase(text: &str) -> bool {
    !text.contains(char::is_uppercase)
}

#[derive(Default)]
struct Checker<'a> {
    skipped: BTreeSet<&'a str>,
    findings: Vec<DockerfileError>,
    line: usize,
    stage_names: BTreeSet<&'a str>,
    /// The keywords that the current stage has used.
    keywords: BTreeSet<&'a str>,
}

impl<'a> Checker<'a> {
    fn require(&mut self, passes: bool, rule: &str, advice: &str) {
        if !passes && !self.skipped.contains(rule) && !self.skipped.contains("all") {
            let finding = SyntaxError::FailedCheck {
                rule: rule.to_owned(),
                advice: advice.to_owned(),
            };
            self.findings.push(DockerfileError::new(self.line, finding));
        }
    }

    fn instruction(&mut self, line: &'a Line, kind: &'a InstructionKind, words: &[String]) {
        let is_first = self.keywords.insert(&line.keyword);
        match line.keyword.as_str() {
            "CMD" | "ENTRYPOINT" | "HEALTHCHECK" => self.require(
                is_first,
                "MultipleInstructionsDisallowed",
                "only the last such instruction of a stage has an effect",
            ),
            "ENV" | "LABEL" => self.require(
                words.first().is_none_or(|word| word.contains('=')),
                "LegacyKeyValueFormat",
                "write KEY=VALUE",
            ),
            _ => {}
        }

        match kind {
            InstructionKind::From { name, platform, .. } => {
                self.stage(line, name.as_deref(), platform.as_deref(), words)
            }
            InstructionKind::Cmd(Command::Shell(_))
            | InstructionKind::EntryPoint(Command::Shell(_)) => self.require(
                self.keywords.contains("SHELL"),
                "JSONArgsRecommended",
                "use the exec form, so that the program receives signals",
            ),
            InstructionKind::Maintainer(_) => {
                self.require(false, "MaintainerDeprecated", "use a LABEL")
            }
            InstructionKind::WorkDir(path) if is_first => self.require(
                path.trim_start_matches(['"', '\'']).starts_with(['/', '$']),
                "WorkdirRelativePath",
                "start with an absolute path",
            ),
            InstructionKind::Env(list) => list.iter().for_each(|(name, _)| self.variable(name)),
            InstructionKind::Arg(list) => list.iter().for_each(|(name, _)| self.variable(name)),
            InstructionKind::Expose(ports) => {
                for port in ports.iter().filter(|port| !port.contains('$')) {
                    self.require(
                        is_lowercase(port),
                        "ExposeProtoCasing",
                        "write the protocol in lowercase",
                    );
                    self.require(
                        !port.contains(':'),
                        "ExposeInvalidFormat",
                        "remove the host's address and port",
                    );
                }
            }
            _ => {}
        }
    }

    fn stage(
        &mut self,
        line: &Line,
        name: Option<&'a str>,
        platform: Option<&str>,
        words: &[String],
    ) {
        self.keywords.clear();
        if let Some(name) = name
            && let [.., keyword, spelling] = words
        {
            let is_new = self.stage_names.insert(name);
            self.require(is_new, "DuplicateStageName", "give each stage its own name");
            self.require(
                !matches!(name, "scratch" | "context"),
                "ReservedStageName",
                "choose another stage name",
            );
            self.require(
                name == spelling,
                "StageNameCasing",
                "write the stage name in lowercase",
            );
            self.require(
                is_lowercase(keyword) == is_lowercase(&line.spelling),
                "FromAsCasing",
                "write FROM and AS in the same case",
            );
        }

        if let Some(platform) = platform {
            self.require(
                !matches!(platform, "$TARGETPLATFORM" | "${TARGETPLATFORM}"),
                "RedundantTargetPlatform",
                "remove --platform",
            );
            let is_in_name =
                name.is_some_and(|name| platform.split('/').any(|part| name.contains(part)));
            self.require(
                platform.contains('$') || is_in_name,
                "FromPlatformFlagConstDisallowed",
                "take the platform from an ARG",
            );
        }
    }

    fn variable(&mut self, name: &str) {
        let lowercase = name.to_lowercase();
        let has_any = |words: &[&str]| lowercase.split('_').any(|part| words.contains(&part));
        self.require(
            !has_any(&SECRET_WORDS) || has_any(&["public", "file", "version"]),
            "SecretsUsedInArgOrEnv",
            &format!("pass {name} in a secret mount"),
        );
    }
}

#[cfg(test)]
mod tests {
    use crate::dockerfile::parse;

    #[test]
    fn each_rule_warns_fails_or_is_skipped() {
        for (rule, text) in [
            ("ConsistentInstructionCasing", "user a"),
            ("NoEmptyContinuation", "RUN a \\\n\nb"),
            ("MultipleInstructionsDisallowed", "CMD [\"a\"]\nCMD [\"b\"]"),
            ("LegacyKeyValueFormat", "ENV a b"),
            ("JSONArgsRecommended", "CMD a"),
            ("MaintainerDeprecated", "MAINTAINER a"),
            ("WorkdirRelativePath", "WORKDIR a\nWORKDIR b"),
            ("SecretsUsedInArgOrEnv", "ARG API_KEY PUBLIC_KEY MONKEY"),
            ("ExposeProtoCasing", "EXPOSE 80/TCP"),
            ("ExposeInvalidFormat", "EXPOSE 80:80"),
            ("DuplicateStageName", "FROM a AS base"),
            ("ReservedStageName", "FROM a AS scratch"),
            ("StageNameCasing", "FROM a AS B"),
            ("FromAsCasing", "FROM a as b"),
            (
                "RedundantTargetPlatform",
                "FROM --platform=$TARGETPLATFORM a",
            ),
            (
                "FromPlatformFlagConstDisallowed",
                "FROM --platform=linux/amd64 a",
            ),
        ] {
            let with = |settings: &str| {
                parse(format!("# check={settings}\nFROM a AS base\n{text}").as_bytes())
            };
            assert_eq!(with("error=false").unwrap().warnings.len(), 1, "{rule}");
            assert!(
                with("error=true")
                    .unwrap_err()
                    .cause
                    .to_string()
                    .starts_with(rule)
            );
            assert!(with(&format!("skip={rule};error=true")).is_ok());
        }
    }
}
