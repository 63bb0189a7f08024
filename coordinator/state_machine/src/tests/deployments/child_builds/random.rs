//! Compares the status of parents with a model of their data, which knows no stamps or revisions.
//!
//! Data is a text that spells out what it was made from, such as `left(leaf(source 2))`. A build
//! reads its inputs or the outside source when it starts, and each child when that succeeds. A
//! build that fails writes nothing. The source changes only when a user starts a run of the leaf,
//! or of an ancestor that has been built before.

use dagmar_automation::deployment::{BackfillFilter, BackfillRequest};
use dagmar_automation::reconciler::{PartitionState, Reconciler};
use dagmar_run_log::RunStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::RunId;
use dagmar_types::lease::TrialStatus;
use dagmar_types::namespace::Namespace;

use super::{FAILED, LEAF, Pipeline, dependant, parent, state_of};
use crate::command::Command;
use crate::tests::deployments::{Cluster, day};
use crate::tests::random::{Rng, seeds};

const ROUNDS: u32 = 2;
const ACTIONS_PER_ROUND: u32 = 30;
/// With more, the last repairs would rebuild everything and hide what went wrong before them.
const LIVE_ROOTS_MAX: usize = 3;
const ACTIONS_UNTIL_REST_MAX: u32 = 1_000;

const LEFT: Pipeline = parent("left", &["leaf"]);
const RIGHT: Pipeline = parent("right", &["leaf"]);
const CLEAN: Pipeline = dependant("clean", &["leaf"]);

/// Each pipeline comes after its inputs and children.
const SHAPES: &[&[Pipeline]] = &[
    &[LEAF, LEFT, RIGHT],
    &[LEAF, LEFT, RIGHT, parent("top", &["left", "right"])],
    &[
        LEAF,
        LEFT,
        parent("twice", &["leaf", "leaf"]),
        parent("top", &["twice"]),
    ],
    &[
        LEAF,
        CLEAN,
        parent("once", &["clean"]),
        parent("twice", &["clean", "clean"]),
        parent("top", &["twice"]),
    ],
    &[
        LEAF,
        LEFT,
        CLEAN,
        dependant("summary", &["left"]),
        parent("top", &["summary"]),
        parent("other", &["left", "summary"]),
    ],
    &[
        LEAF,
        CLEAN,
        parent("one", &["leaf", "clean"]),
        parent("other", &["leaf", "clean"]),
    ],
    &[
        LEAF,
        CLEAN,
        Pipeline {
            name: "top",
            inputs: &["clean"],
            children: &["leaf"],
        },
    ],
];

struct LiveRun {
    pipeline: Pipeline,
    parent: Option<String>,
    /// The run at the top of its family, which may be itself.
    root: String,
    /// None while it is queued.
    read: Option<Vec<String>>,
}

struct World {
    cluster: Cluster,
    /// Follows every action, as that of a leader does.
    reconciler: Reconciler,
    rng: Rng,
    shape: &'static [Pipeline],
    source: u32,
    data: SortedMap<&'static str, String>,
    live: SortedMap<String, LiveRun>,
    /// The repairs that have not reached the leaf yet. They never fail, since nothing else could
    /// tell the coordinator that the source has changed.
    pending_repairs: Vec<String>,
    /// What has happened, for the message of a failure.
    trace: Vec<String>,
}

fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> Option<T> {
    let index = rng.below(choices.len().max(1) as u64);
    choices.get(index as usize).cloned()
}

fn find(shape: &[Pipeline], name: &str) -> Pipeline {
    *shape.iter().find(|pipeline| pipeline.name == name).unwrap()
}

fn builds_leaf(shape: &[Pipeline], name: &str) -> bool {
    let mut children = find(shape, name).children.iter();
    name == LEAF.name || children.any(|child| builds_leaf(shape, child))
}

fn data_from(pipeline: Pipeline, read: &[String]) -> String {
    format!("{}({})", pipeline.name, read.join(", "))
}

impl World {
    fn new(shape: &'static [Pipeline], seed: u64) -> Self {
        let cluster = Cluster::with_family(shape);
        World {
            reconciler: cluster.reconciler(),
            cluster,
            rng: Rng(seed << 32),
            shape,
            source: 0,
            data: SortedMap::new(),
            live: SortedMap::new(),
            pending_repairs: Vec::new(),
            trace: vec![format!("seed {seed}")],
        }
    }

    #[track_caller]
    fn fail(&self, problem: &str) -> ! {
        panic!("{problem}, after:\n{}", self.trace.join("\n"))
    }

    fn read(&self, name: &str) -> String {
        self.data.get(name).cloned().unwrap_or_default()
    }

