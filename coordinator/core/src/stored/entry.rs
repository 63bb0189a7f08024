//! The stored form of log entries. Frozen: whatever was written can be read for ever.

use bincode::config::{self, Configuration};
use bincode::{BorrowDecode, Decode, Encode};
use dagmar_common::envelope::{self, Kind};
use dagmar_common::ids::{
    ClusterId, Digest, Incarnation, RequestId, RunId, RunNo, Session, Term, WorkerId,
};
use dagmar_common::lease::Returned;
use dagmar_common::time::{LogTime, WallTime};

use super::StoredError;
use super::fences::Fences;
use super::hello::{HelloV1, HelloV2};
use super::outcomes::OutcomeV1;
use super::ruleset::RulesetV2;
use super::submission::{ImportV1, PauseV1, RetryStepV1, SubmitV1};
use crate::command::{Batch, Command, Payload, StagedPart, Verdict, WorkerHello};
use crate::ruleset::{LEVEL, Ruleset};

/// A program that does not know the rules of a log refuses its entries as newer. A new version only
/// adds commands, so one form reads all of them.
const VERSION: u16 = LEVEL as u16;

#[derive(Encode, Decode)]
struct BatchV1 {
    term: u64,
    at: u64,
    wall: i64,
    commands: Vec<CommandV1>,
}

/// Variants are numbered by their order; new ones go at the end.
#[derive(Encode, Decode)]
enum CommandV1 {
    /// The leader of a log of level 1, which names no rule set.
    LeaderUp,
    Continue,
    Stage {
        part: PartV1,
        digest: [u8; 32],
        offset: u64,
        total: u64,
        bytes: Vec<u8>,
    },
    Submit(Box<SubmitV1>),
    Cancel {
        request: [u8; 16],
        run: String,
        reason: String,
    },
    Hello(Box<HelloV1>),
    WorkerReady {
        worker: [u8; 16],
        incarnation: (u64, u64),
        session: u64,
    },
    WorkerSuspended {
        worker: [u8; 16],
        session: u64,
    },
    WorkerLost {
        worker: [u8; 16],
        started: Vec<i64>,
        unsent: Vec<i64>,
    },
    Outcomes {
        worker: [u8; 16],
        outcomes: Vec<OutcomeV1>,
    },
    Returned {
        worker: [u8; 16],
        incarnation: (u64, u64),
        returned: Vec<(i64, bool)>,
    },
    Archived {
        run: String,
    },
    Drain {
        worker: [u8; 16],
        is_on: bool,
    },
    RemoveWorker {
        worker: [u8; 16],
    },
    Restored {
        cluster: [u8; 16],
    },
    WorkerRegains {
        worker: [u8; 16],
        incarnation: (u64, u64),
        session: u64,
        regains: Vec<i64>,
    },
    // Added by version 2:
    LeaderUpWith(Box<RulesetV2>),
    HelloWith(Box<HelloV2>),
    // Added by version 3:
    Import(Box<ImportV1>),
    Decided {
        run: u64,
        node: u32,
        ticket: u64,
        /// None: there is no value, and the text says why.
        verdict: (Option<bool>, String),
    },
    Expel {
        member: String,
        until: i64,
    },
    // Added by version 4:
    Compiled {
        run: u64,
        node: u32,
        ticket: u64,
        section: Vec<u8>,
    },
    List {
        run: u64,
        node: u32,
        ticket: u64,
        /// The text, or the digest of a staged one.
        text: Result<Vec<u8>, [u8; 32]>,
    },
    // Added by version 5:
    Pause(PauseV1),
    /// The name of a schedule, and the text that is kept of it.
    Recur(String, Option<Vec<u8>>),
    RetryStep(RetryStepV1),
    // Added by version 6:
    /// The hello of an unhealthy worker, and the reason.
    HelloUnhealthy(Box<HelloV2>, String),
    /// Returned leases, each with its staging failure if it had one.
    NotStaged {
        worker: [u8; 16],
        incarnation: (u64, u64),
        returned: Vec<((i64, bool), Option<String>)>,
    },
}

#[derive(Encode, Decode)]
enum PartV1 {
    Graph,
    Parameters,
    Steps,
    // Added by version 4:
    List,
}

/// Appends one entry in its envelope to `out`.
pub fn encode_batch(batch: &Batch, out: &mut Vec<u8>) {
    encode_batch_at(LEVEL, batch, out);
}

