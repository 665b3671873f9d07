//! Splits a request's body into JSON values.

use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use castd_actors::framework::Pool;
use http_body_util::BodyExt;
use tonic::Status;

use super::turn::Turn;
use crate::api::received::{Received, SMALL_REQUEST_BYTES};

/// After the last JSON value, the rest of the body is read and discarded. Discarding stops after
/// this many bytes, or after `REST_TIMEOUT`.
const REST_BYTES_MAX: usize = 64 << 20;
const REST_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads consecutive JSON values from a body. Objects and arrays need no separator between them.
pub(super) struct JsonValues<B> {
    body: Pin<Box<B>>,
    /// Bytes that were received, and not yet returned as a value.
    buffer: BytesMut,
    scan: Scan,
    /// The maximum size of one value, in bytes.
    max_bytes: usize,
    pool: Pool,
    /// Counts the value that is being read in `pool`.
    received: Received,
    pub(super) turn: Turn,
}

impl<B: http_body::Body<Data = Bytes>> JsonValues<B> {
    pub(super) fn new(body: B, max_bytes: usize, pool: Pool) -> Self {
        Self {
            body: Box::pin(body),
            buffer: BytesMut::new(),
            scan: Scan::default(),
            max_bytes,
            pool,
            received: Received::default(),
            turn: Turn::default(),
        }
    }

    /// Frees the text of the body. The turn of a large request lasts until the call is answered.
    pub(super) fn into_turn(self, request_bytes: usize) -> Turn {
        if request_bytes as u64 > SMALL_REQUEST_BYTES { self.turn } else { Turn::default() }
    }

    /// The next value; `None` at the end of the body.
    ///
    /// # Errors
    /// `ResourceExhausted` for a value that is too long, `InvalidArgument` for an incomplete value,
    /// `Aborted` if the client has gone before the end of the body, or the errors of [`Received`].
    pub(super) async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        // A stream may rest after a large value.
        if std::mem::take(&mut self.received).is_counted() {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        loop {
            if let Some(end) = self.scan.find_end(&self.buffer) {
                self.scan = Scan::default();
                return Some(Ok(self.buffer.split_to(end).freeze()));
            }
            if self.buffer.len() > self.max_bytes {
                let text = format!("castd: a JSON value is longer than {} bytes", self.max_bytes);
                return Some(Err(Status::resource_exhausted(text)));
            }
            let frame = self.turn.wait_for(Some(Instant::now()), self.body.frame());
            let frame = match self.received.wait_for(frame).await {
                Ok(frame) => frame,
                Err(stalled) => return Some(Err(stalled)),
            };
            match frame {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    self.buffer.extend_from_slice(&data);
                    if let Err(refusal) = self.received.count(&self.pool, self.buffer.len()) {
                        return Some(Err(refusal));
                    }
                }
                Some(Err(_)) => return Some(Err(aborted())),
                None => return self.last(),
            }
        }
    }

    /// Reads and discards the rest of the body, up to a limit of size and time. If the body stayed
    /// unread, the connection could not be reused, and the client might see an error instead of the
    /// response.
    pub(super) async fn discard_rest(&mut self) {
        let discarding = async {
            let mut bytes = 0;
            while let Some(Ok(frame)) = self.body.frame().await {
                bytes += frame.into_data().map_or(0, |data| data.len());
                if bytes > REST_BYTES_MAX {
                    return;
                }
            }
        };
        // The timeout is needed because some clients never end the body.
        let _ = tokio::time::timeout(REST_TIMEOUT, discarding).await;
    }

    /// Reads and discards the rest of the body, regardless of its size and of the time that this
    /// takes. (`discard_rest` limits both.)
    ///
    /// # Errors
    /// `Aborted` if the client has gone before the end of the body.
    pub(super) async fn skip_to_end(mut self) -> Result<(), Status> {
        self.buffer = BytesMut::new();
        while let Some(frame) = self.body.frame().await {
            if frame.is_err() {
                return Err(aborted());
            }
        }
        Ok(())
    }

    /// Returns the bytes that remain at the end of the body as the last value; `None` if only
    /// whitespace remains. An unfinished object or array is an error.
    fn last(&mut self) -> Option<Result<Bytes, Status>> {
        let start = self.buffer.iter().position(|byte| !byte.is_ascii_whitespace())?;
        self.buffer.advance(start);
        let rest = self.buffer.split();
        match rest[0] {
            b'{' | b'[' => Some(Err(Status::invalid_argument("unexpected EOF"))),
            _ => Some(Ok(rest.freeze())),
        }
    }
}

