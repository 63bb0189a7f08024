//! The web UI's Content Security Policy.

use axum::http::HeaderValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dagmar_common::ids::Digest;

/// Allows same-origin scripts, styles and calls, and one inline script.
pub fn header(script: &str) -> HeaderValue {
    let hash = STANDARD.encode(Digest::of(script.as_bytes()).0);
    let policy = format!(
        "default-src 'none'; script-src 'self' 'sha256-{hash}'; style-src 'self'; \
         connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'"
    );
    HeaderValue::from_str(&policy)
        .unwrap_or_else(|_| HeaderValue::from_static("default-src 'none'"))
}
