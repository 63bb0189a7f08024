//! Image digests. A tag such as `app:latest` is mutable, so only a digest identifies an image.

use std::path::Path;

use bollard::models::ImageInspect;
use dagmar_integrations::container_engine;

use super::apptainer;
use super::engine::Engine;
use super::error::ContainerError;
use super::spec::ContainerSpec;
use crate::run_as::{self, StepRights};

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

/// The image of the earlier run if it is still available, else the one that the step names.
pub(super) async fn resolve(
    engine: &Engine,
    spec: &ContainerSpec,
) -> Result<ImageInspect, ContainerError> {
    if let Some(recorded) = &spec.recorded_image {
        let found = if recorded.contains('@') {
            engine.ensure_image(recorded).await.ok()
        } else {
            // The image was never pushed to a registry.
            engine.local_image(recorded).await
        };
        match found {
            Some(image) => return Ok(image),
            None => eprintln!(
                "dagmar: image {recorded} is unavailable; using the current {}",
                spec.image
            ),
        }
    }
    engine.ensure_image(&spec.image).await
}
