//! Runs one step's container on Docker or Podman, from pulling its image to its exit code.
//!
//! This code runs in the client process, which the supervisor starts in place of the step's
//! command. It forwards the container's output and SIGTERM, so that the supervisor can treat it
//! like any other step. The broker, which runs containers for users without access to the engine,
//! shares [`create_body`] and [`execute`].

use std::collections::HashMap;
use std::time::Duration;
use std::{env, io};

use bollard::models::{
    ContainerCreateBody, HostConfig, HostConfigLogConfig, ImageInspect, Mount, MountType,
};
use dagmar_daemon::tasks;
use dagmar_daemon::terminal::TerminalGuard;
use dagmar_integrations::container_engine;
use dagmar_supervisor::environment::{FENCE_VARIABLE, MARK_VARIABLE};
use dagmar_supervisor::limits::BEST_EFFORT_OOM_SCORE;
use dagmar_supervisor::protocol::Usage;
use dagmar_types::code_identity;
use dagmar_types::collections::{SortedMap, SortedSet};
use rustix::termios::Termios;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::StreamExt;

use super::engine::Engine;
use super::error::{ContainerError, engine_message};
use super::images::ImageResolver;
use super::private_files::{Bind, PrivateFiles};
use super::reaper::Reaper;
use super::registry::RegistryLogin;
use super::spec::ContainerSpec;
use super::terminal::{self, forward_stdin};
use super::user::ContainerUser;
use super::{gpus, mounts, report};
use crate::task::variables;

/// How often to check that the supervisor is still alive.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The CPU scheduler period to which the container's quota refers.
const PERIOD_US: i64 = 100_000;

/// The process of a container, as the environment of its client describes it.
#[derive(Serialize, Deserialize)]
pub struct ContainerProcess {
    argv: Vec<String>,
    env: SortedMap<String, String>,
    run: String,
    step: String,
}

#[derive(Serialize, Deserialize)]
pub struct ContainerExit {
    code: u8,
    image: String,
    /// CPU time in microseconds, and peak memory.
    usage: Option<(u64, u64)>,
    was_oom_killed: bool,
}

/// Why a container has to end.
pub enum Interrupt {
    /// The step is being stopped, so the container gets SIGTERM.
    Terminate,
    /// The supervisor or the client is gone, so the container is removed without an outcome.
    Abandon,
}

impl ContainerProcess {
    /// `declared` are the variables to pass, besides the parameters and ours.
    pub fn of_step(declared: &SortedSet<String>, argv: Vec<String>) -> ContainerProcess {
        let [run, step] =
            ["DAGMAR_RUN", "DAGMAR_STEP"].map(|name| env::var(name).unwrap_or_default());
        ContainerProcess {
            argv,
            env: variables::of_container(declared).collect(),
            run,
            step,
        }
    }

    /// Gives the user a name and a home, and returns the mounts that this needs.
    pub fn log_in(
        &mut self,
        user: &ContainerUser,
        files: &PrivateFiles,
    ) -> io::Result<Vec<mounts::Mount>> {
        self.env
            .entry("USER".to_owned())
            .or_insert_with(|| user.name.clone());
        if !self.env.contains_key("HOME") {
            let home = files.add_directory("home")?;
            self.env
                .insert("HOME".to_owned(), home.to_string_lossy().into_owned());
        }
        user.accounts(&self.env["HOME"], files)
    }
}

impl ContainerExit {
    /// Reports the container's image and usage to the worker, and returns its exit code.
    pub fn report(self) -> Result<u8, ContainerError> {
        report(code_identity::IMAGE, &self.image)?;
        // Without a sample the usage is unknown, and must not be mistaken for that of this process.
        let usage = self
            .usage
            .map(|(cpu_us, peak_memory)| format!("{cpu_us} {peak_memory}"));
        report(code_identity::USAGE, usage.as_deref().unwrap_or("unknown"))?;
        if self.was_oom_killed {
            report(code_identity::OUT_OF_MEMORY, "killed")?;
        }
        Ok(self.code)
    }
}

