//! Makes the commands that the daemon would propose for users and for the reconciler.
//!
//! It also remembers what each command means in the model's terms. A command may be applied late,
//! twice or never, so the judge looks the meaning up only when it sees the command in the log.

use std::sync::Arc;

use dagmar_automation::deployment::{
    Activation, AdoptionAction, AdoptionChange, BackfillChange, BackfillRequest, Launch,
    Membership, NewObject, NewVersion, ObjectBatch, ObjectId, PipelineChange, PipelineUpdate,
    PipelineVersion, ReleaseAction, ReleaseChange, ReleaseOrigin, first_expected,
    parameters_digest,
};
use dagmar_automation::reconciler::Reconciler;
use dagmar_interpreter::query::{DecisionKind, DecisionRequest};
use dagmar_interpreter::retry;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_results::BuildId;
use dagmar_run_log::Submission;
use dagmar_scheduler::command::{HistoryLookup, ImportRun, SubmitRun};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{ParentRun, Reproduction, RunContext, RunDeployment, TriggerKind};
use dagmar_types::graph::{self, Graph};
use dagmar_types::ids::{Digest, RequestId, RunId};
use dagmar_types::logical_time;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::Calendar;
use dagmar_types::value::Value;

use super::calendar::{DAY, Time};
use super::definition::{Definition, Name, Partition};
use super::model::Data;
use super::references;
use super::translation::{
    self, KEY_PARAMETER, OBJECTS_URL, PERIOD_PARAMETER, partition_id, wall_time,
};

/// No pipeline here has more steps.
const STEPS_MAX: u32 = 8;
/// Above the request ids of the simulator's other clients.
const FIRST_REQUEST: u128 = 1 << 101;
/// Later than every deploy, so that all objects are new.
const OBJECT_TIME: Time = 1_000 * DAY;

#[derive(Debug)]
pub struct Deploy {
    pub definition: Definition,
    graph: Graph,
}

#[derive(Clone, Debug)]
pub struct RunRequest {
    /// Has several entries for a range of partitions.
    pub data: Vec<Data>,
    pub target: Name,
    pub deploy: Arc<Deploy>,
    /// The run that it reproduces.
    pub original: Option<RunId>,
    submit: SubmitRun,
}

#[derive(Debug, Default)]
pub struct Requests {
    count: u128,
    /// By the digest of the version's template.
    pub deploys: SortedMap<Digest, Arc<Deploy>>,
    /// When each deploy or rollback was requested.
    pub times: SortedMap<RequestId, Time>,
    pub runs: SortedMap<RunId, RunRequest>,
    pub adoptions: Vec<(AdoptionChange, Vec<Partition>)>,
    /// Whether steps generate their children, so that no deploy sees a cycle through them.
    pub hides_children: bool,
    /// The runs that retention has removed.
    pub removed: SortedSet<RunId>,
}

impl Deploy {
    pub fn label(&self, partition: Partition) -> String {
        let calendar = self.calendar();
        calendar.label(partition_id(&calendar, partition).number)
    }

    fn calendar(&self) -> Calendar<'_> {
        let calendar = self.graph.settings.calendar().expect("the zone exists");
        calendar.expect("it has partitions")
    }
}

impl Requests {
    pub fn next_id(&mut self) -> RequestId {
        self.count += 1;
        RequestId(FIRST_REQUEST + self.count)
    }

    /// The version of a pipeline that is current in this state.
    pub fn current(&self, state: &State, name: &str) -> Option<Arc<Deploy>> {
        let pipeline = state.within_default().deployments().get(name)?;
        self.deploys
            .get(&pipeline.current_version().template)
            .cloned()
    }

    pub fn deploy(&mut self, state: &State, definition: Definition, now: Time) -> Command {
        let name = definition.name;
        let request = self.request_at(now);
        let activation = self.new_version(state, definition, request);
        change(name, PipelineChange::Activate(activation))
    }

