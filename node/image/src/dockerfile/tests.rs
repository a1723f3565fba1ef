//! Tests of the Dockerfile parser, variable expansion and `.dockerignore` rules.

use proptest::prelude::*;

use super::*;

fn parse_kinds(text: &str) -> Vec<InstructionKind> {
    let file =
        parse(text.as_bytes()).unwrap_or_else(|error| panic!("{}: {}", error.line, error.cause));
    file.instructions
        .into_iter()
        .map(|instruction| instruction.kind)
        .collect()
}

fn parse_error(text: &str) -> (usize, String) {
    let error = parse(text.as_bytes()).expect_err("parsing should fail");
    (error.line, error.cause.to_string())
}

fn list(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn run(command: &str) -> InstructionKind {
    InstructionKind::Run(RunArgs {
        devices: Vec::new(),
        command: Command::Shell(command.into()),
        script: None,
        mounts: Vec::new(),
        network: RunNetwork::Default,
        privileged: false,
    })
}

const SAMPLE: &str = r#"FROM ubuntu:18.04

WORKDIR /app

COPY hello.sh /app

RUN chmod +x hello.sh
CMD ["./hello.sh"]
"#;

#[test]
fn parses_regardless_of_encoding_and_line_endings() {
    let reference = parse(SAMPLE.as_bytes()).expect("the Dockerfile should parse");
    assert_eq!(reference.instructions.len(), 5);
    assert_eq!(reference.instructions[4].line, 8);
    assert_eq!(
        reference.instructions[4].kind,
        InstructionKind::Cmd(Command::Exec(list(&["./hello.sh"])))
    );

    let windows = SAMPLE.replace('\n', "\r\n");
    let wide =
        |unit: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    let marked = |mark: &[u8], rest: &[u8]| [mark, rest].concat();
    for bytes in [
        windows.clone().into_bytes(),
        SAMPLE.replace('\n', "\r").into_bytes(),
        marked(b"\xef\xbb\xbf", SAMPLE.as_bytes()),
        marked(b"\xff\xfe", &wide(u16::to_le_bytes)),
        marked(b"\xfe\xff", &wide(u16::to_be_bytes)),
        wide(u16::to_le_bytes),
        wide(u16::to_be_bytes),
        SAMPLE
            .replace("FROM ", "\tFROM\t")
            .replace("COPY ", "COPY\t\t")
            .into_bytes(),
        SAMPLE.replace(' ', "\u{a0}").into_bytes(),
        SAMPLE.to_lowercase().into_bytes(),
        marked(b"# gr\xfc\xdfe\n", SAMPLE.as_bytes()),
    ] {
        let read = parse(&bytes).expect("the Dockerfile should parse");
        let pairs = read.instructions.iter().zip(&reference.instructions);
        for (read, expected) in pairs {
            assert_eq!(
                read.kind,
                expected.kind,
                "{:?}",
                String::from_utf8_lossy(&bytes)
            );
        }
    }
}

#[test]
fn continuations_skip_comments() {
    let text =
        "FROM a\nRUN one \\\n  # not this\n\n  two \\\n  three\n  # nor this\nRUN last\\\\\n";
    assert_eq!(
        parse_kinds(text)[1..],
        [run("one   two   three"), run("last\\\\")]
    );
    let text = "# escape=`\nFROM a\nRUN one `\n two\\\n";
    assert_eq!(parse_kinds(text)[1], run("one  two\\"));
}

#[test]
fn heredocs_in_run_and_copy() {
    let text = "FROM a\nRUN <<EOF\na\n# b\nEOF\nRUN cat <<-X > /y\n\tz\n\tX\nCOPY <<\"ONE\" b <<TWO /to/\n$1\nONE\n$2\nTWO\n";
    let InstructionKind::Copy(copying) = &parse_kinds(text)[3] else {
        panic!("expected a COPY instruction");
    };
    let text_of = |name: &str, content: &str, expands| Source::Text {
        name: name.into(),
        content: content.into(),
        expands,
    };
    assert_eq!(
        copying.sources,
        [
            text_of("ONE", "$1\n", false),
            Source::Path("b".into()),
            text_of("TWO", "$2\n", true)
        ]
    );
    assert_eq!(
        parse_kinds(text)[1..3],
        [run("a\n# b\n"), run("cat <<-X > /y\nz\nX\n")]
    );
    assert!(
        parse_error("FROM a\nRUN <<EOF\nb\n")
            .1
            .contains("unterminated heredoc <<EOF")
    );
}

#[test]
fn a_heredoc_marker_can_have_a_space_but_a_shift_is_no_marker() {
    let text =
        "FROM a\nRUN cat << X\nb\nX\nRUN echo $(( a << b )) '<< X'\nONBUILD RUN <<\\X\nc\nX\n";
    assert_eq!(
        parse_kinds(text)[1..],
        [
            run("cat << X\nb\nX\n"),
            run("echo $(( a << b )) '<< X'"),
            InstructionKind::OnBuild("RUN <<\\X\nc\nX".into())
        ]
    );
}

#[test]
fn mounts_are_limited() {
    let text = |count| format!("FROM a\nRUN {} b", "--mount=\"dst=/a b\" ".repeat(count));
    assert_eq!(parse_kinds(&text(instruction::MAX_MOUNTS)).len(), 2);
    assert!(
        parse_error(&text(instruction::MAX_MOUNTS + 1))
            .1
            .contains("limit of 256")
    );
}

#[test]
fn errors_report_line_and_fix() {
    for (text, line, words) in [
        ("", 1, "no FROM"),
        ("# nothing\n", 1, "no FROM"),
        ("RUN a\nFROM b", 1, "must come after a FROM"),
        ("FORM a", 1, "did you mean FROM?"),
        ("FROM a\nWROKDIR /b", 2, "did you mean WORKDIR?"),
        ("FROM a\nRUN a &&\napt-get b", 3, "end it with a backslash"),
        ("FROM a\nCOPY b", 2, "two paths"),
        ("FROM a\nCOPY --form=b c d", 2, "--from, --chown"),
        ("FROM a\nCOPY --parents=yes c d", 2, "true or false"),
        ("FROM a\nONBUILD ONBUILD RUN b", 2, "cannot be a trigger"),
        ("FROM a\nONBUILD RNU b", 2, "did you mean RUN?"),
        ("FROM a\nRUN --network=lan b", 2, "default, none or host"),
        ("FROM a\nRUN --device=a,b c", 2, "expected NAME"),
        ("FROM a\nRUN --mount dst=a b", 2, "--mount=VALUE"),
        ("FROM a\nCMD [“./b”]", 2, "typographic quotes"),
        ("FROM a\nCMD ['./b']", 2, "double quotes"),
        ("FROM a\nCMD [\"b\",]", 2, "double quotes"),
        ("FROM a\nRUN --mount=type=cache b", 2, "target is required"),
        ("FROM a\nENV B", 2, "B=value"),
        ("FROM a\nHEALTHCHECK --interval=soon CMD b", 2, "30s"),
        ("FROM a as", 1, "AS NAME"),
        ("# escape=x\nFROM a", 1, "escape"),
        ("FROM a\nSHELL /bin/bash", 2, "JSON array"),
    ] {
        let (at, message) = parse_error(text);
        assert!(
            message.contains(words) && at == line,
            "{text:?}: {at}: {message}"
        );
    }

    let latin = parse(b"FROM a\nENV NAME=J\xfcrgen\n").expect_err("parsing should fail");
    assert!(
        latin.line == 2 && latin.cause.to_string().contains("UTF-8"),
        "{latin:?}"
    );
    assert_eq!(
        parse(b"FROM a\nRUN \0\n")
            .expect_err("parsing should fail")
            .line,
        2
    );
}

#[test]
fn shell_test_bracket_is_not_exec_form() {
    assert_eq!(
        parse_kinds("FROM a\nRUN [ \"$B\" = \"c\" ]")[1],
        run("[ \"$B\" = \"c\" ]")
    );
    assert_eq!(
        parse_kinds("FROM a\nRUN [[ -d /bin ]]")[1],
        run("[[ -d /bin ]]")
    );
}

#[test]
fn variable_expansion_matches_docker() {
    let known = |name: &str| match name {
        "A" => Some("one".to_owned()),
        "E" => Some(String::new()),
        "P" => Some("/a/b/c.tar.gz".to_owned()),
        _ => None,
    };
    let of = |word: &str| words::expand(word, '\\', &known);
    for (word, expected) in [
        ("$A", "one"),
        ("${A}s", "ones"),
        ("$As", ""),
        ("\\$A", "$A"),
        ("'$A'", "$A"),
        ("\"$A \\\"b\\\" \\c\"", "one \"b\" \\c"),
        ("a\\ b", "a b"),
        ("${X:-two}", "two"),
        ("${X:-$A$A}", "oneone"),
        ("${X:-${Y:-deep}}", "deep"),
        ("${E:-two}", "two"),
        ("${E-two}", ""),
        ("${A:+two}", "two"),
        ("${E:+two}", ""),
        ("${E+two}", "two"),
        ("${P#*/}", "a/b/c.tar.gz"),
        ("${P##*/}", "c.tar.gz"),
        ("${P%.*}", "/a/b/c.tar"),
        ("${P%%.*}", "/a/b/c"),
        ("${P/a/x}", "/x/b/c.tar.gz"),
        ("${P//a/x}", "/x/b/c.txr.gz"),
        ("$", "$"),
        ("5$", "5$"),
        ("", ""),
    ] {
        assert_eq!(of(word).as_deref(), Ok(expected), "{word}");
    }

    for (word, words) in [
        ("${X:?set it}", "X: set it"),
        ("${A", "supported forms are"),
        ("${A:-b", "missing closing }"),
        ("${}", "name"),
        ("'a", "missing closing"),
        ("\"a", "missing closing"),
    ] {
        let error = of(word).expect_err(word).to_string();
        assert!(error.contains(words), "{word}: {error}");
    }
}

#[test]
fn a_heredoc_keeps_its_quotes() {
    let known = |name: &str| (name == "A").then(|| "one".to_owned());
    let text = "say \"$A\" '${X:-two}' \\$A \\n\n";
    assert_eq!(
        words::expand_text(text, '\\', &known).as_deref(),
        Ok("say \"one\" 'two' $A \\n\n")
    );
}

#[test]
fn last_matching_dockerignore_rule_wins() {
    let ignored = pattern::IgnoreRules::parse(
        b"# a comment\r\n*.log\r\n/target/\nnode_modules\n**/*.tmp\n!keep.log\nd?c[0-9]\n",
    )
    .expect("parse");
    for (path, out) in [
        ("a.log", true),
        ("keep.log", false),
        ("sub/a.log", false),
        ("target", true),
        ("target/debug/x", true),
        ("sub/target", false),
        ("a.tmp", true),
        ("a/b/c.tmp", true),
        ("doc7", true),
        ("docs", false),
        ("node_modules/a/b", true),
    ] {
        assert_eq!(ignored.excludes(path), out, "{path}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_parse_or_fail_with_a_line_number(bytes in any::<Vec<u8>>()) {
        if let Err(mistake) = parse(&bytes) {
            prop_assert!(mistake.line >= 1 && !mistake.cause.to_string().is_empty());
        }
    }

    #[test]
    fn dockerfile_like_input_parses_or_fails_cleanly(
        lines in prop::collection::vec("(FROM a|RUN|RUN --mount=|ONBUILD RUN|COPY|ENV|ARG|LABEL|HEALTHCHECK|# escape=`)?[ \t]?[\\[\\]\"'`\\\\$<>{}:=*?a-c\u{a0}-]{0,16}", 0..8)
    ) {
        let text = lines.join("\n");
        match parse(text.as_bytes()) {
            Ok(file) => prop_assert!(!file.instructions.is_empty()),
            Err(mistake) => prop_assert!(mistake.line <= text.matches('\n').count() + 1),
        }
        for line in &lines {
            // Expansion and pattern compilation must terminate without panicking.
            let _ = words::expand(line, '\\', &|name| Some(name.repeat(2)));
            let _ = pattern::name(line);
            let _ = pattern::IgnoreRules::parse(line.as_bytes());
        }
    }
}
