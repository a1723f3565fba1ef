//! Tests of the HTTP/1.1 and HTTP/2 codecs against raw bytes and against the `h2` super.

mod http1;
mod http2;
