//! The client of an engine: runs one container, from pulling its image to collecting its exit code.

use std::collections::HashMap;
use std::env;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig, Mount, MountType};
use dagmar_common::code_identity;
use dagmar_daemon::terminal::TerminalGuard;
use dagmar_integrations::container_engine;
use dagmar_supervisor::environment::{FENCE_VARIABLE, MARK_VARIABLE};
use dagmar_supervisor::protocol::Usage;
use rustix::termios::Termios;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::StreamExt;

use super::engine::{Engine, engine_message};
use super::mounts::{self, Source};
use super::reaper::Reaper;
use super::spec::ContainerSpec;
use super::terminal::{self, forward_stdin};
use super::{images, report};
use crate::task::variables;

/// How often to check that the supervisor is still alive.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The CPU scheduler period to which the container's quota refers.
const PERIOD_US: i64 = 100_000;

/// Runs the command line `argv` in the specified container and returns its exit code.
pub async fn run(engine: &Engine, spec: &ContainerSpec, argv: Vec<String>) -> Result<u8, String> {
    let image = images::resolve(engine, spec).await?;
    let id = image.id.clone().unwrap_or_else(|| spec.image.clone());
    let user = match rustix::process::geteuid() {
        user if !user.is_root() && engine.is_rootless().await => "0:0".to_owned(),
        user => format!("{}:{}", user.as_raw(), rustix::process::getegid().as_raw()),
    };
    let variable = |name| env::var(name).unwrap_or_default();
    let mark: String = variable(MARK_VARIABLE).chars().take(8).collect();
    let name = format!("dagmar-{mark}-{}", variable(FENCE_VARIABLE));

    // Handle SIGTERM from here on, so that a started container gets time to exit.
    let signal_error = |error| format!("cannot install a signal handler: {error}");
    let mut sigterm = signal(SignalKind::terminate()).map_err(signal_error)?;
    let parent = rustix::process::getppid();
    let reaper = Reaper::start(&name)
        .map_err(|error| format!("cannot start the cleanup process: {error}"))?;
    let attach_stdin = spec.tools.is_some();
    let terminal = attach_stdin.then(|| TerminalGuard::change(Termios::make_raw)).flatten();
    let body = create_body(spec, &id, &user, argv)
        .map_err(|error| format!("cannot prepare the mounts: {error}"))?;
    let body = ContainerCreateBody { tty: Some(terminal.is_some()), ..body };
    let to_message = |error| engine_message(&error);
    engine.create(&name, body).await.map_err(to_message)?;
    let attached = engine.start(&name, attach_stdin).await.map_err(to_message)?;
    if attach_stdin {
        tokio::spawn(forward_stdin(attached.input));
    }
    let mut size = None;
    let mut exited = Box::pin(engine.follow(&name, attached.output));
    let (mut samples, mut usage) = (Box::pin(engine.usage(&name)), None::<Usage>);
    let code = loop {
        let current_size = terminal.as_ref().and_then(|_| terminal::size());
        if let Some(current_size) = current_size.filter(|_| size != current_size) {
            engine.resize(&name, current_size).await;
            size = Some(current_size);
        }
        tokio::select! {
            code = &mut exited => break code.map_err(to_message)?,
            Some(sample) = samples.next() => {
                let earlier = usage.map_or(0, |usage| usage.peak_memory);
                usage = Some(Usage { peak_memory: sample.peak_memory.max(earlier), ..sample });
            }
            _ = sigterm.recv() => engine.terminate(&name).await,
            // Without a supervisor the trial has no outcome; the reaper removes the container.
            () = tokio::time::sleep(POLL_INTERVAL) => if rustix::process::getppid() != parent {
                return Err("the supervisor process has exited".to_owned());
            }
        }
    };
    let was_oom_killed = code != 0 && engine.was_oom_killed(&name).await;
    if was_oom_killed {
        let limit_mib = spec.memory >> 20;
        eprintln!("dagmar: the container exceeded the step's memory limit ({limit_mib} MiB)");
    }
    engine.remove(&name).await;
    reaper.release();
    let digest = container_engine::digests(image).into_iter().next().unwrap_or(id);
    report(code_identity::IMAGE, &digest)?;
    // Without a sample the usage is unknown, and must not be mistaken for that of this process.
    let usage = usage.map(|Usage { cpu_us, peak_memory }| format!("{cpu_us} {peak_memory}"));
    report(code_identity::USAGE, usage.as_deref().unwrap_or("unknown"))?;
    if was_oom_killed {
        report(code_identity::OUT_OF_MEMORY, "killed")?;
    }
    Ok(u8::try_from(code).unwrap_or(u8::MAX))
}

fn create_body(
    spec: &ContainerSpec,
    image: &str,
    user: &str,
    argv: Vec<String>,
) -> std::io::Result<ContainerCreateBody> {
    let limits = HostConfig {
        // An init process forwards SIGTERM, which PID 1 would ignore without a handler.
        init: Some(true),
        cpu_period: Some(PERIOD_US),
        cpu_quota: Some(i64::from(spec.cpu_millis) * PERIOD_US / 1_000),
        memory: Some(i64::try_from(spec.memory).unwrap_or(i64::MAX)),
        // No swap beyond the memory.
        memory_swap: Some(i64::try_from(spec.memory).unwrap_or(i64::MAX)),
        pids_limit: spec.max_processes.map(i64::from),
        mounts: Some(mounts::mounts(spec)?.into_iter().map(engine_mount).collect()),
        // The client forwards the output, so the engine need not store it too.
        log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
        ..HostConfig::default()
    };
    let label = |name: &str, variable| (name.to_owned(), env::var(variable).unwrap_or_default());
    Ok(ContainerCreateBody {
        image: Some(image.to_owned()),
        // The command replaces whatever the image would run.
        entrypoint: Some(argv),
        env: Some(
            variables::of_step(&spec.variables)
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
        ),
        user: Some(user.to_owned()),
        working_dir: Some(spec.working_dir.to_string_lossy().into_owned()),
        labels: Some(HashMap::from([
            label("dagmar.run", "DAGMAR_RUN"),
            label("dagmar.step", "DAGMAR_STEP"),
        ])),
        attach_stdin: Some(spec.tools.is_some()),
        open_stdin: Some(spec.tools.is_some()),
        stdin_once: Some(spec.tools.is_some()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        host_config: Some(limits),
        ..ContainerCreateBody::default()
    })
}

fn engine_mount(mounts::Mount { source, target, is_read_only }: mounts::Mount) -> Mount {
    let (typ, source) = match source {
        Source::Host(path) => (MountType::BIND, Some(path.to_string_lossy().into_owned())),
        Source::EmptyDirectory => (MountType::TMPFS, None),
        Source::EmptyFile => (MountType::BIND, Some("/dev/null".to_owned())),
    };
    let (typ, target) = (Some(typ), Some(target.to_string_lossy().into_owned()));
    Mount { typ, source, target, read_only: Some(is_read_only), ..Mount::default() }
}