    pub fn roll_back(&mut self, state: &State, name: Name, version: u32, now: Time) -> Command {
        let request = self.request_at(now);
        let activation = self.old_version(state, name, version, request);
        change(name, PipelineChange::Activate(activation))
    }

    /// Deploys a directory with these pipelines, and withdraws the others of earlier releases.
    pub fn release(&mut self, state: &State, definitions: Vec<Definition>, now: Time) -> Command {
        let request = self.request_at(now);
        let mut updates = SortedMap::new();
        for (name, pipeline) in state.within_default().deployments().iter() {
            if pipeline.rollout.membership == Membership::Released {
                updates.insert(
                    name.clone(),
                    update(state, name, None, Membership::Withdrawn),
                );
            }
        }
        for definition in definitions {
            let name = definition.name;
            let current = self.current(state, name);
            let is_changed = current.is_none_or(|current| current.definition != definition);
            let activation = is_changed.then(|| self.new_version(state, definition, request));
            updates.insert(
                name.into(),
                update(state, name, activation, Membership::Released),
            );
        }
        let action = ReleaseAction::Deploy(ReleaseOrigin::default());
        release(state, request, action, updates)
    }

    /// None if there is no release, or one of its pipelines has changed since.
    pub fn roll_back_release(&mut self, state: &State, now: Time) -> Option<Command> {
        let request = self.request_at(now);
        let deployments = state.within_default().deployments();
        let latest = deployments.releases().in_effect().next()?;
        let mut updates = SortedMap::new();
        for (name, transition) in &latest.transitions {
            let current = current_number(state, name)?;
            if current != transition.after.version {
                return None;
            }
            let target = transition.undone();
            let activation = (current != target.version)
                .then(|| self.old_version(state, name, target.version, request));
            updates.insert(
                name.clone(),
                update(state, name, activation, target.membership),
            );
        }
        let action = ReleaseAction::RollBack {
            number: latest.number,
        };
        Some(release(state, request, action, updates))
    }

    fn request_at(&mut self, now: Time) -> RequestId {
        let request = self.next_id();
        self.times.insert(request, now);
        request
    }

    fn new_version(
        &mut self,
        state: &State,
        definition: Definition,
        request: RequestId,
    ) -> Activation {
        let mut graph = dagmar_compiler::compile("pipeline.yaml", &source(&definition))
            .graph
            .expect("it is valid");
        graph.settings = translation::settings(&definition);
        let template = Digest::of(&self.next_id().0.to_le_bytes());
        let version = PipelineVersion {
            template,
            parameters: parameters_digest(&graph.settings, &parameters(definition.target)),
            ..PipelineVersion::default()
        };

        let deploy = Arc::new(Deploy { definition, graph });
        self.deploys.insert(template, deploy.clone());
        self.activation(state, &deploy, NewVersion::Deployed(version), request)
    }

    fn old_version(
        &self,
        state: &State,
        name: &str,
        number: u32,
        request: RequestId,
    ) -> Activation {
        let pipeline = state.within_default().deployments().get(name);
        let template = pipeline.expect("it is deployed").versions[&number].template;
        let version = NewVersion::RolledBack { number };
        self.activation(state, &self.deploys[&template], version, request)
    }

    fn activation(
        &self,
        state: &State,
        deploy: &Deploy,
        version: NewVersion,
        request: RequestId,
    ) -> Activation {
        let settings = deploy.graph.settings.clone();
        let now = wall_time(self.times[&request]);
        let children = if self.hides_children {
            Vec::new()
        } else {
            deploy.graph.child_pipelines()
        };
        Activation {
            request,
            replaces: current_number(state, deploy.definition.name),
            version,
            description: String::new(),
            first_expected: first_expected(&settings, now).expect("the zone exists"),
            settings,
            children,
            next_time: None,
            objects: None,
            reset: true,
        }
    }

