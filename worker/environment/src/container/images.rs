//! Finds the image of a step. A tag such as `app:latest` is mutable, so only a digest identifies it.

use std::path::Path;

use bollard::models::ImageInspect;
use dagmar_integrations::container_engine;

use super::apptainer;
use super::engine::Engine;
use super::error::ContainerError;
use super::private_images::PrivateImages;
use super::registry::{RegistryLogin, Repository};
use super::spec::ContainerSpec;
use crate::host::run_as::{self, StepRights};

/// The identity that a step would record for an image; None if this host cannot tell before the
/// step runs. Must be called outside of an async runtime.
pub fn local_image_id(name: &str, project: &Path) -> Option<String> {
    let has_broker = StepRights::current().is_separated();
    if has_broker && is_reference(name) && !apptainer::is_own_image(name) {
        return container_engine::local_image_digests(name)
            .into_iter()
            .next();
    }

    // A submitter's text becomes part of the request, so the engine must see the task user.
    run_as::impersonate(|| {
        if apptainer::is_own_image(name) {
            return apptainer::file_id(name, project);
        }
        container_engine::local_image_digests(name)
            .into_iter()
            .next()
    })
}

/// Whether a name can only stand for an image when it is part of the URL of a request.
pub(super) fn is_reference(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte))
        && !name.contains("..")
}

/// Finds and pulls images with the rights of one step.
pub(super) struct ImageResolver<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) login: Option<RegistryLogin>,
    /// The name by which the step has selected `login`, for the records of `private_images`.
    pub(crate) credentials: Option<&'a str>,
    /// None if the step can reach the engine, and thus all of its images.
    pub(crate) private_images: Option<&'a PrivateImages>,
}

impl ImageResolver<'_> {
    /// The image of the earlier run if it is still available, else the one that the step names.
    pub async fn resolve(&self, spec: &ContainerSpec) -> Result<ImageInspect, ContainerError> {
        if let Some(recorded) = &spec.recorded_image {
            let found = if recorded.contains('@') {
                self.find_or_pull(recorded).await.ok()
            } else {
                // The image was never pushed to a registry.
                self.find(recorded).await.ok().flatten()
            };
            match found {
                Some(image) => return Ok(image),
                None => eprintln!(
                    "dagmar: image {recorded} is unavailable; using the current {}",
                    spec.image
                ),
            }
        }
        self.find_or_pull(&spec.image).await
    }

    /// An image that the step may not use counts as missing, so that its registry decides.
    async fn find(&self, name: &str) -> Result<Option<ImageInspect>, ContainerError> {
        let found = self.engine.local_image(name).await?;
        if let (Some(image), Some(records)) = (&found, self.private_images)
            && !records.allows(image, self.credentials)?
        {
            return Ok(None);
        }
        Ok(found)
    }

    async fn find_or_pull(&self, name: &str) -> Result<ImageInspect, ContainerError> {
        if let Some(image) = self.find(name).await? {
            return Ok(image);
        }
        let login = self.login.as_ref().filter(|login| login.is_for(name));
        let Some(records) = self.private_images else {
            return self.engine.pull(name, login).await;
        };

        if name.contains('@') {
            self.engine.check_digest(name, login).await?;
        }
        let source = Repository::of(name);
        if login.is_some() {
            records.mark(&source)?;
        }
        let image = self.engine.pull(name, login).await?;
        records.record_pull(&image, &source, self.credentials)?;
        if !records.allows(&image, self.credentials)? {
            return Err(ContainerError::PrivateImage {
                image: name.to_owned(),
            });
        }
        Ok(image)
    }
}
