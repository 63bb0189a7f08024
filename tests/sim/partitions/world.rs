//! The real state machine and reconciler with one worker and a clock, watched by the judge.
//!
//! There is no network and no consensus here, so weeks pass in a fraction of a second.

use dagmar_automation::deployment::{BackfillFilter, BackfillRequest, PipelineChange};
use dagmar_automation::reconciler::Reconciler;
use dagmar_results::{BuildId, BuildSummary, Invalidation, RegistryChange};
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{Fence, LogIndex, RunId, Term, WorkerId};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::{BootTime, LogTime};
use dagmar_types::value::Value;

use super::calendar::Time;
use super::definition::Partition;
use super::judge::Judge;
use super::model::Status;
use super::references::registry_change;
use super::requests::change;
use super::translation::wall_time;
use super::users::resume_backfills;
use crate::executor::outcome;
use crate::scenario::state_fixture::StateFixture;

const WORKER: WorkerId = WorkerId(1);
/// More rounds than any history here needs to come to rest.
const ROUNDS_MAX: usize = 1_000;
pub const FAILURE: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));

pub struct World {
    pub state: State,
    pub reconciler: Reconciler,
    pub judge: Judge,
    pub now: Time,
    /// The steps that the worker is running.
    pub leases: SortedSet<Fence>,
    /// The contexts of the archived generations of all runs.
    pub history: SortedMap<BuildId, RunContext>,
    pub is_verbose: bool,
}

impl World {
    pub fn new(now: Time) -> Self {
        let mut fixture = StateFixture::new();
        fixture.register_with_cpus(WORKER, 1, Vec::new(), 1_000_000);
        World {
            state: fixture.state,
            reconciler: Reconciler::default(),
            judge: Judge::default(),
            now,
            leases: SortedSet::new(),
            history: SortedMap::new(),
            is_verbose: false,
        }
    }

    /// Applies a command in an entry of its own, and archives the runs that end.
    pub fn apply(&mut self, command: Command) -> Reply {
        let index = LogIndex(self.state.last_applied().0 + 1);
        let term = Term(1);
        let batch = CommandBatch {
            term,
            at: LogTime(index.0),
            wall: wall_time(self.now),
            commands: vec![command],
        };
        let mut output = ApplyOutput::default();
        self.state
            .apply(LogPosition { index, term }, batch.clone(), &mut output);
        if self.is_verbose {
            self.print(&batch.commands[0], &output.replies[0]);
        }
        self.judge.on_applied(&batch, &output.replies, &self.state);

        let mut ended = Vec::new();
        for effect in output.effects {
            match effect {
                Effect::Start { fence, .. } => {
                    self.leases.insert(fence);
                }
                Effect::Archive { run } => {
                    let record = self.state.run(run).expect("it has just ended").record();
                    self.history.insert(
                        BuildId::new(&record.run_id, record.generation),
                        record.context,
                    );
                    ended.push(run);
                }
                _ => {}
            }
        }
        if !ended.is_empty() {
            self.apply(Command::Archived {
                namespace: Namespace::DEFAULT,
                runs: ended,
            });
        }
        output.replies.remove(0)
    }

    fn print(&self, command: &Command, reply: &Reply) {
        let time = wall_time(self.now).rfc3339();
        let description = match command {
            Command::Submit(submit) => {
                format!("run {:?}", self.judge.requests.runs[&submit.run].data)
            }
            Command::Import(import) => format!("retry {}", import.submit.run),
            other => format!("{other:?}"),
        };
        println!("{time} {description} -> {reply:?}");
    }

    /// Brings the reconciler up to date, and compares it with the model.
    pub fn reconcile(&mut self) {
        let changes = self
            .state
            .within_default()
            .automation()
            .changes_since(self.reconciler.seen());
        self.reconciler.update(changes, wall_time(self.now));
        self.judge.compare(&self.reconciler);
    }

    /// What the leader proposes now. Nothing is applied yet.
    pub fn proposals(&mut self) -> Vec<Command> {
        self.reconcile();
        self.judge
            .requests
            .leader_round(&self.state, &self.reconciler)
    }

    /// Applies the leader's proposals until it has none. The runs that it starts keep running.
    pub fn lead(&mut self) {
        for _ in 0..ROUNDS_MAX {
            let commands = self.proposals();
            if commands.is_empty() {
                return self.judge.check_at_rest(&self.reconciler);
            }
            for command in commands {
                self.apply(command);
            }
        }
        panic!("the leader never stops proposing: {:?}", self.proposals());
    }

