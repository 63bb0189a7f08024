//! Encoding of messages into batches of frames.

use super::{
    CgroupVersion, Event, ExitCause, Exited, ListedTask, OnClose, ProcessExit, Request, Spawn,
    SpawnStage, Started, Stream, VERSION, kind,
};
use crate::packed::PackedView;

/// Encoded requests that are sent together.
#[derive(Debug, Default)]
pub struct RequestBatch(Vec<u8>);

/// Encoded events that are sent together.
#[derive(Debug, Default)]
pub struct EventBatch(Vec<u8>);

impl RequestBatch {
    pub fn push(&mut self, request: &Request<'_>) {
        match *request {
            Request::Hello {
                on_close,
                cpu_millis,
                mark,
            } => {
                put_frame(&mut self.0, kind::HELLO, |out| {
                    put_option(
                        out,
                        match on_close {
                            OnClose::Kill => None,
                            OnClose::Keep { for_us } => Some(for_us),
                        },
                    );
                    out.extend(cpu_millis.to_le_bytes());
                    out.extend_from_slice(mark);
                });
            }
            Request::DefineEnvironment {
                id,
                base_id,
                entries,
            } => {
                put_frame(&mut self.0, kind::DEFINE_ENVIRONMENT, |out| {
                    out.extend(id.to_le_bytes());
                    put_option(out, base_id.map(u64::from));
                    out.extend_from_slice(entries.bytes());
                });
            }
            Request::UseCgroups { version, parents } => {
                put_frame(&mut self.0, kind::USE_CGROUPS, |out| {
                    out.push(match version {
                        CgroupVersion::V1 => 1,
                        CgroupVersion::V2 => 2,
                    });
                    out.extend_from_slice(parents.bytes());
                });
            }
            Request::RemoveEnvironment { id } => {
                put_frame(&mut self.0, kind::REMOVE_ENVIRONMENT, |out| {
                    out.extend(id.to_le_bytes())
                });
            }
            Request::Lock { fence, lock } => put_frame(&mut self.0, kind::LOCK, |out| {
                out.extend(fence.to_le_bytes());
                out.extend_from_slice(lock.bytes());
            }),
            Request::Secrets { fence, values } => put_frame(&mut self.0, kind::SECRETS, |out| {
                out.extend(fence.to_le_bytes());
                out.extend_from_slice(values.bytes());
            }),
            Request::Fork {
                fence,
                environment,
                changes,
                argv,
            } => {
                put_frame(&mut self.0, kind::FORK, |out| {
                    out.extend(fence.to_le_bytes());
                    out.extend(environment.to_le_bytes());
                    put_strings(out, changes);
                    put_strings(out, argv);
                });
            }
            Request::Resident { fence, process_set } => {
                put_frame(&mut self.0, kind::RESIDENT, |out| {
                    out.extend(fence.to_le_bytes());
                    out.extend(process_set.to_le_bytes());
                })
            }
            Request::AwaitReleased { fence } => {
                put_frame(&mut self.0, kind::AWAIT_RELEASED, |out| {
                    out.extend(fence.to_le_bytes())
                });
            }
            Request::ReleaseProcessSet { process_set } => {
                put_frame(&mut self.0, kind::RELEASE_PROCESS_SET, |out| {
                    out.extend(process_set.to_le_bytes())
                });
            }
            Request::Spawn(spawn) => {
                put_frame(&mut self.0, kind::SPAWN, |out| put_spawn(out, &spawn))
            }
            Request::Stop { fence, grace_us } => put_frame(&mut self.0, kind::STOP, |out| {
                out.extend(fence.to_le_bytes());
                out.extend(grace_us.to_le_bytes());
            }),
            Request::Kill { fence } => {
                put_frame(&mut self.0, kind::KILL, |out| {
                    out.extend(fence.to_le_bytes())
                });
            }
            Request::Recall { fence } => {
                put_frame(&mut self.0, kind::RECALL, |out| {
                    out.extend(fence.to_le_bytes())
                });
            }
            Request::List => put_frame(&mut self.0, kind::LIST, |_| ()),
            Request::Acknowledge { fence } => {
                put_frame(&mut self.0, kind::ACKNOWLEDGE, |out| {
                    out.extend(fence.to_le_bytes())
                });
            }
            Request::Deadline { at_us } => {
                put_frame(&mut self.0, kind::DEADLINE, |out| {
                    out.extend(at_us.to_le_bytes())
                });
            }
            Request::Shutdown { grace_us } => {
                put_frame(&mut self.0, kind::SHUTDOWN, |out| {
                    out.extend(grace_us.to_le_bytes())
                });
            }
        }
    }

    pub fn append(&mut self, other: &RequestBatch) {
        self.0.extend_from_slice(&other.0);
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(1 << 20);
    }
}

