//! The gate in front of every decoder: it passes on only complete messages whose memory is reserved.
//!
//! A small protobuf message can decode to a far larger value, such as a long list of empty structs.
//! So each message is buffered and scanned to estimate the memory that it will take, and that much
//! is reserved before tonic decodes it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use dagmar_daemon::budgets::allowance::{Allowance, busy_error};
use dagmar_daemon::tasks;
use dagmar_proto::convert::{from_status, to_status};
use dagmar_proto::footprint::{RequestType, transcoding_footprint};
use dagmar_types::error::{Code, Error};
use futures_util::stream::try_unfold;
use http_body_util::BodyExt as _;
use tonic::Status;

use super::allowance_of;

/// The flag for compression and the length, which precede a gRPC message.
const HEADER_BYTES: usize = 5;
/// The value of that flag for a message without compression.
const UNCOMPRESSED: u8 = 0;
/// What HTTP/2 accepts for a stream that nobody reads.
const STREAM_WINDOW_BYTES: usize = 1 << 20;
/// Larger messages are scanned on a blocking thread, where they delay no heartbeats.
const INLINE_SCAN_BYTES_MAX: usize = 64 << 10;
/// How long the rest of an oversized request is discarded. Some clients read no response before they
/// have sent all of their request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The middleware for all gRPC services. They decode a body whatever its content type.
pub async fn admit_messages(request: Request, next: Next) -> Response {
    let request_type = RequestType::of_method(request.uri().path());
    let allowance = allowance_of(request.extensions());
    let refusal = Arc::new(OnceLock::new());
    let request = request.map(|body| {
        let messages = Messages {
            reader: BodyReader::new(body, allowance),
            request_type,
            is_first: true,
            refusal: refusal.clone(),
        };
        Body::from_stream(try_unfold(messages, Messages::advance))
    });

    let response = next.run(request).await;
    // Report the refusal itself. If the call was being forwarded, the response would blame a broken
    // connection to the leader.
    match refusal.get() {
        Some(error) => to_status(error).into_http(),
        None => response,
    }
}

/// Reads a request in JSON, and reserves the memory to transcode it.
pub async fn admit_json(request: Request) -> Result<Request, Error> {
    let allowance = allowance_of(request.extensions());
    let (head, body) = request.into_parts();
    let json = read_body(body, allowance.clone()).await?;

    let footprint = scan(json.clone(), transcoding_footprint).await?;
    allowance.check_footprint(footprint)?;
    allowance.hold(footprint).await?;
    Ok(Request::from_parts(head, json.into()))
}

/// Reads a whole body of at most the size of a message.
pub async fn read_body(body: Body, allowance: Allowance) -> Result<Bytes, Error> {
    let limit = allowance.message_bytes_max();
    let mut reader = BodyReader::new(body, allowance);
    let mut bytes = Vec::new();
    // The extra byte distinguishes an oversized body from one that is exactly at the limit.
    match reader.fill(&mut bytes, limit + 1).await {
        Ok(()) if bytes.len() <= limit => Ok(bytes.into()),
        Ok(()) => {
            drop(bytes);
            Err(reader.refuse_oversized().await)
        }
        Err(ReadError::Refused(error)) => Err(error),
        Err(ReadError::Broken(error)) => Err(from_status(&Status::from_error(error.into()))),
    }
}

enum ReadError {
    Refused(Error),
    Broken(axum::Error),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        ReadError::Refused(error)
    }
}

/// Counts the bytes of a body as they arrive, so that a slow sender holds only what it has sent.
struct BodyReader {
    body: Body,
    /// The rest of the last frame.
    unread: Bytes,
    allowance: Allowance,
    /// The bytes that stay reserved between the messages of a stream, because tonic's decoder keeps
    /// a buffer of the size of the largest message so far.
    retained_bytes: usize,
}

impl BodyReader {
    fn new(body: Body, allowance: Allowance) -> BodyReader {
        BodyReader {
            body,
            unread: Bytes::new(),
            allowance,
            retained_bytes: 0,
        }
    }

