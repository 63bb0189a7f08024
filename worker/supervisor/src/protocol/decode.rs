//! Decoding of messages. Arbitrary bytes yield a message or an error, never a panic.

use super::{
    CgroupVersion, Event, ExitCause, Exited, Limits, ListedTask, MalformedFrame, OnClose,
    OutputHeader, ProcessExit, Request, Spawn, SpawnStage, Started, Stream, Usage, VERSION,
    VERSION_MIN, kind,
};
use crate::packed::PackedView;

impl<'a> Request<'a> {
    pub fn decode(body: &'a [u8]) -> Result<Self, MalformedFrame> {
        let (kind, mut fields) = split_header(body)?;
        let request = match kind {
            kind::HELLO => read_hello(&mut fields),
            kind::DEFINE_ENVIRONMENT => read_environment(&mut fields),
            kind::REMOVE_ENVIRONMENT => fields.u32().map(|id| Request::RemoveEnvironment { id }),
            kind::USE_CGROUPS => read_cgroups(&mut fields),
            kind::LOCK => read_lock(&mut fields),
            kind::SECRETS => read_secrets(&mut fields),
            kind::FORK => read_fork(&mut fields),
            kind::RESIDENT => read_resident(&mut fields),
            kind::AWAIT_RELEASED => fields.u64().map(|fence| Request::AwaitReleased { fence }),
            kind::RELEASE_PROCESS_SET => fields
                .u64()
                .map(|process_set| Request::ReleaseProcessSet { process_set }),
            kind::SPAWN => read_spawn(&mut fields).map(Request::Spawn),
            kind::STOP => read_stop(&mut fields),
            kind::KILL => fields.u64().map(|fence| Request::Kill { fence }),
            kind::RECALL => fields.u64().map(|fence| Request::Recall { fence }),
            kind::LIST => Some(Request::List),
            kind::ACKNOWLEDGE => fields.u64().map(|fence| Request::Acknowledge { fence }),
            kind::DEADLINE => fields.u64().map(|at_us| Request::Deadline { at_us }),
            kind::SHUTDOWN => fields.u64().map(|grace_us| Request::Shutdown { grace_us }),
            found => return Err(MalformedFrame::Kind { found }),
        };
        fields.finish(kind, request)
    }
}

impl<'a> Event<'a> {
    pub fn decode(body: &'a [u8]) -> Result<Self, MalformedFrame> {
        let (kind, mut fields) = split_header(body)?;
        let event = match kind {
            kind::WELCOME => fields.u32().map(|pid| Event::Welcome { pid }),
            kind::STARTED => read_started(&mut fields).map(Event::Started),
            kind::OUTPUT => read_output(&mut fields),
            kind::EXITED => read_exited(&mut fields).map(Event::Exited),
            kind::SPAWN_FAILED => read_spawn_failed(&mut fields),
            kind::DEQUEUED => fields.u64().map(|fence| Event::Dequeued { fence }),
            kind::REJECTED => read_rejected(&mut fields),
            kind::TASK_LIST => read_task_list(&mut fields).map(Event::TaskList),
            kind::PROCESS_SET_RELEASED => fields
                .u64()
                .map(|process_set| Event::ProcessSetReleased { process_set }),
            kind::FORK_UNAVAILABLE => std::str::from_utf8(fields.rest())
                .ok()
                .map(|reason| Event::ForkUnavailable { reason }),
            found => return Err(MalformedFrame::Kind { found }),
        };
        fields.finish(kind, event)
    }
}

fn split_header(body: &[u8]) -> Result<(u8, Fields<'_>), MalformedFrame> {
    let [version, kind, fields @ ..] = body else {
        return Err(MalformedFrame::Fields { kind: 0 });
    };
    if !(VERSION_MIN..=VERSION).contains(version) {
        return Err(MalformedFrame::Version { found: *version });
    }
    Ok((*kind, Fields(fields)))
}

fn read_hello<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    let on_close = match fields.option()? {
        None => OnClose::Kill,
        Some(for_us) => OnClose::Keep { for_us },
    };
    let cpu_millis = fields.u32()?;
    let mark = fields.rest();
    (!mark.contains(&0)).then_some(Request::Hello {
        on_close,
        cpu_millis,
        mark,
    })
}

fn read_environment<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    let id = fields.u32()?;
    let base_id = match fields.option()? {
        Some(base_id) => Some(u32::try_from(base_id).ok()?),
        None => None,
    };
    let entries = PackedView::from_bytes(fields.rest())?;
    Some(Request::DefineEnvironment {
        id,
        base_id,
        entries,
    })
}

fn read_cgroups<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    let version = match fields.u8()? {
        1 => CgroupVersion::V1,
        2 => CgroupVersion::V2,
        _ => return None,
    };
    let parents = PackedView::from_bytes(fields.rest())?;
    (parents.iter().count() == 2).then_some(Request::UseCgroups { version, parents })
}

fn read_lock<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    let fence = fields.u64()?;
    let lock = PackedView::from_bytes(fields.rest())?;
    (lock.iter().count() == 2).then_some(Request::Lock { fence, lock })
}

fn read_secrets<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    let fence = fields.u64()?;
    let values = PackedView::from_bytes(fields.rest())?;
    Some(Request::Secrets { fence, values })
}

fn read_fork<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    let fence = fields.u64()?;
    let environment = fields.u32()?;
    let changes = fields.strings()?;
    let argv = fields.strings()?;
    Some(Request::Fork {
        fence,
        environment,
        changes,
        argv,
    })
}

fn read_resident<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    Some(Request::Resident {
        fence: fields.u64()?,
        process_set: fields.u64()?,
    })
}

