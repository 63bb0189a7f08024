//! Which namespace may use which of the secrets that a worker reads with its own rights.
//!
//! The operator grants secrets with flags, such as `--secret ml:HF_TOKEN`. The worker advertises
//! granted variables and files as labels, so that steps are placed where their secrets are, and
//! enforces the grants again when it reads a secret.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::PathBuf;

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{SecretLocation, SecretSource};
use dagmar_types::namespace::{Granted, Namespace, NamespaceSet};

use super::secrets::{SYSTEMD_CREDENTIALS_VARIABLE, host_secrets_dir};
use crate::host::run_as;

/// How many files of its directory of secrets a worker advertises.
const FILES_MAX: usize = 1_000;

/// The flags that grant secrets.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct SecretGrants {
    /// Environment variable of the worker that steps can list in `secrets` (repeatable). Write
    /// ml:NAME to grant it to the namespace ml
    #[arg(long, value_name = "NAME", value_parser = parse_grant)]
    secret: Vec<Granted<String>>,
    /// Grant a file in the worker's secrets directory to a namespace (repeatable). Other files
    /// belong to `default`
    #[arg(long, value_name = "NAMESPACE:NAME", value_parser = parse_grant)]
    secret_file: Vec<Granted<String>>,
    /// Let a namespace read the secrets in AWS Secrets Manager whose names start with PREFIX
    /// (repeatable) [default: `default` can read all]
    #[arg(long, value_name = "NAMESPACE:PREFIX", value_parser = parse_grant)]
    aws_secrets: Vec<Granted<String>>,
}

fn parse_grant(text: &str) -> Result<Granted<String>, Error> {
    Granted::parse(text, |name| Ok(name.to_owned()))
}

/// One label for each secret, with the namespaces of all its grants.
fn labels_of<'a>(
    location: SecretLocation,
    grants: impl IntoIterator<Item = &'a Granted<String>>,
) -> Vec<(String, String)> {
    let mut merged = SortedMap::new();
    for Granted { namespaces, value } in grants {
        let granted = merged.entry(value).or_insert_with(|| namespaces.clone());
        match (granted, namespaces) {
            (NamespaceSet::Only(all), NamespaceSet::Only(more)) => all.extend(more.clone()),
            (all, _) => *all = NamespaceSet::All,
        }
    }

    merged
        .iter()
        .filter_map(|(name, to)| location.granted_label(name, to))
        .collect()
}

impl SecretGrants {
    /// The labels of the secrets that exist.
    pub fn labels(&self) -> Vec<(String, String)> {
        let mut variables = Vec::new();
        for grant in &self.secret {
            let name = &grant.value;
            if variable(name).is_some() {
                variables.push(grant);
            } else {
                tracing::warn!(
                    "`--secret {name}`: the variable is not set in the worker's environment"
                );
            }
        }
        let files = Vec::from_iter(
            file_names()
                .take(FILES_MAX)
                .flat_map(|name| self.of_file(&name)),
        );
        [
            labels_of(SecretLocation::Variable, variables),
            labels_of(SecretLocation::File, &files),
        ]
        .concat()
    }

    /// The grants of a file. A file that no flag names belongs to the default namespace.
    fn of_file(&self, name: &str) -> Vec<Granted<String>> {
        let mut grants = self.secret_file.clone();
        grants.retain(|grant| grant.value == name);
        if grants.is_empty() {
            let namespaces = NamespaceSet::single(Namespace::DEFAULT);
            grants.push(Granted {
                namespaces,
                value: name.to_owned(),
            });
        }
        grants
    }
}

/// The secrets of this host, as one namespace sees them.
#[derive(Clone, Debug, Default)]
pub struct HostSecrets {
    pub grants: SecretGrants,
    pub namespace: Namespace,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the namespace `{namespace}` has no secret `{id}` in AWS Secrets Manager; start the worker \
     with `--aws-secrets {namespace}:{id}`"
)]
pub(super) struct NotGranted {
    namespace: Namespace,
    id: String,
}

impl HostSecrets {
    /// The granted variables, and the one that names the directory of secrets.
    pub fn variables(&self) -> Vec<(OsString, OsString)> {
        let names = self
            .grants
            .secret
            .iter()
            .filter_map(|grant| grant.to(&self.namespace))
            .map(String::as_str)
            .chain([SYSTEMD_CREDENTIALS_VARIABLE]);
        names.filter_map(variable).collect()
    }

    pub(super) fn may_read_file(&self, name: &str) -> bool {
        self.grants
            .of_file(name)
            .iter()
            .any(|grant| grant.namespaces.contains(&self.namespace))
    }

