//! Tests of the SPDY server against a client that sends and receives raw frames.

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinHandle;

use super::frame::{
    CANCEL, FLOW_CONTROL_ERROR, FrameHeader, GOAWAY, INVALID_STREAM, PING, PROTOCOL_ERROR,
    RST_STREAM, SETTINGS, SYN_REPLY, WINDOW_UPDATE, read_header,
};
use super::header::{Decoder, Encoder};
use super::{Connection, Stream};

pub(crate) struct Client {
    io: DuplexStream,
    headers: Encoder,
    replies: Decoder,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    Reply(u32),
    Data(u32, Bytes, bool),
    /// The stream and the status code.
    Reset(u32, u32),
    Ping(u32),
    /// The last accepted stream and the status code.
    GoAway(u32, u32),
    End,
}

impl Client {
    pub fn new(io: DuplexStream) -> Client {
        Client {
            io,
            headers: Encoder::new().unwrap(),
            replies: Decoder::new(),
        }
    }

    fn connect() -> (Client, Connection, JoinHandle<()>) {
        let (io, server) = tokio::io::duplex(1024 * 1024);
        let (connection, driver) = Connection::serve(server);
        (Client::new(io), connection, tokio::spawn(driver))
    }

    async fn control(&mut self, kind: u16, flags: u8, body: &[u8]) {
        let mut frame = BytesMut::new();
        frame.put_u16(0x8003);
        frame.put_u16(kind);
        frame.put_u32(u32::from(flags) << 24 | body.len() as u32);
        frame.put_slice(body);
        self.io.write_all(&frame).await.unwrap();
    }

    async fn open(&mut self, stream: u32, kind: &str) {
        self.open_with(stream, &[("Streamtype", kind)]).await;
    }

    pub async fn open_with(&mut self, stream: u32, headers: &[(&str, &str)]) {
        let headers: Vec<_> = headers
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect();
        let block = self.headers.encode(&headers).unwrap();
        let mut body = BytesMut::new();
        body.put_u32(stream);
        body.put_u32(0);
        body.put_u16(0);
        body.put_slice(&block);
        self.control(1, 0, &body).await;
    }

    pub async fn reset(&mut self, stream: u32) {
        self.numbers(RST_STREAM, &[stream, CANCEL]).await;
    }

    pub async fn data(&mut self, stream: u32, bytes: &[u8], last: bool) {
        let mut frame = BytesMut::new();
        frame.put_u32(stream);
        frame.put_u32(u32::from(last) << 24 | bytes.len() as u32);
        frame.put_slice(bytes);
        self.io.write_all(&frame).await.unwrap();
    }

    async fn numbers(&mut self, kind: u16, numbers: &[u32]) {
        let body: Vec<u8> = numbers
            .iter()
            .flat_map(|number| number.to_be_bytes())
            .collect();
        self.control(kind, 0, &body).await;
    }

    /// Waits until the server has processed all earlier frames, and checks that it has sent nothing else.
    async fn synchronize(&mut self) {
        self.numbers(PING, &[99]).await;
        assert_eq!(self.receive().await, Received::Ping(99));
    }

    /// Returns the next frame, skipping window updates.
    pub async fn receive(&mut self) -> Received {
        loop {
            let mut header = [0; 8];
            if self.io.read_exact(&mut header).await.is_err() {
                return Received::End;
            }
            let (length, frame_type) = match read_header(header) {
                FrameHeader::Data {
                    stream,
                    flags,
                    length,
                } => {
                    let mut body = vec![0; length];
                    self.io.read_exact(&mut body).await.unwrap();
                    return Received::Data(stream, body.into(), flags == 1);
                }
                FrameHeader::Control { kind, length, .. } => (length, kind),
            };

            let mut body = vec![0; length];
            self.io.read_exact(&mut body).await.unwrap();
            let first = u32::from_be_bytes(body[..4].try_into().unwrap());
            let last = u32::from_be_bytes(*body.last_chunk().unwrap());
            return match frame_type {
                SYN_REPLY => {
                    assert_eq!(self.replies.decode(&body[4..]).unwrap(), []);
                    Received::Reply(first)
                }
                RST_STREAM => Received::Reset(first, last),
                PING => Received::Ping(first),
                GOAWAY => Received::GoAway(first, last),
                WINDOW_UPDATE => continue,
                other => panic!("unexpected frame of type {other}"),
            };
        }
    }
}

async fn accept(connection: &mut Connection) -> Stream {
    let stream = connection.accept().await.unwrap();
    stream.sender.reply().await;
    stream
}

