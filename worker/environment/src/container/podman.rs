//! Calls to Podman that a Docker client cannot make, mainly to create a container with CDI devices.
//!
//! Podman 4 accepts device requests in its Docker API, and silently drops them. So this one call is
//! translated; the container is then started, followed and removed like any other.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, Mount};
use dagmar_integrations::container_engine;
use dagmar_types::collections::SortedMap;
use serde_json::{Value as Json, json};

const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
pub enum PodmanError {
    #[error("cannot use the Unix socket of Podman: {0}")]
    Socket(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("a setting of the container has no translation for Podman, which is a bug in Dagmar")]
    Untranslated,
}

pub fn create(
    name: &str,
    body: ContainerCreateBody,
    cdi_devices: &[String],
) -> Result<(), PodmanError> {
    let mut spec = translate(body)?;
    spec["name"] = name.into();
    spec["devices"] = cdi_devices
        .iter()
        .map(|device| json!({ "path": device }))
        .collect();

    call("POST /v4.0.0/libpod/containers/create", &spec.to_string())?;
    Ok(())
}

/// Podman 4.3 does not list this among its security options, as Docker does.
pub fn is_rootless() -> bool {
    call("GET /info", "").is_ok_and(|info| info["Rootless"] == true)
}

fn call(method_and_path: &str, body: &str) -> Result<Json, PodmanError> {
    let mut socket = UnixStream::connect(container_engine::socket_path())?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    // In HTTP/1.0, the response is not chunked, and ends with the connection.
    let length = body.len();
    let request = format!("{method_and_path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;

    let (head, content) = response.split_once("\r\n\r\n").unwrap_or_default();
    let reply: Json = serde_json::from_str(content).unwrap_or_default();
    if matches!(head.split(' ').nth(1), Some("200" | "201")) {
        return Ok(reply);
    }
    let message = reply["message"].as_str().unwrap_or(content);
    Err(PodmanError::Refused(message.to_owned()))
}

/// Takes each setting out of `body`. One that is left over is an error, because it may be a limit.
fn translate(mut body: ContainerCreateBody) -> Result<Json, PodmanError> {
    let mut host = body.host_config.take().unwrap_or_default();
    let entries = body.env.take().unwrap_or_default();
    let env: SortedMap<&str, &str> = entries
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .collect();
    let mounts: Vec<Json> = host
        .mounts
        .take()
        .iter()
        .flatten()
        .map(bind_mount)
        .collect();
    let no_new_privileges = host
        .security_opt
        .take_if(|options| *options == ["no-new-privileges"]);
    let network = host.network_mode.take();

    let spec = json!({
        "image": body.image.take(),
        "entrypoint": body.entrypoint.take(),
        "env": env,
        "httpproxy": false,
        "user": body.user.take(),
        "groups": host.group_add.take(),
        "work_dir": body.working_dir.take(),
        "labels": body.labels.take(),
        "stdin": body.open_stdin.take(),
        "terminal": body.tty.take(),
        "init": host.init.take(),
        "mounts": mounts,
        "netns": { "nsmode": network.as_deref().unwrap_or("bridge") },
        "shm_size": host.shm_size.take(),
        "resource_limits": take_limits(&mut host),
        "oom_score_adj": host.oom_score_adj.take(),
        "no_new_privileges": no_new_privileges.is_some(),
        "cap_drop": host.cap_drop.take(),
        "log_configuration": { "driver": host.log_config.take().and_then(|log| log.typ) },
    });

    // Podman decides these when a client attaches.
    body.attach_stdin = None;
    body.attach_stdout = None;
    body.attach_stderr = None;
    body.stdin_once = None;
    if body != ContainerCreateBody::default() || host != HostConfig::default() {
        return Err(PodmanError::Untranslated);
    }
    Ok(spec)
}

fn take_limits(host: &mut HostConfig) -> Json {
    // For Docker, 0 is no limit.
    let memory = host.memory.take().filter(|bytes| *bytes > 0);
    let swap = host.memory_swap.take();
    json!({
        "cpu": { "period": host.cpu_period.take(), "quota": host.cpu_quota.take() },
        "memory": memory.map(|limit| json!({ "limit": limit, "swap": swap })),
        "pids": host.pids_limit.take().map(|limit| json!({ "limit": limit })),
    })
}

fn bind_mount(mount: &Mount) -> Json {
    let access = if mount.read_only == Some(true) {
        "ro"
    } else {
        "rw"
    };
    json!({
        "type": mount.typ,
        "source": mount.source,
        "destination": mount.target,
        "options": ["rbind", access],
    })
}