/// Handles SIGTERM from here on, and returns a function that waits for the next interrupt.
pub fn supervisor_interrupts() -> Result<impl AsyncFnMut() -> Interrupt, ContainerError> {
    let mut sigterm = signal(SignalKind::terminate()).map_err(ContainerError::SignalHandler)?;
    let parent = rustix::process::getppid();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    Ok(async move || {
        while rustix::process::getppid() == parent {
            tokio::select! {
                _ = sigterm.recv() => return Interrupt::Terminate,
                _ = ticks.tick() => {}
            }
        }
        Interrupt::Abandon
    })
}

/// Runs the command line `argv` in the specified container and returns its exit code.
pub async fn run(
    engine: &Engine,
    spec: &ContainerSpec,
    argv: Vec<String>,
) -> Result<u8, ContainerError> {
    let images = ImageResolver {
        engine,
        login: RegistryLogin::received(),
        credentials: None,
        private_images: None,
    };
    let image = images.resolve(spec).await?;
    let user = ContainerUser::of_this_process(engine).await;
    let variable = |name| env::var(name).unwrap_or_default();
    let mark: String = variable(MARK_VARIABLE).chars().take(8).collect();
    let name = format!("dagmar-{mark}-{}", variable(FENCE_VARIABLE));

    // SIGTERM is handled only from here on. During the pull, it may end this process at once.
    let interrupts = supervisor_interrupts()?;
    let reaper = Reaper::start(&name).map_err(ContainerError::Reaper)?;
    let files = PrivateFiles::in_scratch().map_err(ContainerError::Mounts)?;
    let mut body = prepare_body(spec, argv, &user, &files).map_err(ContainerError::Mounts)?;

    // An address such as that of a local tracker must mean the same as in other steps.
    body.host_config.get_or_insert_default().network_mode = Some("host".to_owned());
    // A container does not descend from its client, and would not inherit `no_new_privs`.
    if rustix::thread::no_new_privs() == Ok(true) {
        forbid_privileges(&mut body);
    }
    let exit = execute(engine, &name, spec, image, body, interrupts).await;
    engine.remove(&name).await;
    reaper.release();
    exit?.report()
}

fn prepare_body(
    spec: &ContainerSpec,
    argv: Vec<String>,
    user: &ContainerUser,
    files: &PrivateFiles,
) -> io::Result<ContainerCreateBody> {
    let mut process = ContainerProcess::of_step(&spec.variables, argv);
    let mut mounts = mounts::mounts(spec)?;
    // Root has a name and a home in the image, and may want to add users there.
    if !rustix::process::geteuid().is_root() {
        mounts.extend(process.log_in(user, files)?);
    }
    Ok(create_body(spec, process, user, files.binds(&mounts)?))
}

/// Creates a container and forwards its output until it exits. The caller removes it.
pub async fn execute(
    engine: &Engine,
    name: &str,
    spec: &ContainerSpec,
    image: ImageInspect,
    body: ContainerCreateBody,
    mut next_interrupt: impl AsyncFnMut() -> Interrupt,
) -> Result<ContainerExit, ContainerError> {
    let id = image.id.clone().unwrap_or_else(|| spec.image.clone());
    let attach_stdin = spec.tools.is_some();
    let terminal = if attach_stdin {
        TerminalGuard::change(Termios::make_raw)
    } else {
        None
    };
    let body = ContainerCreateBody {
        image: Some(id.clone()),
        tty: Some(terminal.is_some()),
        ..body
    };

    gpus::create_container(engine, name, body, &spec.gpus).await?;
    let attached = engine
        .start(name, attach_stdin)
        .await
        .map_err(|error| gpus::with_advice(engine_message(&error), &spec.gpus))
        .map_err(ContainerError::Start)?;
    if attach_stdin {
        tasks::spawn(forward_stdin(attached.input));
    }

    // Until the container exits, track its usage and pass on interrupts and terminal sizes.
    let mut size = None;
    let mut exited = Box::pin(engine.follow(name, attached.output));
    let mut samples = Box::pin(engine.usage(name));
    let mut usage = None::<Usage>;
    let mut is_stopping = false;
    let code = loop {
        if terminal.is_some()
            && let Some(current_size) = terminal::size()
            && size != Some(current_size)
        {
            engine.resize(name, current_size).await;
            size = Some(current_size);
        }

        tokio::select! {
            code = &mut exited => break code.map_err(ContainerError::Engine)?,
            Some(sample) = samples.next() => {
                let earlier = usage.map_or(0, |usage| usage.peak_memory);
                usage = Some(Usage { peak_memory: sample.peak_memory.max(earlier), ..sample });
            }
            interrupt = next_interrupt() => match interrupt {
                Interrupt::Terminate => {
                    is_stopping = true;
                    engine.terminate(name).await;
                }
                Interrupt::Abandon => return Err(ContainerError::Abandoned),
            },
            // The kernel drops a signal for PID 1 until that has installed its handler.
            () = tokio::time::sleep(POLL_INTERVAL), if is_stopping && spec.init.is_some() => {
                engine.terminate(name).await;
            }
            () = tokio::time::sleep(POLL_INTERVAL), if terminal.is_some() => {}
        }
    };

    let was_oom_killed = code != 0 && engine.was_oom_killed(name).await;
    if was_oom_killed {
        let limit_mib = spec.limits.memory >> 20;
        eprintln!("dagmar: the container exceeded the step's memory limit ({limit_mib} MiB)");
    }

    Ok(ContainerExit {
        code: u8::try_from(code).unwrap_or(u8::MAX),
        image: container_engine::digests(image)
            .into_iter()
            .next()
            .unwrap_or(id),
        usage: usage.map(|usage| (usage.cpu_us, usage.peak_memory)),
        was_oom_killed,
    })
}

