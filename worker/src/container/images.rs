//! Image digests. A tag such as `app:latest` is mutable, so only a digest identifies an image.

use std::time::Duration;

use bollard::models::ImageInspect;

use super::engine::Engine;
use super::spec::ContainerSpec;
use crate::run_as;

/// An engine that takes longer to respond is treated as absent.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The digests of a local image; empty if the image or the engine is missing. Must be called
/// outside of an async runtime.
pub fn local_image_digests(name: &str) -> Vec<String> {
    let ask = async { Engine::connect().await.ok()?.local_image(name).await };
    let ask = async { tokio::time::timeout(ENGINE_TIMEOUT, ask).await.ok()? };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // A submitter's text becomes part of the request, so the engine must see the task user.
    let image = runtime.ok().and_then(|runtime| run_as::impersonate(|| runtime.block_on(ask)));
    image.map(digests).unwrap_or_default()
}

/// All digests of an image. The run log records the first.
pub(super) fn digests(image: ImageInspect) -> Vec<String> {
    image.repo_digests.into_iter().flatten().chain(image.id).collect()
}

/// The image of the earlier run if it is still available, else the one that the step names.
pub(super) async fn choose(engine: &Engine, spec: &ContainerSpec) -> Result<ImageInspect, String> {
    if let Some(earlier) = &spec.earlier_image {
        let found = if earlier.contains('@') {
            engine.image(earlier).await.ok()
        } else {
            // The image was never pushed to a registry.
            engine.local_image(earlier).await
        };
        match found {
            Some(image) => return Ok(image),
            None => eprintln!("dagmar: the image {earlier} is gone; takes today's {}", spec.image),
        }
    }
    engine.image(&spec.image).await
}
