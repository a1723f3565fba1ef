//! Runs the `nft` command.

use std::fmt::Display;
use std::io::{BufWriter, Write};
use std::process::{Command, Stdio};

use crate::own_ports::OwnPort;
use crate::{Address, NetworkError};

/// Applies an nft script as one atomic transaction.
pub(crate) fn apply(
    subject: &'static str,
    script: &(impl Display + ?Sized),
) -> Result<(), NetworkError> {
    let missing = |source| NetworkError::NftMissing { source };
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(missing)?;
    let _port = OwnPort::register(child.id());

    // nft reads all of its input before it writes any output, so writing the whole script before reading the output
    // cannot deadlock.
    let written = match child.stdin.take() {
        Some(stdin) => {
            let mut stdin = BufWriter::new(stdin);
            write!(stdin, "{script}").and_then(|()| stdin.flush())
        }
        None => Ok(()),
    };
    let output = child.wait_with_output().map_err(missing)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(NetworkError::Nft { subject, stderr });
    }
    written.map_err(missing)
}

/// Returns the elements of a map in nft syntax. The result is empty if the map is empty or does not exist.
pub(crate) fn elements<A: Address>(table: &str, map: &str) -> String {
    let listed = Command::new("nft")
        .args(["list", "map", A::NFT_FAMILY, table, map])
        .output();
    let text = listed.map_or_else(
        |_| String::new(),
        |output| String::from_utf8_lossy(&output.stdout).into_owned(),
    );
    let inner = text.split_once("elements = {");
    inner
        .and_then(|(_, rest)| rest.split_once('}'))
        .map_or_else(String::new, |(elements, _)| elements.trim().to_owned())
}
