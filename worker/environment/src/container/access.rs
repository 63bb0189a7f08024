//! The extra mounts and registry credentials that a host defines, and that steps select by name.
//!
//! A daemon gets the definitions as flags, each for some namespaces. A local run reads the same
//! syntax from variables. A pipeline never holds a path of the host or a password.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::{env, fs, io};

use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{POOL_NAME_RULE, Task, is_pool_name};
use dagmar_types::inherited_variables::{CREDENTIALS_VARIABLE, MOUNTS_VARIABLE};
use dagmar_types::namespace::{Granted, Namespace};
use rustix::fs::{Access, AtFlags, CWD, Mode, accessat};
use serde::{Deserialize, Serialize};

use super::mounts::{Mount, Source};
use super::private_images::PrivateImages;
use super::registry::{RegistryLogin, Repository};
use crate::host::run_as::{self, StepRights};

/// The flags of a daemon that define names for containers.
#[derive(Clone, Debug, clap::Args)]
pub struct ContainerGrants {
    /// Path that containers can mount with `mounts: [NAME]`, read-only without `:rw` (repeatable).
    /// Write ml:NAME=… to grant it to the namespace ml
    #[arg(long, value_name = "NAME=SOURCE[:TARGET][:rw]", value_parser = parse_mount)]
    #[arg(env = MOUNTS_VARIABLE, value_delimiter = ',')]
    mount: Vec<Granted<NamedMount>>,
    /// File of `docker login` that steps can select with `registry_credentials: NAME` (repeatable).
    /// Write ml:NAME=FILE to grant it to the namespace ml
    #[arg(long, value_name = "NAME=FILE", value_parser = parse_credentials)]
    #[arg(env = CREDENTIALS_VARIABLE, value_delimiter = ',')]
    registry_credentials: Vec<Granted<NamedCredentials>>,
    /// Give the host's network to the containers of this namespace's steps with `nodes`
    /// (repeatable). Only for clusters with several namespaces
    #[arg(long, value_name = "NAMESPACE")]
    allow_host_network: Vec<Namespace>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NamedMount {
    name: String,
    source: PathBuf,
    target: PathBuf,
    is_writable: bool,
}

#[derive(Clone, Debug)]
struct NamedCredentials {
    name: String,
    file: PathBuf,
}

/// Where the steps of one tenant find their names.
#[derive(Clone, Default)]
pub struct ContainerAccess {
    /// None in a local run.
    pub grants: Option<ContainerGrants>,
    pub namespace: Namespace,
    /// None if the worker cannot separate namespaces.
    pub private_images: Option<PrivateImages>,
}

/// What the names of one step stand for.
#[derive(Default)]
pub struct SelectedAccess {
    pub mounts: Vec<NamedMount>,
    pub login: Option<RegistryLogin>,
}

impl ContainerAccess {
    /// Resolves the names of a task. Must be called with the rights of its tenant.
    pub fn select(&self, task: &Task) -> Result<SelectedAccess, Error> {
        let environment = &task.environment;
        let mut selected = SelectedAccess::default();
        let Some(image) = &environment.container else {
            return Ok(selected);
        };
        // A plugin pulls the image itself, and a run with both a plugin and mounts is refused.
        if environment.executor.is_some() {
            return Ok(selected);
        }

        for name in &environment.mounts {
            let mut mount = self.find_mount(name)?;
            mount.resolve_source()?;
            selected.mounts.push(mount);
        }
        if let Some(name) = &environment.registry_credentials {
            let credentials = self.find_credentials(name)?;
            selected.login = Some(RegistryLogin::read(&credentials.file, image)?);
            // Record that the repository is private. Without separated namespaces, the step's own
            // container client pulls the image, and cannot write that record. It is needed as soon
            // as the cluster gets a second namespace.
            if let Some(private_images) = &self.private_images
                && !StepRights::current().is_separated()
            {
                private_images.mark(&Repository::of(image))?;
            }
        }
        Ok(selected)
    }

    /// Whether the broker may put a container into the host's network.
    pub fn allows_host_network(&self) -> bool {
        self.grants
            .as_ref()
            .is_some_and(|grants| grants.allow_host_network.contains(&self.namespace))
    }

    fn find_mount(&self, name: &str) -> Result<NamedMount, Error> {
        let defined = match &self.grants {
            Some(grants) => grants.mount.clone(),
            None => parse_variable(MOUNTS_VARIABLE, parse_mount)?,
        };
        let mut granted = defined.iter().filter_map(|grant| grant.to(&self.namespace));
        let found = granted.rfind(|mount| mount.name == name).cloned();
        found.ok_or_else(|| self.undefined(name, "--mount", MOUNTS_VARIABLE))
    }

    fn find_credentials(&self, name: &str) -> Result<NamedCredentials, Error> {
        let defined = match &self.grants {
            Some(grants) => grants.registry_credentials.clone(),
            None => parse_variable(CREDENTIALS_VARIABLE, parse_credentials)?,
        };
        let mut granted = defined.iter().filter_map(|grant| grant.to(&self.namespace));
        let found = granted.rfind(|entry| entry.name == name).cloned();
        found.ok_or_else(|| self.undefined(name, "--registry-credentials", CREDENTIALS_VARIABLE))
    }