    /// Reports a new or replaced object.
    pub fn object(&mut self, state: &State, partition: Partition) -> Command {
        let deploy = self
            .current(state, partition.pipeline)
            .expect("it is deployed");
        let version = self.next_id().0.to_string();
        let object = NewObject {
            id: ObjectId::new("file", &version, wall_time(OBJECT_TIME)),
            url: format!("{OBJECTS_URL}file"),
            partition: Some(partition_id(&deploy.calendar(), partition)),
            was_absent: false,
        };
        let batch = ObjectBatch {
            url: OBJECTS_URL.into(),
            partitioning: deploy.graph.settings.partition.clone(),
            objects: vec![object],
            since: wall_time(0),
        };
        change(partition.pipeline, PipelineChange::Objects(batch))
    }

    /// `dagmar run NAME -p target=…`
    pub fn manual_run(&mut self, state: &State, data: Data, target: Name, now: Time) -> Command {
        self.run(state, vec![data], target, None, now)
    }

    pub fn run(
        &mut self,
        state: &State,
        data: Vec<Data>,
        target: Name,
        parent: Option<ParentRun>,
        now: Time,
    ) -> Command {
        let name = data[0].pipeline();
        let deploy = self.current(state, name).expect("it is deployed");
        let mut submission = self.template(target);
        let Submission {
            parameters,
            context,
            ..
        } = &mut submission;
        if let (Data::Partition(partition), Data::Partition(last)) = (data[0], data[data.len() - 1])
        {
            let range = format!("{}..{}", deploy.label(partition), deploy.label(last));
            parameters.push((PERIOD_PARAMETER.into(), Value::text(&range)));
            parameters.extend(
                partition
                    .key
                    .map(|key| (KEY_PARAMETER.into(), Value::text(key))),
            );
        }
        let trigger = match parent {
            Some(_) => TriggerKind::Parent,
            None => TriggerKind::Manual,
        };
        context.deployment = Some(RunDeployment {
            pipeline: name.into(),
            version: current_number(state, name).expect("it is deployed"),
            trigger: trigger.into(),
            parent,
            ..RunDeployment::default()
        });
        logical_time::bind(&deploy.graph, parameters, context, wall_time(now))
            .expect("the partition exists");

        let submit = encode(state, &deploy, submission);
        self.remember(RunRequest {
            data,
            target,
            deploy,
            original: None,
            submit,
        })
    }

    /// The next generation of an archived run, with its recorded version and parameters.
    pub fn retry(&mut self, state: &State, last: &BuildId, recorded: &RunContext) -> Command {
        let submit = self.repeat(state, &last.run, recorded, None);
        let steps = Payload::Inline(retry::encode_step_records(std::iter::empty()));
        Command::Import(Box::new(ImportRun {
            submit,
            generation: last.generation + 1,
            steps,
        }))
    }

    /// `dagmar reproduce RUN --overwrite`
    pub fn reproduce(&mut self, state: &State, run: &RunId, recorded: &RunContext) -> Command {
        let reproduction = Reproduction {
            original_run_id: run.to_string(),
            recorded_results: Some(Digest::default()),
            ..Reproduction::default()
        };
        let mut submit = self.repeat(state, run, recorded, Some(reproduction));
        submit.run = RunId::new(&format!("{run}-again{}", self.count));
        self.remember(RunRequest {
            original: Some(run.clone()),
            submit,
            ..self.runs[run].clone()
        })
    }

    /// A user submits a run again, whose latest generation has the context `recorded`.
    fn repeat(
        &mut self,
        state: &State,
        run: &RunId,
        recorded: &RunContext,
        reproduction: Option<Reproduction>,
    ) -> SubmitRun {
        let mut submit = self.runs[run].submit.clone();
        let mut context = RunContext::from_bytes(&submit.context).expect("it was accepted");
        context.reproduction = reproduction;
        let deployment = context
            .deployment
            .as_mut()
            .expect("its pipeline was deployed");
        deployment.trigger = TriggerKind::Manual.into();
        deployment.plan = None;
        deployment.backfill = None;
        deployment.parent = None;
        deployment.write_stamp = recorded.deployment.as_ref().and_then(|own| own.write_stamp);

        submit.context = context.to_bytes().to_vec();
        submit.request = self.next_id();
        submit.history.position = state.within_default().history_position();
        submit
    }