    /// Reads until `buffer` has this length, or the body ends.
    async fn fill(&mut self, buffer: &mut Vec<u8>, length: usize) -> Result<(), ReadError> {
        while buffer.len() < length {
            if self.unread.is_empty() {
                let Some(frame) = self.body.frame().await else {
                    break;
                };
                self.unread = frame
                    .map_err(ReadError::Broken)?
                    .into_data()
                    .unwrap_or_default();
            }

            let part = self
                .unread
                .split_to(self.unread.len().min(length - buffer.len()));
            let needed = buffer.len() + part.len();
            if needed > buffer.capacity() {
                // Grow by hand, so that the memory is counted before it is allocated.
                let capacity = (2 * buffer.capacity()).clamp(needed, length);
                self.reserve_buffer(capacity)?;
                buffer.reserve_exact(capacity - buffer.len());
            }
            buffer.extend_from_slice(&part);
        }
        Ok(())
    }

    /// Grows the reservation for buffers to cover `bytes` in addition to the retained bytes.
    fn reserve_buffer(&self, bytes: usize) -> Result<(), Error> {
        let has_room = self
            .allowance
            .buffers()
            .try_grow_to(self.retained_bytes + bytes);
        if has_room { Ok(()) } else { Err(busy_error()) }
    }

    async fn refuse_oversized(&mut self) -> Error {
        self.allowance.buffers().shrink_to(self.retained_bytes);
        let drain = async { while let Some(Ok(_)) = self.body.frame().await {} };
        // A stream may never end.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;

        let limit = self.allowance.message_bytes_max() >> 20;
        Error::new(
            Code::Usage,
            format!("the request is larger than the limit of {limit} MiB"),
        )
        .with_help("upload a large submission with PutBlobs, and name it in the field `blob`")
        .with_help("upgrade the CLI or the SDK, which then does that by itself")
    }
}

/// The gRPC messages in a body.
struct Messages {
    reader: BodyReader,
    request_type: RequestType,
    is_first: bool,
    /// Tells [`admit_messages`] why a message was refused.
    refusal: Arc<OnceLock<Error>>,
}

impl Messages {
    async fn advance(mut self) -> Result<Option<(Bytes, Messages)>, BoxError> {
        match self.next().await {
            Ok(message) => Ok(message.map(|message| (message, self))),
            Err(ReadError::Refused(error)) => {
                Err(to_status(self.refusal.get_or_init(|| error)).into())
            }
            Err(ReadError::Broken(error)) => Err(error.into()),
        }
    }

    /// The next message with its header, once the memory to decode it is reserved.
    async fn next(&mut self) -> Result<Option<Bytes>, ReadError> {
        let allowance = self.reader.allowance.clone();
        let request_type = self.request_type;
        if request_type.is_streamed {
            // Release the memory of the previous message. The handler is done with that message,
            // since it asks for the next one.
            allowance.release();
        }
        let Some(framed) = self.receive().await? else {
            return Ok(None);
        };

        // If the request came as JSON, transcoding is over, so release the memory for that.
        allowance.release();
        let message = framed.slice(HEADER_BYTES..);
        let footprint = scan(message, move |message| request_type.footprint(message))
            .await?
            .map_err(|error| Error::from_cause(Code::Usage, error))?;
        allowance.check_footprint(footprint)?;

        if !allowance.try_grow_to(footprint) {
            // While this call waits, the client can keep sending until the stream's window is full.
            if request_type.is_streamed {
                self.reader
                    .reserve_buffer(framed.len() + STREAM_WINDOW_BYTES)?;
            }
            allowance.hold(footprint).await?;
        }

        // A permanent stream would never release retained bytes, so they are not counted for it.
        if request_type.is_streamed && !allowance.is_permanent() {
            self.reader.retained_bytes = self.reader.retained_bytes.max(framed.len());
        }
        allowance.buffers().shrink_to(self.reader.retained_bytes);
        Ok(Some(framed))
    }

    /// Reads the bytes of the next message with its header. None at the end of the body.
    async fn receive(&mut self) -> Result<Option<Bytes>, ReadError> {
        let invalid = |message: &str| ReadError::Refused(Error::new(Code::Usage, message));
        let mut framed = Vec::new();
        self.reader.fill(&mut framed, HEADER_BYTES).await?;
        let length = match framed[..] {
            [] => return Ok(None),
            _ if !self.is_first && !self.request_type.is_streamed => {
                return Err(invalid("the method takes only one message"));
            }
            [UNCOMPRESSED, a, b, c, d] => u32::from_be_bytes([a, b, c, d]) as usize,
            [UNCOMPRESSED, ..] => return Err(invalid("the request is incomplete")),
            _ => return Err(invalid("the request is not an uncompressed gRPC message")),
        };

        self.is_first = false;
        if length > self.reader.allowance.message_bytes_max() {
            return Err(self.reader.refuse_oversized().await.into());
        }

        self.reader.fill(&mut framed, HEADER_BYTES + length).await?;
        if framed.len() < HEADER_BYTES + length {
            return Err(invalid("the request is incomplete"));
        }
        Ok(Some(framed.into()))
    }
}

