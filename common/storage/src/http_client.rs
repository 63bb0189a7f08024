//! The HTTP client for object stores, which times out only when a request makes no progress.
//!
//! The timeouts of `reqwest` do not suit transfers. Its read timeout runs from the start of a
//! request to the head of the response, so on a slow link it ends every large upload. Here the
//! deadline moves whenever the connection takes or delivers more bytes.

use std::error::Error as StdError;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use dagmar_types::error::{Code, Error};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, Limited};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions, Error as StoreError};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use crate::store_errors;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A request body is handed to the connection in pieces of this size, to observe its progress.
const FRAME_BYTES: usize = 64 << 10;
/// The kernel and proxies buffer up to this much of a request, where its progress is invisible.
const BUFFERED_BYTES_MAX: u64 = 8 << 20;
/// Buffered bytes get the time to leave at this rate. A dead link is noticed sooner than that,
/// because `reqwest` has the kernel close a connection whose bytes are not acknowledged.
const BUFFERED_BYTES_PER_SECOND: u64 = 64 << 10;
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;

/// As an extension of a request, keeps `object_store` from repeating it. The caller does that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SingleAttempt;

/// An extension of each response, for the headers that `object_store` does not pass on.
#[derive(Clone, Debug)]
pub(crate) struct ResponseHeaders(pub HeaderMap);

/// Clones share connections. Errors never contain the URL, which may be a credential.
#[derive(Clone, Debug)]
pub struct StoreClient {
    client: reqwest::Client,
}

impl StoreClient {
    pub fn new(allow_http: bool) -> Result<StoreClient, Error> {
        StoreClient::build(allow_http).map_err(|error| {
            Error::new(Code::Internal, "cannot create an HTTP client")
                .with_detail(store_errors::cause(&error))
        })
    }

    fn build(allow_http: bool) -> reqwest::Result<StoreClient> {
        let client = reqwest::Client::builder()
            .user_agent(concat!("dagmar/", env!("CARGO_PKG_VERSION")))
            .https_only(!allow_http)
            .connect_timeout(CONNECT_TIMEOUT)
            // After a redirect, this header would pass a presigned URL on to another server.
            .referer(false)
            // Stores limit the rate of each connection, and HTTP/2 would use only one.
            .http1_only()
            // An object must arrive as it is stored, whatever its `Content-Encoding`.
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate()
            .build()?;
        Ok(StoreClient { client })
    }

    /// Sends a request once, and returns the response whatever its status.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        body_bytes_max: u64,
    ) -> Result<Response<Bytes>, Error> {
        let response = self.execute(request.map(HttpRequestBody::from)).await;
        let (head, body) = response.map_err(|error| no_response(&error))?.into_parts();
        let bytes_max = if head.status.is_success() {
            body_bytes_max as usize
        } else {
            ERROR_BODY_BYTES_MAX
        };
        let body = read_body(body, bytes_max).await;
        let body = body.map_err(|error| no_response(&*error))?;
        Ok(Response::from_parts(head, body))
    }

    async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (progress, deadline) = watch::channel(Instant::now() + STALL_TIMEOUT);
        let request = request.map(|body| ObservedUpload::wrap(body, progress));
        let request = reqwest::Request::try_from(request).map_err(transport_error)?;

        let mut sending = pin!(self.client.execute(request));
        let response = loop {
            let current_deadline = *deadline.borrow();
            if let Ok(response) = timeout_at(current_deadline, &mut sending).await {
                break response.map_err(transport_error)?;
            }
            if *deadline.borrow() == current_deadline {
                return Err(stalled());
            }
        };

        let (mut head, body) = Response::<reqwest::Body>::from(response).into_parts();
        blank_non_ascii_values(&mut head.headers);
        let headers = ResponseHeaders(head.headers.clone());
        head.extensions.insert(headers);
        let body = HttpResponseBody::new(ObservedDownload { body, stall: None });
        Ok(Response::from_parts(head, body))
    }
}

#[async_trait]
impl HttpService for StoreClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.extensions().get::<SingleAttempt>().is_none() {
            return self.execute(request).await;
        }

        // `object_store` never repeats a request after an error of an unknown kind.
        let response = self.execute(request).await;
        let response = response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let status = response.status();
        let would_be_repeated = status.is_server_error()
            || status == StatusCode::TOO_MANY_REQUESTS
            || status == StatusCode::REQUEST_TIMEOUT;
        if !would_be_repeated {
            return Ok(response);
        }
        let body = read_body(response.into_body(), ERROR_BODY_BYTES_MAX).await;
        let body = body.unwrap_or_default();
        let cause = format!("{status}: {}", String::from_utf8_lossy(&body));
        Err(HttpError::new_boxed(HttpErrorKind::Unknown, cause.into()))
    }
}

/// Makes `object_store` send its requests through a [`StoreClient`].
#[derive(Clone, Copy, Debug)]
pub struct ProgressConnector;

