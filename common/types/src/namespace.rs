//! Namespaces: what separates the teams of one cluster.
//!
//! Each namespace has its own runs, stored data and quota. `default` always exists, and is
//! represented by absence: no header, an empty protobuf field, and no subdirectory.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};

use crate::collections::SortedSet;
use crate::error::{Code, Error, sanitize};

/// The header in which a call names its namespace. Without it, the call is for `default`.
pub const NAMESPACE_HEADER: &str = "dagmar-namespace";
/// The directory, in a store or a data directory, that holds all namespaces except `default`.
pub const NAMESPACES_DIR: &str = "namespaces";

pub const WEIGHT_MAX: u32 = 1_000;
pub const DESCRIPTION_BYTES_MAX: usize = 256;

const DEFAULT_NAME: &str = "default";
const NAME_BYTES_MAX: usize = 32;

/// The name of a namespace. It is safe in paths, URLs and headers. `default` sorts first.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode)]
pub struct Namespace(
    /// None for `default`.
    Option<Arc<str>>,
);

impl Namespace {
    /// The namespace that every cluster has, and that of all local runs.
    pub const DEFAULT: Namespace = Namespace(None);

    pub fn parse(text: &str) -> Result<Namespace, Error> {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        let is_valid = text.starts_with(|first: char| first.is_ascii_lowercase())
            && text.len() <= NAME_BYTES_MAX
            && text.bytes().all(is_allowed);
        if is_valid {
            return Ok(Namespace((text != DEFAULT_NAME).then(|| text.into())));
        }

        Err(Error::new(
            Code::Usage,
            format!("invalid namespace \"{}\"", sanitize(text)),
        )
        .with_help(format!(
            "use up to {NAME_BYTES_MAX} lowercase letters, digits and `-`, as in ml-prod"
        )))
    }

    /// Parses a protobuf field, which is empty for `default`.
    pub fn from_field(text: &str) -> Result<Namespace, Error> {
        if text.is_empty() {
            Ok(Namespace::DEFAULT)
        } else {
            Namespace::parse(text)
        }
    }

    /// The inverse of [`from_field`](Self::from_field).
    pub fn to_field(&self) -> String {
        self.0.as_deref().unwrap_or_default().to_owned()
    }

    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or(DEFAULT_NAME)
    }

    pub fn is_default(&self) -> bool {
        self.0.is_none()
    }

    /// The part of a data directory that belongs to this namespace.
    pub fn directory(&self, root: &Path) -> PathBuf {
        match self.0.as_deref() {
            Some(name) => root.join(NAMESPACES_DIR).join(name),
            None => root.to_owned(),
        }
    }
}

impl<C> Decode<C> for Namespace {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        // Validate stored names too, because they become parts of paths.
        let name = Option::<String>::decode(decoder)?;
        Namespace::from_field(&name.unwrap_or_default())
            .map_err(|_| DecodeError::Other("invalid namespace"))
    }
}

bincode::impl_borrow_decode!(Namespace);

impl FromStr for Namespace {
    type Err = Error;

    fn from_str(text: &str) -> Result<Namespace, Error> {
        Namespace::parse(text)
    }
}

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// The namespaces that a worker serves, or to which a setting is granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum NamespaceSet {
    /// Includes namespaces that are created later.
    #[default]
    All,
    /// Never empty.
    Only(SortedSet<Namespace>),
}

impl NamespaceSet {
    pub fn single(namespace: Namespace) -> NamespaceSet {
        NamespaceSet::Only([namespace].into())
    }

    /// The named namespaces, or all if none is named.
    pub fn named_or_all(names: impl IntoIterator<Item = Namespace>) -> NamespaceSet {
        let names = SortedSet::from_iter(names);
        if names.is_empty() {
            NamespaceSet::All
        } else {
            NamespaceSet::Only(names)
        }
    }

