//! The container engine, Docker or Podman, over its API.

use std::io::Write;
use std::pin::Pin;
use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::container::{AttachContainerResults, LogOutput};
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ImageInspect};
use bollard::query_parameters::{
    AttachContainerOptionsBuilder, CreateContainerOptionsBuilder, CreateImageOptionsBuilder,
    KillContainerOptionsBuilder, RemoveContainerOptionsBuilder, ResizeContainerTTYOptionsBuilder,
    StartContainerOptions, WaitContainerOptions,
};
use tokio_stream::{Stream, StreamExt};

/// The pause between two lines about a download.
const TOLD_EVERY: Duration = Duration::from_secs(5);

const NOT_FOUND: u16 = 404;

pub struct Engine(Docker);

impl Engine {
    /// Connects to the engine that `DOCKER_HOST` names, else to the first one of this machine.
    pub async fn connect() -> Result<Engine, String> {
        let connected = match std::env::var_os("DOCKER_HOST") {
            Some(_) => Docker::connect_with_defaults(),
            None if std::path::Path::new("/var/run/docker.sock").exists() => {
                Docker::connect_with_unix_defaults()
            }
            None => Docker::connect_with_podman_defaults(),
        };
        // An engine may be older than the library.
        match connected {
            Ok(engine) => engine.negotiate_version().await.map(Engine),
            Err(error) => Err(error),
        }
        .map_err(|error| {
            let place = std::env::var("DOCKER_HOST");
            let place = place.map_or_else(|_| String::new(), |place| format!(" at {place}"));
            format!(
                "no container engine answers{place}: {}; start Docker or Podman, or name its \
                 socket in DOCKER_HOST",
                told_by(&error)
            )
        })
    }

    /// Finds an image, and pulls it first if this machine does not have it.
    pub async fn image(&self, name: &str) -> Result<ImageInspect, String> {
        match self.0.inspect_image(name).await {
            Err(Error::DockerResponseServerError { status_code: NOT_FOUND, .. }) => {}
            found => return found.map_err(|error| told_by(&error)),
        }
        self.pull(name).await?;
        self.0.inspect_image(name).await.map_err(|error| told_by(&error))
    }

    /// Finds an image that this machine has.
    pub async fn image_here(&self, name: &str) -> Option<ImageInspect> {
        self.0.inspect_image(name).await.ok()
    }

    async fn pull(&self, name: &str) -> Result<(), String> {
        eprintln!("pulling the image {name}");
        // Without a tag the engine would pull all of them.
        let last = name.rsplit('/').next().unwrap_or(name);
        let tag = if last.contains([':', '@']) { "" } else { "latest" };
        let options = CreateImageOptionsBuilder::default().from_image(name).tag(tag).build();
        let mut pulling = Box::pin(self.0.create_image(Some(options), None, None));
        let mut layers = std::collections::BTreeMap::new();
        let mut told = Instant::now();
        while let Some(news) = pulling.next().await {
            let news = news.map_err(|error| {
                format!("the image `{name}` cannot be pulled: {}", told_by(&error))
            })?;
            let detail = news.progress_detail.unwrap_or_default();
            if let (Some(layer), Some(done), Some(all)) = (news.id, detail.current, detail.total) {
                layers.insert(layer, (done, all));
            }
            if told.elapsed() >= TOLD_EVERY {
                told = Instant::now();
                let sum = |of: fn(&(i64, i64)) -> i64| layers.values().map(of).sum::<i64>() >> 20;
                eprintln!("pulled {} of {} MiB", sum(|layer| layer.0), sum(|layer| layer.1));
            }
        }
        Ok(())
    }

    pub async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<(), Error> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        self.0.create_container(Some(options), body).await.map(|_| ())
    }

    /// Starts a container, and returns its output from the first byte on, and its input if it
    /// `reads`.
    pub async fn start(&self, name: &str, reads: bool) -> Result<AttachContainerResults, Error> {
        let options = AttachContainerOptionsBuilder::default();
        let options = options.stream(true).stdin(reads).stdout(true).stderr(true).build();
        let attached = self.0.attach_container(name, Some(options)).await?;
        self.0.start_container(name, None::<StartContainerOptions>).await?;
        Ok(attached)
    }

    /// Passes on all output of a container, and returns its exit code.
    pub async fn follow(
        &self,
        name: &str,
        mut output: Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>,
    ) -> Result<i64, Error> {
        while let Some(output) = output.next().await {
            // A reader that is gone ends this process soon.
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
            Some(Ok(ended)) => Ok(ended.status_code),
            Some(Err(Error::DockerContainerWaitError { code, .. })) => Ok(code),
            Some(Err(error)) => Err(error),
            None => Err(Error::RequestTimeoutError),
        }
    }

    /// Gives the terminal of a container its rows and columns.
    pub async fn resize(&self, name: &str, (rows, columns): (i32, i32)) {
        let options = ResizeContainerTTYOptionsBuilder::default().h(rows).w(columns).build();
        // The next look tries again.
        let _ = self.0.resize_container_tty(name, options).await;
    }

    /// Asks the process of a container to end.
    pub async fn terminate(&self, name: &str) {
        let options = KillContainerOptionsBuilder::default().signal("TERM").build();
        // An error means that it has ended.
        let _ = self.0.kill_container(name, Some(options)).await;
    }

    /// Whether a container was killed because it used more memory than it may.
    pub async fn is_out_of_memory(&self, name: &str) -> bool {
        let found = self.0.inspect_container(name, None).await;
        let state = found.ok().and_then(|found| found.state);
        state.and_then(|state| state.oom_killed) == Some(true)
    }

    /// Kills and removes a container.
    pub async fn remove(&self, name: &str) {
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        let _ = self.0.remove_container(name, Some(options)).await;
    }

    /// Whether the root of containers is the user of this process.
    pub async fn is_rootless(&self) -> bool {
        let options = self.0.info().await.ok().and_then(|info| info.security_options);
        options.unwrap_or_default().iter().any(|option| option.contains("rootless"))
    }
}

/// The words of the engine, without those of the library around them.
pub fn told_by(error: &Error) -> String {
    match error {
        Error::DockerResponseServerError { message, .. } => message.trim().to_owned(),
        Error::DockerStreamError { error } => error.trim().to_owned(),
        other => other.to_string(),
    }
}