    /// Checks that the namespace may fetch a secret from AWS, which uses the rights of the worker.
    /// Commands and plugins need no grant, because they run with the rights of the step.
    pub(super) fn check_fetch(&self, source: &SecretSource, name: &str) -> Result<(), NotGranted> {
        let SecretSource::Aws {
            prefix, location, ..
        } = source
        else {
            return Ok(());
        };

        let grants = &self.grants.aws_secrets;
        let namespace = &self.namespace;
        let id = if location.is_empty() {
            format!("{prefix}{name}")
        } else {
            location.clone()
        };

        let is_granted = if grants.is_empty() {
            namespace.is_default()
        } else {
            grants
                .iter()
                .filter_map(|grant| grant.to(namespace))
                .any(|granted| prefix_covers(granted, &id))
        };
        if is_granted {
            return Ok(());
        }
        Err(NotGranted {
            namespace: namespace.clone(),
            id,
        })
    }

    /// Fails if the task user could bypass the grants by reading the files itself.
    pub fn check_files_are_private(&self) -> Result<(), Error> {
        let directory = directory();
        let can_read = |name| run_as::impersonate(|| File::open(directory.join(name)).is_ok());
        if !file_names()
            .filter(|name| !self.may_read_file(name))
            .any(can_read)
        {
            return Ok(());
        }
        let directory = directory.display();
        let message = format!("steps could read the secrets of other namespaces in {directory}");
        Err(Error::new(Code::Forbidden, message)
            .with_help(format!("chown root {directory} && chmod 700 {directory}")))
    }
}

/// Whether a granted prefix covers the `id` of an AWS secret, which is a name or an ARN. The prefix
/// of a name never covers an ARN: a grant of `a` would otherwise match every `arn:aws:...`.
fn prefix_covers(prefix: &str, id: &str) -> bool {
    let is_arn = |text: &str| text.contains(':');
    prefix.is_empty() || (id.starts_with(prefix) && is_arn(prefix) == is_arn(id))
}

fn variable(name: &str) -> Option<(OsString, OsString)> {
    Some((name.into(), std::env::var_os(name)?))
}

fn directory() -> PathBuf {
    host_secrets_dir(variable(SYSTEMD_CREDENTIALS_VARIABLE).as_slice())
}

fn file_names() -> impl Iterator<Item = String> {
    let files = fs::read_dir(directory()).into_iter().flatten().flatten();
    files
        .filter(|file| file.path().is_file())
        .filter_map(|file| file.file_name().into_string().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants(texts: &[&str]) -> Vec<Granted<String>> {
        texts
            .iter()
            .map(|text| parse_grant(text).unwrap())
            .collect()
    }

    fn host(namespace: &str, texts: &[&str]) -> HostSecrets {
        let secret_file = grants(texts);
        let aws_secrets = grants(texts);
        let grants = SecretGrants {
            secret_file,
            aws_secrets,
            ..SecretGrants::default()
        };
        HostSecrets {
            grants,
            namespace: namespace.parse().unwrap(),
        }
    }

    #[test]
    fn a_namespace_sees_only_the_labels_of_its_secrets() {
        let grants = grants(&["A", "ml:B", "etl:B", "ml:C", "*:C"]);
        let labels = labels_of(SecretLocation::Variable, &grants);
        for (namespace, expected) in [("default", "AC"), ("ml", "BC"), ("etl", "BC"), ("m", "C")] {
            let namespace = namespace.parse().unwrap();
            let seen = labels.iter().filter_map(|(key, value)| {
                SecretLocation::label_in(&namespace, key, value).and(key.strip_prefix("secret/"))
            });
            assert_eq!(seen.collect::<String>(), expected, "{namespace}");
        }
    }

    #[test]
    fn a_file_belongs_to_default_until_it_is_granted() {
        let files =
            |namespace| ["A", "B"].map(|name| host(namespace, &["ml:B"]).may_read_file(name));
        assert_eq!(
            ["default", "ml", "etl"].map(files),
            [[true, false], [false, true], [false; 2]]
        );
    }

    #[test]
    fn aws_secrets_are_granted_by_prefix() {
        for (namespace, grants, prefix, location, expected) in [
            ("default", &[][..], "ml/", "", true),
            ("ml", &[], "ml/", "", false),
            ("default", &["ml:ml/"], "ml/", "", false),
            ("ml", &["ml:ml/"], "ml/", "", true),
            ("ml", &["ml:ml/"], "ml/", "etl/all", false),
            (
                "ml",
                &["ml:a"],
                "",
                "arn:aws:secretsmanager:r:1:secret:etl/all",
                false,
            ),
        ] {
            let prefix = prefix.to_owned();
            let location = location.to_owned();
            let source = SecretSource::Aws {
                region: String::new(),
                prefix,
                location,
            };
            let is_granted = host(namespace, grants).check_fetch(&source, "KEY").is_ok();
            assert_eq!(is_granted, expected, "{namespace} {grants:?} {source:?}");
        }
    }
}