impl HttpConnector for ProgressConnector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient, StoreError> {
        let allow_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        match StoreClient::build(allow_http.as_deref() == Some("true")) {
            Ok(client) => Ok(HttpClient::new(client)),
            Err(error) => Err(StoreError::Generic {
                store: "HTTP client",
                source: error.into(),
            }),
        }
    }
}

/// A request body that moves the request's deadline whenever the connection takes a piece of it.
struct ObservedUpload {
    body: HttpRequestBody,
    /// What has been taken from `body`, but not yet passed on.
    pending: Bytes,
    sent_bytes: u64,
    deadline: watch::Sender<Instant>,
}

impl ObservedUpload {
    fn wrap(body: HttpRequestBody, deadline: watch::Sender<Instant>) -> reqwest::Body {
        // A request with a streamed body could not follow a redirect.
        if body.content_length() == 0 {
            return Bytes::new().into();
        }
        reqwest::Body::wrap(ObservedUpload {
            body,
            pending: Bytes::new(),
            sent_bytes: 0,
            deadline,
        })
    }
}

impl Body for ObservedUpload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.pending.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => self.pending = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let length = self.pending.len().min(FRAME_BYTES);
        let piece = self.pending.split_to(length);
        self.sent_bytes += length as u64;

        let buffered_bytes = self.sent_bytes.min(BUFFERED_BYTES_MAX);
        let time_to_leave = Duration::from_secs(buffered_bytes / BUFFERED_BYTES_PER_SECOND);
        self.deadline
            .send_replace(Instant::now() + time_to_leave + STALL_TIMEOUT);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.body.size_hint().lower() + self.pending.len() as u64)
    }
}

/// A response body that fails when its reader has waited too long for the next bytes.
struct ObservedDownload {
    body: reqwest::Body,
    /// Runs only while the reader waits, so a slow reader does not cause a timeout.
    stall: Option<Pin<Box<Sleep>>>,
}

impl Body for ObservedDownload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.stall = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(transport_error)));
        }
        let stall = self
            .stall
            .get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        ready!(stall.as_mut().poll(context));
        Poll::Ready(Some(Err(stalled())))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// `object_store` refuses an object whose `Content-Type` or similar header is not ASCII. The holder
/// of a presigned upload chooses those headers, and must not be able to make a blob unreadable.
fn blank_non_ascii_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if value.to_str().is_err() {
            *value = HeaderValue::from_static("");
        }
    }
}

async fn read_body(
    body: HttpResponseBody,
    bytes_max: usize,
) -> Result<Bytes, Box<dyn StdError + Send + Sync>> {
    // Copying each frame as it arrives lets the connection reuse its buffer.
    let mut bytes = Vec::with_capacity(bytes_max.min(body.size_hint().lower() as usize));
    let mut body = Limited::new(body, bytes_max);
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(bytes.into())
}

/// The kind of the result tells `object_store` whether it may repeat the request.
fn transport_error(error: reqwest::Error) -> HttpError {
    let kind = if error.is_connect() {
        HttpErrorKind::Connect
    } else if error.is_builder() || error.is_redirect() {
        HttpErrorKind::Unknown
    } else if error.is_request() && store_errors::os_error(&error).is_none() {
        // Typically, the server has closed an idle connection just as it was reused.
        HttpErrorKind::Request
    } else {
        HttpErrorKind::Interrupted
    };
    HttpError::new(kind, error.without_url())
}

fn stalled() -> HttpError {
    let cause = io::Error::new(io::ErrorKind::TimedOut, "timed out without progress");
    HttpError::new(HttpErrorKind::Timeout, cause)
}

fn no_response(error: &(dyn StdError + 'static)) -> Error {
    Error::new(Code::StoreUnavailable, "the store is unreachable")
        .with_detail(store_errors::cause(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_piece_of_an_upload_moves_its_deadline() {
        let (progress, deadline) = watch::channel(Instant::now());
        let mut body = ObservedUpload::wrap(vec![0; 3 * FRAME_BYTES].into(), progress);
        for pieces_left in [3, 2, 1] {
            let bytes_left = pieces_left * FRAME_BYTES as u64;
            assert_eq!(body.size_hint().exact(), Some(bytes_left));
            let before = *deadline.borrow();
            body.frame().await.unwrap().unwrap();
            assert!(*deadline.borrow() > before);
        }
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn an_error_does_not_reveal_the_url() {
        let request = Request::get("http://127.0.0.1:1/blob?signature=secret");
        let client = StoreClient::new(true).unwrap();
        let sent = client.send(request.body(Bytes::new()).unwrap(), 0).await;
        let error = sent.unwrap_err();
        assert_eq!(error.code, Code::StoreUnavailable);
        assert!(!error.report().contains("secret"), "{}", error.report());
    }
}