async fn scan<T: Send + 'static>(
    bytes: Bytes,
    measure: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> Result<T, Error> {
    if bytes.len() <= INLINE_SCAN_BYTES_MAX {
        return Ok(measure(&bytes));
    }
    let scanned = tasks::spawn_blocking(move || measure(&bytes)).await;
    scanned.map_err(|_| Error::new(Code::Internal, "the scan of the request panicked"))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::pin;

    use axum::http::Extensions;
    use futures_util::{FutureExt as _, StreamExt as _, stream};

    use super::*;
    use crate::grpc::memory::RequestMemory;

    const UPLOAD: &str = "/dagmar.v1.BlobService/PutBlobs";
    const SUBMIT: &str = "/dagmar.v1.RunService/SubmitRun";

    /// A message of this length with one unknown field.
    fn framed(length: usize) -> Vec<u8> {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(99, &vec![0; length], &mut message);
        [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat()
    }

    /// A call whose client sends these frames, and then nothing.
    fn call(memory: &RequestMemory, path: &str, frames: Vec<Vec<u8>>) -> Messages {
        let frames = stream::iter(frames)
            .map(Ok::<_, Infallible>)
            .chain(stream::pending());
        let allowance = memory.open(None, &Extensions::new());
        Messages {
            reader: BodyReader::new(Body::from_stream(frames), allowance),
            request_type: RequestType::of_method(path),
            is_first: true,
            refusal: Arc::default(),
        }
    }

    async fn next(messages: &mut Messages) -> Result<Bytes, Code> {
        match messages.next().await {
            Ok(message) => Ok(message.unwrap()),
            Err(ReadError::Refused(error)) => Err(error.code),
            Err(ReadError::Broken(error)) => panic!("{error}"),
        }
    }

    #[tokio::test]
    async fn messages_are_found_wherever_frames_end() {
        let memory = RequestMemory::default();
        let sent = [framed(0), framed(300), framed(7)];
        for frame_bytes in [1, 4, 6, 1_000] {
            let frames = || sent.concat().chunks(frame_bytes).map(Vec::from).collect();
            let mut upload = call(&memory, UPLOAD, frames());
            for message in &sent {
                assert_eq!(next(&mut upload).await.unwrap(), message);
            }

            let mut unary = call(&memory, SUBMIT, frames());
            assert!(next(&mut unary).await.is_ok());
            assert_eq!(next(&mut unary).await, Err(Code::Usage));
        }
    }

    #[tokio::test]
    async fn a_slow_sender_holds_only_what_it_has_sent() {
        // One caller has 406 kB of buffers.
        let memory = RequestMemory::new(3_000_000);
        let stalled = |sent_bytes| {
            let mut call = call(
                &memory,
                SUBMIT,
                vec![framed(1 << 20)[..sent_bytes].to_vec()],
            );
            let refused = next(&mut call).now_or_never().is_some();
            (!refused).then_some(call)
        };

        let announced: Vec<_> = (0..100).map(|_| stalled(100).unwrap()).collect();
        let mut sent: Vec<_> = std::iter::from_fn(|| stalled(100_000)).collect();
        assert_eq!(sent.len(), 4);

        sent.pop();
        assert!(stalled(100_000).is_some());
        drop(announced);
    }

    #[tokio::test]
    async fn a_message_waits_for_the_memory_of_an_earlier_call() {
        // One caller has 812 kB for work, and each of these messages takes 300.
        let memory = RequestMemory::new(3_000_000);
        let [mut first, mut second, mut third] =
            [(); 3].map(|()| call(&memory, SUBMIT, vec![framed(60_000)]));
        next(&mut first).await.unwrap();
        next(&mut second).await.unwrap();

        let mut waiting = pin!(next(&mut third));
        assert!(waiting.as_mut().now_or_never().is_none());
        // Two calls that both hold memory must not wait for each other.
        let grown = second.reader.allowance.hold(700_000).now_or_never();
        assert_eq!(grown.unwrap().unwrap_err().code, Code::Busy);

        drop(first);
        assert!(waiting.await.is_ok());
    }
}
