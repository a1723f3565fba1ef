//! A minimal gRPC client on the proxy's HTTP/2 implementation. The load shares the CPUs with the members, so it must be cheap.

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, BytesMut};
use http_body_util::BodyExt;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::uri::PathAndQuery;
use prost::Message;
use trireme_http_codec::{Body, RequestHead, h2};

/// A compression flag and a length precede each message.
const PREFIX_BYTES: usize = 5;

#[derive(Clone)]
pub struct Client(h2::Sender);

pub struct Responses {
    body: Body,
    buffer: BytesMut,
}

impl Client {
    pub fn new(stream: trireme_http_codec::Stream) -> Client {
        let (sender, driver) = h2::connect(stream, &Default::default());
        tokio::task::spawn_local(driver);
        Client(sender)
    }

    pub async fn stream(&self, path: &'static str, request: impl Message) -> Result<Responses> {
        let head = RequestHead {
            method: hyper::Method::POST,
            https: true,
            authority: HeaderValue::from_static("localhost"),
            path: PathAndQuery::from_static(path),
            headers: [(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))]
                .into_iter()
                .collect(),
        };
        let length = request.encoded_len();
        let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
        frame.put_u8(0);
        frame.put_u32(length as u32);
        request.encode_raw(&mut frame);
        let response = self
            .0
            .send(&head, true, None, Body::text(frame))
            .ok()
            .context("the connection is closed")?
            .await?;
        let error = response.headers.get("grpc-message");
        ensure!(error.is_none(), "{path} failed: {error:?}");
        Ok(Responses {
            body: response.body,
            buffer: BytesMut::new(),
        })
    }

    pub async fn call<R: Message + Default>(
        &self,
        path: &'static str,
        request: impl Message,
    ) -> Result<R> {
        let mut responses = self.stream(path, request).await?;
        let response = responses.next().await?;
        while responses.body.frame().await.transpose()?.is_some() {}
        Ok(response)
    }
}

impl Responses {
    async fn take(&mut self, length: usize) -> Result<BytesMut> {
        while self.buffer.len() < length {
            let frame = self.body.frame().await.context("the call has ended")??;
            self.buffer.extend_from_slice(
                frame
                    .data_ref()
                    .with_context(|| format!("the call has ended: {frame:?}"))?,
            );
        }
        Ok(self.buffer.split_to(length))
    }

    pub async fn next<R: Message + Default>(&mut self) -> Result<R> {
        let length = self.take(PREFIX_BYTES).await?.get_uint(PREFIX_BYTES);
        Ok(R::decode(self.take(length as usize).await?.freeze())?)
    }
}
