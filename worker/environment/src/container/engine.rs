//! A thin wrapper around the Docker API, which Podman also serves.
//!
//! It has the calls that are needed to pull an image and to run the container of one step. `client`
//! decides in which order they are made.

use std::io::Write;
use std::pin::Pin;
use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::auth::DockerCredentials;
use bollard::container::{AttachContainerResults, LogOutput};
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ImageInspect};
use bollard::query_parameters::{
    AttachContainerOptionsBuilder, CreateContainerOptionsBuilder, CreateImageOptionsBuilder,
    KillContainerOptionsBuilder, RemoveContainerOptionsBuilder, ResizeContainerTTYOptionsBuilder,
    StartContainerOptions, StatsOptionsBuilder, WaitContainerOptions,
};
use dagmar_integrations::container_engine;
use dagmar_supervisor::protocol::Usage;
use tokio_stream::{Stream, StreamExt};

use super::error::ContainerError;
use super::podman;
use super::registry::RegistryLogin;
use super::terminal::TerminalSize;

/// The interval between progress lines during a pull.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

const NOT_FOUND: u16 = 404;

pub struct Engine(Docker);

impl Engine {
    pub async fn connect() -> Result<Engine, ContainerError> {
        match container_engine::connect().await {
            Ok(docker) => Ok(Engine(docker)),
            Err(error) => Err(ContainerError::NoEngine {
                host: std::env::var("DOCKER_HOST").ok(),
                error,
            }),
        }
    }

    /// Finds an image that this machine has.
    pub async fn local_image(&self, name: &str) -> Result<Option<ImageInspect>, ContainerError> {
        match self.0.inspect_image(name).await {
            Ok(image) => Ok(Some(image)),
            Err(Error::DockerResponseServerError {
                status_code: NOT_FOUND,
                ..
            }) => Ok(None),
            Err(error) => Err(ContainerError::Engine(error)),
        }
    }

    /// Fails unless the registry serves this digest. A pull does not show that, because Docker
    /// answers it from the manifests that it has cached, whoever fetched them. Podman always asks.
    pub async fn check_digest(
        &self,
        name: &str,
        login: Option<&RegistryLogin>,
    ) -> Result<(), ContainerError> {
        if self.is_podman().await? {
            return Ok(());
        }
        let credentials = login.map(engine_credentials);
        match self.0.inspect_registry_image(name, credentials).await {
            // The engine has reported success, and the details do not matter.
            Ok(_) | Err(Error::JsonDataError { .. }) => Ok(()),
            Err(error) => Err(ContainerError::Pull {
                image: name.to_owned(),
                error,
            }),
        }
    }

    pub async fn pull(
        &self,
        name: &str,
        login: Option<&RegistryLogin>,
    ) -> Result<ImageInspect, ContainerError> {
        eprintln!("pulling image {name}");
        // Without a tag the engine would pull all of them.
        let last = name.rsplit('/').next().unwrap_or(name);
        let tag = if last.contains([':', '@']) {
            ""
        } else {
            "latest"
        };

        let options = CreateImageOptionsBuilder::default()
            .from_image(name)
            .tag(tag)
            .build();
        let credentials = login.map(engine_credentials);
        let mut pulling = Box::pin(self.0.create_image(Some(options), None, credentials));
        let mut layers = dagmar_types::collections::SortedMap::new();
        let mut last_report = Instant::now();
        while let Some(progress) = pulling.next().await {
            let progress = progress.map_err(|error| ContainerError::Pull {
                image: name.to_owned(),
                error,
            })?;
            let detail = progress.progress_detail.unwrap_or_default();
            if let (Some(layer), Some(done), Some(total)) =
                (progress.id, detail.current, detail.total)
            {
                layers.insert(layer, (done, total));
            }

            if last_report.elapsed() >= PROGRESS_INTERVAL {
                last_report = Instant::now();
                let done: i64 = layers.values().map(|(done, _)| done).sum();
                let total: i64 = layers.values().map(|(_, total)| total).sum();
                eprintln!("pulled {} of {} MiB", done >> 20, total >> 20);
            }
        }
        self.0
            .inspect_image(name)
            .await
            .map_err(ContainerError::Engine)
    }