    fn undefined(&self, name: &str, flag: &str, variable: &str) -> Error {
        let namespace = &self.namespace;
        let message = match self.grants {
            Some(_) => format!(
                "`{name}` is not defined for the namespace `{namespace}`; start the worker with \
                 `{flag} {namespace}:{name}=PATH`"
            ),
            None => format!("`{name}` is not defined; set {variable}={name}=PATH"),
        };
        Error::new(Code::NotFound, message)
    }
}

impl NamedMount {
    pub(super) fn to_mount(&self) -> Mount {
        Mount {
            source: Source::Host(self.source.clone()),
            target: self.target.clone(),
            is_read_only: !self.is_writable,
        }
    }

    /// Follows the links in the source, which must exist: Podman would mount an empty directory.
    fn resolve_source(&mut self) -> Result<(), Error> {
        let failed = |error| Error::storage("mount", &self.source, &error);
        let resolved = fs::canonicalize(&self.source).map_err(failed)?;
        // The engine opens the source as root, so a link could lead into another namespace.
        if StepRights::current().is_separated() {
            for path in traversed_paths(&self.source).map_err(failed)? {
                if can_steps_replace(&path).map_err(failed)? {
                    let message = format!(
                        "cannot mount `{}`, because steps could replace {} with a link; mount its \
                         parent directory, or let only root write to that",
                        self.name,
                        path.display()
                    );
                    return Err(Error::new(Code::Forbidden, message));
                }
            }
        }
        self.source = resolved;
        Ok(())
    }
}

/// Every directory entry on the way to `source`, also between one link and the next.
fn traversed_paths(source: &Path) -> io::Result<SortedSet<PathBuf>> {
    let mut traversed = SortedSet::new();
    let mut pending = vec![source.to_owned()];
    while let Some(target) = pending.pop() {
        for path in target.ancestors() {
            // The root and `..` cannot be replaced.
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
                continue;
            };
            let directory = fs::canonicalize(parent)?;
            let entry = directory.join(name);
            if traversed.insert(entry.clone()) && entry.is_symlink() {
                pending.push(directory.join(fs::read_link(entry)?));
            }
        }
    }
    Ok(traversed)
}

fn can_steps_replace(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(user)) = (path.parent(), run_as::current()) else {
        return Ok(false);
    };
    let directory = fs::metadata(parent)?;
    // The owner of a directory can always make it writable.
    if directory.uid() == user.uid {
        return Ok(true);
    }
    // In a directory such as /tmp, only the owner of an entry can replace it.
    let is_sticky = Mode::from_raw_mode(directory.mode()).contains(Mode::SVTX);
    if is_sticky && fs::symlink_metadata(path)?.uid() != user.uid {
        return Ok(false);
    }
    let access = run_as::impersonate(|| accessat(CWD, parent, Access::WRITE_OK, AtFlags::EACCESS));
    Ok(access.is_ok())
}

fn parse_variable<T>(name: &str, parse: fn(&str) -> Result<T, Error>) -> Result<Vec<T>, Error> {
    let text = env::var(name).unwrap_or_default();
    let parsed: Result<_, _> = text.split_terminator(',').map(parse).collect();
    parsed.map_err(|error| Error::wrap(Code::Usage, format!("invalid {name}"), error))
}

fn parse_mount(text: &str) -> Result<Granted<NamedMount>, Error> {
    Granted::parse(text, |definition| {
        let (name, value) = split_name(definition)?;
        let (paths, is_writable) = match value.rsplit_once(':') {
            Some((paths, "rw")) => (paths, true),
            Some((paths, "ro")) => (paths, false),
            _ => (value, false),
        };
        let (source, target) = paths.split_once(':').unwrap_or((paths, paths));
        if target.contains(':') {
            return Err(Error::new(
                Code::Usage,
                "expected NAME=SOURCE[:TARGET][:rw]",
            ));
        }
        Ok(NamedMount {
            name: name.to_owned(),
            source: absolute_path(source)?,
            target: absolute_path(target)?,
            is_writable,
        })
    })
}

fn parse_credentials(text: &str) -> Result<Granted<NamedCredentials>, Error> {
    Granted::parse(text, |definition| {
        let (name, file) = split_name(definition)?;
        Ok(NamedCredentials {
            name: name.to_owned(),
            file: absolute_path(file)?,
        })
    })
}

fn split_name(definition: &str) -> Result<(&str, &str), Error> {
    definition
        .split_once('=')
        .filter(|(name, _)| is_pool_name(name))
        .ok_or_else(|| Error::new(Code::Usage, format!("expected NAME=PATH; {POOL_NAME_RULE}")))
}

fn absolute_path(text: &str) -> Result<PathBuf, Error> {
    let path = PathBuf::from(text);
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(Error::new(
            Code::Usage,
            "expected an absolute path without `..`",
        ));
    }
    Ok(path)
}
