//! A REST client with discovery, for the source and the target alike.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::connect::Connection;
use crate::rest;

/// Longer than a server's own request timeout.
const TIMEOUT: Duration = Duration::from_secs(70);
/// Enough for a page of the largest objects.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Covers a leader election, and a short overload.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

const ESCAPED: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// The object in a successful response, or the status code and message of a failed one.
pub type Reply = Result<Value, (u16, String)>;

#[derive(Clone)]
pub struct Resource {
    root: String,
    plural: String,
    pub has_status: bool,
}

pub struct Api {
    connection: Connection,
    sender: Option<SendRequest<Full<Bytes>>>,
}

pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Resource {
    /// Returns the path of the objects in a namespace, or of all objects if it is empty.
    pub fn path(&self, namespace: &str) -> String {
        match namespace {
            "" => format!("{}/{}", self.root, self.plural),
            _ => format!(
                "{}/namespaces/{}/{}",
                self.root,
                escape(namespace),
                self.plural
            ),
        }
    }
}

impl Api {
    pub fn new(connection: Connection) -> Api {
        Api {
            connection,
            sender: None,
        }
    }

    async fn attempt(&mut self, method: &str, path: &str, body: &Value) -> Result<Reply> {
        let connection = &self.connection;
        let request = connection
            .request(method, path)
            .await?
            .header(
                "content-type",
                if method == "PATCH" {
                    "application/merge-patch+json"
                } else {
                    "application/json"
                },
            )
            .header("user-agent", "trireme-import")
            .body(if body.is_null() {
                Full::default()
            } else {
                body.to_string().into()
            })?;

        let mut sender = match self.sender.take().filter(|it| !it.is_closed()) {
            Some(sender) => sender,
            None => connection.open_any(&connection.config.servers).await?,
        };
        sender.ready().await?;
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = rest::read_body(response, MAX_RESPONSE_BYTES).await?;
        self.sender = Some(sender);
        Ok(match status.is_success() {
            true => Ok(serde_json::from_slice(&body)?),
            false => Err((
                status.as_u16(),
                rest::status_message(&body).unwrap_or_else(|| status.to_string()),
            )),
        })
    }

    /// Fails only if the server is unreachable. A write that is repeated may already have had its effect.
    pub async fn send(&mut self, method: &str, path: &str, body: &Value) -> Result<Reply> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let reply = tokio::time::timeout(TIMEOUT, self.attempt(method, path, body))
                .await
                .unwrap_or_else(|it| Err(it.into()));
            if attempt == MAX_ATTEMPTS || !matches!(reply, Err(_) | Ok(Err((429 | 503 | 504, _)))) {
                return reply.with_context(|| {
                    format!("{method} {path} on {}", self.connection.access.address())
                });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub async fn get(&mut self, path: &str) -> Result<Reply> {
        self.send("GET", path, &Value::Null).await
    }

    /// Returns the resources of an API version that can be listed and created, by kind.
    pub async fn discover(
        &mut self,
        version: &str,
    ) -> Result<Result<BTreeMap<String, Resource>, String>> {
        let root = match version.split_once('/') {
            Some((group, version)) => format!("/apis/{}/{}", escape(group), escape(version)),
            None => format!("/api/{}", escape(version)),
        };
        Ok(self.get(&root).await?.map_err(|it| it.1).map(|list| {
            let stored = items(&list["resources"]).filter(|it| {
                ["list", "create"]
                    .iter()
                    .all(|verb| items(&it["verbs"]).any(|it| it == verb))
            });
            stored
                .filter_map(|it| {
                    let plural = escape(it["name"].as_str()?);
                    let has_status = items(&list["resources"])
                        .any(|it| it["name"] == format!("{plural}/status"));
                    Some((
                        it["kind"].as_str()?.into(),
                        Resource {
                            root: root.clone(),
                            plural,
                            has_status,
                        },
                    ))
                })
                .collect()
        }))
    }
}
