//! URLs that the HTTP client accepts, and their comparison with an allow-list.

use http::Uri;
use url::Url;

/// Spellings in a path that some servers resolve to a parent directory after we have compared it.
const AMBIGUOUS: [&str; 6] = ["%2f", "%5c", "%2e", "%25", "%00", "..;"];

/// A normalized HTTP or HTTPS URL. Requests use this form, so what was checked is what is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebUrl(Url);

/// The reason why a text is not a [`WebUrl`]. URLs can be secrets, so none is quoted.
#[derive(Debug, thiserror::Error)]
pub enum InvalidUrl {
    #[error("the URL must start with http:// or https://")]
    Scheme,
    #[error(transparent)]
    Url(#[from] url::ParseError),
    #[error(transparent)]
    Uri(#[from] http::uri::InvalidUri),
}

impl WebUrl {
    pub fn parse(text: &str) -> Result<WebUrl, InvalidUrl> {
        if !["http://", "https://"]
            .iter()
            .any(|scheme| text.starts_with(scheme))
        {
            return Err(InvalidUrl::Scheme);
        }
        // The HTTP client converts a request's `Uri` back to a `Url`, and panics if that fails.
        // Making the same round trip here turns that panic into an error.
        let uri: Uri = Url::parse(text)?.as_str().parse()?;
        Ok(WebUrl(Url::parse(&uri.to_string())?))
    }

    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Scheme, host, port and path.
    pub fn without_credentials(&self) -> String {
        format!("{}{}", self.origin(), self.0.path())
    }

    /// Scheme, host and port.
    pub fn origin(&self) -> String {
        self.0.origin().ascii_serialization()
    }

    /// Whether this URL is `allowed` itself or below its path. One with a user name never is.
    pub fn is_within(&self, allowed: &WebUrl) -> bool {
        let url = &self.0;
        let allowed = &allowed.0;
        let Some(rest) = url
            .path()
            .strip_prefix(allowed.path().trim_end_matches('/'))
        else {
            return false;
        };

        let rest = rest.to_ascii_lowercase();
        url.origin() == allowed.origin()
            && (url.username(), url.password()) == ("", None)
            && (rest.is_empty() || rest.starts_with('/'))
            && !AMBIGUOUS.iter().any(|spelling| rest.contains(spelling))
            && allowed
                .query()
                .is_none_or(|query| url.query() == Some(query))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_within(url: &str, allowed: &str) -> bool {
        WebUrl::parse(url)
            .expect(url)
            .is_within(&WebUrl::parse(allowed).expect(allowed))
    }

    #[test]
    fn urls_that_the_client_cannot_use_are_errors() {
        let urls = [
            "http://h:80800/",
            "http://",
            "http://[::1/",
            "http://a{b/",
            "ftp://h/",
            "",
        ];
        for url in urls
            .into_iter()
            .chain(["http://1.2.3.999/", "http://xn--/", "http://h:x/"])
        {
            assert!(WebUrl::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn an_allowed_url_covers_the_paths_below_it() {
        for url in [
            "https://h/team",
            "https://H:443/team/a?b=c",
            "https://h/x/../team/",
        ] {
            assert!(
                is_within(url, "https://h/team") && is_within(url, "https://h/team/"),
                "{url}"
            );
        }
        assert!(is_within("https://h/any", "https://h"));
        assert!(!is_within("https://h/hook?key=2", "https://h/hook?key=1"));
    }

    #[test]
    fn lookalikes_are_not_allowed() {
        for url in [
            "http://h/team",
            "https://h:444/team",
            "https://h.evil/team",
            "https://h@evil/team",
            "https://user:password@h/team",
            "https://evil\\@h/team",
            "https://evil#@h/team",
            "https://h/teams",
            "https://h/team/../admin",
            "https://h/team/%2e%2E/admin",
            "https://h/team/..\\admin",
            "https://h/team/..%2Fadmin",
            "https://h/team/..;/admin",
            "https://h/?/team",
        ] {
            assert!(!is_within(url, "https://h/team"), "{url}");
        }
    }
}