/// Keeps the setuid programs and file capabilities of an image from taking effect.
pub fn forbid_privileges(body: &mut ContainerCreateBody) {
    body.host_config.get_or_insert_default().security_opt = Some(vec!["no-new-privileges".into()]);
}

pub fn create_body(
    spec: &ContainerSpec,
    process: ContainerProcess,
    user: &ContainerUser,
    mounts: Vec<Bind>,
) -> ContainerCreateBody {
    let limits = HostConfig {
        // An init process forwards SIGTERM, which PID 1 would ignore without a handler.
        init: Some(spec.init.is_none()),
        group_add: Some(user.groups.iter().map(u32::to_string).collect()),
        shm_size: i64::try_from(shared_memory_bytes(spec.limits.memory)).ok(),
        cpu_period: Some(PERIOD_US),
        cpu_quota: Some(i64::from(spec.limits.cpu_millis) * PERIOD_US / 1_000),
        memory: Some(i64::try_from(spec.limits.memory).unwrap_or(i64::MAX)),
        // No swap beyond the memory.
        memory_swap: Some(i64::try_from(spec.limits.memory).unwrap_or(i64::MAX)),
        pids_limit: spec.limits.max_processes.map(i64::from),
        oom_score_adj: spec.limits.is_best_effort.then_some(BEST_EFFORT_OOM_SCORE),
        mounts: Some(mounts.into_iter().map(engine_mount).collect()),
        // The client forwards the output, so the engine need not store it too.
        log_config: Some(HostConfigLogConfig {
            typ: Some("none".to_owned()),
            config: None,
        }),
        ..HostConfig::default()
    };
    let env = process
        .env
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    ContainerCreateBody {
        // The command replaces whatever the image would run.
        entrypoint: Some(process.argv),
        env: Some(env.collect()),
        user: Some(format!("{}:{}", user.uid, user.gid)),
        working_dir: Some(spec.working_dir.to_string_lossy().into_owned()),
        labels: Some(HashMap::from([
            ("dagmar.run".to_owned(), process.run),
            ("dagmar.step".to_owned(), process.step),
        ])),
        attach_stdin: Some(spec.tools.is_some()),
        open_stdin: Some(spec.tools.is_some()),
        stdin_once: Some(spec.tools.is_some()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        host_config: Some(limits),
        ..ContainerCreateBody::default()
    }
}

/// The size of /dev/shm, whose default of 64 MB is too small for data loaders. Its files count
/// against `memory`. Without that limit, it has the size that is usual on a host.
fn shared_memory_bytes(memory: u64) -> u64 {
    if memory > 0 {
        return memory;
    }
    let host = rustix::system::sysinfo();
    host.totalram * u64::from(host.mem_unit) / 2
}

fn engine_mount(bind: Bind) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(bind.source.to_string_lossy().into_owned()),
        target: Some(bind.target.to_string_lossy().into_owned()),
        read_only: Some(bind.is_read_only),
        ..Mount::default()
    }
}