    pub async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<(), Error> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        self.0
            .create_container(Some(options), body)
            .await
            .map(|_| ())
    }

    /// Starts a container and attaches to all of its output, and to its input if `attach_stdin` is set.
    pub async fn start(
        &self,
        name: &str,
        attach_stdin: bool,
    ) -> Result<AttachContainerResults, Error> {
        let options = AttachContainerOptionsBuilder::default()
            .stream(true)
            .stdin(attach_stdin)
            .stdout(true)
            .stderr(true)
            .build();
        let attached = self.0.attach_container(name, Some(options)).await?;
        self.0
            .start_container(name, None::<StartContainerOptions>)
            .await?;
        Ok(attached)
    }

    /// Forwards a container's output until it exits, and returns its exit code.
    pub async fn follow(
        &self,
        name: &str,
        mut output: Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>,
    ) -> Result<i64, Error> {
        while let Some(output) = output.next().await {
            // If the reader is gone, this process exits soon anyway.
            let _ = match output? {
                LogOutput::StdErr { message } => std::io::stderr().write_all(&message),
                LogOutput::StdOut { message }
                | LogOutput::StdIn { message }
                | LogOutput::Console { message } => {
                    let mut stdout = std::io::stdout();
                    stdout.write_all(&message).and_then(|()| stdout.flush())
                }
            };
        }

        let mut waiting = Box::pin(self.0.wait_container(name, None::<WaitContainerOptions>));
        match waiting.next().await {
            Some(Ok(response)) => Ok(response.status_code),
            Some(Err(Error::DockerContainerWaitError { code, .. })) => Ok(code),
            Some(Err(error)) => Err(error),
            None => Err(Error::RequestTimeoutError),
        }
    }

    /// The CPU time and the current memory of a running container, about once a second.
    pub fn usage(&self, name: &str) -> impl Stream<Item = Usage> {
        let options = StatsOptionsBuilder::default().stream(true).build();
        let samples = self.0.stats(name, Some(options)).filter_map(|stats| {
            let stats = stats.ok()?;
            // The sample of a container that has exited has only zeros.
            let cpu_ns = stats
                .cpu_stats?
                .cpu_usage?
                .total_usage
                .filter(|time| *time > 0)?;
            let memory = stats.memory_stats?;

            // Resident memory without the page cache, by its names in both versions of cgroups.
            let names = ["anon", "file_mapped", "total_rss", "total_mapped_file"];
            let parts = memory.stats.unwrap_or_default();
            let resident = names.iter().filter_map(|name| parts.get(*name).copied());
            let peak_memory = resident.reduce(u64::saturating_add).or(memory.usage)?;
            Some(Usage {
                cpu_us: cpu_ns / 1_000,
                peak_memory,
            })
        });
        samples.fuse()
    }

    pub async fn resize(&self, name: &str, size: TerminalSize) {
        let options = ResizeContainerTTYOptionsBuilder::default()
            .h(size.rows)
            .w(size.columns)
            .build();
        // Best effort: the next change of size tries again.
        let _ = self.0.resize_container_tty(name, options).await;
    }

    /// Asks the process of a container to end.
    pub async fn terminate(&self, name: &str) {
        let options = KillContainerOptionsBuilder::default()
            .signal("TERM")
            .build();
        // An error means that it has already exited.
        let _ = self.0.kill_container(name, Some(options)).await;
    }

    /// Whether a container was killed because it used more memory than it may.
    pub async fn was_oom_killed(&self, name: &str) -> bool {
        let details = self.0.inspect_container(name, None).await;
        let state = details.ok().and_then(|details| details.state);
        state.and_then(|state| state.oom_killed) == Some(true)
    }

    /// Kills and removes a container.
    pub async fn remove(&self, name: &str) {
        let options = RemoveContainerOptionsBuilder::default()
            .force(true)
            .v(true)
            .build();
        let _ = self.0.remove_container(name, Some(options)).await;
    }

    pub async fn is_podman(&self) -> Result<bool, ContainerError> {
        let version = self.0.version().await.map_err(ContainerError::Engine)?;
        let mut components = version.components.into_iter().flatten();
        Ok(components.any(|component| component.name.starts_with("Podman")))
    }

    /// The CDI devices that Docker has found. Before version 28.2, it lists none.
    pub async fn cdi_devices(&self) -> Result<Vec<String>, ContainerError> {
        let info = self.0.info().await.map_err(ContainerError::Engine)?;
        let devices = info.discovered_devices.into_iter().flatten();
        Ok(devices.filter_map(|device| device.id).collect())
    }

    /// Whether root in a container maps to the user of this process.
    pub async fn is_rootless(&self) -> bool {
        if matches!(self.is_podman().await, Ok(true)) {
            return podman::is_rootless();
        }
        let options = self
            .0
            .info()
            .await
            .ok()
            .and_then(|info| info.security_options);
        options
            .unwrap_or_default()
            .iter()
            .any(|option| option.contains("rootless"))
    }
}

fn engine_credentials(login: &RegistryLogin) -> DockerCredentials {
    DockerCredentials {
        username: Some(login.username.clone()),
        password: Some(login.password.clone()),
        identitytoken: login.identity_token.clone(),
        serveraddress: Some(login.registry.clone()),
        ..DockerCredentials::default()
    }
}
