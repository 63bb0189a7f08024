//! The client of one container, from its image to its exit code.

use std::collections::HashMap;
use std::env;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig, Mount, MountType};
use dagmar_common::code;
use dagmar_supervisor::environment::{FENCE_NAME, MARK_NAME};
use tokio::signal::unix::{SignalKind, signal};

use super::engine::{Engine, told_by};
use super::images;
use super::keeper::Keeper;
use super::order::Order;
use super::terminal::{Terminal, pass_on};
use crate::task::{exports, outputs, variables};

/// Files of a trial that its container reads, by their variables.
const READ: [&str; 3] = ["DAGMAR_PARAMETERS", "DAGMAR_LISTS", "DAGMAR_FAILURES"];

/// The file of a trial that its container writes.
const OUTPUT: &str = "DAGMAR_OUTPUT";

/// The folder of the Python objects that it gets and hands on.
const OBJECTS: &str = "DAGMAR_OBJECTS";

/// Interval of checks whether the supervisor still lives.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The period in which the engine counts the cpu time of a container.
const PERIOD_US: i64 = 100_000;

/// Runs `words` in the container that is ordered, and returns their exit code.
pub async fn run(order: &Order, words: Vec<String>) -> Result<u8, String> {
    let engine = Engine::connect().await?;
    let image = images::choose(&engine, order).await?;
    let id = image.id.clone().unwrap_or_else(|| order.image.clone());
    let user = match rustix::process::geteuid() {
        user if !user.is_root() && engine.is_rootless().await => "0:0".to_owned(),
        user => format!("{}:{}", user.as_raw(), rustix::process::getegid().as_raw()),
    };
    let variable = |name| env::var(name).unwrap_or_default();
    let mark: String = variable(MARK_NAME).chars().take(8).collect();
    let name = format!("dagmar-{mark}-{}", variable(FENCE_NAME));

    // Handled from now on: a container that has begun gets time to end.
    let cannot_listen = |error| format!("no signal handler: {error}");
    let mut stop = signal(SignalKind::terminate()).map_err(cannot_listen)?;
    let parent = rustix::process::getppid();
    let keeper = Keeper::start(&name).map_err(|error| format!("no keeper for it: {error}"))?;
    let (reads, terminal) =
        (order.tools.is_some(), order.tools.as_ref().and_then(|_| Terminal::take()));
    let body = body(order, &id, &user, words).map_err(|error| format!("its files: {error}"))?;
    let body = ContainerCreateBody { tty: Some(terminal.is_some()), ..body };
    let refused = |error| told_by(&error);
    engine.create(&name, body).await.map_err(refused)?;
    let attached = engine.start(&name, reads).await.map_err(refused)?;
    if reads {
        tokio::spawn(pass_on(attached.input));
    }
    let mut size = None;
    let mut ended = Box::pin(engine.follow(&name, attached.output));
    let code = loop {
        let now = terminal.as_ref().and_then(Terminal::size);
        if let Some(now) = now.filter(|_| size != now) {
            engine.resize(&name, now).await;
            size = Some(now);
        }
        tokio::select! {
            code = &mut ended => break code.map_err(refused)?,
            _ = stop.recv() => engine.terminate(&name).await,
            // Without a supervisor the trial has no outcome, and the keeper ends the container.
            () = tokio::time::sleep(LOOK_EVERY) => if rustix::process::getppid() != parent {
                return Err("its supervisor is gone".to_owned());
            }
        }
    };
    let is_starved = code != 0 && engine.is_out_of_memory(&name).await;
    if is_starved {
        let most = order.memory >> 20;
        eprintln!("dagmar: the container used more memory than its step asks for ({most} MiB)");
    }
    engine.remove(&name).await;
    keeper.release();
    let digest = images::digests(image).into_iter().next().unwrap_or(id);
    outputs::add(Path::new(&variable(OUTPUT)), &code::output(code::IMAGE, &digest))
        .and_then(|()| match is_starved {
            true => outputs::add(
                Path::new(&variable(OUTPUT)),
                &code::output(code::OUT_OF_MEMORY, "killed"),
            ),
            false => Ok(()),
        })
        .map_err(|error| format!("cannot note its image: {error}"))?;
    Ok(u8::try_from(code).unwrap_or(u8::MAX))
}

fn body(
    order: &Order,
    image: &str,
    user: &str,
    words: Vec<String>,
) -> std::io::Result<ContainerCreateBody> {
    let limits = HostConfig {
        // A first process that passes on TERM, which a first one without handlers would ignore.
        init: Some(true),
        cpu_period: Some(PERIOD_US),
        cpu_quota: Some(i64::from(order.cpu_millis) * PERIOD_US / 1_000),
        memory: Some(i64::try_from(order.memory).unwrap_or(i64::MAX)),
        // No swap beyond the memory.
        memory_swap: Some(i64::try_from(order.memory).unwrap_or(i64::MAX)),
        mounts: Some(mounts(order)?),
        // The output is passed on, and need not be kept twice.
        log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
        ..HostConfig::default()
    };
    let label = |name: &str, variable| (name.to_owned(), env::var(variable).unwrap_or_default());
    Ok(ContainerCreateBody {
        image: Some(image.to_owned()),
        // The command replaces whatever the image would run.
        entrypoint: Some(words),
        env: Some(
            variables::of_step(&order.variables)
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
        ),
        user: Some(user.to_owned()),
        working_dir: Some(order.working_dir.to_string_lossy().into_owned()),
        labels: Some(HashMap::from([
            label("dagmar.run", "DAGMAR_RUN"),
            label("dagmar.step", "DAGMAR_STEP"),
        ])),
        attach_stdin: Some(order.tools.is_some()),
        open_stdin: Some(order.tools.is_some()),
        stdin_once: Some(order.tools.is_some()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        host_config: Some(limits),
        ..ContainerCreateBody::default()
    })
}

/// The files of the trial, each at the path that it has here, so that all variables hold.
fn mounts(order: &Order) -> std::io::Result<Vec<Mount>> {
    let bind = |path: &Path, read_only| Mount {
        typ: Some(MountType::BIND),
        source: Some(path.to_string_lossy().into_owned()),
        target: Some(path.to_string_lossy().into_owned()),
        read_only: Some(read_only),
        ..Mount::default()
    };
    let mut mounts = vec![bind(&order.project, false), bind(&order.library, true)];
    mounts.extend(order.tools.iter().map(|tools| bind(tools, true)));
    mounts.extend(order.hidden.iter().map(|path| match path.is_dir() {
        true => Mount { typ: Some(MountType::TMPFS), source: None, ..bind(path, false) },
        false => Mount { source: Some("/dev/null".to_owned()), ..bind(path, true) },
    }));
    let read = READ.iter().filter_map(env::var_os).map(PathBuf::from);
    mounts.extend(read.map(|path| bind(&path, true)));
    if let Some(objects) = env::var_os(OBJECTS).map(PathBuf::from) {
        if order.puts_objects {
            fs::create_dir_all(&objects)?;
        }
        mounts.extend(objects.exists().then(|| bind(&objects, false)));
    }
    if let Some(output) = env::var_os(OUTPUT).map(PathBuf::from) {
        // The engine mounts only what exists.
        OpenOptions::new().append(true).create(true).open(&output)?;
        let exports = exports::file(&output);
        mounts.extend(exports.exists().then(|| bind(&exports, false)));
        mounts.push(bind(&output, false));
    }
    Ok(mounts)
}