impl EventBatch {
    pub fn push(&mut self, event: &Event<'_>) {
        match event {
            Event::Welcome { pid } => {
                put_frame(&mut self.0, kind::WELCOME, |out| {
                    out.extend(pid.to_le_bytes())
                });
            }
            Event::Started(started) => put_started(&mut self.0, started),
            Event::Output { header, bytes } => put_frame(&mut self.0, kind::OUTPUT, |out| {
                out.extend(header.fence.to_le_bytes());
                out.push(match header.stream {
                    Stream::Stdout => 1,
                    Stream::Stderr => 2,
                });
                out.extend(header.at_us.to_le_bytes());
                out.extend(header.omitted.to_le_bytes());
                out.extend(header.position.to_le_bytes());
                out.extend_from_slice(bytes);
            }),
            Event::Exited(exited) => put_exited(&mut self.0, exited),
            Event::SpawnFailed {
                fence,
                stage,
                errno,
            } => {
                put_frame(&mut self.0, kind::SPAWN_FAILED, |out| {
                    out.extend(fence.to_le_bytes());
                    out.push(match stage {
                        SpawnStage::Pipes => 0,
                        SpawnStage::Directory => 1,
                        SpawnStage::Program => 2,
                        SpawnStage::Guard => 3,
                        SpawnStage::Lock => 4,
                    });
                    out.extend(errno.to_le_bytes());
                });
            }
            Event::Dequeued { fence } => {
                put_frame(&mut self.0, kind::DEQUEUED, |out| {
                    out.extend(fence.to_le_bytes())
                });
            }
            Event::Rejected { fence, started } => put_frame(&mut self.0, kind::REJECTED, |out| {
                out.extend(fence.to_le_bytes());
                out.push(u8::from(*started));
            }),
            Event::TaskList(tasks) => put_frame(&mut self.0, kind::TASK_LIST, |out| {
                put_task_list(out, tasks)
            }),
            Event::ProcessSetReleased { process_set } => {
                put_frame(&mut self.0, kind::PROCESS_SET_RELEASED, |out| {
                    out.extend(process_set.to_le_bytes())
                });
            }
            Event::ForkUnavailable { reason } => {
                put_frame(&mut self.0, kind::FORK_UNAVAILABLE, |out| {
                    out.extend_from_slice(reason.as_bytes())
                });
            }
        }
    }

    pub fn append(&mut self, other: &EventBatch) {
        self.0.extend_from_slice(&other.0);
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(256 << 10);
    }

    /// Empties the batch and returns its outputs.
    pub fn take_outputs(&mut self) -> EventBatch {
        let bytes = std::mem::take(&mut self.0);
        let mut outputs = EventBatch::default();
        let mut rest = &bytes[..];
        while let Some(head) = rest.first_chunk::<4>() {
            let (frame, remainder) = rest.split_at(4 + u32::from_le_bytes(*head) as usize);
            if frame.get(5) == Some(&kind::OUTPUT) {
                outputs.0.extend_from_slice(frame);
            }
            rest = remainder;
        }
        outputs
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0, 0, 0, 0, VERSION, kind]);
    fill(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Encodes a number as `number + 1` and None as 0.
fn put_option(out: &mut Vec<u8>, number: Option<u64>) {
    out.extend(
        number
            .map_or(0, |number| number.saturating_add(1))
            .to_le_bytes(),
    );
}

fn put_spawn(out: &mut Vec<u8>, spawn: &Spawn<'_>) {
    out.extend(spawn.fence.to_le_bytes());
    out.extend(spawn.environment.to_le_bytes());
    put_option(out, spawn.time_limit_us);
    out.extend(spawn.grace_us.to_le_bytes());
    out.extend(spawn.output_max.to_le_bytes());
    out.push(u8::from(spawn.exclusive));
    out.extend(spawn.cpu_millis.to_le_bytes());
    put_option(out, spawn.limits.memory);
    put_option(out, spawn.limits.processes.map(u64::from));
    out.push(u8::from(spawn.limits.is_best_effort));
    for strings in [spawn.directory, spawn.argv, spawn.additions] {
        put_strings(out, strings);
    }
}

fn put_strings(out: &mut Vec<u8>, strings: PackedView<'_>) {
    out.extend((strings.bytes().len() as u32).to_le_bytes());
    out.extend_from_slice(strings.bytes());
}

fn put_started(out: &mut Vec<u8>, started: &Started) {
    put_frame(out, kind::STARTED, |out| {
        out.extend(started.fence.to_le_bytes());
        out.extend(started.pid.to_le_bytes());
        out.extend(started.wall_us.to_le_bytes());
        out.extend(started.boot_us.to_le_bytes());
    });
}

fn put_exited(out: &mut Vec<u8>, exited: &Exited) {
    put_frame(out, kind::EXITED, |out| {
        out.extend(exited.fence.to_le_bytes());
        out.extend(match exited.exit {
            ProcessExit::Code(code) => [0, code],
            ProcessExit::Signal(signal) => [1, signal],
        });
        out.push(cause_code(exited.cause));
        out.extend(exited.duration_us.to_le_bytes());
        out.extend(exited.omitted.to_le_bytes());
        out.extend(exited.usage.cpu_us.to_le_bytes());
        out.extend(exited.usage.peak_memory.to_le_bytes());
    });
}

fn put_task_list(out: &mut Vec<u8>, tasks: &[ListedTask]) {
    for task in tasks {
        let started = task.started.unwrap_or(Started {
            fence: task.fence,
            pid: 0,
            wall_us: 0,
            boot_us: 0,
        });
        out.extend(task.fence.to_le_bytes());
        out.extend([u8::from(task.started.is_some()), cause_code(task.cause)]);
        out.extend(started.pid.to_le_bytes());
        out.extend(started.wall_us.to_le_bytes());
        out.extend(started.boot_us.to_le_bytes());
    }
}

fn cause_code(cause: ExitCause) -> u8 {
    match cause {
        ExitCause::Natural => 0,
        ExitCause::TimeLimit => 1,
        ExitCause::Stopped => 2,
        ExitCause::Killed => 3,
        ExitCause::Shutdown => 4,
        ExitCause::Deadline => 5,
        ExitCause::LoadTimeLimit => 6,
        ExitCause::MemoryLimit => 7,
        ExitCause::ProcessLimit => 8,
    }
}
