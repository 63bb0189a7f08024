//! Parses the names of container images, and finds the credentials for their registries.
//!
//! The worker reads a [`RegistryLogin`] from a file of `docker login`, and passes it to the process
//! that pulls the image.

use std::path::Path;
use std::{env, fmt, fs};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use serde::{Deserialize, Serialize};

/// Carries a [`RegistryLogin`] to the client as JSON, because any user can read a command line.
pub const LOGIN_VARIABLE: &str = "DAGMAR_REGISTRY_LOGIN";

pub const DOCKER_HUB: &str = "docker.io";

/// The name of an image without its tag and digest, equal for all of its spellings.
#[derive(Debug, PartialEq, Eq)]
pub struct Repository {
    pub(crate) registry: String,
    path: String,
}

impl Repository {
    pub fn of(image: &str) -> Repository {
        let name = before('@', without_scheme(image));
        let is_host = |first: &str| {
            first == "localhost" || first.contains(['.', ':']) || first.contains(char::is_uppercase)
        };
        let (host, rest) = match name.split_once('/') {
            Some((first, rest)) if is_host(first) => (first, rest),
            _ => (DOCKER_HUB, name),
        };

        let registry = registry_at(host);
        let mut path = before(':', rest).to_owned();
        if registry == DOCKER_HUB && !path.contains('/') {
            path.insert_str(0, "library/");
        }
        Repository { registry, path }
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.registry, self.path)
    }
}

/// The registry that a host or a URL names.
fn registry_at(address: &str) -> String {
    let host = before('/', without_scheme(address)).to_ascii_lowercase();
    match host.as_str() {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB.to_owned(),
        _ => host,
    }
}

fn without_scheme(text: &str) -> &str {
    text.split_once("://").map_or(text, |(_, rest)| rest)
}

fn before(separator: char, text: &str) -> &str {
    text.split_once(separator).map_or(text, |(head, _)| head)
}

/// The credentials for one registry.
#[derive(Serialize, Deserialize)]
pub struct RegistryLogin {
    pub(crate) registry: String,
    pub(crate) username: String,
    pub(crate) password: String,
    pub(crate) identity_token: Option<String>,
}

/// The file that `docker login` and `podman login` write.
#[derive(Deserialize)]
struct LoginFile {
    auths: SortedMap<String, LoginEntry>,
}

#[derive(Deserialize)]
struct LoginEntry {
    /// `USER:PASSWORD` in Base64.
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
}

impl RegistryLogin {
    /// Finds the credentials for an image. The file is read for each step, since tokens expire.
    pub fn read(file: &Path, image: &str) -> Result<RegistryLogin, Error> {
        let registry = Repository::of(image).registry;
        let text = fs::read(file).map_err(|error| Error::storage("read", file, &error))?;
        // The parser's error is dropped, because it may quote a password.
        let parsed = serde_json::from_slice::<LoginFile>(&text);
        let entries = parsed.map(|file| file.auths).unwrap_or_default();
        for (address, entry) in entries {
            if registry_at(&address) == registry
                && let Some(login) = entry.into_login(&registry)
            {
                return Ok(login);
            }
        }

        let message = format!("{} has no password for {registry}", file.display());
        Err(Error::new(Code::Usage, message).with_help(format!(
            "write it with `docker login {registry}`, without a credential helper"
        )))
    }

    /// The credentials that the worker has given to this process.
    pub fn received() -> Option<RegistryLogin> {
        serde_json::from_str(&env::var(LOGIN_VARIABLE).ok()?).ok()
    }

    pub fn to_variable(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// A submitter chooses the image, and must not get the password sent to another host.
    pub fn is_for(&self, image: &str) -> bool {
        Repository::of(image).registry == self.registry
    }
}

impl LoginEntry {
    fn into_login(self, registry: &str) -> Option<RegistryLogin> {
        let pair = match self.auth {
            Some(encoded) => String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?,
            None => format!("{}:{}", self.username?, self.password?),
        };
        let (username, password) = pair.split_once(':')?;
        Some(RegistryLogin {
            registry: registry.to_owned(),
            username: username.to_owned(),
            password: password.to_owned(),
            identity_token: self.identitytoken,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_name_one_repository() {
        for (image, expected) in [
            ("app:1", "docker.io/library/app"),
            ("index.docker.io/app@sha256:0", "docker.io/library/app"),
            ("docker://team/app", "docker.io/team/app"),
            ("Host:5000/a/b:1@sha256:0", "host:5000/a/b"),
            ("HOST/app", "host/app"),
            ("localhost/app", "localhost/app"),
        ] {
            assert_eq!(Repository::of(image).to_string(), expected);
        }
    }

    #[test]
    fn a_password_is_only_for_its_registry() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpiOmM="}}}"#;
        fs::write(&file, text).unwrap();

        let login = RegistryLogin::read(file.path(), "team/app").unwrap();
        assert_eq!(login.password, "b:c");
        assert!(!login.is_for("docker.io.example.com/team/app"));
        assert!(RegistryLogin::read(file.path(), "example.com/app").is_err());
    }
}
