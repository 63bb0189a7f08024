//! A URL that is told what has happened.

use serde_json::Value as Json;

use crate::http::{Fault, Http, post};

/// Sends a message with more headers, and waits until the server has taken it.
pub fn tell(url: &str, headers: &[(String, String)], message: &Json) -> Result<(), String> {
    let told = || -> Result<(), Fault> {
        let own = [("content-type", "application/json")].into_iter();
        let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let request = post(url, &own.chain(headers).collect::<Vec<_>>(), message)?;
        Http::new()?.tell(request)
    };
    told().map_err(|fault| fault.message)
}