    /// None if the request selects nothing, or is refused.
    pub fn backfill(
        &mut self,
        reconciler: &Reconciler,
        request: BackfillRequest,
    ) -> Option<Command> {
        let preview = reconciler.plan_backfill(request).ok()?;
        let plan = Box::new(preview.plan);
        if plan.target_count() == 0 || !preview.missing_results.is_empty() {
            return None;
        }
        let request = self.next_id();
        Some(
            BackfillChange::Create { request, plan }
                .into_command(Namespace::DEFAULT)
                .into(),
        )
    }

    /// Adopts consecutive partitions of one key, or undoes that. The reconciler must be up to date.
    pub fn adoption(
        &mut self,
        state: &State,
        reconciler: &Reconciler,
        mut partitions: Vec<Partition>,
        action: AdoptionAction,
    ) -> Option<Command> {
        let first = *partitions.first()?;
        let deploy = self.current(state, first.pipeline)?;
        let range = format!(
            "{}..{}",
            deploy.label(first),
            deploy.label(*partitions.last()?)
        );
        let keys = Vec::from_iter(first.key.map(str::to_owned));
        let preview = reconciler.plan_adoption(first.pipeline, &range, &keys, action);
        let adoption = preview.expect("the partitions exist").change;
        if adoption.action != AdoptionAction::Undo {
            // Partitions before the start of their key are left out.
            let pipeline = state.within_default().deployments().get(first.pipeline)?;
            let calendar = deploy.calendar();
            partitions
                .retain(|partition| pipeline.is_required(&partition_id(&calendar, *partition)));
        }
        self.adoptions.push((adoption.clone(), partitions));
        Some(change(first.pipeline, PipelineChange::Adopt(adoption)))
    }

    /// All that a leader proposes in one round, after it has updated its reconciler.
    pub fn leader_round(&mut self, state: &State, reconciler: &Reconciler) -> Vec<Command> {
        let findings = reconciler.commands(&Namespace::DEFAULT);
        let mut commands = Vec::from_iter(findings.into_iter().map(Command::from));
        for work in state.within_default().automation().input_work() {
            commands.push(work.command().expect("the zones exist").into());
        }
        for launch in reconciler.launches() {
            commands.push(self.launch(state, reconciler, &launch));
        }
        for run in state.runs() {
            if !self.runs.contains_key(run.run_id()) {
                continue;
            }
            let number = run.number();
            if state.run_awaiting_references(number).is_some() {
                commands.push(references::resolve(self, state, number));
            }
            for request in (0..STEPS_MAX).filter_map(|row| state.decision_request(number, row)) {
                commands.push(self.start_child(state, request));
            }
        }
        commands
    }

    fn start_child(&mut self, state: &State, request: DecisionRequest) -> Command {
        let DecisionKind::Child(child) = request.kind else {
            panic!("{request:?} asks for no child");
        };
        let parents = &self.runs[&RunId::new(&child.parent.run_id)].data;
        let Data::Partition(parent) = parents[0] else {
            panic!("only partitions have children");
        };
        let pipeline = state.within_default().deployments().get(&child.pipeline);
        if pipeline.is_some_and(|pipeline| !pipeline.rolled_back.contains(pipeline.current))
            && let Some(deploy) = self.current(state, &child.pipeline)
            && let Some(data) = child_data(parent, &deploy.definition)
            && (parents.len() == 1 || deploy.definition.periods.is_none())
        {
            let target = deploy.definition.target;
            return self.run(
                state,
                vec![data],
                target,
                Some(child.parent),
                parent.period.end,
            );
        }
        Command::Decided {
            run: request.run,
            node: request.node,
            ticket: request.ticket,
            decision: NodeDecision::Error("the child cannot start".into()),
        }
    }

