//! The errors for requests that the state machine has refused or dropped, or that are malformed.
//!
//! The state machine answers with a typed [`Refusal`]. This file adds the error code, the message
//! and the advice. The code matters to clients, which repeat idempotent calls on `Unreachable`.

use dagmar_run_log::display;
use dagmar_state_machine::members::{ROWS_PER_NAMESPACE_MAX, TOKENS_PER_MEMBER_MAX};
use dagmar_state_types::exceeded::{LimitExceeded, NamespaceLimit};
use dagmar_state_types::reply::{MemberRefusal, NamespaceRefusal, PipelineRefusal, Refusal, Reply};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::format_step_path;

/// Fails if the command was dropped or refused.
pub fn check_reply(reply: Reply) -> Result<(), Error> {
    match reply {
        Reply::Dropped => Err(leader_changed_error()),
        Reply::Refused(refusal) => Err(refusal_error(refusal)),
        Reply::Done | Reply::RetryLater | Reply::Submitted { .. } | Reply::Created(_) => Ok(()),
    }
}

/// The error for a call interrupted by a change of leader. Clients retry it, and the new leader
/// determines whether it took effect.
pub fn leader_changed_error() -> Error {
    Error::new(
        Code::Unreachable,
        "another coordinator has become the leader",
    )
    .with_help("try again")
}

pub fn no_such_run(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("run {run} not found")).with_help("dagmar ls")
}

pub fn refusal_error(refusal: Refusal) -> Error {
    match refusal {
        Refusal::RunIdTaken { run } => {
            Error::new(Code::RunIdTaken, format!("run id {run} is already in use"))
                .with_help("choose another --run-id, or omit it")
        }
        Refusal::Results(refusal) => refusal.into(),
        Refusal::NoSuchRun { run } => no_such_run(&run),
        Refusal::RunEnded { run, status } => {
            let status = display::run_status_label(status);
            Error::new(Code::RunEnded, format!("{run} has ended: {status}"))
                .with_help(format!("dagmar show {run}"))
        }
        Refusal::InvalidGraph { reason } => {
            Error::new(Code::BadGraph, "the graph is invalid").with_detail(reason)
        }
        Refusal::InvalidParameters { reason } => {
            Error::new(Code::BadPipeline, "the parameters are invalid").with_detail(reason)
        }
        Refusal::InvalidSteps { reason } => {
            Error::new(Code::Internal, "cannot read the steps of the earlier run")
                .with_detail(reason)
        }
        Refusal::StepNotRetryable { path, reason } => {
            let path = format_step_path(&path);
            let message = format!("cannot retry {path} while the run is in progress");
            Error::new(Code::StillRunning, message)
                .with_detail(reason)
                .with_help("try again when the run has ended")
        }
        Refusal::NotAwaitingApproval => {
            Error::new(Code::NotFound, "the step is no longer waiting for approval")
        }
        Refusal::Member(refusal) => member_error(refusal),
        Refusal::NoSuchPool { name } => dagmar_types::pool::not_found(&name),
        Refusal::Limit(exceeded) => limit_error(&exceeded),
        // The submission is repeated internally after these, so they surface only if that fails
        // too.
        Refusal::NotStaged | Refusal::StaleHistory => Error::new(
            Code::Busy,
            "too many concurrent submissions; try again later",
        ),
        Refusal::Maintenance => Error::new(
            Code::Busy,
            "the cluster is in maintenance mode, and accepts no new runs",
        )
        .with_help("try again after an operator has run `dagmar cluster maintenance off`"),
        Refusal::Namespace { namespace, reason } => namespace_error(&namespace, reason),
        Refusal::UnsupportedByReplicas => Error::new(
            Code::Newer,
            "a coordinator in this cluster runs an older version",
        )
        .with_detail("that version does not support this request")
        .with_help("upgrade all coordinators, then try again"),
        Refusal::Pipeline(refusal) => pipeline_error(refusal),
        Refusal::RequestReused => Error::new(
            Code::RequestReused,
            "this request id was already used for a different request",
        ),
    }
}

fn limit_error(exceeded: &LimitExceeded) -> Error {
    const RAISE_LIMIT: &str = "an operator can raise `--state-limit` on the coordinators";
    const WAIT: &str = "wait until runs have ended, or cancel some";

    let full = Error::new(Code::NamespaceFull, exceeded.to_string());
    match exceeded.limit {
        NamespaceLimit::Size { .. } => Error {
            code: Code::BadPipeline,
            ..full
        }
        .with_help("replace similar steps by a map, or split the run")
        .with_help(RAISE_LIMIT),
        NamespaceLimit::State { .. } => full
            .with_help(WAIT)
            .with_help("remove the pipelines that are no longer needed")
            .with_help(RAISE_LIMIT),
        NamespaceLimit::QueuedRuns(_) => full.with_help(WAIT),
        NamespaceLimit::DueRuns(_) => full.with_help(
            "dagmar pipeline ls    resume or remove the pipelines whose runs cannot start",
        ),
        NamespaceLimit::Partitions(_) => {
            full.with_help("dagmar pipeline rm NAME    forgets all partitions of that pipeline")
        }
        NamespaceLimit::Requirements(_) => full.with_help(
            "use fewer combinations of resources, labels, priority, pool, mutex and time_limit",
        ),
    }
}