fn read_spawn<'a>(fields: &mut Fields<'a>) -> Option<Spawn<'a>> {
    let fence = fields.u64()?;
    let environment = fields.u32()?;
    let time_limit_us = fields.option()?;
    let grace_us = fields.u64()?;
    let output_max = fields.u64()?;
    let exclusive = fields.flag()?;
    let cpu_millis = fields.u32()?;
    let memory = fields.option()?;
    let processes = fields.option()?.map(u32::try_from).transpose().ok()?;
    let is_best_effort = fields.flag()?;
    let directory = fields.strings()?;
    let argv = fields.strings()?;
    let additions = fields.strings()?;
    let is_valid = directory.iter().count() == 1 && !argv.is_empty();
    is_valid.then_some(Spawn {
        fence,
        environment,
        additions,
        directory,
        argv,
        time_limit_us,
        grace_us,
        output_max,
        exclusive,
        cpu_millis,
        limits: Limits {
            memory,
            processes,
            is_best_effort,
        },
    })
}

fn read_stop<'a>(fields: &mut Fields<'a>) -> Option<Request<'a>> {
    Some(Request::Stop {
        fence: fields.u64()?,
        grace_us: fields.u64()?,
    })
}

fn read_started(fields: &mut Fields<'_>) -> Option<Started> {
    Some(Started {
        fence: fields.u64()?,
        pid: fields.u32()?,
        wall_us: fields.u64()? as i64,
        boot_us: fields.u64()?,
    })
}

fn read_output<'a>(fields: &mut Fields<'a>) -> Option<Event<'a>> {
    let fence = fields.u64()?;
    let stream = match fields.u8()? {
        1 => Stream::Stdout,
        2 => Stream::Stderr,
        _ => return None,
    };

    let at_us = fields.u64()? as i64;
    let omitted = fields.u64()?;
    let position = fields.u64()?;
    let header = OutputHeader {
        fence,
        stream,
        at_us,
        omitted,
        position,
    };
    Some(Event::Output {
        header,
        bytes: fields.rest(),
    })
}

fn read_exited(fields: &mut Fields<'_>) -> Option<Exited> {
    let fence = fields.u64()?;
    let exit = match (fields.u8()?, fields.u8()?) {
        (0, code) => ProcessExit::Code(code),
        (1, signal) => ProcessExit::Signal(signal),
        _ => return None,
    };

    let cause = fields.cause()?;
    let duration_us = fields.u64()?;
    let omitted = fields.u64()?;
    let usage = Usage {
        cpu_us: fields.u64()?,
        peak_memory: fields.u64()?,
    };
    Some(Exited {
        fence,
        exit,
        cause,
        duration_us,
        omitted,
        usage,
    })
}

fn read_spawn_failed<'a>(fields: &mut Fields<'a>) -> Option<Event<'a>> {
    let fence = fields.u64()?;
    let stage = match fields.u8()? {
        0 => SpawnStage::Pipes,
        1 => SpawnStage::Directory,
        2 => SpawnStage::Program,
        3 => SpawnStage::Guard,
        4 => SpawnStage::Lock,
        _ => return None,
    };

    Some(Event::SpawnFailed {
        fence,
        stage,
        errno: fields.u32()? as i32,
    })
}

fn read_rejected<'a>(fields: &mut Fields<'a>) -> Option<Event<'a>> {
    let fence = fields.u64()?;
    let started = fields.flag()?;
    Some(Event::Rejected { fence, started })
}

fn read_task_list(fields: &mut Fields<'_>) -> Option<Vec<ListedTask>> {
    let mut tasks = Vec::new();
    while !fields.0.is_empty() {
        let fence = fields.u64()?;
        let has_started = fields.flag()?;
        let cause = fields.cause()?;
        let pid = fields.u32()?;
        let wall_us = fields.u64()? as i64;
        let started = Started {
            fence,
            pid,
            wall_us,
            boot_us: fields.u64()?,
        };
        let placeholder = Started {
            fence,
            pid: 0,
            wall_us: 0,
            boot_us: 0,
        };
        if !has_started && started != placeholder {
            return None;
        }

        tasks.push(ListedTask {
            fence,
            started: has_started.then_some(started),
            cause,
        });
    }
    Some(tasks)
}

/// The undecoded rest of a message.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn u8(&mut self) -> Option<u8> {
        self.chunk::<1>().map(|[byte]| *byte)
    }

    fn u32(&mut self) -> Option<u32> {
        self.chunk().copied().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.chunk().copied().map(u64::from_le_bytes)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn cause(&mut self) -> Option<ExitCause> {
        Some(match self.u8()? {
            0 => ExitCause::Natural,
            1 => ExitCause::TimeLimit,
            2 => ExitCause::Stopped,
            3 => ExitCause::Killed,
            4 => ExitCause::Shutdown,
            5 => ExitCause::Deadline,
            6 => ExitCause::LoadTimeLimit,
            7 => ExitCause::MemoryLimit,
            8 => ExitCause::ProcessLimit,
            _ => return None,
        })
    }

    fn option(&mut self) -> Option<Option<u64>> {
        self.u64().map(|number| number.checked_sub(1))
    }

    fn strings(&mut self) -> Option<PackedView<'a>> {
        let length = self.u32()? as usize;
        let (strings, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        PackedView::from_bytes(strings)
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn chunk<const N: usize>(&mut self) -> Option<&'a [u8; N]> {
        let (chunk, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(chunk)
    }

    fn finish<T>(self, kind: u8, message: Option<T>) -> Result<T, MalformedFrame> {
        match message {
            Some(message) if self.0.is_empty() => Ok(message),
            _ => Err(MalformedFrame::Fields { kind }),
        }
    }
}