    fn launch(&mut self, state: &State, reconciler: &Reconciler, launch: &Launch) -> Command {
        let deploy = self.deploys[&launch.template].clone();
        let ids = launch.partitions().expect("it has partitions").ids();
        let partitions = ids.map(|id| translation::partition(&deploy.definition, &id));
        let data = partitions.map(Data::Partition).collect();
        let target = deploy.definition.target;

        let mut submission = self.template(target);
        launch
            .prepare(&mut submission, &deploy.graph, reconciler.now())
            .expect("the launch is valid");
        let submit = encode(state, &deploy, submission);
        self.remember(RunRequest {
            data,
            target,
            deploy,
            original: None,
            submit,
        })
    }

    fn template(&mut self, target: Name) -> Submission {
        Submission {
            request: self.next_id(),
            run: RunId::new("template"),
            is_id_generated: false,
            tag: String::new(),
            graph: Default::default(),
            parameters: parameters(target),
            context: RunContext::default(),
        }
    }

    fn remember(&mut self, request: RunRequest) -> Command {
        let submit = request.submit.clone();
        self.runs.insert(submit.run.clone(), request);
        Command::Submit(submit)
    }
}

pub fn change(name: Name, change: PipelineChange) -> Command {
    change.into_command(Namespace::DEFAULT, name).into()
}

pub fn set_paused(name: Name, is_paused: bool) -> Command {
    let by = is_paused.then(|| "anna".into());
    change(name, PipelineChange::Pause { by })
}

fn update(
    state: &State,
    name: &str,
    activation: Option<Activation>,
    membership: Membership,
) -> PipelineUpdate {
    let pipeline = state.within_default().deployments().get(name);
    PipelineUpdate {
        before: pipeline.map(|pipeline| pipeline.rollout_state()),
        activation,
        membership,
    }
}

fn release(
    state: &State,
    request: RequestId,
    action: ReleaseAction,
    updates: SortedMap<Arc<str>, PipelineUpdate>,
) -> Command {
    let release = ReleaseChange {
        request,
        action,
        next_number: state
            .within_default()
            .deployments()
            .releases()
            .next_number(),
        updates,
    };
    release.into_command(Namespace::DEFAULT).into()
}

fn source(definition: &Definition) -> String {
    let mut text = "steps:\n".to_owned();
    let mut needs = String::new();
    for (index, child) in definition.children.iter().enumerate() {
        text += &format!("  child{index}: {{type: run, pipeline: {child}, needs: [{needs}]}}\n");
        needs = format!("child{index}");
    }
    text + &format!("  work: {{command: [work], needs: [{needs}]}}\n")
}

/// What a parent asks its child for: the last period that has ended with its own, and its own key if
/// the child has that.
fn child_data(parent: Partition, child: &Definition) -> Option<Data> {
    if child.periods.is_none() {
        return Some(Data::Whole(child.name));
    }
    let end = parent.period.end;
    let mut partitions = child.partitions_in(end - 2 * DAY, end);
    partitions.retain(|partition| partition.period.end <= end);
    let best = partitions
        .into_iter()
        .max_by_key(|partition| (partition.period, partition.key == parent.key));
    best.map(Data::Partition)
}

fn current_number(state: &State, name: &str) -> Option<u32> {
    Some(state.within_default().deployments().get(name)?.current)
}

fn parameters(target: Name) -> Vec<(Arc<str>, Value)> {
    vec![("target".into(), Value::text(target))]
}

/// Every submission gets a run id of its own, so a clash of ids cannot hide a doubled build.
fn encode(state: &State, deploy: &Deploy, mut submission: Submission) -> SubmitRun {
    references::declare(&deploy.definition, &mut submission.context);
    let number = submission.request.0 - FIRST_REQUEST;
    SubmitRun {
        request: submission.request,
        run: RunId::new(&format!("{}-r{number}", deploy.definition.name)),
        is_generated_id: false,
        tag: String::new(),
        graph: Payload::Inline(graph::encode(&deploy.graph)),
        parameters: Payload::Inline(encode_parameters(&submission.parameters)),
        context: submission.context.to_bytes().to_vec(),
        history: HistoryLookup {
            position: state.within_default().history_position(),
            ..HistoryLookup::default()
        },
    }
}
