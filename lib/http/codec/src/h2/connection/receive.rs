//! Handling of received HTTP/2 frames (RFC 9113 §6): validates each frame and applies it to the connection and its
//! streams.

use bytes::Bytes;
use http::StatusCode;

use super::{Connection, EARLY_RESET_WINDOW, FrameError, NewRequest, PartialHeaders, Role};
use crate::h1::head::expects_continue;
use crate::h2::frame::{self, Head, Reason, flag, kind, setting};
use crate::h2::message::{Block, MessageError};
use crate::h2::stream::Lost;
use crate::interim::InterimResponse;

/// Maximum number of CONTINUATION frames in one header block. Even 60 KiB of headers needs fewer frames. The limit
/// stops attacks that send a flood of empty CONTINUATION frames (CVE-2024-27316).
const MAX_CONTINUATIONS: u32 = 16;
/// Number of bytes by which an HPACK-encoded header block may exceed the size limit for decoded headers. An encoded
/// block is normally smaller than the decoded headers.
const BLOCK_OVERHEAD_BYTES: usize = 16 * 1024;
/// Maximum number of entries in one SETTINGS frame. Only eight settings are defined.
const MAX_SETTINGS: usize = 64;

fn read_u32(payload: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(payload.try_into().ok()?))
}

/// Strips padding (§6.1). Returns `None` if the padding is longer than the payload.
fn unpadded<'a>(head: &Head, payload: &'a [u8]) -> Option<&'a [u8]> {
    if !head.has(flag::PADDED) {
        return Some(payload);
    }
    let (padding, rest) = payload.split_first()?;
    rest.get(..rest.len().checked_sub(usize::from(*padding))?)
}

const fn connection_error(reason: Reason, message: &'static str) -> FrameError {
    FrameError::Connection(reason, message)
}

