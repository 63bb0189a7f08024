//! The local container engine, Docker or Podman, as far as both clients and workers need it.

use std::env;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::ImageInspect;
use dagmar_daemon::tasks;
use dagmar_types::inherited_variables::ENGINE_VARIABLE;

/// An engine that takes longer to respond is treated as absent.
const TIMEOUT: Duration = Duration::from_secs(10);

const DOCKER_SOCKET: &str = "/var/run/docker.sock";
const PODMAN_SOCKET: &str = "/run/podman/podman.sock";

/// Connects to the engine that `DOCKER_HOST` names, else to the first one of this machine.
pub async fn connect() -> Result<Docker, Error> {
    let engine = match env::var_os("DOCKER_HOST") {
        Some(_) => Docker::connect_with_defaults(),
        None => Docker::connect_with_host(&format!("unix://{}", socket_path())),
    };
    // An engine may be older than the library.
    engine?.negotiate_version().await
}

/// The socket of the engine. A user who may not use Docker's can still have a rootless Podman.
pub fn socket_path() -> String {
    if let Ok(host) = env::var("DOCKER_HOST") {
        return host.trim_start_matches("unix://").to_owned();
    }
    let wants_podman = env::var(ENGINE_VARIABLE).is_ok_and(|name| name == "podman");
    let runtime_dir = env::var("XDG_RUNTIME_DIR")
        .unwrap_or_else(|_| format!("/run/user/{}", rustix::process::geteuid().as_raw()));
    let rootless = format!("{runtime_dir}/podman/podman.sock");

    let preferred = if wants_podman {
        &rootless
    } else {
        DOCKER_SOCKET
    };
    let open = [preferred, &rootless, PODMAN_SOCKET]
        .into_iter()
        .find(|path| UnixStream::connect(path).is_ok());
    open.unwrap_or(preferred).to_owned()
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
        .and_then(|runtime| tasks::block_on(&runtime, inspect))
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