    fn read_inputs(&self, pipeline: Pipeline) -> Vec<String> {
        if pipeline.name == LEAF.name {
            return vec![format!("source {}", self.source)];
        }
        pipeline.inputs.iter().map(|name| self.read(name)).collect()
    }

    /// Catches up with the runs that have been submitted, have left the queue or have ended.
    fn observe(&mut self) {
        let state = &self.cluster.harness.state;
        for view in state.runs() {
            let id = view.run_id().to_string();
            let known = self.live.remove(&id);
            if view.status() != RunStatus::Running {
                continue;
            }

            let mut run = known.unwrap_or_else(|| {
                let deployment = view.context().deployment.as_ref().unwrap();
                let parent = deployment.parent.as_ref().map(|link| link.run_id.clone());
                let root = match &parent {
                    Some(parent) => self.live[parent].root.clone(),
                    None => id.clone(),
                };
                LiveRun {
                    pipeline: find(self.shape, &deployment.pipeline),
                    parent,
                    root,
                    read: None,
                }
            });
            if run.read.is_none() && view.context().build().is_some() {
                run.read = Some(self.read_inputs(run.pipeline));
                self.trace.push(format!("{id} starts"));
                if run.pipeline.name == LEAF.name {
                    self.pending_repairs.retain(|repair| *repair != run.root);
                }
            }
            self.live.insert(id, run);
        }

        let changes = state
            .within_default()
            .automation()
            .changes_since(self.reconciler.seen());
        self.reconciler.update(changes, self.cluster.now());
    }

    fn act(&mut self) {
        let roots = self.live.values().filter(|run| run.parent.is_none());
        let has_room = roots.count() < LIVE_ROOTS_MAX;
        match self.rng.below(100) {
            0..20 if has_room => self.start_any(),
            20..25 => self.backfill_stale(),
            25..35 => self.lead(),
            35..41 => self.fail_any(),
            41..43 => self.cancel_any(),
            43..45 => self.restore_snapshot(),
            _ if self.live.is_empty() => self.start_any(),
            _ => self.advance_any(),
        }
        self.observe();
    }

    fn start(&mut self, name: &str) -> String {
        let run = self.cluster.start(name, Some(day(1)));
        self.trace.push(format!("a user submits {run}"));
        run
    }

    fn start_any(&mut self) {
        let name = pick(&mut self.rng, self.shape).unwrap().name;
        let run = self.start(name);

        let is_built_ancestor = self.data.contains_key(name) && builds_leaf(self.shape, name);
        if (name == LEAF.name || is_built_ancestor) && self.rng.chance(80) {
            self.source += 1;
            self.trace
                .push(format!("it is a repair, for source {}", self.source));
            self.pending_repairs.push(run);
        }
    }

    /// Submits a child or ends a task.
    fn advance_any(&mut self) {
        let mut runs = Vec::from_iter(self.live.keys().cloned());
        runs.retain(|run| self.cluster.requested_child(run).is_some());
        runs.extend(self.cluster.running());
        let Some(run) = pick(&mut self.rng, &runs) else {
            return;
        };

        let namespace = self.cluster.harness.state.within_default();
        let is_stopping = namespace.find_run(&RunId::new(&run)).unwrap().is_stopping();
        if is_stopping {
            self.cluster.end(&run, TrialStatus::Cancelled);
            self.trace.push(format!("{run} stops"));
        } else if self.cluster.requested_child(&run).is_some() {
            let child = self.cluster.start_child_of(&run);
            self.trace.push(format!("{run} submits {child}"));
        } else {
            self.succeed(&run);
        }
    }

    fn succeed(&mut self, id: &str) {
        self.cluster.succeed(id);
        let run = self.live.remove(id).unwrap();
        let data = data_from(run.pipeline, &run.read.unwrap());
        self.trace.push(format!("{id} writes {data}"));

        if let Some(parent) = &run.parent {
            let parent = self.live.get_mut(parent).unwrap();
            parent.read.as_mut().unwrap().push(data.clone());
        }
        self.data.insert(run.pipeline.name, data);
    }

    fn pick_victim(&mut self, mut runs: Vec<String>) -> Option<String> {
        runs.retain(|run| !self.pending_repairs.contains(&self.live[run].root));
        pick(&mut self.rng, &runs)
    }

    fn fail_any(&mut self) {
        let runs = self.cluster.running();
        if let Some(run) = self.pick_victim(runs) {
            self.cluster.end(&run, FAILED);
            self.trace.push(format!("{run} fails"));
        }
    }