    /// Lets all runs succeed, including those that this starts.
    pub fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.lead();
            if self.leases.is_empty() {
                assert_eq!(self.state.runs().count(), 0, "a run stays queued");
                return self.state.check().expect("the state is consistent");
            }
            self.end_steps(&TrialStatus::Succeeded);
        }
        panic!("the builds never end");
    }

    /// Continues the backfills as often as their failures pause them.
    pub fn finish_backfills(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.settle();
            let commands = resume_backfills(&self.state);
            if commands.is_empty() {
                return;
            }
            for command in commands {
                self.apply(command);
            }
        }
        panic!("a backfill pauses for ever");
    }

    /// `dagmar backfill --stale`. Whatever stays stale must have been reported as blocked or left out.
    pub fn rebuild_stale(&mut self) {
        let request = BackfillRequest {
            filter: BackfillFilter::Stale,
            rebuilds_inputs: true,
            max_runs: 8,
            ..BackfillRequest::default()
        };
        let before = self.stale_partitions();
        let changed_before = self.judge.model.changed_recoveries();
        let preview = self.reconciler.plan_backfill(request.clone());
        let left_out = preview.map_or(0, |preview| preview.left_out_count);
        let mut blocked = 0;
        if let Some(command) = self.judge.requests.backfill(&self.reconciler, request) {
            let Reply::Created(id) = self.apply(command) else {
                panic!("the backfill is refused");
            };
            self.finish_backfills();
            blocked = self
                .reconciler
                .backfills()
                .get(id)
                .expect("it is kept")
                .counts
                .blocked;
        }

        // The plan could not know that, and so lacks the other readers of that input.
        if self.judge.model.changed_recoveries() > changed_before {
            return;
        }

        // A rebuild can start a first build downstream, which may have other inputs that are stale.
        let mut stale = self.stale_partitions();
        stale.retain(|partition| {
            before.contains(partition) && !self.judge.model.has_lasting_reason(*partition)
        });
        assert!(
            stale.len() <= (blocked + left_out) as usize,
            "only {blocked} were blocked and {left_out} left out, but these stay stale: {stale:?}"
        );
    }

    fn stale_partitions(&self) -> SortedSet<Partition> {
        let mut verdicts = self.judge.model.verdicts(self.now);
        verdicts.retain(|_, verdict| verdict.status == Status::Stale);
        verdicts.into_keys().collect()
    }

    pub fn end_steps(&mut self, status: &TrialStatus) {
        for fence in self.leases.clone() {
            self.end_step(fence, *status);
        }
    }

    pub fn end_step(&mut self, fence: Fence, status: TrialStatus) {
        self.end_step_with(fence, status, "usual");
    }

    pub fn end_step_with(&mut self, fence: Fence, status: TrialStatus, result: &str) {
        self.leases.remove(&fence);
        let mut outcomes = vec![outcome(fence, status, BootTime(0))];
        if status == TrialStatus::Succeeded {
            outcomes[0].outputs = vec![OutputValue {
                name: "result".into(),
                value: Value::text(result),
                source: OutputSource::File,
            }];
        }
        self.apply(Command::Outcomes {
            worker: WORKER,
            outcomes,
        });
    }

    /// A new leader takes over, which has nothing but a snapshot of the state.
    pub fn fail_over(&mut self) {
        self.state.check().expect("the state is consistent");
        let mut chunks = Vec::new();
        let written = self.state.freeze().write(&mut |chunk| {
            chunks.push(chunk.to_vec());
            Ok(())
        });
        written.expect("writing to memory cannot fail");
        self.state = State::restore(chunks).expect("the snapshot is intact");
        self.reconciler = Reconciler::default();
    }

    /// Invalidates an archived run, and marks what was built from it, as the daemon does.
    pub fn invalidate(&mut self, cause: BuildId) {
        let invalidation = Invalidation {
            build: BuildSummary::new(&cause.run, cause.generation, &self.history[&cause]),
            first_submitted_at: wall_time(0),
            user: "anna".into(),
            reason: "wrong rates".into(),
            at: wall_time(self.now),
        };
        let builds = self.built_from(&cause);
        for step in [
            RegistryChange::Invalidate(invalidation),
            RegistryChange::MarkStale { cause, builds },
        ] {
            assert_eq!(self.apply(registry_change(step)), Reply::Done);
        }
    }

    /// Removes an archived run as retention does, unless an alias or `@latest` points to it.
    pub fn expire(&mut self, run: &RunId) {
        let view = self.state.within_default();
        let name = self.judge.requests.runs[run].data[0].pipeline();
        let pipeline = view.deployments().get(name);
        let latest = pipeline.and_then(|pipeline| pipeline.latest_success());
        let has_alias = view
            .results()
            .aliases()
            .any(|(_, target)| target.build.run == *run);
        if has_alias || latest.is_some_and(|latest| latest.run == *run) {
            return;
        }
        if let Some(pipeline) = pipeline {
            let builds = pipeline.builds_to_remove(&|build| build.run == *run);
            self.apply(change(name, PipelineChange::RemoveRuns(builds)));
        }
        self.judge.requests.removed.insert(run.clone());
        self.apply(registry_change(RegistryChange::Forget(vec![run.clone()])));
        self.judge.cover("removed runs");
    }

    /// Follows the lineage that the engine has written into the contexts of runs.
    fn built_from(&self, cause: &BuildId) -> Vec<BuildSummary> {
        let mut contexts: SortedMap<_, _> = self
            .history
            .iter()
            .map(|(id, context)| (id.clone(), context))
            .collect();
        for run in self.state.runs() {
            contexts.insert(
                BuildId::new(run.run_id(), run.record().generation),
                run.context(),
            );
        }

        let mut found = Vec::new();
        let mut pending: Vec<_> = (0..=cause.generation)
            .map(|generation| BuildId::new(&cause.run, generation))
            .collect();
        while let Some(source) = pending.pop() {
            contexts.retain(|id, context| {
                let is_dependant = has_source(context, &source) || self.are_family(id, &source);
                if is_dependant {
                    found.push(BuildSummary::new(&id.run, id.generation, context));
                    pending.push(id.clone());
                }
                !is_dependant
            });
        }
        found
    }

    fn are_family(&self, one: &BuildId, other: &BuildId) -> bool {
        let parents = &self.judge.parents;
        parents.get(one) == Some(other) || parents.get(other) == Some(one)
    }
}

fn has_source(context: &RunContext, wanted: &BuildId) -> bool {
    let builds = context
        .deployment
        .iter()
        .flat_map(|deployment| &deployment.build);
    let is_wanted = |run: &str, generation| BuildId::new(&RunId::new(run), generation) == *wanted;
    let mut sources = builds.flat_map(|build| &build.sources);
    let mut targets = context.reference_targets();
    sources.any(|source| is_wanted(&source.run_id, source.generation))
        || targets.any(|target| is_wanted(&target.run_id, target.generation))
}