/// The same for replicas that know the rules up to a level; they know all commands of the batch.
pub fn encode_batch_at(level: u32, batch: &Batch, out: &mut Vec<u8>) {
    let mut form = BatchV1::from(batch);
    for command in form.commands.iter_mut().filter(|_| level < 5) {
        if let CommandV1::Outcomes { outcomes, .. } = command {
            outcomes.iter_mut().for_each(OutcomeV1::lower_to_4);
        }
    }
    let mut body = Vec::new();
    write(&form, &mut body);
    envelope::seal_into(Kind::Batch, level as u16, &body, out);
}

pub fn decode_batch(bytes: &[u8]) -> Result<Batch, StoredError> {
    let batch: BatchV1 = open(Kind::Batch, bytes)?;
    Ok(batch.into())
}

const CONFIG: Configuration = config::standard();
/// A stored length is believed only as far as the input could hold it: short input gets little
/// memory.
const FEW_BYTES: usize = 64 << 10;
const FEW_DECODED_BYTES_MAX: usize = 256 * FEW_BYTES;
const DECODED_BYTES_MAX: usize = 1 << 30;

pub(super) fn write(form: &impl Encode, out: &mut Vec<u8>) {
    // Writing to a vector fails only for types that no stored form contains.
    if let Err(error) = bincode::encode_into_std_write(form, out, CONFIG) {
        unreachable!("a stored form that cannot be written: {error}")
    }
}

pub(super) fn read<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, StoredError> {
    let decoded = match bytes.len() {
        0..=FEW_BYTES => {
            bincode::borrow_decode_from_slice(bytes, CONFIG.with_limit::<FEW_DECODED_BYTES_MAX>())
        }
        _ => bincode::borrow_decode_from_slice(bytes, CONFIG.with_limit::<DECODED_BYTES_MAX>()),
    };
    match decoded {
        Ok((form, length)) if length == bytes.len() => Ok(form),
        Ok(_) => Err(StoredError::Malformed("bytes are left over".to_owned())),
        Err(error) => Err(StoredError::Malformed(error.to_string())),
    }
}

fn open<'a, T: BorrowDecode<'a, ()>>(kind: Kind, bytes: &'a [u8]) -> Result<T, StoredError> {
    let (_, body) = envelope::open(kind, VERSION, bytes).map_err(StoredError::Envelope)?;
    read(body)
}

impl From<&Batch> for BatchV1 {
    fn from(batch: &Batch) -> Self {
        let command = |command| CommandV1::of(command, batch.wall);
        BatchV1 {
            term: batch.term.0,
            at: batch.at.0,
            wall: batch.wall.0,
            commands: batch.commands.iter().map(command).collect(),
        }
    }
}

impl From<BatchV1> for Batch {
    fn from(batch: BatchV1) -> Self {
        let wall = WallTime(batch.wall);
        Batch {
            term: Term(batch.term),
            at: LogTime(batch.at),
            wall,
            commands: batch.commands.into_iter().map(|command| command.back(wall)).collect(),
        }
    }
}

impl CommandV1 {
    fn of(command: &Command, wall: WallTime) -> Self {
        let worker = |worker: &WorkerId| worker.0.to_le_bytes();
        let life = |incarnation: &Incarnation| (incarnation.number, incarnation.nonce);
        match command {
            Command::LeaderUp(ruleset) => {
                CommandV1::LeaderUpWith(Box::new(RulesetV2((**ruleset).clone())))
            }
            Command::Continue => CommandV1::Continue,
            Command::Stage { part, digest, offset, total, bytes } => CommandV1::Stage {
                part: part_of(*part),
                digest: digest.0,
                offset: *offset,
                total: *total,
                bytes: bytes.clone(),
            },
            Command::Submit(submit) => CommandV1::Submit(Box::new(submit.into())),
            Command::Import(import) => CommandV1::Import(Box::new((&**import).into())),
            Command::Cancel { request, run, reason } => CommandV1::Cancel {
                request: request.0.to_le_bytes(),
                run: run.to_string(),
                reason: reason.clone(),
            },
            Command::Pause { request, run, by } => CommandV1::Pause(PauseV1::of(request, run, by)),
            Command::RetryStep(retry) => CommandV1::RetryStep(retry.into()),
            Command::Hello(hello) => hello_of(hello),
            Command::WorkerReady { worker: id, incarnation, session, regains } => {
                let (worker, incarnation, session) = (worker(id), life(incarnation), session.0);
                match Fences::pack_all(regains) {
                    none if none.is_empty() => {
                        CommandV1::WorkerReady { worker, incarnation, session }
                    }
                    regains => CommandV1::WorkerRegains { worker, incarnation, session, regains },
                }
            }
            Command::WorkerSuspended { worker: id, session } => {
                CommandV1::WorkerSuspended { worker: worker(id), session: session.0 }
            }
            Command::WorkerLost { worker: id, started, unsent } => CommandV1::WorkerLost {
                worker: worker(id),
                started: Fences::pack_all(started),
                unsent: Fences::pack_all(unsent),
            },
            Command::Outcomes { worker: id, outcomes } => {
                let mut fences = Fences::default();
                let packed = outcomes.iter().map(|one| OutcomeV1::of(one, wall, &mut fences));
                CommandV1::Outcomes { worker: worker(id), outcomes: packed.collect() }
            }
            Command::Returned { worker: id, incarnation, returned } => {
                returned_of(worker(id), life(incarnation), returned)
            }
            Command::Archived { run } => CommandV1::Archived { run: run.to_string() },
            Command::Drain { worker: id, is_on } => {
                CommandV1::Drain { worker: worker(id), is_on: *is_on }
            }
            Command::RemoveWorker { worker: id } => CommandV1::RemoveWorker { worker: worker(id) },
            Command::Restored { cluster } => {
                CommandV1::Restored { cluster: cluster.0.to_le_bytes() }
            }
            Command::Decided { run, node, ticket, verdict } => {
                answer(run.0, *node, *ticket, verdict)
            }
            Command::Recur { name, kept } => CommandV1::Recur(name.clone(), kept.clone()),
            Command::Expel { member, until } => {
                CommandV1::Expel { member: member.clone(), until: until.0 }
            }
        }
    }

