//! The digests of images: a name such as `app:latest` may stand for another image tomorrow.

use std::time::Duration;

use bollard::models::ImageInspect;

use super::engine::Engine;
use super::order::Order;
use crate::tenant;

/// An engine that takes longer counts as none.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);

/// The digests of the image that has this name on this machine; none without the image or without
/// an engine. For threads outside of a runtime.
pub fn digests_here(name: &str) -> Vec<String> {
    let ask = async { Engine::connect().await.ok()?.image_here(name).await };
    let ask = async { tokio::time::timeout(ANSWERS_WITHIN, ask).await.ok()? };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // A submitter's text becomes part of the request, so the engine must see the task user.
    let image = runtime.ok().and_then(|runtime| tenant::act(|| runtime.block_on(ask)));
    image.map(digests).unwrap_or_default()
}

/// All digests of an image. Run logs have the first.
pub(super) fn digests(image: ImageInspect) -> Vec<String> {
    image.repo_digests.into_iter().flatten().chain(image.id).collect()
}

/// The image of the earlier run if that can still be had, else the one that the step names.
pub(super) async fn choose(engine: &Engine, order: &Order) -> Result<ImageInspect, String> {
    if let Some(earlier) = &order.earlier_image {
        let found = match earlier.contains('@') {
            true => engine.image(earlier).await.ok(),
            // No registry has had the image.
            false => engine.image_here(earlier).await,
        };
        match found {
            Some(image) => return Ok(image),
            None => eprintln!("dagmar: the image {earlier} is gone; takes today's {}", order.image),
        }
    }
    engine.image(&order.image).await
}
