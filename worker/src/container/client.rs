//! The container client: runs one container, from pulling its image to collecting its exit code.

use std::collections::HashMap;
use std::env;
use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig, Mount, MountType};
use dagmar_common::code_identity;
use dagmar_daemon::terminal::TerminalGuard;
use dagmar_integrations::container_engine;
use dagmar_supervisor::environment::{FENCE_VARIABLE, MARK_VARIABLE};
use rustix::termios::Termios;
use tokio::signal::unix::{SignalKind, signal};

use super::engine::{Engine, engine_message};
use super::images;
use super::reaper::Reaper;
use super::spec::ContainerSpec;
use super::terminal::{self, forward_stdin};
use crate::stages::MOUNTS_FILE;
use crate::task::{exported_variables, outputs, variables};

/// Variables that name the trial's files to mount read-only.
const INPUT_FILES: [&str; 3] = ["DAGMAR_PARAMETERS", "DAGMAR_LISTS", "DAGMAR_FAILURES"];

/// The variable that names the trial's output file, which is mounted writable.
const OUTPUT: &str = "DAGMAR_OUTPUT";

/// How often to check that the supervisor is still alive.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The CPU scheduler period to which the container's quota refers.
const PERIOD_US: i64 = 100_000;

/// Runs the command line `argv` in the specified container and returns its exit code.
pub async fn run(spec: &ContainerSpec, argv: Vec<String>) -> Result<u8, String> {
    let engine = Engine::connect().await?;
    let image = images::resolve(&engine, spec).await?;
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
    let code = loop {
        let current_size = terminal.as_ref().and_then(|_| terminal::size());
        if let Some(current_size) = current_size.filter(|_| size != current_size) {
            engine.resize(&name, current_size).await;
            size = Some(current_size);
        }
        tokio::select! {
            code = &mut exited => break code.map_err(to_message)?,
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
    let record = |kind, identifier: &str| {
        let identity = code_identity::output(kind, identifier);
        outputs::append_identity(Path::new(&variable(OUTPUT)), &identity)
            .map_err(|error| format!("cannot record the image digest: {error}"))
    };
    record(code_identity::IMAGE, &digest)?;
    if was_oom_killed {
        record(code_identity::OUT_OF_MEMORY, "killed")?;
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
        mounts: Some(mounts(spec)?),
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

/// Mounts the trial's files at their host paths, so that its variables stay valid.
fn mounts(spec: &ContainerSpec) -> std::io::Result<Vec<Mount>> {
    let bind = |path: &Path, read_only| Mount {
        typ: Some(MountType::BIND),
        source: Some(path.to_string_lossy().into_owned()),
        target: Some(path.to_string_lossy().into_owned()),
        read_only: Some(read_only),
        ..Mount::default()
    };
    let source = Some(spec.library_source.to_string_lossy().into_owned());
    let mut mounts =
        vec![bind(&spec.project, false), Mount { source, ..bind(&spec.library, true) }];
    mounts.extend(spec.tools.iter().map(|tools| bind(tools, true)));
    mounts.extend(spec.hidden.iter().map(|path| {
        if path.is_dir() {
            Mount { typ: Some(MountType::TMPFS), source: None, ..bind(path, false) }
        } else {
            Mount { source: Some("/dev/null".to_owned()), ..bind(path, true) }
        }
    }));
    let inputs = INPUT_FILES.iter().filter_map(env::var_os).map(PathBuf::from);
    mounts.extend(inputs.map(|path| bind(&path, true)));
    if let Some(scratch) = env::var_os(variables::SCRATCH).map(PathBuf::from) {
        mounts.push(bind(&scratch, false));
        let inputs = fs::read(scratch.join(MOUNTS_FILE)).unwrap_or_default();
        let inputs = inputs.split(|byte| *byte == 0).filter(|path| !path.is_empty());
        mounts.extend(inputs.map(|path| bind(Path::new(OsStr::from_bytes(path)), true)));
    }
    let socket = env::var_os(variables::DATA_SOCKET).map(PathBuf::from);
    mounts.extend(socket.as_deref().and_then(Path::parent).map(|directory| bind(directory, true)));
    if let Some(output) = env::var_os(OUTPUT).map(PathBuf::from) {
        // The engine mounts only what exists.
        let metrics = outputs::metrics_path(&output);
        for file in [&output, &metrics] {
            OpenOptions::new().append(true).create(true).open(file)?;
        }
        mounts.push(bind(&metrics, false));
        let exports = exported_variables::exports_path(&output);
        mounts.extend(exports.exists().then(|| bind(&exports, false)));
        mounts.push(bind(&output, false));
    }
    Ok(mounts)
}
