//! Requests with JSON in both directions, over the HTTP client of the object stores.

use std::time::Duration;

use http::Request;
use http_body_util::{BodyExt as _, Limited};
use object_store::client::{HttpClient, HttpRequest};
use reqwest::redirect::Policy;
use serde_json::Value as Json;
use tokio::runtime::{Builder, Runtime};

use crate::WebUrl;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// A longer answer is an error.
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// A client that blocks its thread until the answer is there.
pub(crate) struct Http {
    runtime: Runtime,
    client: HttpClient,
}

/// An answer that is no success, or none at all.
#[derive(Debug)]
pub(crate) struct Fault {
    pub message: String,
    /// The text of the answer as JSON, if there was one.
    pub answer: Json,
}

impl Http {
    pub fn new() -> Result<Self, Fault> {
        let client = reqwest::Client::builder()
            .user_agent(concat!("dagmar/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            // A redirect would lead to a URL that nobody has checked.
            .redirect(Policy::none())
            .connect_timeout(CONNECT_WITHIN)
            .timeout(ANSWER_WITHIN);
        let client = HttpClient::new(client.build().map_err(|it| Fault::of(&it))?);
        let runtime = Builder::new_current_thread().enable_all().build();
        Ok(Http { runtime: runtime.map_err(|error| Fault::of(&error))?, client })
    }

    pub fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Sends a request whose answer has nothing to read.
    pub fn tell(&self, request: HttpRequest) -> Result<(), Fault> {
        let answer = self.wait(self.client.execute(request)).map_err(|it| Fault::of(&it))?;
        match answer.status() {
            status if status.is_success() => Ok(()),
            status => Err(Fault { message: status.to_string(), answer: Json::Null }),
        }
    }

    /// Sends a request and reads the answer. An empty answer is `null`.
    pub fn ask(&self, request: HttpRequest) -> Result<Json, Fault> {
        self.wait(async {
            let answer = self.client.execute(request).await.map_err(|error| Fault::of(&error))?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
            let body = body.map_err(|error| Fault::of(&*error))?.to_bytes();
            let json = match body.is_empty() {
                true => Ok(Json::Null),
                false => serde_json::from_slice(&body),
            };
            match json {
                Ok(json) if status.is_success() => Ok(json),
                Err(_) if status.is_success() => {
                    Err(Fault { message: "the answer is no JSON".to_owned(), answer: Json::Null })
                }
                json => {
                    Err(Fault { message: status.to_string(), answer: json.unwrap_or_default() })
                }
            }
        })
    }
}

impl Fault {
    /// The innermost error has the reason, such as a refused connection.
    pub fn of(error: &dyn std::error::Error) -> Self {
        let mut innermost = error;
        while let Some(inner) = innermost.source() {
            innermost = inner;
        }
        Fault { message: innermost.to_string(), answer: Json::Null }
    }
}

/// Builds a POST request with JSON.
pub(crate) fn post(url: &str, headers: &[(&str, &str)], body: &Json) -> Result<HttpRequest, Fault> {
    let url = WebUrl::parse(url).map_err(|error| Fault::of(&error))?;
    let request = Request::post(url.as_str());
    let request =
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.body(body.to_string().into()).map_err(|error| Fault::of(&error))
}