pub fn member_error(refusal: MemberRefusal) -> Error {
    let invalid = |message: &str| {
        Error::new(Code::Forbidden, message)
            .with_help("ask an admin for a new token from `dagmar token create`")
    };
    let usage = |message: String| Error::new(Code::Usage, message);
    match refusal {
        MemberRefusal::UnknownCredential => invalid(
            "this cluster no longer knows your credentials",
        )
        .with_detail("their member was removed, or the cluster was restored from an older backup"),
        MemberRefusal::CallerRevoked => invalid("you were removed from this cluster"),
        MemberRefusal::TokenRevoked => invalid("the token was revoked"),
        MemberRefusal::RolesChanged => Error::new(
            Code::Forbidden,
            "you lost a role while this request was being served",
        )
        .with_help("try again, if your remaining roles allow it"),
        MemberRefusal::TokenUsedUp => invalid("the token has already been used"),
        MemberRefusal::NotFound(name) => Error::new(
            Code::NotFound,
            format!("member or token {} not found", sanitize(&name)),
        )
        .with_help("dagmar member ls")
        .with_help("dagmar token ls"),
        MemberRefusal::NameTaken(name) => usage(format!("a member named {name} already exists"))
            .with_help("choose another name, or pass --reuse to give that member another token"),
        MemberRefusal::NameConflict(name) => Error::new(
            Code::Forbidden,
            format!("the name {name} belongs to another member"),
        )
        .with_help(format!(
            "dagmar token revoke {name} && dagmar member rm {name}    as an admin, frees it"
        )),
        MemberRefusal::Revoked(name) => usage(format!("{name} is revoked")).with_help(format!(
            "dagmar member rm {name}    frees the name for a new member"
        )),
        MemberRefusal::NotRevoked(name) => usage(format!("{name} still has access"))
            .with_help(format!("dagmar token revoke {name}    revokes it first")),
        MemberRefusal::LastRole(name) => usage(format!("{name} would have no role left"))
            .with_help(format!("dagmar token revoke {name}    ends its access")),
        MemberRefusal::Mismatch(name) => {
            usage(format!("{name} has other roles or labels than this token"))
                .with_detail(
                    "a further token must state the member's highest role, and where it applies",
                )
                .with_help("dagmar member ls")
        }
        MemberRefusal::FixedRoles(name) => usage(format!("the roles of {name} cannot be changed"))
            .with_help(
                "for single sign-on, change the user's groups; for workers, create a new token",
            ),
        MemberRefusal::NotClusterAdmin => Error::new(
            Code::Forbidden,
            "this requires the role admin in the whole cluster",
        )
        .with_detail(
            "the admin of a namespace cannot grant a role without --namespace, admit \
                     workers, revoke members with roles elsewhere, or reuse or remove members \
                     that others have created",
        )
        .with_help("ask an admin of the cluster"),
        MemberRefusal::NotNamespaceAdmin(namespace) => {
            let message = format!("namespace {namespace} does not exist, or you are not its admin");
            Error::new(Code::Forbidden, message).with_help("dagmar namespace ls")
        }
        MemberRefusal::TooManyTokens(name) => usage(format!(
            "{name} has reached the limit of {TOKENS_PER_MEMBER_MAX} tokens"
        ))
        .with_help("wait until some expire, and give new ones a shorter lifetime"),
        MemberRefusal::NamespaceFull(namespace) => usage(format!(
            "{namespace} has reached the limit of {ROWS_PER_NAMESPACE_MAX} members and tokens"
        ))
        .with_help("dagmar member rm NAME    removes a revoked member"),
    }
}

pub fn namespace_error(namespace: &Namespace, reason: NamespaceRefusal) -> Error {
    let error = |code, problem: &str| Error::new(code, format!("namespace {namespace} {problem}"));
    match reason {
        NamespaceRefusal::Exists => error(Code::RunIdTaken, "already exists")
            .with_help(format!("dagmar namespace set {namespace} --help")),
        NamespaceRefusal::WasRemoved => error(
            Code::RunIdTaken,
            "was removed, and its name cannot be used again",
        )
        .with_detail("a new namespace would inherit whatever is still granted to this name")
        .with_help("choose another name"),
        NamespaceRefusal::NotFound => {
            error(Code::NotFound, "not found").with_help("dagmar namespace ls")
        }
        NamespaceRefusal::IsDefault => error(Code::Usage, "cannot be removed")
            .with_help("dagmar namespace set default --runs 0    keeps its runs from starting"),
        NamespaceRefusal::NotEmpty => error(Code::StillRunning, "is not empty")
            .with_detail("remove its runs and its deployed pipelines first")
            .with_help(format!("dagmar ls --all --namespace {namespace}"))
            .with_help(format!("dagmar pipeline ls --namespace {namespace}")),
    }
}

