//! Sends raw API requests with curl. Tests use it to send requests that kubectl would not send, and to inspect
//! responses that kubectl would hide.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Client credentials for a request.
#[derive(Clone, Debug)]
pub enum Credential {
    None,
    Certificate { certificate: PathBuf, key: PathBuf },
    Token(String),
}

/// An API server address, its CA and the client credentials.
#[derive(Clone, Debug)]
pub struct Rest {
    pub server: String,
    pub ca_file: PathBuf,
    pub credential: Credential,
}

/// An HTTP response with any status code.
#[derive(Clone, Debug)]
pub struct RestResponse {
    pub code: u16,
    pub text: String,
}

impl RestResponse {
    /// Parses the body as JSON. For a watch, returns the first event.
    pub fn json(&self) -> Result<Value> {
        let mut documents = serde_json::Deserializer::from_str(&self.text).into_iter();
        documents
            .next()
            .with_context(|| format!("{} response has no body", self.code))?
            .with_context(|| format!("{} response has a non-JSON body: {}", self.code, self.text))
    }
}

impl Rest {
    /// Returns a client that uses the server and credentials of a kubeconfig. The certificates and the key are written
    /// to files in the directory `scratch`, so that curl can read them.
    pub fn of_kubeconfig(kubeconfig: &Path, scratch: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(kubeconfig)?;
        let document: Value = trireme_yaml::from_str(&text)?;
        let cluster = &document["clusters"][0]["cluster"];
        let user = &document["users"][0]["user"];
        let write = |name: &str, value: &Value| -> Result<PathBuf> {
            let encoded = value
                .as_str()
                .with_context(|| format!("the kubeconfig has no {name}"))?;
            let path = scratch.join(name);
            std::fs::write(&path, STANDARD.decode(encoded)?)?;
            Ok(path)
        };
        Ok(Self {
            server: cluster["server"]
                .as_str()
                .context("the kubeconfig has no server")?
                .to_owned(),
            ca_file: write("authority.pem", &cluster["certificate-authority-data"])?,
            credential: Credential::Certificate {
                certificate: write("user.pem", &user["client-certificate-data"])?,
                key: write("user-key.pem", &user["client-key-data"])?,
            },
        })
    }

    pub fn with(&self, credential: Credential) -> Self {
        Self {
            credential,
            ..self.clone()
        }
    }

    fn command(&self, timeout: Duration) -> Command {
        let mut command = Command::new("curl");
        command
            .args(["--silent", "--show-error", "--max-time"])
            .arg(timeout.as_secs().to_string())
            .arg("--cacert")
            .arg(&self.ca_file);
        match &self.credential {
            Credential::None => {}
            Credential::Certificate { certificate, key } => {
                command.arg("--cert").arg(certificate).arg("--key").arg(key);
            }
            Credential::Token(token) => {
                command.args(["--header", &format!("Authorization: Bearer {token}")]);
            }
        }
        command
    }

    /// Sends one request. Any HTTP response is returned, whatever its status. Only a connection failure is an error,
    /// and the error contains curl's message.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        media_type: &str,
        body: &[u8],
    ) -> Result<RestResponse> {
        self.send_with_timeout(method, path, media_type, body, DEFAULT_TIMEOUT)
    }

    /// Like [`Rest::send`], for a request that may exceed the default timeout.
    pub fn send_with_timeout(
        &self,
        method: &str,
        path: &str,
        media_type: &str,
        body: &[u8],
        timeout: Duration,
    ) -> Result<RestResponse> {
        let mut command = self.command(timeout);
        command
            .args(["--request", method, "--write-out", "\n%{http_code}"])
            .arg(format!("{}{path}", self.server))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !body.is_empty() {
            command.args(["--header", &format!("Content-Type: {media_type}")]);
            // An empty `Expect` header makes curl send the body without waiting for `100 Continue`.
            command.args(["--header", "Expect:", "--data-binary", "@-"]);
        }

        let mut child = command.spawn().context("failed to run curl")?;
        let mut input = child.stdin.take().context("curl has no stdin pipe")?;
        // Ignore write errors. A server that rejects the request stops reading the body, and its response gives the
        // reason for the rejection.
        let _ = input.write_all(body);
        drop(input);

        let output = child.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
        }

        let (text, code) = text
            .rsplit_once('\n')
            .context("curl printed no status code")?;
        Ok(RestResponse {
            code: code.parse()?,
            text: text.to_owned(),
        })
    }

    /// Fetches several JSON documents over one connection.
    pub fn get_all(&self, paths: &[String]) -> Result<Vec<Value>> {
        let mut command = self.command(DEFAULT_TIMEOUT);
        command.args(paths.iter().map(|path| format!("{}{path}", self.server)));
        let output = command.output().context("failed to run curl")?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let documents: Result<Vec<Value>, _> = serde_json::Deserializer::from_slice(&output.stdout)
            .into_iter()
            .collect();
        let documents = documents?;
        ensure!(
            documents.len() == paths.len(),
            "received {} responses to {} requests",
            documents.len(),
            paths.len()
        );
        Ok(documents)
    }
}
