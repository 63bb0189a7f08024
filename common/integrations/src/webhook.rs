//! Posts JSON to a URL, for notifications and OpenTelemetry traces. Each call makes one attempt.

use serde_json::Value as Json;

use crate::http::{BlockingHttpClient, HttpError, post};

/// Posts a JSON message with extra headers, and waits for the response.
pub(crate) fn send(
    url: &str,
    headers: &[(String, String)],
    message: &Json,
) -> Result<(), HttpError> {
    let mut all_headers = vec![("content-type", "application/json")];
    for (name, value) in headers {
        all_headers.push((name.as_str(), value.as_str()));
    }

    let request = post(url, &all_headers, message)?;
    BlockingHttpClient::new()?.send(request)
}
