//! The replies to commands, with every reason for a refusal.
//!
//! The state remembers replies, so that a repeated request gets the original one. They are therefore
//! a stored format, and one type for all parts of the state machine.

use bincode::{Decode, Encode};
use dagmar_results::RegistryRefusal;
use dagmar_run_log::RunStatus;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::namespace::Namespace;

use crate::exceeded::{ExcessiveSize, LimitExceeded};

/// The reply to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// A deposed leader proposed the batch, or the command was obsolete: retry.
    Dropped,
    /// The staged graph is still being validated, or the run has pending work: retry soon.
    RetryLater,
    Submitted {
        run: RunId,
        number: RunNo,
    },
    Refused(Refusal),
    /// The number of a pipeline's version, the id of a backfill, or the position of the history.
    Created(u64),
}

/// Why a command was rejected. The services map each reason to a stable code and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    RunIdTaken {
        run: RunId,
    },
    NoSuchRun {
        run: RunId,
    },
    RunEnded {
        run: RunId,
        status: RunStatus,
    },
    InvalidGraph {
        reason: String,
    },
    InvalidParameters {
        reason: String,
    },
    /// The steps of an import do not decode.
    InvalidSteps {
        reason: String,
    },
    /// The step of a live run cannot be retried now.
    StepNotRetryable {
        path: String,
        reason: String,
    },
    /// The step was decided or cancelled after the approval was read.
    NotAwaitingApproval,
    NoSuchPool {
        name: String,
    },
    /// A staged payload that the command names is missing or incomplete.
    NotStaged,
    Limit(LimitExceeded),
    /// The request id was used before with other content.
    RequestReused,
    /// Some replica has an older version, which does not know the command.
    UnsupportedByReplicas,
    Member(MemberRefusal),
    Pipeline(PipelineRefusal),
    Results(RegistryRefusal),
    Namespace {
        namespace: Namespace,
        reason: NamespaceRefusal,
    },
    /// The `HistoryLookup` of a submission is too old to show that
    /// its id is free.
    StaleHistory,
    /// The cluster is in maintenance mode, and accepts no new runs.
    Maintenance,
}

impl From<PipelineRefusal> for Refusal {
    fn from(refusal: PipelineRefusal) -> Self {
        Refusal::Pipeline(refusal)
    }
}

impl From<LimitExceeded> for Refusal {
    fn from(exceeded: LimitExceeded) -> Self {
        Refusal::Limit(exceeded)
    }
}

/// Why a change to a namespace was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NamespaceRefusal {
    Exists,
    WasRemoved,
    NotFound,
    IsDefault,
    NotEmpty,
}

/// Why a change or a credential is refused. The texts are names of members.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MemberRefusal {
    UnknownCredential,
    CallerRevoked,
    TokenRevoked,
    TokenUsedUp,
    /// Also for a member that the admin may not see.
    NotFound(String),
    NameTaken(String),
    /// A provider or an external CA asserts the name of another member.
    NameConflict(String),
    Revoked(String),
    NotRevoked(String),
    /// The existing member is not what an invitation describes.
    Mismatch(String),
    FixedRoles(String),
    NotClusterAdmin,
    /// Also for a namespace that does not exist.
    NotNamespaceAdmin(Namespace),
    TooManyTokens(String),
    NamespaceFull(Namespace),
    LastRole(String),
    /// The caller has lost a role during its call.
    RolesChanged,
}

/// Why a change to a deployed pipeline, or one of its runs, is refused.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PipelineRefusal {
    NotFound,
    /// Another version became current meanwhile.
    ConcurrentChange,
    NoSuchVersion(u32),
    /// Each of these pipelines would start the next, and the last is the first.
    Cycle(Vec<String>),
    NoSuchBackfill(u64),
    BackfillEnded(u64),
    /// The due run that a submission names is gone, its plan is outdated, or it is not its turn.
    NotDue,
    /// This pipeline would get another period or time zone, and no reset was requested.
    NeedsReset(String),
    /// The period of this pipeline cannot change while it has runs.
    ResetWhileBusy(String),
    /// A pipeline of a release depends on one that is withdrawn or not deployed.
    MissingDependency {
        pipeline: String,
        dependency: String,
    },
    /// An offset or a window would select among the partitions of a pipeline that has none.
    UnpartitionedUpstream {
        pipeline: String,
        upstream: String,
    },
    /// The partitions with this key would wait forever, because the upstream does not list it.
    MissingKey {
        pipeline: String,
        upstream: String,
        key: String,
    },
    /// The upstream has `max_per_run`, and is the pipeline itself, or one whose results it takes.
    UpstreamWithRanges {
        pipeline: String,
        upstream: String,
    },
    /// The unfinished backfills of the namespace leave no room for another.
    TooManyBackfills,
    /// The periods, keys and windows of this pipeline together exceed a limit.
    TooLarge {
        pipeline: String,
        size: ExcessiveSize,
    },
    RolledBack(RolledBackVersion),
    /// There is nothing to adopt, since this version has not made anything stale.
    NotRolledBack(u32),
    /// The adopted history of the pipeline would consist of too many ranges.
    TooManyAdoptions,
    Replaced(Box<ReplacedRun>),
}

/// A retry would overwrite what another run has written to its partition since.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReplacedRun {
    pub run: RunId,
    /// None if the partition was adopted.
    pub by: Option<RunId>,
    pub pipeline: String,
    pub period: String,
    pub key: Option<String>,
}

impl ReplacedRun {
    pub fn error(&self) -> Error {
        let Self { run, by, .. } = self;
        let mut partition = format!("{} {}", self.pipeline, self.period);
        if let Some(key) = &self.key {
            partition += &format!(" --key {key}");
        }
        let cause = match by {
            Some(by) => format!("{by} has written its partition since"),
            None => "its partition has been adopted since".to_owned(),
        };
        let message = format!("cannot retry {run}, because {cause}");
        let error = Error::new(Code::Usage, message).with_help(format!(
            "dagmar backfill {partition}    builds it with the current version"
        ));
        match by {
            Some(by) => error.with_help(format!("dagmar retry {by}    repeats that run instead")),
            None => error,
        }
    }
}

/// A run would use a version that was rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RolledBackVersion {
    pub pipeline: String,
    pub version: u32,
    /// The version is still the current one, because the rollback has withdrawn its pipeline.
    pub is_withdrawn: bool,
    pub retried: Option<RunId>,
}

impl RolledBackVersion {
    pub fn error(&self) -> Error {
        let Self {
            pipeline, version, ..
        } = self;
        let message = format!("version {version} of {pipeline} was rolled back");
        let mut error = Error::new(Code::Usage, message);
        if self.is_withdrawn {
            error = error
                .with_detail("the rollback has withdrawn the pipeline")
                .with_help("dagmar deploy FILE    deploys a new version")
                .with_help(format!(
                    "dagmar pipeline adopt {pipeline} --version {version}    keeps what this one has built"
                ))
                .with_help(format!(
                    "dagmar pipeline resume {pipeline}    returns to it, once you have adopted that"
                ));
        }
        match &self.retried {
            Some(run) => error.with_help(format!(
                "dagmar retry {run} --latest    uses the current version, once the run has ended"
            )),
            None => error,
        }
    }
}
