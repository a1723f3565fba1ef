//! Tests of the flags of `COPY` and `ADD`, of `ONBUILD`, and of what a stage inherits.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn copy_flags_select_the_files_and_their_modes() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    for path in ["a.txt", "x/b.txt", "x/b.md", "x/y/c.txt"] {
        fixture.write(path, "");
    }

    for (instructions, expected) in [
        ("COPY --chmod=600 [a-c].txt *.lock /", "a.txt:600"),
        ("ARG M=750\nCOPY --chmod=\"$M\" a.txt /", "a.txt:750"),
        ("COPY --chmod=a=r,u+x a.txt /", "a.txt:544"),
        ("COPY --chmod=0 --exclude=*.md --exclude=y x /", "b.txt:0"),
        ("COPY --chmod=0 --exclude=*.txt x/b* /", "b.md:0"),
        (
            "COPY --chmod=0 --parents a.txt x/y /p",
            "p/a.txt:0 p/x/y/c.txt:0",
        ),
        ("COPY --chmod=0 --parents ./x/./y/*.txt /", "y/c.txt:0"),
        (
            "COPY --chmod=0 --parents x/**/*.txt /",
            "x/b.txt:0 x/y/c.txt:0",
        ),
        (
            "COPY --chmod=0 --parents --exclude=x/y **/*.txt /",
            "a.txt:0 x/b.txt:0",
        ),
    ] {
        assert_eq!(
            fixture.files(instructions).await.as_deref(),
            Ok(expected),
            "{instructions}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn add_extracts_archives_in_every_compression() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    fixture.write("file", "content");
    for compression in ["--gzip", "--xz", "--bzip2", "--zstd"] {
        run(Command::new("tar")
            .current_dir(fixture.options("").context)
            .args([compression, "--mode=640", "-cf", "archive", "file"]));
        let files = fixture
            .files("ADD archive /x\nADD --unpack=false --chmod=0 archive /y")
            .await;
        assert_eq!(files.as_deref(), Ok("x/file:640 y:0"), "{compression}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn triggers_run_only_in_the_next_build_and_can_read_its_stages() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    let executor = FakeExecutor::default();
    fixture.write(
        "Dockerfile",
        "FROM scratch\nONBUILD ENV N=x$N\nONBUILD COPY --from=build /a /b\n",
    );
    let parent = fixture.build("parent:1", &executor).await.unwrap();
    assert!(parent.config.env.is_empty());
    let child = "FROM scratch AS build\nCOPY <<a /\ntext\na\nFROM parent:1 AS child\nFROM child\n";
    fixture.write("Dockerfile", child);
    let grandchild = fixture.build("child:1", &executor).await.unwrap();
    assert_eq!(grandchild.config.env, ["N=x"]);
    assert_eq!(std::fs::read(find(&grandchild, "b")).unwrap(), b"text\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stage_inherits_arguments_and_its_entrypoint_resets_the_command() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    fixture.write(
        "Dockerfile",
        "FROM --platform=$BUILDARCH scratch AS base\nARG NAME=A\nCMD old\n\
         FROM base AS last\nARG TARGETSTAGE\nENV \"$NAME\"=$TARGETSTAGE B=${PATH##*:}\nENTRYPOINT new\n",
    );
    let image = fixture.build("x", &FakeExecutor::default()).await.unwrap();
    assert_eq!(image.config.env, ["A=last", "B=/bin"]);
    assert!(image.config.cmd.is_empty());
}