    fn cancel_any(&mut self) {
        let runs = Vec::from_iter(self.live.keys().cloned());
        if let Some(run) = self.pick_victim(runs) {
            let cancel = self.cluster.cancellation_of(&run);
            self.cluster.apply(cancel);
            self.trace.push(format!("a user cancels {run}"));
        }
    }

    fn restore_snapshot(&mut self) {
        self.cluster.harness.state = self.cluster.backup();
        self.reconciler = self.cluster.reconciler();
        self.trace.push("a snapshot is restored".to_owned());
    }

    fn has_backfill(&self) -> bool {
        self.reconciler.backfills().running().next().is_some()
    }

    fn backfill_stale(&mut self) {
        let mut states = self
            .shape
            .iter()
            .map(|pipeline| state_of(&self.reconciler, pipeline.name));
        let has_stale = states.any(|state| matches!(state, PartitionState::Stale(_)));
        if has_stale && !self.has_backfill() {
            self.cluster.create_backfill(BackfillRequest {
                filter: BackfillFilter::Stale,
                max_runs: 2,
                ..BackfillRequest::default()
            });
            self.trace.push("a user backfills what is stale".to_owned());
        }
    }

    /// One round of the leader, which advances backfills and starts first builds.
    fn lead(&mut self) {
        for command in self.reconciler.commands(&Namespace::DEFAULT) {
            self.cluster.apply(command.into());
        }
        for run in self.cluster.launch() {
            self.trace.push(format!("the leader submits {run}"));
        }
    }

    /// Lets all runs and backfills end without further failures, and checks the data.
    fn come_to_rest(&mut self) {
        for _ in 0..ACTIONS_UNTIL_REST_MAX {
            self.observe();
            if !self.live.is_empty() {
                self.advance_any();
            } else if self.has_backfill() {
                self.lead();
            } else {
                self.archive_runs();
                return self.check_data();
            }
        }
        self.fail("the runs do not end");
    }

    /// Keeps the test fast, because the harness checks every run after each entry.
    fn archive_runs(&mut self) {
        let runs = self.cluster.harness.state.runs();
        let runs = runs.map(|run| run.number()).collect();
        self.cluster.apply(Command::Archived {
            namespace: Namespace::DEFAULT,
            runs,
        });
    }

    /// What a partition would hold if it and everything below it were built now.
    fn rebuilt_from_source(&self, name: &str) -> String {
        let pipeline = find(self.shape, name);
        if name == LEAF.name {
            return data_from(pipeline, &self.read_inputs(pipeline));
        }
        let below = pipeline.inputs.iter().chain(pipeline.children);
        let read = Vec::from_iter(below.map(|name| self.rebuilt_from_source(name)));
        data_from(pipeline, &read)
    }

    fn check_data(&self) {
        let new_leader = self.cluster.reconciler();
        for &pipeline in self.shape {
            let name = pipeline.name;
            let state = state_of(&self.reconciler, name);
            if state != state_of(&new_leader, name) {
                self.fail(&format!("{name} is {state:?}, but not for a new leader"));
            }
            if state != PartitionState::Done {
                continue;
            }

            let mut read = self.read_inputs(pipeline);
            read.extend(pipeline.children.iter().map(|child| self.read(child)));
            let held = self.read(name);
            // The first alone would accept a parent that agrees with an outdated child.
            for expected in [data_from(pipeline, &read), self.rebuilt_from_source(name)] {
                if held != expected {
                    self.fail(&format!("{name} is done with {held}, not {expected}"));
                }
            }
        }
    }

    fn rebuild_until_done(&mut self) {
        // A failed or missing input would block a backfill.
        for pipeline in self.shape {
            let state = state_of(&self.reconciler, pipeline.name);
            if !matches!(state, PartitionState::Done | PartitionState::Stale(_)) {
                self.start(pipeline.name);
                self.come_to_rest();
            }
        }

        // A parent can give its child new data, which leaves the child's dependants to another backfill.
        for _ in self.shape {
            self.backfill_stale();
            self.come_to_rest();
            let mut names = self.shape.iter().map(|pipeline| pipeline.name);
            if names.all(|name| state_of(&self.reconciler, name) == PartitionState::Done) {
                return;
            }
        }
        self.fail("backfills of what is stale do not get everything done");
    }
}

#[test]
fn done_partitions_have_current_data_and_stale_ones_can_be_rebuilt() {
    for seed in 0..seeds() {
        let mut world = World::new(SHAPES[seed as usize % SHAPES.len()], seed);
        for _ in 0..ROUNDS {
            for _ in 0..ACTIONS_PER_ROUND {
                world.act();
            }
            world.come_to_rest();
        }
        world.rebuild_until_done();
    }
}