#[tokio::test]
async fn streams_carry_data_and_half_close() {
    let (mut client, mut connection, driver) = Client::connect();
    client.open(1, "stdin").await;
    client.open(3, "stdout").await;
    let mut stdin = accept(&mut connection).await;
    let stdout = accept(&mut connection).await;
    assert_eq!((stdin.header("streamType"), stdin.id()), (Some("stdin"), 1));
    assert_eq!(
        (client.receive().await, client.receive().await),
        (Received::Reply(1), Received::Reply(3))
    );
    client.numbers(PING, &[7]).await;
    assert_eq!(client.receive().await, Received::Ping(7));
    client.data(1, b"some", false).await;
    client.data(1, b"thing", true).await;
    assert_eq!(stdin.data.recv().await.unwrap(), "some");
    assert_eq!(stdin.data.recv().await.unwrap(), "thing");
    assert_eq!(stdin.data.recv().await, None);
    stdout
        .sender
        .send(Bytes::from_static(b"answer"))
        .await
        .unwrap();
    stdout.sender.finish().await;
    assert_eq!(
        client.receive().await,
        Received::Data(3, "answer".into(), false)
    );
    assert_eq!(client.receive().await, Received::Data(3, "".into(), true));
    connection.close().await;
    assert_eq!(client.receive().await, Received::GoAway(3, 0));
    assert_eq!(client.receive().await, Received::End);
    drop(client);
    driver.await.unwrap();
}

#[tokio::test]
async fn send_fails_after_reset() {
    let (mut client, mut connection, _driver) = Client::connect();
    client.open(1, "stdout").await;
    let stream = accept(&mut connection).await;
    client.numbers(RST_STREAM, &[1, 5]).await;
    stream.sender.reset.cancelled().await;
    assert!(stream.sender.send(Bytes::from_static(b"x")).await.is_err());
    // The server can reset a stream too.
    client.open(3, "other").await;
    accept(&mut connection).await.sender.reset().await;
    assert_eq!(
        (
            client.receive().await,
            client.receive().await,
            client.receive().await
        ),
        (
            Received::Reply(1),
            Received::Reply(3),
            Received::Reset(3, CANCEL)
        )
    );
}

#[tokio::test]
async fn flow_control_starts_with_first_window_update() {
    let (mut client, mut connection, _driver) = Client::connect();
    client.open(1, "stdout").await;
    let stream = accept(&mut connection).await;
    assert_eq!(client.receive().await, Received::Reply(1));

    // Send far more data than the initial window allows. The server ignores the window until the peer uses flow
    // control.
    for _ in 0..4 {
        stream
            .sender
            .send(Bytes::from(vec![1; 32 * 1024]))
            .await
            .unwrap();
        assert!(matches!(client.receive().await, Received::Data(1, ..)));
    }

    // The first window update enables flow control, and the data already sent counts against the window. The stream's
    // window is now 64 KiB - 128 KiB + 1 byte, which is negative, so sending blocks.
    client.numbers(WINDOW_UPDATE, &[1, 1]).await;
    client.numbers(PING, &[1]).await;
    assert_eq!(client.receive().await, Received::Ping(1));

    let sender = stream.sender.clone();
    let sending = tokio::spawn(async move { sender.send(Bytes::from_static(b"later")).await });
    client.numbers(WINDOW_UPDATE, &[1, 64 * 1024]).await;
    client.numbers(PING, &[3]).await;
    assert_eq!(client.receive().await, Received::Ping(3));

    // The blocked send continues only after the client has also enlarged the connection-level flow control window,
    // which has stream ID 0.
    client.numbers(WINDOW_UPDATE, &[0, 128 * 1024]).await;
    // The stream's window has room for one byte.
    assert_eq!(client.receive().await, Received::Data(1, "l".into(), false));
    client.numbers(WINDOW_UPDATE, &[1, 4]).await;
    assert_eq!(
        client.receive().await,
        Received::Data(1, "ater".into(), false)
    );
    sending.await.unwrap().unwrap();
}

#[tokio::test]
async fn client_disconnect_is_detected() {
    let (mut client, mut connection, driver) = Client::connect();
    client.open(1, "stdin").await;
    let mut stream = accept(&mut connection).await;
    drop(client);
    connection.disconnected().cancelled().await;
    assert_eq!(stream.data.recv().await, None);
    assert!(stream.sender.send(Bytes::from_static(b"x")).await.is_err());
    assert!(connection.accept().await.is_none());
    driver.await.unwrap();
}