fn aborted() -> Status {
    Status::aborted("castd: the body of the request is incomplete")
}

/// The state of a search for the end of a JSON value. The state is kept while more bytes arrive, so
/// that each byte is scanned only once.
#[derive(Default)]
struct Scan {
    /// Offset of the next byte to scan.
    position: usize,
    /// The nesting depth: the number of JSON objects and arrays that are not closed yet.
    depth: usize,
    in_string: bool,
    /// Whether the previous byte was a backslash that escapes the next byte of a string.
    is_escaped: bool,
    /// Whether the value is a scalar (not an object or an array), and so ends at the next
    /// whitespace.
    is_scalar: bool,
}

impl Scan {
    /// Returns the offset after the first value in `bytes`; `None` if the value is incomplete. The
    /// search resumes where the previous call stopped, so `bytes` must begin with the bytes that
    /// were passed to that call.
    fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(byte) = bytes.get(self.position) {
            self.position += 1;
            if self.in_string {
                if self.is_escaped {
                    self.is_escaped = false;
                } else if *byte == b'\\' {
                    self.is_escaped = true;
                } else if *byte == b'"' {
                    self.in_string = false;
                }
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth <= 1 => return Some(self.position),
                b'}' | b']' => self.depth -= 1,
                // Outside of objects and arrays, whitespace ends a scalar.
                _ if self.depth == 0 => {
                    if !byte.is_ascii_whitespace() {
                        self.is_scalar = true;
                    } else if self.is_scalar {
                        return Some(self.position - 1);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    /// Splits `text` into JSON values, feeding it to the reader `piece_bytes` bytes at a time.
    async fn values(text: &str, piece_bytes: usize) -> Vec<Result<String, String>> {
        let pieces: Vec<Bytes> =
            text.as_bytes().chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
        let frames = pieces.into_iter().map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
        let mut values = JsonValues::new(StreamBody::new(stream::iter(frames)), 32, Pool::new(0));
        let mut all = Vec::new();
        while let Some(value) = values.next().await {
            let is_error = value.is_err();
            let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap().trim().to_owned();
            all.push(value.map(text).map_err(|status| status.message().to_owned()));
            if is_error {
                break;
            }
        }
        all
    }

    #[tokio::test]
    async fn body_is_split_into_values() {
        let long = format!("{{\"k\":\"{}\"}}", "v".repeat(40));
        let cases: [(&str, &[Result<&str, &str>]); 8] = [
            ("", &[]),
            (" \n", &[]),
            ("{}", &[Ok("{}")]),
            ("{\"a\":{}}\n{}{}", &[Ok("{\"a\":{}}"), Ok("{}"), Ok("{}")]),
            ("{\"}\\\"}\":[1]} 5 6\n{}", &[Ok("{\"}\\\"}\":[1]}"), Ok("5"), Ok("6"), Ok("{}")]),
            ("{} {\"a\"", &[Ok("{}"), Err("unexpected EOF")]),
            ("null", &[Ok("null")]),
            (&long, &[Err("castd: a JSON value is longer than 32 bytes")]),
        ];
        for (text, expected) in cases {
            let expected: Vec<_> =
                expected.iter().map(|v| v.map(str::to_owned).map_err(str::to_owned)).collect();
            for piece_bytes in [1, 3] {
                assert_eq!(values(text, piece_bytes).await, expected, "{text}");
            }
        }
    }
}
