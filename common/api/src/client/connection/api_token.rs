//! API tokens: bearer tokens of members, for clusters at `https://` URLs.

use std::fmt;

use dagmar_types::error::{Code, Error};
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;
use tonic::codegen::http::HeaderValue;

use super::local_token::bearer_header;
use super::{Address, TOKEN_VARIABLE};

/// The prefix of API tokens.
pub const API_TOKEN_PREFIX: &str = "dagmar-program";

pub(super) const CREATE_HELP: &str =
    "dagmar token create ROLE --for NAME    as an admin of the cluster";

/// A token from `dagmar token create --for`. Its claims are for display: only a coordinator can
/// verify them.
#[derive(Clone)]
pub struct ApiToken {
    text: String,
    header: HeaderValue,
    pub(crate) role: Role,
    pub(crate) expires_at: WallTime,
}

impl fmt::Debug for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApiToken")
    }
}

impl ApiToken {
    /// None unless the text is an API token, so that the local token and join tokens are never sent
    /// to a URL by mistake.
    pub fn parse(text: &str) -> Option<ApiToken> {
        let text = text.trim();
        let parts: Vec<&str> = text.splitn(5, '.').collect();
        let [API_TOKEN_PREFIX, role, _id, expiry, _signature] = parts[..] else {
            return None;
        };
        Some(ApiToken {
            text: text.to_owned(),
            header: bearer_header(text)?,
            role: Role::parse(role)?,
            expires_at: WallTime(expiry.parse().ok()?),
        })
    }

    pub(crate) fn expose(&self) -> &str {
        &self.text
    }

    pub(super) fn as_header(&self) -> HeaderValue {
        self.header.clone()
    }
}

/// The error for a caller that has a URL but no token.
pub fn no_api_token_error(address: &Address) -> Error {
    Error::new(Code::Forbidden, format!("no API token found for {address}"))
        .with_help(format!(
            "dagmar login {address}    if the cluster has single sign-on"
        ))
        .with_help(CREATE_HELP)
        .with_help(format!(
            "export {TOKEN_VARIABLE}=TOKEN    or pass --token-file FILE"
        ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_api_tokens_are_accepted() {
        let token = ApiToken::parse("dagmar-program.viewer.1.2.0f\n").unwrap();
        assert_eq!((token.role, token.expires_at), (Role::Viewer, WallTime(2)));
        assert_eq!(format!("{token:?}"), "ApiToken");
        for other in [
            "0123abcd",
            "dagmar1.a.viewer.17.1.n.m",
            "dagmar-program.viewer.1",
            "",
        ] {
            assert!(ApiToken::parse(other).is_none(), "{other}");
        }
    }
}
