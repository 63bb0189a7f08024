//! Keeps the images that were pulled with credentials from steps that lack them.
//!
//! An engine runs any image that it has, by any tag, digest or ID. So the workers of a host record
//! which images are private, and with which credentials a registry has served each of them:
//!
//! - `repositories/NAMESPACE/HASH` marks a repository. It is written before the pull, so that
//!   neither a concurrent step nor a crash finds a private image unmarked.
//! - `images/HASH/` marks an image by its ID, which lasts when the image loses its names. It has a
//!   file for each party that may read it: the credentials of a namespace, or the public.

use std::fs;
use std::path::{Path, PathBuf};

use bollard::models::ImageInspect;
use dagmar_storage::files;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;
use rustix::fs::Access;
use serde::{Deserialize, Serialize};

use super::registry::{DOCKER_HUB, Repository};
use crate::host::limits::PRIVATE_REPOSITORIES_MAX;

/// Outside the data directory, because the engine and its images outlive a worker.
const HOST_DIR: &str = "/var/lib/dagmar-images";
/// In the data directory, if [`HOST_DIR`] is not writable.
const OWN_DIR: &str = "private-images";
const REPOSITORIES_DIR: &str = "repositories";
const IMAGES_DIR: &str = "images";

/// The records, as one namespace uses them. Where a method takes the name of `credentials`, None
/// stands for the public.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrivateImages {
    root: PathBuf,
    namespace: String,
}

impl PrivateImages {
    pub fn open(data_dir: &Path, namespace: &Namespace) -> Result<PrivateImages, Error> {
        let is_host_writable = files::create_private_dir(Path::new(HOST_DIR)).is_ok()
            && rustix::fs::access(HOST_DIR, Access::WRITE_OK).is_ok();
        let root = if is_host_writable {
            PathBuf::from(HOST_DIR)
        } else {
            data_dir.join(OWN_DIR)
        };
        files::create_private_dir(&root.join(REPOSITORIES_DIR))?;
        Ok(PrivateImages {
            root,
            namespace: namespace.to_string(),
        })
    }

    /// Call it before a pull with credentials.
    pub(super) fn mark(&self, repository: &Repository) -> Result<(), Error> {
        if self.is_marked(repository)? {
            return Ok(());
        }
        let directory = self.root.join(REPOSITORIES_DIR).join(&self.namespace);
        files::create_private_dir(&directory)?;
        if entries(&directory)?.len() >= PRIVATE_REPOSITORIES_MAX {
            let message = format!(
                "this namespace has used credentials for {PRIVATE_REPOSITORIES_MAX} repositories"
            );
            let help = format!("remove their images, and then {}", directory.display());
            return Err(Error::new(Code::Forbidden, message).with_help(help));
        }
        write_record(&directory, &repository.to_string())
    }

    /// Whether a step can run an image of the engine without asking a registry.
    pub(super) fn allows(
        &self,
        image: &ImageInspect,
        credentials: Option<&str>,
    ) -> Result<bool, Error> {
        let readers = self.readers_dir(image);
        Ok(!self.is_private(image)?
            || has_record(&readers, &self.reader(None))?
            || has_record(&readers, &self.reader(credentials))?)
    }

    /// Records that a pull from `source` has succeeded, if that proves access to the image.
    pub(super) fn record_pull(
        &self,
        image: &ImageInspect,
        source: &Repository,
        credentials: Option<&str>,
    ) -> Result<(), Error> {
        // An engine downloads nothing for an ID that it has, so a submitter's own registry could
        // claim to serve any image. Marked repositories are in registries that the operator chose.
        let is_trusted = source.registry == DOCKER_HUB || self.is_marked(source)?;
        // Podman can also "pull" from its own storage.
        let is_from_source = repositories(image).any(|repository| repository == *source);
        if is_trusted && is_from_source && self.is_private(image)? {
            let readers = self.readers_dir(image);
            files::create_private_dir(&readers)?;
            write_record(&readers, &self.reader(credentials))?;
        }
        Ok(())
    }

    fn is_private(&self, image: &ImageInspect) -> Result<bool, Error> {
        for repository in repositories(image) {
            if self.is_marked(&repository)? {
                return Ok(true);
            }
        }
        exists(&self.readers_dir(image))
    }

    fn is_marked(&self, repository: &Repository) -> Result<bool, Error> {
        for namespace in entries(&self.root.join(REPOSITORIES_DIR))? {
            if has_record(&namespace.path(), &repository.to_string())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn readers_dir(&self, image: &ImageInspect) -> PathBuf {
        let id = image.id.as_deref().unwrap_or_default();
        self.root.join(IMAGES_DIR).join(file_name(id))
    }

    fn reader(&self, credentials: Option<&str>) -> String {
        match credentials {
            Some(name) => format!("{}:{name}", self.namespace),
            None => "public".to_owned(),
        }
    }
}

/// The repositories from which the engine got an image.
fn repositories(image: &ImageInspect) -> impl Iterator<Item = Repository> {
    let digests = image.repo_digests.iter().flatten();
    digests.map(|name| Repository::of(name))
}

fn file_name(text: &str) -> String {
    Digest::of(text.as_bytes()).to_string()
}

fn write_record(directory: &Path, text: &str) -> Result<(), Error> {
    files::replace_durably(&directory.join(file_name(text)), text.as_bytes())
}

fn has_record(directory: &Path, text: &str) -> Result<bool, Error> {
    exists(&directory.join(file_name(text)))
}

/// Unlike `Path::exists`, this does not take an unreadable record for a missing one.
fn exists(path: &Path) -> Result<bool, Error> {
    fs::exists(path).map_err(|error| Error::storage("read", path, &error))
}

fn entries(directory: &Path) -> Result<Vec<fs::DirEntry>, Error> {
    fs::read_dir(directory)
        .and_then(Iterator::collect)
        .map_err(|error| Error::storage("read", directory, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(repositories: &[&str]) -> ImageInspect {
        let digests = repositories.iter().map(|name| format!("{name}@sha256:1"));
        ImageInspect {
            id: Some("sha256:0".to_owned()),
            repo_digests: Some(digests.collect()),
            ..ImageInspect::default()
        }
    }

    #[test]
    fn only_a_trusted_registry_opens_a_private_image() {
        let root = tempfile::TempDir::new().unwrap();
        fs::create_dir(root.path().join(REPOSITORIES_DIR)).unwrap();
        let [ml, etl] = ["ml", "etl"].map(|namespace| PrivateImages {
            root: root.path().to_owned(),
            namespace: namespace.to_owned(),
        });
        let source = Repository::of("example.com/app");
        let pulled = image(&["example.com/app", "forged.test/app"]);
        assert!(etl.allows(&pulled, None).unwrap());

        // The worker may die between the pull and its record.
        ml.mark(&source).unwrap();
        assert!(!etl.allows(&pulled, None).unwrap());

        ml.record_pull(&pulled, &source, Some("team")).unwrap();
        assert!(ml.allows(&pulled, Some("team")).unwrap());
        assert!(!etl.allows(&pulled, Some("team")).unwrap());
        assert!(!etl.allows(&image(&[]), None).unwrap());

        for forged in ["forged.test/app", "containers-storage:0"] {
            etl.record_pull(&pulled, &Repository::of(forged), None)
                .unwrap();
            assert!(!etl.allows(&pulled, None).unwrap());
        }

        etl.record_pull(&pulled, &source, None).unwrap();
        assert!(etl.allows(&pulled, None).unwrap());
    }
}
