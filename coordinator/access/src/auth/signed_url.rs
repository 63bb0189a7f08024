//! `/files/SIGNATURE/GRANT/NAME`: short-lived URLs for one version of one artifact.
//!
//! Browsers send no token for images, frames and downloads. A displayed artifact can read its own
//! URL, so that URL must not authorize anything else.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use aws_lc_rs::hmac;
use axum::http::Uri;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::time::{Span, WallTime};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use prost::Message;

pub const PREFIX: &str = "/files/";
const LIFETIME: Span = Span::from_secs(300);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

pub fn is_signed_url(path: &str) -> bool {
    path.starts_with(PREFIX)
}

/// What a URL permits.
#[derive(Clone, PartialEq, Message)]
pub struct ArtifactGrant {
    #[prost(message, optional, tag = "1")]
    pub selector: Option<v1::ArtifactSelector>,
    #[prost(string, tag = "2")]
    pub sha256: String,
    /// Whether the browser should display the file instead of saving it.
    #[prost(bool, tag = "3")]
    pub inline: bool,
    /// The [`Credential`](crate::auth::credential::Credential) of whoever asked for the URL, as
    /// text. The download is authorized as if it had presented that credential.
    #[prost(string, tag = "4")]
    pub creator: String,
    /// A [`WallTime`].
    #[prost(int64, tag = "5")]
    pub created_at: i64,
    /// Empty for `default`.
    #[prost(string, tag = "6")]
    pub namespace: String,
}

impl ArtifactGrant {
    pub fn expires_at(&self) -> WallTime {
        WallTime(self.created_at).plus(LIFETIME)
    }
}

#[derive(Clone)]
pub struct UrlSigner(hmac::Key);

impl UrlSigner {
    /// Signers with the same secret accept each other's URLs. The key is derived from the secret,
    /// so a signature is never valid for the tokens that the secret signs.
    pub fn new(secret: &[u8]) -> UrlSigner {
        let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"artifact URLs");
        UrlSigner(hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()))
    }

    /// Returns a URL that is relative to the server's root.
    pub fn sign(&self, grant: &ArtifactGrant, name: &OsStr) -> String {
        let grant = URL_SAFE_NO_PAD.encode(grant.encode_to_vec());
        let name = name.as_bytes();
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&self.0, &signed_bytes(&grant, name)));
        format!(
            "{}{signature}/{grant}/{}",
            PREFIX.trim_start_matches('/'),
            percent_encode(name, ESCAPED)
        )
    }

    pub fn verify(&self, url: &Uri, now: WallTime) -> Result<ArtifactGrant, Error> {
        let refused = |message: String| {
            Error::new(Code::Forbidden, message).with_help("open the file in the web UI again")
        };
        match self.signed_grant(url) {
            None => Err(refused("the URL is not valid for this server".to_owned())),
            Some(grant) if now > grant.expires_at() => Err(refused(format!(
                "the URL expired at {}",
                grant.expires_at().rfc3339()
            ))),
            Some(grant) => Ok(grant),
        }
    }

    fn signed_grant(&self, url: &Uri) -> Option<ArtifactGrant> {
        if url.query().is_some() {
            return None;
        }

        let path = url.path().strip_prefix(PREFIX)?;
        let [signature, grant, name] = path.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };

        // Browsers and proxies may change how a name is escaped.
        let name: Vec<u8> = percent_decode_str(name).collect();
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        // Takes constant time.
        hmac::verify(&self.0, &signed_bytes(grant, &name), &signature).ok()?;
        ArtifactGrant::decode(&URL_SAFE_NO_PAD.decode(grant).ok()?[..]).ok()
    }
}

fn signed_bytes(grant: &str, name: &[u8]) -> Vec<u8> {
    [grant.as_bytes(), b"/", name].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime(1_000);

    fn grant() -> ArtifactGrant {
        let selector = v1::ArtifactSelector {
            path: "out/a.png".to_owned(),
            ..Default::default()
        };
        ArtifactGrant {
            selector: Some(selector),
            created_at: NOW.0,
            ..Default::default()
        }
    }

    fn verify(secret: &[u8], url: &str, now: WallTime) -> Result<ArtifactGrant, Error> {
        UrlSigner::new(secret).verify(&format!("/{url}").parse().unwrap(), now)
    }

    #[test]
    fn a_url_is_valid_for_five_minutes_wherever_the_secret_is_known() {
        let url = UrlSigner::new(b"secret").sign(&grant(), OsStr::from_bytes(b"caf\xe9 ?#%.png"));
        assert!(url.ends_with("/caf%E9%20%3F%23%25.png"), "{url}");
        let end = NOW.plus(Span::from_secs(300));
        assert_eq!(verify(b"secret", &url, end), Ok(grant()));
        let late = verify(b"secret", &url, WallTime(end.0 + 1)).unwrap_err();
        assert!(late.message.contains("expired"), "{late}");
        assert!(verify(b"other", &url, NOW).is_err());
    }

    #[test]
    fn any_change_makes_a_url_invalid() {
        let url = UrlSigner::new(b"secret").sign(&grant(), OsStr::new("a.png"));
        let directory = url.strip_suffix("/a.png").unwrap();
        let endings = [
            "",
            "/",
            "/b.png",
            "/a.png/",
            "/x/../a.png",
            "/..%2Fa.png",
            "/a.png?step=x",
        ];
        let flipped = url.char_indices().map(|(at, old)| {
            format!(
                "{}{}{}",
                &url[..at],
                if old == 'A' { 'B' } else { 'A' },
                &url[at + 1..]
            )
        });
        for changed in flipped.chain(endings.map(|ending| format!("{directory}{ending}"))) {
            let refused = verify(b"secret", &changed, NOW).map_err(|error| error.code);
            assert_eq!(refused, Err(Code::Forbidden), "{changed}");
        }
    }
}
