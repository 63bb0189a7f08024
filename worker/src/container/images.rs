//! Image digests. A tag such as `app:latest` is mutable, so only a digest identifies an image.

use bollard::models::ImageInspect;
use dagmar_integrations::container_engine;

use super::engine::Engine;
use super::spec::ContainerSpec;
use crate::run_as;

/// The digests of a local image; empty if the image or the engine is missing. Must be called
/// outside of an async runtime.
pub fn local_image_digests(name: &str) -> Vec<String> {
    // A submitter's text becomes part of the request, so the engine must see the task user.
    run_as::impersonate(|| container_engine::local_image_digests(name))
}

/// The image of the earlier run if it is still available, else the one that the step names.
pub(super) async fn resolve(engine: &Engine, spec: &ContainerSpec) -> Result<ImageInspect, String> {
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