    /// Parses a repeated protobuf field, which is empty for all namespaces.
    pub fn from_field(names: &[String]) -> Result<NamespaceSet, Error> {
        let names: Result<Vec<_>, _> = names.iter().map(|name| Namespace::parse(name)).collect();
        names.map(NamespaceSet::named_or_all)
    }

    /// The inverse of [`from_field`](Self::from_field).
    pub fn to_field(&self) -> Vec<String> {
        match self {
            NamespaceSet::All => Vec::new(),
            NamespaceSet::Only(names) => names.iter().map(Namespace::to_string).collect(),
        }
    }

    pub fn contains(&self, namespace: &Namespace) -> bool {
        match self {
            NamespaceSet::All => true,
            NamespaceSet::Only(names) => names.contains(namespace),
        }
    }
}

/// A value of the operator's configuration, with the namespaces that may use it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Granted<T> {
    pub namespaces: NamespaceSet,
    pub value: T,
}

impl<T> Granted<T> {
    /// Parses `VALUE` (for `default`), `ml:VALUE`, `ml+etl:VALUE` or `*:VALUE`.
    pub fn parse(
        text: &str,
        parse_value: impl FnOnce(&str) -> Result<T, Error>,
    ) -> Result<Granted<T>, Error> {
        // The colons of `s3://BUCKET` and `NAME=plugin:PROGRAM` belong to the value.
        let prefixed = text
            .split_once(':')
            .filter(|(head, rest)| !head.contains(['=', '/']) && !rest.starts_with("//"));
        let (namespaces, value) = match prefixed {
            None => (NamespaceSet::single(Namespace::DEFAULT), text),
            Some(("*", value)) => (NamespaceSet::All, value),
            Some((names, value)) => {
                let names = names
                    .split('+')
                    .map(Namespace::parse)
                    .collect::<Result<_, _>>()?;
                (NamespaceSet::Only(names), value)
            }
        };

        Ok(Granted {
            namespaces,
            value: parse_value(value)?,
        })
    }

    /// The value, if the namespace may use it.
    pub fn to(&self, namespace: &Namespace) -> Option<&T> {
        self.namespaces.contains(namespace).then_some(&self.value)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NamespaceSettings {
    pub description: String,
    /// Its share of contended workers, relative to other namespaces. At least 1.
    pub weight: u32,
    pub quota: Quota,
}

impl Default for NamespaceSettings {
    fn default() -> Self {
        NamespaceSettings {
            description: String::new(),
            weight: 1,
            quota: Quota::default(),
        }
    }
}

/// The most that a namespace may use at once. None is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Quota {
    pub cpu_millis: Option<u64>,
    pub gpus: Option<u64>,
    /// In bytes.
    pub memory: Option<u64>,
    pub live_runs: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_safe_in_paths() {
        assert_eq!(Namespace::parse("default").unwrap(), Namespace::DEFAULT);
        let directory = Namespace::parse("ml-2")
            .unwrap()
            .directory(Path::new("/data"));
        assert_eq!(directory, Path::new("/data/namespaces/ml-2"));

        for invalid in [
            "",
            "..",
            "a/b",
            "ML",
            "2a",
            "-a",
            "a b",
            "*",
            &"a".repeat(33),
        ] {
            assert!(Namespace::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_grant_names_its_namespaces_before_the_value() {
        let parse = |text| Granted::parse(text, |value| Ok(value.to_owned()));
        for (text, names, value) in [
            ("KEY", "default", "KEY"),
            ("s3://data/in", "default", "s3://data/in"),
            ("ops=plugin:page", "default", "ops=plugin:page"),
            ("ml:s3://data/in", "ml", "s3://data/in"),
            ("ml+etl:KEY", "etl ml", "KEY"),
            ("*:ops=https://host", "", "ops=https://host"),
        ] {
            let granted = parse(text).unwrap();
            assert_eq!(
                (&*granted.namespaces.to_field().join(" "), &*granted.value),
                (names, value)
            );
        }
        assert!(parse("ML:KEY").is_err() && parse(":KEY").is_err());
    }
}