    fn back(self, wall: WallTime) -> Command {
        let worker = |bytes| WorkerId(u128::from_le_bytes(bytes));
        let life = |(number, nonce)| Incarnation { number, nonce };
        match self {
            CommandV1::LeaderUp => Command::LeaderUp(Box::new(Ruleset::first())),
            CommandV1::LeaderUpWith(ruleset) => Command::LeaderUp(Box::new(ruleset.0)),
            CommandV1::Continue => Command::Continue,
            CommandV1::Stage { part, digest, offset, total, bytes } => {
                let (part, digest) = (part_back(part), Digest(digest));
                Command::Stage { part, digest, offset, total, bytes }
            }
            CommandV1::Submit(submit) => Command::Submit((*submit).into()),
            CommandV1::Import(import) => Command::Import(Box::new((*import).into())),
            CommandV1::Cancel { request, run, reason } => {
                let (request, run) = (RequestId(u128::from_le_bytes(request)), RunId::new(&run));
                Command::Cancel { request, run, reason }
            }
            CommandV1::Pause(pause) => pause.into(),
            CommandV1::RetryStep(retry) => Command::RetryStep(retry.into()),
            CommandV1::Hello(hello) => Command::Hello((*hello).into()),
            CommandV1::HelloWith(hello) => hello_back(*hello, None),
            CommandV1::HelloUnhealthy(hello, reason) => hello_back(*hello, Some(reason)),
            CommandV1::WorkerReady { worker: id, incarnation, session } => {
                ready_back(worker(id), life(incarnation), session, Vec::new())
            }
            CommandV1::WorkerRegains { worker: id, incarnation, session, regains } => {
                ready_back(worker(id), life(incarnation), session, regains)
            }
            CommandV1::WorkerSuspended { worker: id, session } => {
                Command::WorkerSuspended { worker: worker(id), session: Session(session) }
            }
            CommandV1::WorkerLost { worker: id, started, unsent } => Command::WorkerLost {
                worker: worker(id),
                started: Fences::unpack_all(started),
                unsent: Fences::unpack_all(unsent),
            },
            CommandV1::Outcomes { worker: id, outcomes } => {
                let mut fences = Fences::default();
                let outcomes = outcomes.into_iter().map(|one| one.back(wall, &mut fences));
                Command::Outcomes { worker: worker(id), outcomes: outcomes.collect() }
            }
            CommandV1::Returned { worker: id, incarnation, returned } => {
                let returned = returned.into_iter().map(|lease| (lease, None)).collect();
                returned_back(worker(id), life(incarnation), returned)
            }
            CommandV1::NotStaged { worker: id, incarnation, returned } => {
                returned_back(worker(id), life(incarnation), returned)
            }
            CommandV1::Archived { run } => Command::Archived { run: RunId::new(&run) },
            CommandV1::Drain { worker: id, is_on } => Command::Drain { worker: worker(id), is_on },
            CommandV1::RemoveWorker { worker: id } => Command::RemoveWorker { worker: worker(id) },
            CommandV1::Restored { cluster } => {
                Command::Restored { cluster: ClusterId(u128::from_le_bytes(cluster)) }
            }
            CommandV1::Decided { run, node, ticket, verdict } => {
                decided((run, node, ticket), verdict_back(verdict))
            }
            CommandV1::Compiled { run, node, ticket, section } => {
                decided((run, node, ticket), Verdict::Section(section))
            }
            CommandV1::List { run, node, ticket, text } => {
                let list = text.map_or_else(|it| Payload::Staged(Digest(it)), Payload::Inline);
                decided((run, node, ticket), Verdict::List(list))
            }
            CommandV1::Recur(name, kept) => Command::Recur { name, kept },
            CommandV1::Expel { member, until } => Command::Expel { member, until: WallTime(until) },
        }
    }
}

