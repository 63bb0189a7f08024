//! A blocking JSON client on top of the object store's HTTP client.
//!
//! Webhooks and AWS Secrets Manager use it. It takes the requests of `object_store`, so that they
//! can be signed with that crate's AWS support.

use std::fmt;
use std::time::Duration;

use dagmar_daemon::tasks;
use http::Request;
use http_body_util::{BodyExt as _, Limited};
use object_store::client::{HttpClient, HttpRequest};
use reqwest::redirect::Policy;
use serde_json::Value as Json;
use tokio::runtime::{Builder, Runtime};

use crate::WebUrl;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A longer response is an error.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

pub(crate) struct BlockingHttpClient {
    runtime: Runtime,
    client: HttpClient,
}

/// A transport error, or a response with an error status.
#[derive(Debug)]
pub(crate) struct HttpError {
    pub(crate) message: String,
    /// The response body; null if there is none.
    pub(crate) body: Json,
}

/// The settings of every client of a destination.
pub(crate) fn client_builder() -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .user_agent(concat!("dagmar/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        // A redirect would lead to a URL that was not checked against the allow-list.
        .redirect(Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
}

impl BlockingHttpClient {
    pub fn new() -> Result<Self, HttpError> {
        let client = client_builder().timeout(REQUEST_TIMEOUT);
        let client = HttpClient::new(client.build()?);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(BlockingHttpClient { runtime, client })
    }

    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        tasks::block_on(&self.runtime, work)
    }

    /// Sends a request and ignores the response body.
    pub fn send(&self, request: HttpRequest) -> Result<(), HttpError> {
        let response = self.block_on(self.client.execute(request))?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(HttpError {
                message: status.to_string(),
                body: Json::Null,
            }),
        }
    }

    /// Sends a request and parses the response. An empty body is `null`.
    pub fn fetch_json(&self, request: HttpRequest) -> Result<Json, HttpError> {
        self.block_on(async {
            let response = self.client.execute(request).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
                .collect()
                .await
                .map_err(|error| HttpError::from_error(&*error))?
                .to_bytes();
            let json = if body.is_empty() {
                Ok(Json::Null)
            } else {
                serde_json::from_slice(&body)
            };

            match json {
                Ok(json) if status.is_success() => Ok(json),
                Err(_) if status.is_success() => Err(HttpError {
                    message: "the response is not valid JSON".to_owned(),
                    body: Json::Null,
                }),
                json => Err(HttpError {
                    message: status.to_string(),
                    body: json.unwrap_or_default(),
                }),
            }
        })
    }
}

impl HttpError {
    /// The innermost error has the reason, such as a refused connection.
    fn from_error(error: &dyn std::error::Error) -> Self {
        let mut innermost = error;
        while let Some(inner) = innermost.source() {
            innermost = inner;
        }
        HttpError {
            message: innermost.to_string(),
            body: Json::Null,
        }
    }
}

impl fmt::Display for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl<E: std::error::Error> From<E> for HttpError {
    fn from(error: E) -> Self {
        HttpError::from_error(&error)
    }
}

/// Builds a POST request with JSON.
pub(crate) fn post(
    url: &str,
    headers: &[(&str, &str)],
    body: &Json,
) -> Result<HttpRequest, HttpError> {
    let url = WebUrl::parse(url)?;
    let mut request = Request::post(url.as_str());
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    Ok(request.body(body.to_string().into())?)
}
