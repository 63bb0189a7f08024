//! Gives a container the GPUs that its step was granted, and no others.
//!
//! Besides device files, a program needs the libraries of the host's driver. NVIDIA's container
//! toolkit supplies both: as a hook of Docker, or as a specification of the Container Device
//! Interface (CDI). Apptainer finds the libraries by itself.

use std::process::Command;

use bollard::models::{ContainerCreateBody, DeviceRequest};

use super::engine::Engine;
use super::error::{ContainerError, engine_message};
use super::podman;
use crate::host::resources::{BUS_ORDER, GPU_ORDER, VISIBLE_GPUS, gpu_identity};

const CDI_KIND: &str = "nvidia.com/gpu";
/// Tells NVIDIA's runtime which devices to add. CUDA images set it to `all`.
const RUNTIME_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
const NO_DEVICES: &str = "void";

/// Creates a container of Docker or Podman. `gpus` are named as on the host.
pub async fn create_container(
    engine: &Engine,
    name: &str,
    mut body: ContainerCreateBody,
    gpus: &[String],
) -> Result<(), ContainerError> {
    // Where NVIDIA's runtime is the default, an image or a step could otherwise take any device.
    set_variable(&mut body, RUNTIME_DEVICES, NO_DEVICES);
    if gpus.is_empty() {
        return engine
            .create(name, body)
            .await
            .map_err(ContainerError::Engine);
    }

    // The container has only these devices, so CUDA counts them from 0.
    let renumbered: Vec<String> = (0..gpus.len()).map(|index| index.to_string()).collect();
    set_variable(&mut body, VISIBLE_GPUS, &renumbered.join(","));

    let identities: Vec<String> = gpus.iter().map(|name| gpu_identity(name)).collect();
    let cdi_names: Vec<String> = identities
        .iter()
        .map(|identity| format!("{CDI_KIND}={identity}"))
        .collect();
    if engine.is_podman().await? {
        return podman::create(name, body, &cdi_names)
            .map_err(|error| ContainerError::Gpus(error.to_string()));
    }

    let known = engine.cdi_devices().await?;
    let request = if cdi_names.iter().all(|name| known.contains(name)) {
        DeviceRequest {
            driver: Some("cdi".to_owned()),
            device_ids: Some(cdi_names),
            ..DeviceRequest::default()
        }
    } else {
        // This is what `docker run --gpus` sends.
        set_variable(&mut body, RUNTIME_DEVICES, &identities.join(","));
        DeviceRequest {
            driver: Some("nvidia".to_owned()),
            device_ids: Some(identities),
            capabilities: Some(vec![vec!["gpu".to_owned()]]),
            ..DeviceRequest::default()
        }
    };
    body.host_config.get_or_insert_default().device_requests = Some(vec![request]);
    engine
        .create(name, body)
        .await
        .map_err(|error| ContainerError::Gpus(engine_message(&error)))
}

/// Adds the likely remedy to the reason why a container with GPUs has not started.
pub fn with_advice(reason: String, gpus: &[String]) -> String {
    if gpus.is_empty() {
        return reason;
    }
    format!("{reason}; GPUs need the NVIDIA Container Toolkit, see `dagmar help containers`")
}

fn set_variable(body: &mut ContainerCreateBody, name: &str, value: &str) {
    let prefix = format!("{name}=");
    let env = body.env.get_or_insert_default();
    env.retain(|entry| !entry.starts_with(&prefix));
    env.push(prefix + value);
}

/// Apptainer shows a container all devices or none, so they keep the numbers of the host.
pub fn add_to_apptainer(command: &mut Command, gpus: &[String]) {
    if gpus.is_empty() {
        return;
    }
    command.arg("--nv");
    command.env(format!("APPTAINERENV_{VISIBLE_GPUS}"), gpus.join(","));
    command.env(format!("APPTAINERENV_{GPU_ORDER}"), BUS_ORDER);
}