pub fn pipeline_error(refusal: PipelineRefusal) -> Error {
    match refusal {
        PipelineRefusal::NotFound => Error::new(Code::NotFound, "the pipeline has been removed")
            .with_help("dagmar pipeline ls"),
        PipelineRefusal::ConcurrentChange => Error::new(
            Code::Busy,
            "another version of the pipeline was deployed meanwhile",
        )
        .with_help("try again"),
        PipelineRefusal::NoSuchVersion(number) => Error::new(
            Code::NotFound,
            format!("the pipeline has no version {number}"),
        )
        .with_help("dagmar pipeline show NAME    lists the versions that are kept"),
        PipelineRefusal::Cycle(names) => {
            let message = format!("the triggers would form a cycle: {}", names.join(" -> "));
            Error::new(Code::BadPipeline, message).with_help(
                "remove an `on.success` or a `type: run` step from one of these pipelines",
            )
        }
        PipelineRefusal::NeedsReset(name) => {
            let message = format!("the partitions of {name} would get another period or time zone");
            Error::new(Code::Usage, message)
                .with_detail("the records of which partitions are built would no longer apply")
                .with_help("--reset    discards these records for good; runs and their data stay")
        }
        PipelineRefusal::ResetWhileBusy(name) => {
            let message = format!("cannot change the partitions of {name} while runs are pending");
            Error::new(Code::StillRunning, message).with_help(format!(
                "dagmar pipeline show {name}    lists the runs to wait for"
            ))
        }
        PipelineRefusal::MissingDependency {
            pipeline,
            dependency,
        } => {
            let message = format!("{pipeline} needs {dependency}, which the release lacks");
            Error::new(Code::BadPipeline, message).with_help(format!(
                "add {dependency} to the directory, or deploy it first"
            ))
        }
        PipelineRefusal::UnpartitionedUpstream { pipeline, upstream } => {
            let message = format!(
                "{pipeline} has an offset or a window on {upstream}, which has no partitions"
            );
            Error::new(Code::BadPipeline, message)
                .with_help(format!("remove it, or give {upstream} a `partition`"))
        }
        PipelineRefusal::MissingKey {
            pipeline,
            upstream,
            key,
        } => {
            let message =
                format!("{pipeline} has the key {key}, which its upstream {upstream} lacks");
            Error::new(Code::BadPipeline, message)
                .with_detail("those partitions would wait forever")
                .with_help("dagmar deploy DIR    changes the keys of both pipelines at once")
        }
        PipelineRefusal::UpstreamWithRanges { pipeline, upstream } if pipeline == upstream => {
            let message =
                format!("{pipeline} has `max_per_run`, but depends on its own partitions");
            Error::new(Code::BadPipeline, message)
                .with_detail("one run would need what it has yet to build")
                .with_help("remove `max_per_run`, or the dependency")
        }
        PipelineRefusal::UpstreamWithRanges { pipeline, upstream } => {
            let message =
                format!("{pipeline} takes results of {upstream}, which has `max_per_run`");
            Error::new(Code::BadPipeline, message)
                .with_detail("each partition would return the result of its whole range")
                .with_help(format!(
                    "wait for {upstream} with `on.success`, and read its data where it is stored"
                ))
        }
        PipelineRefusal::TooLarge { pipeline, size } => {
            let message = format!("{pipeline} would be too large: {size}");
            Error::new(Code::BadPipeline, message)
                .with_help("use longer periods, fewer keys or a shorter `window`")
        }
        PipelineRefusal::TooManyBackfills => Error::new(
            Code::Usage,
            "the unfinished backfills of this namespace leave no room for another",
        )
        .with_help("dagmar backfill ls    lists those to wait for, or to cancel"),
        PipelineRefusal::TooManyAdoptions => Error::new(
            Code::Usage,
            "the adopted history of the pipeline would have too many separate ranges",
        )
        .with_help("undo adjacent ranges together, and adopt them as one"),
        PipelineRefusal::NoSuchBackfill(id) => {
            Error::new(Code::NotFound, format!("backfill {id} not found"))
                .with_help("dagmar backfill ls")
        }
        PipelineRefusal::BackfillEnded(id) => {
            Error::new(Code::RunEnded, format!("backfill {id} has ended"))
        }
        PipelineRefusal::RolledBack(refused) => refused.error(),
        PipelineRefusal::Replaced(refused) => refused.error(),
        PipelineRefusal::NotRolledBack(number) => {
            Error::new(Code::Usage, format!("version {number} is not rolled back"))
                .with_help("dagmar pipeline show NAME    lists the versions")
        }
        PipelineRefusal::NotDue => Error::new(Code::Busy, "the run is not due now"),
    }
}
