//! Tests of `ADD` with HTTP and Git servers on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;

use sha2::{Digest, Sha256};

use super::*;

fn serve(handle: impl FnMut(TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || listener.incoming().flatten().for_each(handle));
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn add_downloads_and_verifies_a_file() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    fixture.write("inner", "content");
    let mut options = fixture.options("x");
    run(Command::new("tar").current_dir(&options.context).args([
        "--mode=640",
        "-czf",
        "archive",
        "inner",
    ]));

    let archive = std::fs::read(options.context.join("archive")).unwrap();
    let digest = hex::encode(Sha256::digest(&archive));
    let server = serve(move |mut client| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head: String = lines.take_while(|line| !line.is_empty()).collect();
        let is_denied = head.contains("/private") && !head.contains("Bearer token");
        let status = if is_denied { 401 } else { 200 };
        let missing =
            usize::from(head.contains("/cut")) + (usize::from(head.contains("/huge")) << 40);
        let head = format!(
            "HTTP/1.1 {status} -\r\nContent-Length: {}\r\nLast-Modified: Sun, 09 Sep 2001 01:46:40 GMT\r\n\r\n",
            archive.len() + missing
        );
        client
            .write_all(&[head.as_bytes(), &archive].concat())
            .unwrap();
    });

    let files = async |line: &str| {
        fixture
            .files(&format!("ARG URL=http://{server} SUM={digest}\n{line}"))
            .await
    };
    for (line, expected) in [
        ("ADD $URL/a%2Bb?c=d /x/", "x/a+b:600"),
        ("ADD $URL/..%2F..%2Fa /x/", "x/a:600"),
        ("ADD --checksum=sha256:$SUM --chmod=755 $URL /x", "x:755"),
        ("ADD --unpack $URL/a /x", "x/inner:640"),
    ] {
        assert_eq!(files(line).await.as_deref(), Ok(expected), "{line}");
    }

    for (line, message) in [
        ("ADD --checksum=sha256:00 $URL /x", &*digest),
        ("ADD --checksum=$UNSET $URL /x", "--checksum is empty"),
        ("ADD --checksum=sha256:$SUM archive /x", "requires a URL"),
        ("ADD $URL /x/", "no file name"),
        ("ADD $URL/cut /x", "failed to download"),
        ("ADD $URL/huge /x", "limit of 64 GiB"),
        ("COPY $URL /x", "use ADD"),
        ("ADD $URL/private /x", "401"),
    ] {
        let error = files(line).await.unwrap_err();
        assert!(error.contains(message), "{error}");
    }

    options
        .secrets
        .insert("HTTP_AUTH_TOKEN_127.0.0.1".into(), b"token\n".into());
    let image = fixture
        .store
        .build(&options, &FakeExecutor::default())
        .await
        .unwrap();
    assert_eq!(find(&image, "x").metadata().unwrap().mtime(), 1_000_000_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn add_checks_out_a_git_repository() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    fixture.write("repository/docs/old", "");
    let context = fixture.options("").context;
    let script = "commit() { git add . && git -c user.name=test -c user.email=test@example.com commit -qm test; }
        git init -q; commit; git tag v1; touch new; chmod 700 new; commit; git rev-parse HEAD > ../commit";
    run(Command::new("sh")
        .current_dir(context.join("repository"))
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .args(["-ec", script]));
    let commit = std::fs::read_to_string(context.join("commit")).unwrap();
    let server = serve(move |client| {
        Command::new("git")
            .args([
                "daemon",
                "--inetd",
                "--export-all",
                "--log-destination=none",
            ])
            .arg(format!("--base-path={}", context.display()))
            .stdin(OwnedFd::from(client.try_clone().unwrap()))
            .stdout(OwnedFd::from(client))
            .status()
            .unwrap();
    });
    let files = async |line: &str| {
        fixture
            .files(&format!(
                "ARG URL=git://{server}/repository ID={commit}{line}"
            ))
            .await
    };
    for (line, expected) in [
        ("ADD --checksum=$ID $URL /x", "x/docs/old:644 x/new:755"),
        ("ADD $URL#v1 /", "docs/old:644"),
        ("ADD $URL?tag=v1&subdir=docs /", "old:644"),
        ("ADD $URL#$ID:docs /", "old:644"),
    ] {
        assert_eq!(files(line).await.as_deref(), Ok(expected), "{line}");
    }
    assert!(
        files("ADD --keep-git-dir=true $URL /")
            .await
            .unwrap()
            .contains(".git/HEAD:")
    );
    for (line, message) in [
        ("ADD --checksum=$ID $URL#v1 /", "does not match the commit"),
        ("ADD $URL#--all /", "git fetch failed"),
        (
            "ADD $URL?ref=v1&checksum=$ID /",
            "does not match the commit",
        ),
        ("ADD $URL?depth=1 /", "unknown parameter"),
    ] {
        let error = files(line).await.unwrap_err();
        assert!(error.contains(message), "{error}");
    }

    fixture.write("Dockerfile", "FROM docs");
    let mut options = fixture.options("x");
    options
        .named_contexts
        .insert("docs".into(), format!("git://{server}/repository#:docs"));
    let image = fixture
        .store
        .build(&options, &FakeExecutor::default())
        .await
        .unwrap();
    assert!(find(&image, "old").is_file());
}

#[tokio::test(flavor = "multi_thread")]
async fn git_sends_the_authentication_secret() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    let (sender, requests) = std::sync::mpsc::channel();
    let server = serve(move |client| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let _ = sender.send(
            lines
                .take_while(|line| !line.is_empty())
                .collect::<String>(),
        );
    });
    fixture.write(
        "Dockerfile",
        format!("FROM scratch\nADD http://{server}/a.git /"),
    );

    let mut options = fixture.options("x");
    options
        .secrets
        .insert("GIT_AUTH_TOKEN".into(), b"other".into());
    options
        .secrets
        .insert("GIT_AUTH_HEADER.127.0.0.1".into(), b"Bearer own\n".into());
    assert!(
        fixture
            .store
            .build(&options, &FakeExecutor::default())
            .await
            .is_err()
    );
    assert!(
        requests
            .try_recv()
            .unwrap()
            .contains("Authorization: Bearer own")
    );
}