#[tokio::test]
async fn protocol_errors_close_the_connection() {
    for bytes in [
        &b"\x80\x02\x00\x01\x00\x00\x00\x00"[..],
        b"\x80\x03\x00\x01\x00\x00\x00\x02ab",
        b"\x80\x03\x00\x01\x00\xff\xff\xff",
        // Data for stream 0.
        b"\x00\x00\x00\x00\x00\x00\x00\x00",
        // An update that overflows the connection's window.
        b"\x80\x03\x00\x09\x00\x00\x00\x08\x00\x00\x00\x00\x7f\xff\xff\xff",
        // A setting with an initial window of 2^31 bytes.
        b"\x80\x03\x00\x04\x00\x00\x00\x0c\x00\x00\x00\x01\x00\x00\x00\x07\x80\x00\x00\x00",
    ] {
        let (mut client, mut connection, _driver) = Client::connect();
        client.io.write_all(bytes).await.unwrap();
        assert!(connection.accept().await.is_none());
        assert_eq!(client.receive().await, Received::GoAway(0, PROTOCOL_ERROR));
        assert_eq!(client.receive().await, Received::End);
    }
    let (mut client, mut connection, _driver) = Client::connect();
    // Client stream IDs must be odd and increasing.
    client.open(3, "stdin").await;
    accept(&mut connection).await;
    client.open(1, "stdout").await;
    assert!(connection.accept().await.is_none());
}

/// Connects a client, and opens stream 1.
async fn open_stream() -> (Client, Connection, Stream) {
    let (mut client, mut connection, _driver) = Client::connect();
    client.open(1, "data").await;
    let stream = accept(&mut connection).await;
    assert_eq!(client.receive().await, Received::Reply(1));
    (client, connection, stream)
}

#[tokio::test]
async fn data_never_exceeds_the_window_from_the_settings() {
    let (mut client, _connection, stream) = open_stream().await;
    // One setting: the initial window size is 3 bytes.
    client.numbers(SETTINGS, &[1, 7, 3]).await;
    client.synchronize().await;

    let sending = tokio::spawn(async move { stream.sender.send("abcdef".into()).await });
    assert_eq!(
        client.receive().await,
        Received::Data(1, "abc".into(), false)
    );
    client.synchronize().await;
    for (update, expected) in [(2, "de"), (100, "f")] {
        client.numbers(WINDOW_UPDATE, &[1, update]).await;
        assert_eq!(
            client.receive().await,
            Received::Data(1, expected.into(), false)
        );
    }
    sending.await.unwrap().unwrap();
}

#[tokio::test]
async fn stream_errors_reset_only_their_stream() {
    let (mut client, _connection, _stream) = open_stream().await;
    client.data(5, b"never opened", false).await;
    assert_eq!(client.receive().await, Received::Reset(5, INVALID_STREAM));
    client.numbers(WINDOW_UPDATE, &[1, 0x7fff_ffff]).await;
    assert_eq!(
        client.receive().await,
        Received::Reset(1, FLOW_CONTROL_ERROR)
    );
    client.data(1, b"already in flight", false).await;
    client.synchronize().await;

    let (mut client, _connection, mut stream) = open_stream().await;
    client.open(1, "duplicate").await;
    assert_eq!(client.receive().await, Received::Reset(1, PROTOCOL_ERROR));
    assert_eq!(stream.data.recv().await, None);
    client.synchronize().await;
}

#[tokio::test]
async fn streams_continue_after_goaway_and_unknown_frames() {
    let (mut client, _connection, mut stream) = open_stream().await;
    client.control(0x7777, 0xff, b"unknown type").await;
    client.numbers(SETTINGS, &[1, 999, 1]).await;
    // Only the server may start a ping with an even ID.
    client.numbers(PING, &[2]).await;
    client.numbers(GOAWAY, &[0, 0]).await;
    client.data(1, b"still open", false).await;
    assert_eq!(stream.data.recv().await.unwrap(), "still open");
    client.synchronize().await;
}

#[tokio::test]
async fn a_reset_keeps_earlier_data_and_ignores_the_reserved_bit() {
    let (mut client, _connection, mut stream) = open_stream().await;
    client.data(1, b"earlier", false).await;
    client.numbers(RST_STREAM, &[0x8000_0001, CANCEL]).await;
    client.synchronize().await;
    assert!(stream.sender.reset.is_cancelled());
    assert_eq!(stream.data.recv().await.unwrap(), "earlier");
    assert_eq!(stream.data.recv().await, None);
}