fn part_of(part: StagedPart) -> PartV1 {
    match part {
        StagedPart::Graph => PartV1::Graph,
        StagedPart::Parameters => PartV1::Parameters,
        StagedPart::Steps => PartV1::Steps,
        StagedPart::List => PartV1::List,
    }
}

fn part_back(part: PartV1) -> StagedPart {
    match part {
        PartV1::Graph => StagedPart::Graph,
        PartV1::Parameters => StagedPart::Parameters,
        PartV1::Steps => StagedPart::Steps,
        PartV1::List => StagedPart::List,
    }
}

/// The stored form of the answer to a step's question.
fn answer(run: u64, node: u32, ticket: u64, verdict: &Verdict) -> CommandV1 {
    let list = |text| CommandV1::List { run, node, ticket, text };
    let verdict = match verdict {
        Verdict::True => (Some(true), String::new()),
        Verdict::Approved(by) => (Some(true), by.to_string()),
        Verdict::False => (Some(false), String::new()),
        Verdict::Fault(why) => (None, why.to_string()),
        Verdict::Section(graph) => {
            return CommandV1::Compiled { run, node, ticket, section: graph.clone() };
        }
        Verdict::List(Payload::Inline(text)) => return list(Ok(text.clone())),
        Verdict::List(Payload::Staged(digest)) => return list(Err(digest.0)),
    };
    CommandV1::Decided { run, node, ticket, verdict }
}

fn decided((run, node, ticket): (u64, u32, u64), verdict: Verdict) -> Command {
    Command::Decided { run: RunNo(run), node, ticket, verdict }
}

fn hello_of(hello: &WorkerHello) -> CommandV1 {
    match &hello.unhealthy {
        Some(reason) => CommandV1::HelloUnhealthy(Box::new(hello.into()), reason.clone()),
        None => CommandV1::HelloWith(Box::new(hello.into())),
    }
}

fn hello_back(hello: HelloV2, unhealthy: Option<String>) -> Command {
    Command::Hello(WorkerHello { unhealthy, ..hello.into() })
}

fn ready_back(
    worker: WorkerId,
    incarnation: Incarnation,
    session: u64,
    regains: Vec<i64>,
) -> Command {
    let (session, regains) = (Session(session), Fences::unpack_all(regains));
    Command::WorkerReady { worker, incarnation, session, regains }
}

fn returned_of(worker: [u8; 16], incarnation: (u64, u64), returned: &[Returned]) -> CommandV1 {
    let mut fences = Fences::default();
    let leases = returned.iter().map(|one| (fences.pack(one.fence), one.started));
    if returned.iter().all(|one| one.staging_failure.is_none()) {
        return CommandV1::Returned { worker, incarnation, returned: leases.collect() };
    }
    let failures = returned.iter().map(|one| one.staging_failure.as_deref().map(str::to_owned));
    CommandV1::NotStaged { worker, incarnation, returned: leases.zip(failures).collect() }
}

fn returned_back(
    worker: WorkerId,
    incarnation: Incarnation,
    returned: Vec<((i64, bool), Option<String>)>,
) -> Command {
    let mut fences = Fences::default();
    let returned = returned.into_iter().map(|((gap, started), failure)| Returned {
        fence: fences.unpack(gap),
        started,
        staging_failure: failure.map(Into::into),
    });
    Command::Returned { worker, incarnation, returned: returned.collect() }
}

fn verdict_back((value, why): (Option<bool>, String)) -> Verdict {
    match value {
        Some(true) if why.is_empty() => Verdict::True,
        Some(true) => Verdict::Approved(why.into()),
        Some(false) => Verdict::False,
        None => Verdict::Fault(why.into()),
    }
}
