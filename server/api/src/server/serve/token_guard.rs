//! Ends a long-running response together with its bearer token. Other users may share the connection, so it stays open.

use std::io;

use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use trireme_identity::Guard;

use crate::auth::token_session::TokenSession;
use crate::request::respond::Body;

const MESSAGE: &str = "the token of this stream has expired or has been revoked";

/// How a response tells the client that it was cut short.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    GrpcStatus,
    Reset,
}

pub(super) fn apply(
    response: Response<Body>,
    session: Option<TokenSession>,
    connection: &Guard,
    ending: Ending,
) -> Response<Body> {
    let Some(session) = session else {
        return response;
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        connection.close_when(session.ended());
        return response;
    }
    if response.body().size_hint().exact().is_some() || response.body().is_end_stream() {
        return response;
    }

    response.map(|body| {
        let start = Some((body, session.ended()));
        let frames = futures_util::stream::unfold(start, move |state| async move {
            let (mut body, mut ended) = state?;
            tokio::select! {
                biased;
                () = &mut ended => Some((match ending {
                    Ending::GrpcStatus => Ok(Frame::trailers(unauthenticated())),
                    Ending::Reset => Err(io::Error::other(MESSAGE).into()),
                }, None)),
                frame = body.frame() => Some((frame?, Some((body, ended)))),
            }
        });
        StreamBody::new(frames).boxed_unsync()
    })
}

fn unauthenticated() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("16"));
    trailers.insert("grpc-message", HeaderValue::from_static(MESSAGE));
    trailers
}
