//! Parsing of coordinator addresses.

use std::fmt;
use std::net::IpAddr;

use dagmar_types::error::{Code, Error, sanitize};

/// The default port of a coordinator.
pub const DEFAULT_PORT: u16 = 7420;
const HTTPS_PORT: u16 = 443;
pub(super) const HTTPS_PREFIX: &str = "https://";

/// A host and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// A name or an IP address; IPv6 without brackets.
    pub host: String,
    pub port: u16,
    pub scheme: Scheme,
}

/// What is at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    /// One coordinator, which proves that it belongs to the caller's cluster.
    Direct,
    /// A server with an ordinary certificate for the host. It may be a proxy for all coordinators.
    Https,
}

impl Address {
    /// Parses the address of a coordinator: `HOST`, `HOST:PORT` or `[IPV6]:PORT`, optionally
    /// prefixed with `http://`.
    pub fn parse(text: &str) -> Result<Address, Error> {
        let bare = text.strip_prefix("http://").unwrap_or(text);
        Address::parse_authority(bare, Scheme::Direct, DEFAULT_PORT).ok_or_else(|| {
            let error = Error::new(
                Code::Usage,
                format!("invalid address \"{}\"", sanitize(text)),
            )
            .with_help(format!(
                "HOST or HOST:PORT, such as 127.0.0.1:{DEFAULT_PORT}"
            ));
            if text.starts_with(HTTPS_PREFIX) {
                error.with_detail("workers and coordinators connect directly, not through a URL")
            } else {
                error
            }
        })
    }

    /// Parses what a client can connect to: the address of a coordinator, or an `https://` URL.
    pub fn parse_target(text: &str) -> Result<Address, Error> {
        let Some(bare) = text.strip_prefix(HTTPS_PREFIX) else {
            return Address::parse(text);
        };
        Address::parse_authority(bare, Scheme::Https, HTTPS_PORT).ok_or_else(|| {
            Error::new(Code::Usage, format!("invalid URL \"{}\"", sanitize(text)))
                .with_help("https://HOST or https://HOST:PORT, without a path")
        })
    }

    fn parse_authority(text: &str, scheme: Scheme, default_port: u16) -> Option<Address> {
        let (host, port) = split_host_and_port(text.trim_end_matches('/'));
        let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
        let port = port.map_or(Some(default_port), |port| port.parse().ok())?;
        (!host.is_empty() && host.bytes().all(is_host_byte)).then(|| Address {
            host: host.to_owned(),
            port,
            scheme,
        })
    }

    /// Whether the address can only lead to this machine.
    pub fn is_loopback(&self) -> bool {
        match self.host.parse::<IpAddr>() {
            Ok(ip) => ip.is_loopback(),
            Err(_) => self.host == "localhost",
        }
    }
}

/// Splits `HOST:PORT` or `[IPV6]:PORT`, where the port is optional. Validates neither part.
fn split_host_and_port(text: &str) -> (&str, Option<&str>) {
    if let Some(bracketed) = text.strip_prefix('[')
        && let Some((host, after_bracket)) = bracketed.split_once(']')
    {
        if after_bracket.is_empty() {
            return (host, None);
        }
        let port = after_bracket.strip_prefix(':').unwrap_or(after_bracket);
        return (host, Some(port));
    }
    // In `::1`, the last colon does not start a port.
    if text.parse::<std::net::Ipv6Addr>().is_ok() {
        return (text, None);
    }
    match text.rsplit_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port, scheme } = self;
        let host = if host.contains(':') {
            &format!("[{host}]")
        } else {
            host
        };
        match (scheme, *port) {
            (Scheme::Direct, _) => write!(f, "{host}:{port}"),
            (Scheme::Https, HTTPS_PORT) => write!(f, "{HTTPS_PREFIX}{host}"),
            (Scheme::Https, _) => write!(f, "{HTTPS_PREFIX}{host}:{port}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_address_formats_are_parsed() {
        let normalize = |text: &str| Address::parse(text).map(|address| address.to_string());
        for (text, expected) in [
            ("10.0.0.7", "10.0.0.7:7420"),
            ("10.0.0.7:80", "10.0.0.7:80"),
            ("http://node-1.example/", "node-1.example:7420"),
            ("localhost:7421", "localhost:7421"),
            ("::1", "[::1]:7420"),
            ("[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(normalize(text).as_deref(), Ok(expected), "{text}");
        }

        for text in [
            "",
            ":7420",
            "a b",
            "host:",
            "host:70000",
            "host:port",
            "https://h",
            "[::1]x",
        ] {
            assert!(normalize(text).is_err(), "{text}");
        }
    }

    #[test]
    fn clients_also_accept_urls() {
        let normalize = |text: &str| Address::parse_target(text).map(|address| address.to_string());
        for (text, expected) in [
            ("https://example.com/", "https://example.com"),
            ("https://example.com:443", "https://example.com"),
            ("https://[::1]:8443", "https://[::1]:8443"),
            ("example.com", "example.com:7420"),
        ] {
            assert_eq!(normalize(text).as_deref(), Ok(expected), "{text}");
        }

        for text in [
            "https://",
            "https://h/dagmar",
            "https://anna@h",
            "https://http://h",
        ] {
            assert!(normalize(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_this_machine_is_loopback() {
        let is_loopback = |text| Address::parse(text).is_ok_and(|address| address.is_loopback());
        assert!(is_loopback("127.0.0.1") && is_loopback("[::1]:1") && is_loopback("localhost"));
        assert!(!is_loopback("10.0.0.1") && !is_loopback("0.0.0.0"));
    }
}