impl Connection {
    pub(super) fn frame(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        if !self.settings_received && (head.kind != kind::SETTINGS || head.has(flag::ACK)) {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "the first frame is not SETTINGS",
            ));
        }

        if let Some(partial) = &self.partial_headers
            && (head.kind != kind::CONTINUATION || head.stream != partial.stream)
        {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "unexpected frame inside a header block",
            ));
        }

        match head.kind {
            kind::DATA => self.data(head, payload),
            kind::HEADERS => self.headers(head, payload),
            kind::CONTINUATION => self.continuation(head, payload),
            kind::PRIORITY => {
                if head.stream == 0 {
                    return Err(connection_error(
                        Reason::PROTOCOL_ERROR,
                        "received a PRIORITY frame on stream 0",
                    ));
                }
                // Priorities are deprecated (§5.3), but a wrong frame length is still an error.
                if payload.len() != 5 {
                    return Err(connection_error(
                        Reason::FRAME_SIZE_ERROR,
                        "the PRIORITY frame payload is not 5 octets",
                    ));
                }
                Ok(())
            }
            kind::RST_STREAM => self.reset_by_peer(head, payload),
            kind::SETTINGS => self.settings(head, payload),
            kind::PUSH_PROMISE => Err(connection_error(Reason::PROTOCOL_ERROR, "PUSH_PROMISE")),
            kind::PING => {
                let payload = payload.try_into().map_err(|_| {
                    connection_error(
                        Reason::FRAME_SIZE_ERROR,
                        "the PING frame payload is not 8 octets",
                    )
                })?;
                if head.stream != 0 {
                    return Err(connection_error(
                        Reason::PROTOCOL_ERROR,
                        "received a PING frame on a non-zero stream",
                    ));
                }
                if head.has(flag::ACK) {
                    self.ping_acked = true;
                } else {
                    frame::put_ping(&mut self.transport.output, payload, true);
                }
                Ok(())
            }
            kind::GOAWAY => self.goaway(head, payload),
            kind::WINDOW_UPDATE => self.window_update(head, payload),
            // Unknown frame types are ignored (§5.5).
            _ => Ok(()),
        }
    }

    /// Returns true if the stream is idle, meaning that it has not been opened yet.
    fn is_idle(&self, stream_id: u32) -> bool {
        match self.role {
            Role::Server => stream_id.is_multiple_of(2) || stream_id > self.last_peer_stream,
            Role::Client => {
                stream_id.is_multiple_of(2)
                    || self.next_stream_id.is_some_and(|next| stream_id >= next)
            }
        }
    }

    fn data(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        let stream_id = head.stream;
        if stream_id == 0 || self.is_idle(stream_id) {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "received a DATA frame on stream 0 or an idle stream",
            ));
        }

        // The entire payload counts towards flow control, including padding (§6.9.1).
        let bytes = payload.len();
        self.replenish(bytes);
        let data = unpadded(head, payload).ok_or(connection_error(
            Reason::PROTOCOL_ERROR,
            "padding is longer than its frame",
        ))?;
        let Some(stream) = self
            .streams
            .get_mut(&stream_id)
            .filter(|one| one.lost.is_none())
        else {
            return self.closed_stream_frame(stream_id);
        };
        if stream.received || !stream.head_received {
            let reason = if stream.received {
                Reason::STREAM_CLOSED
            } else {
                Reason::PROTOCOL_ERROR
            };
            return Err(FrameError::Stream(stream_id, reason));
        }

        let fits = stream.receive_window.take(bytes);
        if !fits || !stream.check_length(data.len(), head.has(flag::END_STREAM)) {
            let reason = if fits {
                Reason::PROTOCOL_ERROR
            } else {
                Reason::FLOW_CONTROL_ERROR
            };
            return Err(FrameError::Stream(stream_id, reason));
        }

        let queued = if stream.discards_data { 0 } else { data.len() };
        if queued > 0 {
            // Copy the data, so that a queued chunk does not keep the whole read buffer alive.
            stream.queue(Bytes::copy_from_slice(data));
        }

        if head.has(flag::END_STREAM) {
            stream.received = true;
        }
        stream.wake();
        if bytes > queued && !stream.discards_data {
            // Return the frame's padding bytes to the stream's flow-control window now. Other bytes are returned when
            // they are read, but padding is never read.
            self.consumed(stream_id, bytes - queued);
        }
        Ok(())
    }

    /// Handles a frame for a closed stream. The frame is ignored if the stream was reset locally and the peer may not
    /// have seen the reset yet.
    fn closed_stream_frame(&mut self, stream_id: u32) -> Result<(), FrameError> {
        if self.role == Role::Client
            || self.resets.contains(&stream_id)
            || self.streams.contains_key(&stream_id)
        {
            return Ok(());
        }
        Err(connection_error(
            Reason::STREAM_CLOSED,
            "received a frame on a closed stream",
        ))
    }

    fn headers(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        let stream_id = head.stream;
        if stream_id == 0
            || stream_id.is_multiple_of(2)
            || (self.role == Role::Client && self.is_idle(stream_id))
        {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "received a HEADERS frame with an invalid stream ID",
            ));
        }

        let mut block = unpadded(head, payload).ok_or(connection_error(
            Reason::PROTOCOL_ERROR,
            "padding is longer than its frame",
        ))?;
        if head.has(flag::PRIORITY) {
            block = block.get(5..).ok_or(connection_error(
                Reason::FRAME_SIZE_ERROR,
                "HEADERS frame is too short",
            ))?;
        }

        let end_stream = head.has(flag::END_STREAM);
        if head.has(flag::END_HEADERS) {
            return self.block(stream_id, end_stream, block);
        }
        self.partial_headers = Some(PartialHeaders {
            stream: stream_id,
            end_stream,
            bytes: block.to_vec(),
            continuations: 0,
        });
        Ok(())
    }

    fn continuation(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        let Some(mut partial) = self.partial_headers.take() else {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "CONTINUATION without preceding HEADERS",
            ));
        };
        partial.continuations += 1;
        let limit = self.options.limits.bytes + BLOCK_OVERHEAD_BYTES;
        if partial.continuations > MAX_CONTINUATIONS || partial.bytes.len() + payload.len() > limit
        {
            return Err(connection_error(
                Reason::ENHANCE_YOUR_CALM,
                "header block is too large",
            ));
        }
        partial.bytes.extend_from_slice(payload);
        if head.has(flag::END_HEADERS) {
            return self.block(partial.stream, partial.end_stream, &partial.bytes);
        }
        self.partial_headers = Some(partial);
        Ok(())
    }

    /// Handles a complete header block. The block is always decoded, even for a closed stream, to keep the HPACK tables
    /// in sync.
    fn block(&mut self, stream_id: u32, end_stream: bool, bytes: &[u8]) -> Result<(), FrameError> {
        let mut block = Block::new(self.options.limits);
        self.decoder
            .decode(bytes, |field, bytes| block.add(field, bytes))
            .map_err(|_| {
                connection_error(Reason::COMPRESSION_ERROR, "failed to decode a header block")
            })?;

        let Some(stream) = self.streams.get_mut(&stream_id) else {
            if self.role == Role::Server && stream_id > self.last_peer_stream {
                return self.request(stream_id, end_stream, block);
            }
            return self.closed_stream_frame(stream_id);
        };
        if stream.lost.is_some() {
            return Ok(());
        }
        if stream.received {
            return Err(FrameError::Stream(stream_id, Reason::STREAM_CLOSED));
        }

        let malformed = |_| FrameError::Stream(stream_id, Reason::PROTOCOL_ERROR);
        if stream.head_received {
            let trailers = block.trailers().map_err(malformed)?;
            if !end_stream || !stream.check_length(0, true) {
                return Err(FrameError::Stream(stream_id, Reason::PROTOCOL_ERROR));
            }
            stream.trailers = Some(Box::new(trailers));
        } else {
            let response = block.response(&stream.method).map_err(malformed)?;
            if response.status.is_informational() {
                if response.status == StatusCode::CONTINUE {
                    stream.pending_continue = true;
                } else if stream.interim.is_none() {
                    stream.interim = Some(Box::new(InterimResponse {
                        status: response.status,
                        headers: response.headers,
                    }));
                }
                stream.wake();
                if end_stream || !stream.informational() {
                    return Err(FrameError::Stream(stream_id, Reason::PROTOCOL_ERROR));
                }
                return Ok(());
            }
            stream.remaining = response.length;
            if end_stream && !stream.check_length(0, true) {
                return Err(FrameError::Stream(stream_id, Reason::PROTOCOL_ERROR));
            }
            stream.set_response_head(response.status, response.headers);
        }

        stream.received = end_stream;
        stream.wake();
        Ok(())
    }

    fn request(
        &mut self,
        stream_id: u32,
        end_stream: bool,
        block: Block,
    ) -> Result<(), FrameError> {
        if self.goaway_sent.is_some_and(|last| stream_id > last) {
            // The proxy has already sent a GOAWAY with a lower last stream ID, so ignore this new stream. The peer will
            // retry the request on another connection.
            return Ok(());
        }
        self.last_peer_stream = stream_id;
        if self.open >= self.options.max_streams {
            return Err(FrameError::Stream(stream_id, Reason::REFUSED_STREAM));
        }
        let request = match block.request(self.options.connect_protocol) {
            Ok(request) => request,
            Err(MessageError::Malformed(_)) => {
                return Err(FrameError::Stream(stream_id, Reason::PROTOCOL_ERROR));
            }
            Err(MessageError::TooLarge) => {
                let out = &mut self.transport.output;
                let at = frame::begin_headers(out);
                self.encoder.begin(out);
                self.encoder
                    .status(out, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
                frame::finish_headers(out, at, stream_id, true);
                return if end_stream {
                    Ok(())
                } else {
                    Err(FrameError::Stream(stream_id, Reason::NO_ERROR))
                };
            }
        };

        let mut stream = self.stream(request.method.clone());
        stream.remaining = request.length;
        stream.pending_continue = !end_stream && expects_continue(&request.headers);
        if end_stream && !stream.check_length(0, true) {
            return Err(FrameError::Stream(stream_id, Reason::PROTOCOL_ERROR));
        }
        stream.received = end_stream;
        stream.counted = true;
        self.open += 1;
        self.streams.insert(stream_id, stream);
        self.new_requests.push(NewRequest {
            stream: stream_id,
            request,
            ended: end_stream,
        });
        Ok(())
    }

    fn reset_by_peer(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        let reason = read_u32(payload).map(Reason).ok_or(connection_error(
            Reason::FRAME_SIZE_ERROR,
            "RST_STREAM is not 4 octets",
        ))?;
        if head.stream == 0 || self.is_idle(head.stream) {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "received an RST_STREAM frame on stream 0 or an idle stream",
            ));
        }

        let Some(stream) = self.streams.get_mut(&head.stream) else {
            return Ok(());
        };
        if stream.lost.is_some() {
            return Ok(());
        }

        let early = !stream.sent
            && !stream.response_started
            && stream.opened_at.elapsed() < EARLY_RESET_WINDOW;
        let was_open = std::mem::take(&mut stream.counted);
        stream.abort(if reason == Reason::REFUSED_STREAM {
            Lost::Refused
        } else {
            Lost::Reset(reason)
        });
        self.open -= u32::from(was_open);
        if early {
            self.early_reset()
                .map_err(|(reason, message)| connection_error(reason, message))?;
        }
        Ok(())
    }

    fn settings(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        if head.stream != 0 {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "received a SETTINGS frame on a non-zero stream",
            ));
        }

        if head.has(flag::ACK) {
            if !payload.is_empty() {
                return Err(connection_error(
                    Reason::FRAME_SIZE_ERROR,
                    "SETTINGS acknowledgement has a payload",
                ));
            }
            if !std::mem::replace(&mut self.settings_acked, true) {
                let reduction = self.early_receive_window() - i64::from(self.options.stream_window);
                for stream in self.streams.values_mut() {
                    let _ = stream.receive_window.change(-reduction);
                }
            }
            return Ok(());
        }

        if !payload.len().is_multiple_of(6) {
            return Err(connection_error(
                Reason::FRAME_SIZE_ERROR,
                "SETTINGS length is not a multiple of 6 octets",
            ));
        }

        if payload.len() / 6 > MAX_SETTINGS {
            return Err(connection_error(
                Reason::ENHANCE_YOUR_CALM,
                "too many settings",
            ));
        }

        self.settings_received = true;
        for one in payload.as_chunks::<6>().0 {
            let (name, value) = one.split_at(2);
            let name = u16::from_be_bytes([name[0], name[1]]);
            let value = read_u32(value).unwrap_or(0);
            match name {
                setting::HEADER_TABLE_SIZE => {
                    self.encoder
                        .set_max_table_size(usize::try_from(value).unwrap_or(usize::MAX));
                }
                setting::ENABLE_PUSH if value > 1 || (value == 1 && self.role == Role::Client) => {
                    return Err(connection_error(
                        Reason::PROTOCOL_ERROR,
                        "ENABLE_PUSH is out of bounds",
                    ));
                }
                setting::MAX_CONCURRENT_STREAMS => self.peer.max_streams = value,
                setting::INITIAL_WINDOW_SIZE => self.initial_window(value)?,
                setting::MAX_FRAME_SIZE => {
                    let value = usize::try_from(value).unwrap_or(usize::MAX);
                    if !(16_384..=16_777_215).contains(&value) {
                        return Err(connection_error(
                            Reason::PROTOCOL_ERROR,
                            "MAX_FRAME_SIZE is out of bounds",
                        ));
                    }
                    self.peer.max_payload = value.min(frame::MAX_PAYLOAD_BYTES);
                }
                setting::ENABLE_CONNECT_PROTOCOL if value > 1 => {
                    return Err(connection_error(
                        Reason::PROTOCOL_ERROR,
                        "ENABLE_CONNECT_PROTOCOL is out of bounds",
                    ));
                }
                _ => {}
            }
        }
        frame::put_head(&mut self.transport.output, 0, kind::SETTINGS, flag::ACK, 0);
        Ok(())
    }

    /// Applies a new SETTINGS_INITIAL_WINDOW_SIZE to future and open streams. A stream's window may become negative
    /// (§6.9.2).
    fn initial_window(&mut self, value: u32) -> Result<(), FrameError> {
        let overflow = connection_error(Reason::FLOW_CONTROL_ERROR, "flow-control window overflow");
        let value = i64::from(value);
        if value > frame::MAX_WINDOW {
            return Err(overflow);
        }
        let change = value - self.peer.initial_window;
        self.peer.initial_window = value;
        for stream in self.streams.values_mut() {
            if !stream.send_window.change(change) {
                return Err(overflow);
            }
            stream.wake();
        }
        Ok(())
    }

    fn window_update(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        let increment = read_u32(payload).ok_or(connection_error(
            Reason::FRAME_SIZE_ERROR,
            "WINDOW_UPDATE is not 4 octets",
        ))? & frame::MAX_STREAM;
        if head.stream == 0 {
            if increment == 0 {
                return Err(connection_error(
                    Reason::PROTOCOL_ERROR,
                    "WINDOW_UPDATE with an increment of 0",
                ));
            }
            if !self.send_window.change(i64::from(increment)) {
                return Err(connection_error(
                    Reason::FLOW_CONTROL_ERROR,
                    "flow-control window overflow",
                ));
            }
            self.exhausted_since = None;
            self.unblock();
            return Ok(());
        }

        if self.is_idle(head.stream) {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "received a WINDOW_UPDATE frame on an idle stream",
            ));
        }

        let Some(stream) = self
            .streams
            .get_mut(&head.stream)
            .filter(|one| one.lost.is_none())
        else {
            return Ok(());
        };
        if increment == 0 {
            return Err(FrameError::Stream(head.stream, Reason::PROTOCOL_ERROR));
        }
        if !stream.send_window.change(i64::from(increment)) {
            return Err(FrameError::Stream(head.stream, Reason::FLOW_CONTROL_ERROR));
        }

        if self.blocked.is_empty() {
            stream.wake();
        } else if !std::mem::replace(&mut stream.blocked, true) {
            // Other streams are already waiting for the connection-level window. Queue this stream behind them instead
            // of waking it, so that it does not overtake them.
            self.blocked.push(head.stream);
        }
        Ok(())
    }

    fn goaway(&mut self, head: &Head, payload: &[u8]) -> Result<(), FrameError> {
        if head.stream != 0 {
            return Err(connection_error(
                Reason::PROTOCOL_ERROR,
                "received a GOAWAY frame on a non-zero stream",
            ));
        }
        let last = payload
            .get(..8)
            .and_then(|begin| read_u32(&begin[..4]))
            .ok_or(connection_error(
                Reason::FRAME_SIZE_ERROR,
                "GOAWAY is too short",
            ))?
            & frame::MAX_STREAM;
        self.goaway_received = true;
        if self.role == Role::Client {
            // Streams above the last stream ID were not processed, so they can be retried on another connection (§6.8).
            for (stream_id, stream) in &mut self.streams {
                if *stream_id > last && stream.lost.is_none() {
                    stream.abort(Lost::Refused);
                }
            }
        }
        Ok(())
    }
}
