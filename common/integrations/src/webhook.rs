//! Delivery to webhooks.

use serde_json::Value as Json;

use crate::http::{BlockingHttpClient, HttpError, post};

/// Posts a JSON message with extra headers, and waits for the response.
pub fn send(url: &str, headers: &[(String, String)], message: &Json) -> Result<(), String> {
    let try_send = || -> Result<(), HttpError> {
        let defaults = [("content-type", "application/json")].into_iter();
        let headers = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let request = post(url, &defaults.chain(headers).collect::<Vec<_>>(), message)?;
        BlockingHttpClient::new()?.send(request)
    };
    try_send().map_err(|error| error.message)
}
