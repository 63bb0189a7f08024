//! The local container engine, Docker or Podman, as far as both clients and workers need it.

use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::ImageInspect;

/// An engine that takes longer to respond is treated as absent.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the engine that `DOCKER_HOST` names, else to the first one of this machine.
pub async fn connect() -> Result<Docker, Error> {
    let engine = match std::env::var_os("DOCKER_HOST") {
        Some(_) => Docker::connect_with_defaults(),
        None if Path::new("/var/run/docker.sock").exists() => Docker::connect_with_unix_defaults(),
        None => Docker::connect_with_podman_defaults(),
    };
    // An engine may be older than the library.
    engine?.negotiate_version().await
}

/// The digests of a local image; empty if the image or the engine is missing. Must be called
/// outside of an async runtime.
pub fn local_image_digests(name: &str) -> Vec<String> {
    let inspect = async { connect().await.ok()?.inspect_image(name).await.ok() };
    let inspect = async { tokio::time::timeout(TIMEOUT, inspect).await.ok()? };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime
        .ok()
        .and_then(|runtime| runtime.block_on(inspect))
        .map(digests)
        .unwrap_or_default()
}

/// All digests of an image. The run log records the first.
pub fn digests(image: ImageInspect) -> Vec<String> {
    image
        .repo_digests
        .into_iter()
        .flatten()
        .chain(image.id)
        .collect()
}
