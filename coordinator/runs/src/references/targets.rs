//! Finds the runs whose results a reference such as `train@latest` receives.
//!
//! For a deployed pipeline, the cluster's state lists the builds, and other runs with the same name
//! are ignored. Any other pipeline, and so every pipeline in a directory, is looked up in the
//! history of runs.

use std::sync::Arc;

use dagmar_api::RunLog;
use dagmar_automation::deployment::{
    Build, BuildSource, DeployedPipeline, Input, InputKeys, InputPartitions,
};
use dagmar_history::Archive;
use dagmar_history::store::query_index;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunRecord, RunStatus, RunSummary, Submission};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::RunId;
use dagmar_types::limits::REFERENCE_TARGETS_MAX;
use dagmar_types::partition::{Calendar, Dependency, PartitionId, PartitionNo, Partitioning};
use dagmar_types::reference::{InvalidReference, ReferenceSource, ResultReference};

use crate::RunBackend;
use crate::backend::not_ended_error;
use crate::paging::PendingPage;

/// How many runs are listed at a time.
const PAGE_RUNS: usize = 20;

/// The targets of a reference, in the shape of its value.
pub(super) enum Selection {
    /// There cannot be a result yet, for this reason. Only then does the default apply: it must not
    /// hide a result that has failed, was removed or is still to be built.
    Nothing(String),
    One(Target),
    /// Becomes a list, oldest first.
    Periods(Vec<Selection>),
    /// Becomes an object with an entry for each key of the partitions.
    Keys(SortedMap<String, Selection>),
}

/// One generation of a run.
pub(super) struct Target {
    run: RunId,
    generation: u32,
    uid: String,
    /// The step that an alias names.
    pub(crate) step: Option<String>,
    /// The output that an alias names.
    pub(crate) output: Option<String>,
    /// What the reader inherits, unless that is the sources of the run.
    pub(crate) sources: Option<Vec<BuildSource>>,
}

impl Target {
    fn new(run: &RunId, generation: u32, uid: String) -> Self {
        Target {
            run: run.clone(),
            generation,
            uid,
            step: None,
            output: None,
            sources: None,
        }
    }

    fn of_record(record: &RunRecord) -> Self {
        Target::new(&record.run_id, record.generation, record.uid())
    }

    fn of_build(build: &Build) -> Self {
        Target::new(&build.run, build.generation, build.uid.to_string())
    }

    /// Fails unless the run still exists, and its results can be used.
    pub fn open(&self, backend: &impl RunBackend) -> Result<RunLog, Error> {
        let run = &self.run;

        let run_log = open_valid(backend, run, self.generation)?;
        // The id of a removed run can be given to a new one.
        if run_log.record.uid() != self.uid {
            return Err(removed_error(run));
        }
        let context = &run_log.record.context;
        let partition = context.partition.as_ref();
        if partition.is_some_and(|own| own.single().is_none()) {
            return Err(range_error(context.pipeline()));
        }
        // An alias may name a successful step of a run that has failed.
        if self.step.is_none() {
            check_succeeded(&run_log.record)?;
        }
        Ok(run_log)
    }
}

/// Finds the targets for the references of one submission.
pub(super) struct TargetFinder<'a, B> {
    pub(crate) backend: &'a B,
    pub(crate) submission: &'a Submission,
    pub(crate) settings: &'a PipelineSettings,
}

/// A pipeline that a reference names.
struct Upstream<'a> {
    name: &'a str,
    deployed: Option<Arc<DeployedPipeline>>,
}

impl<B: RunBackend> TargetFinder<'_, B> {
    pub fn select(&self, parameter: &str, reference: &ResultReference) -> Result<Selection, Error> {
        if let Some(dependency) = reference.dependency(self.settings.period())? {
            self.check_is_declared(parameter, &dependency)?;
            return self.select_partitions(&dependency, reference);
        }
        match &reference.source {
            ReferenceSource::Alias(name) => self.select_alias(name),
            ReferenceSource::LatestSuccess(pipeline) => self.select_latest(pipeline),
            ReferenceSource::Upstream(pipeline) => match self.triggering_run(pipeline)? {
                Some(target) => Ok(Selection::One(target)),
                None => self.select_latest(pipeline),
            },
        }
    }

    /// Refuses a reference from `deploy -p` to partitions that the pipeline does not depend on. Its
    /// builds would not wait for those partitions, and would not become stale with them.
    fn check_is_declared(&self, parameter: &str, dependency: &Dependency) -> Result<(), Error> {
        let Some(deployment) = &self.submission.context.deployment else {
            return Ok(());
        };
        let is_for_one_run = deployment.arguments.contains_key(parameter);
        let mut declared = self.settings.dependencies();
        if is_for_one_run || declared.any(|other| other == dependency) {
            return Ok(());
        }
        let message = format!("{} does not depend on {dependency}", deployment.pipeline);
        Err(Error::new(Code::BadPipeline, message)
            .with_help("declare the reference in the pipeline instead of deploying it with `-p`"))
    }

    fn select_alias(&self, name: &str) -> Result<Selection, Error> {
        let registry = self.backend.registry()?;
        let Some(alias) = registry.alias(name) else {
            let reason =
                format!("no such alias; set it with `dagmar catalog alias {name} RUN/STEP`");
            return Ok(Selection::Nothing(reason));
        };
        Ok(Selection::One(Target {
            step: alias.step.clone(),
            output: alias.output.clone(),
            ..Target::new(&alias.build.run, alias.build.generation, alias.uid.clone())
        }))
    }

    fn select_latest(&self, pipeline: &str) -> Result<Selection, Error> {
        let found = find_latest_success(self.backend, pipeline, self.own_run())?;
        if let Some(target) = found {
            let run_log = target.open(self.backend)?;
            check_has_no_key(pipeline, &run_log.record)?;
            let partitioning = run_log.decode_graph()?.settings.partition;
            if partitioning.is_some_and(|own| own.has_ranges()) {
                return Err(range_error(pipeline));
            }
            return Ok(Selection::One(target));
        }
        if self.has_lost_success(pipeline)? {
            let message = format!("the successful runs of {pipeline} were removed or retried");
            return Err(Error::new(Code::NotFound, message)
                .with_help("let a run of it succeed, or pass a value with `-p`"));
        }
        let deployed = self.backend.deployed_pipeline(pipeline)?;
        if deployed.is_some_and(|deployed| !deployed.adoptions.is_empty()) {
            let message = format!("{pipeline} has only adopted partitions, which have no results");
            return Err(Error::new(Code::NotFound, message)
                .with_help("backfill its latest partition, or pass a value with `-p`"));
        }
        Ok(Selection::Nothing(format!(
            "{pipeline} has no successful run"
        )))
    }

    /// Whether a pipeline without a successful run has had one, so that a default would be wrong.
    fn has_lost_success(&self, pipeline: &str) -> Result<bool, Error> {
        if let Some(deployed) = self.backend.deployed_pipeline(pipeline)? {
            let builds = deployed
                .partitions
                .iter()
                .filter_map(|(_, row)| row.build.as_ref());
            let mut others = builds.filter(|build| Some(&build.run) != self.own_run());
            return Ok(others.any(|build| build.status == RunStatus::Succeeded));
        }

        let retried = find_run(self.backend, runs_of(pipeline), |record| {
            record.generation > 0 && Some(&record.run_id) != self.own_run()
        })?;
        let Some(retried) = retried else {
            return Ok(false);
        };
        let archives = Archive::all_generations(&*self.backend.history()?, &retried.record.run_id)?;
        let mut records = archives.iter().map(|archive| &archive.manifest.record);
        Ok(records.any(|record| record.status == RunStatus::Succeeded))
    }

    /// The id of the run itself, whose earlier generation must not become its own input. A generated
    /// id is only a proposal, which may belong to another run.
    fn own_run(&self) -> Option<&RunId> {
        (!self.submission.is_id_generated).then_some(&self.submission.run)
    }

    /// The run of `pipeline` whose success has started this run. Each success starts a run of its
    /// own, which must get that result even if there are newer ones by now.
    fn triggering_run(&self, pipeline: &str) -> Result<Option<Target>, Error> {
        let Some(deployment) = &self.submission.context.deployment else {
            return Ok(None);
        };
        let mut triggers = self.settings.dependencies();
        if !triggers.any(|trigger| trigger.pipeline == pipeline) {
            return Ok(None);
        }

        for run in &deployment.upstream_runs {
            let run = RunId::new(run);
            let run_log = self.backend.with_run(&run, |access| access.run_log(&run))?;
            if run_log.record.context.pipeline() == pipeline && is_build(&run_log.record) {
                return Ok(Some(Target::of_record(&run_log.record)));
            }
        }
        Ok(None)
    }

    /// Selects the builds of the upstream partitions that this run's partition depends on.
    fn select_partitions(
        &self,
        dependency: &Dependency,
        reference: &ResultReference,
    ) -> Result<Selection, Error> {
        let upstream = Upstream {
            name: &dependency.pipeline,
            deployed: self.backend.deployed_pipeline(&dependency.pipeline)?,
        };
        let Some(partitioning) = self.partitioning_of(&upstream)? else {
            if reference.has_mapping() {
                return Err(InvalidReference::MappingWithoutPartitions.into());
            }
            return self.select_latest(upstream.name);
        };
        if partitioning.has_ranges() {
            return Err(range_error(upstream.name));
        }
        let own_partition = self.submission.context.partition.as_ref();
        let Some((own_calendar, own_partition)) = self.settings.calendar()?.zip(own_partition)
        else {
            return Err(Error::new(Code::Usage, "the run is for no partition"));
        };

        let own = own_partition.range();
        let calendar = Calendar::new(&partitioning)?;
        let mapping = dependency.mapping;
        let periods = mapping.upstream_periods(&own_calendar, &calendar, own.numbers());
        let keys = InputKeys::matching(&partitioning, own.key.as_ref());
        let input = InputPartitions::new(periods, keys);
        let mut by_key: SortedMap<_, Vec<Selection>> = SortedMap::new();
        for id in self.partitions_of(&upstream, &calendar, &input)? {
            let target = self.build_of(&upstream, &calendar, &id)?;
            by_key
                .entry(id.key)
                .or_default()
                .push(Selection::One(target));
        }

        // The shape follows from the definitions alone, so that it is the same for every partition.
        let is_list = reference.window.is_some()
            || own_calendar.partitioning().has_ranges()
            || !is_always_within(own_calendar.partitioning(), &partitioning);
        if by_key.is_empty() && (!is_list || reference.default.is_some()) {
            let first = calendar.label(input.last.next().max(partitioning.first));
            let mut reason = format!("{} has no partitions before {first}", upstream.name);
            if let InputKeys::One(Some(key)) = &input.keys {
                reason = format!("{reason} for {key}");
            }
            return Ok(Selection::Nothing(reason));
        }

        let shaped = |mut found: Vec<Selection>| {
            if !is_list && found.len() == 1 {
                found.remove(0)
            } else {
                Selection::Periods(found)
            }
        };
        Ok(match input.keys {
            InputKeys::One(key) => shaped(by_key.remove(&key).unwrap_or_default()),
            InputKeys::All => {
                let entries = by_key.into_iter();
                let entries =
                    entries.filter_map(|(key, found)| Some((key?.to_string(), shaped(found))));
                Selection::Keys(entries.collect())
            }
        })
    }

    /// The partitions that the upstream pipeline has in `input`, with the oldest of each key first.
    fn partitions_of(
        &self,
        upstream: &Upstream<'_>,
        calendar: &Calendar<'_>,
        input: &InputPartitions,
    ) -> Result<Vec<PartitionId>, Error> {
        if let Some(deployed) = &upstream.deployed {
            return collect_targets(deployed.partitions_in(input));
        }

        let partitioning = calendar.partitioning();
        let keys = match &input.keys {
            InputKeys::One(key) => vec![key.clone()],
            InputKeys::All => partitioning.keys(),
        };
        let all = PartitionNo::each(input.numbers()).flat_map(|number| {
            keys.iter()
                .cloned()
                .map(move |key| PartitionId { number, key })
        });
        let mut partitions = Vec::new();
        for id in collect_targets(all)? {
            let start = partitioning.given_start(id.key.as_ref());
            if start.is_none_or(|start| start <= id.number)
                || self.latest_run_of(upstream.name, calendar, &id)?.is_some()
            {
                partitions.push(id);
            }
        }
        Ok(partitions)
    }

    fn partitioning_of(&self, upstream: &Upstream<'_>) -> Result<Option<Partitioning>, Error> {
        if let Some(deployed) = &upstream.deployed {
            return Ok(deployed.settings.partition.clone());
        }
        // The first run of a pipeline can refer to its own previous partition.
        if self.submission.context.is_of_pipeline(upstream.name) {
            return Ok(self.settings.partition.clone());
        }

        let Some(newest) = find_run(self.backend, runs_of(upstream.name), |_| true)? else {
            let message = format!("{} has never run here", upstream.name);
            return Err(Error::new(Code::NotFound, message).with_help("run or deploy it first"));
        };
        Ok(newest.decode_graph()?.settings.partition)
    }

    /// A window may lack many results, and a backfill of the run's own partition finds them all.
    fn rebuild_help(&self, for_one_input: String) -> String {
        let context = &self.submission.context;
        let (Some(deployment), Some(own)) = (&context.deployment, &context.partition) else {
            return for_one_input;
        };
        let key = own.dimension_key.as_ref();
        let key_flag = key.map(|key| format!(" --key {key}")).unwrap_or_default();
        format!(
            "dagmar backfill {} {}{key_flag} --rebuild-inputs    builds the missing results first",
            deployment.pipeline, own.key
        )
    }

    /// The latest build of a partition, whatever its outcome.
    fn build_of(
        &self,
        upstream: &Upstream<'_>,
        calendar: &Calendar<'_>,
        id: &PartitionId,
    ) -> Result<Target, Error> {
        let pipeline = upstream.name;
        let name = calendar.name(id);
        let not_built = || Error::new(Code::NotFound, format!("{pipeline} {name} is not built"));

        if let Some(deployed) = &upstream.deployed {
            let help = format!("dagmar backfill {pipeline} {}", calendar.label(id.number));
            let problem = match deployed.partitions.build(id) {
                Some(build) if !build.is_removed => {
                    return Ok(Target {
                        sources: Some(self.sources_from(pipeline, id, build)),
                        ..Target::of_build(build)
                    });
                }
                Some(build) => format!("{} has been removed", build.run),
                None if deployed.adoption(id).is_some() => {
                    format!("{pipeline} {name} was adopted, and so has no result")
                }
                None => return Err(not_built().with_help(help)),
            };
            return Err(Error::new(Code::NotFound, problem).with_help(self.rebuild_help(help)));
        }

        self.latest_run_of(pipeline, calendar, id)?
            .map(|run_log| Target::of_record(&run_log.record))
            .ok_or_else(|| not_built().with_help("run that partition first"))
    }

    /// The latest run for a partition of a pipeline that is not deployed.
    fn latest_run_of(
        &self,
        pipeline: &str,
        calendar: &Calendar<'_>,
        id: &PartitionId,
    ) -> Result<Option<RunLog>, Error> {
        let query = ListRunsQuery {
            search: calendar.name(id),
            ..runs_of(pipeline)
        };
        let partition = calendar.partition(&id.clone().into());
        find_run(self.backend, query, |record| {
            record.context.partition == partition && Some(&record.run_id) != self.own_run()
        })
    }
}

/// Fails if the partitions are more than a run can refer to.
fn collect_targets(ids: impl Iterator<Item = PartitionId>) -> Result<Vec<PartitionId>, Error> {
    let partitions: Vec<PartitionId> = ids.take(REFERENCE_TARGETS_MAX + 1).collect();
    if partitions.len() > REFERENCE_TARGETS_MAX {
        return Err(too_many_error());
    }
    Ok(partitions)
}

impl<B> TargetFinder<'_, B> {
    /// What a run inherits from an upstream partition: nothing if that is among its inputs anyway.
    fn sources_from(&self, pipeline: &str, id: &PartitionId, build: &Build) -> Vec<BuildSource> {
        let mut declared = self.settings.dependencies();
        let is_deployed = self.submission.context.deployment.is_some();
        if is_deployed && declared.any(|dependency| dependency.pipeline == pipeline) {
            return Vec::new();
        }
        let input = Input {
            pipeline: pipeline.into(),
            partitions: Some(InputPartitions::single(id.clone())),
        };
        Vec::from_iter(input.to_source(build.last_change()))
    }
}

/// Whether each period of `dependant` lies within a single period of `upstream`.
fn is_always_within(dependant: &Partitioning, upstream: &Partitioning) -> bool {
    use dagmar_types::partition::Period::{Month, Week};
    let fits = match (dependant.period.usual_length(), upstream.period) {
        (_, Month) => dependant.period != Week,
        (Some(own), period) => period
            .usual_length()
            .is_some_and(|length| length.0.is_multiple_of(own.0)),
        (None, _) => false,
    };
    fits && dependant.time_zone == upstream.time_zone
}

/// Refuses the latest success of a pipeline with keys. It belongs to just one of them, so one
/// customer would get the model or the watermark of another.
fn check_has_no_key(pipeline: &str, latest: &RunRecord) -> Result<(), Error> {
    let partition = latest.context.partition.as_ref();
    if partition.is_none_or(|partition| partition.dimension_key.is_none()) {
        return Ok(());
    }
    let message = format!("{pipeline} has a latest success for each of its keys");
    Err(Error::new(Code::BadPipeline, message).with_help(format!(
        "refer to `{pipeline}` from a pipeline with partitions, or use an alias"
    )))
}

fn range_error(pipeline: &str) -> Error {
    let message = format!(
        "{pipeline} builds several periods in one run, so its partitions have no results of their own"
    );
    Error::new(Code::BadPipeline, message)
        .with_help("read its data where it is stored, or remove its `max_per_run` and backfill it")
}

/// The run that `PIPELINE@latest` means.
pub fn latest_success(backend: &impl RunBackend, pipeline: &str) -> Result<Option<RunId>, Error> {
    Ok(find_latest_success(backend, pipeline, None)?.map(|target| target.run))
}

fn find_latest_success(
    backend: &impl RunBackend,
    pipeline: &str,
    except: Option<&RunId>,
) -> Result<Option<Target>, Error> {
    let deployed = backend.deployed_pipeline(pipeline)?;
    if let Some(deployed) = &deployed
        && let Some(build) = deployed.latest_success()
        && Some(&build.run) != except
    {
        return Ok(Some(Target::of_build(build)));
    }

    let query = ListRunsQuery {
        statuses: vec![RunStatus::Succeeded],
        ..runs_of(pipeline)
    };
    let found = find_run(backend, query, |record| {
        Some(&record.run_id) != except && (deployed.is_none() || is_build(record))
    })?;
    Ok(found.map(|run_log| Target::of_record(&run_log.record)))
}

fn runs_of(pipeline: &str) -> ListRunsQuery {
    ListRunsQuery {
        pipeline: pipeline.to_owned(),
        match_file_names: true,
        limit: PAGE_RUNS,
        ..ListRunsQuery::default()
    }
}

/// The newest run that matches the query and `is_wanted`, and that can stand for its pipeline.
fn find_run(
    backend: &impl RunBackend,
    mut query: ListRunsQuery,
    is_wanted: impl Fn(&RunRecord) -> bool,
) -> Result<Option<RunLog>, Error> {
    let live = backend.live()?;
    loop {
        let pending = PendingPage::read_live(&*live, &query, &Ok)?;
        // Unlike a listing, this must fail if the history is unreachable, or an older run could pass
        // for the newest.
        let page = query_index(&*backend.history()?, |indexed| {
            pending.finish(&indexed.index, Vec::new())
        })?;
        for summary in page.runs.iter().filter(|run| is_candidate(backend, run)) {
            let run_log = open(backend, &summary.run_id, summary.generation)?;
            if stands_for_pipeline(&run_log.record) && is_wanted(&run_log.record) {
                return Ok(Some(run_log));
            }
        }
        if page.next_page_token.is_empty() {
            return Ok(None);
        }
        query.page_token = page.next_page_token;
    }
}

/// Excludes imported runs, so that an import cannot change what a reference means. The result of
/// somebody else's run could be a pickle, which runs code when it is loaded.
fn is_candidate(backend: &impl RunBackend, run: &RunSummary) -> bool {
    let tree = backend.working_tree();
    tree.is_none_or(|tree| tree.is_own(&run.run_id))
}

/// Whether the run has produced a real result of its pipeline, which a reference may use.
fn stands_for_pipeline(record: &RunRecord) -> bool {
    let context = &record.context;
    let is_rehearsal =
        context.is_mocked() || context.is_single_step || context.reproduction.is_some();
    !is_rehearsal && (context.deployment.is_none() || is_build(record))
}

/// Whether the run counts for its deployed pipeline.
fn is_build(record: &RunRecord) -> bool {
    record.context.deployment.is_some() && record.context.counts()
}

/// Opens a generation of a run, unless a user has marked its results as bad.
pub(super) fn open_valid(
    backend: &impl RunBackend,
    run: &RunId,
    generation: u32,
) -> Result<RunLog, Error> {
    if let Some(invalidation) = backend.registry()?.invalidation(run, generation) {
        return Err(invalidation.error());
    }
    open(backend, run, generation)
}

/// Opens a generation of a run. One that has just ended is read without waiting for its archive.
fn open(backend: &impl RunBackend, run: &RunId, generation: u32) -> Result<RunLog, Error> {
    let newest = match backend.with_run(run, |access| access.run_log(run)) {
        Err(error) if error.code == Code::NotFound => return Err(removed_error(run)),
        result => result?,
    };
    if newest.record.generation == generation {
        return Ok(newest);
    }
    let history = backend.history()?;
    if !history.generations(run)?.contains(&generation) {
        return Err(removed_error(run));
    }
    history.open(run, generation)?.run_log()
}

fn check_succeeded(record: &RunRecord) -> Result<(), Error> {
    let run = &record.run_id;
    match record.status {
        RunStatus::Succeeded => Ok(()),
        RunStatus::Running => Err(not_ended_error(run)),
        RunStatus::Failed | RunStatus::Cancelled => {
            Err(Error::new(Code::Usage, format!("{run} has not succeeded"))
                .with_help(format!("dagmar retry {run}")))
        }
    }
}

pub(super) fn removed_error(run: &RunId) -> Error {
    Error::new(Code::NotFound, format!("{run} has been removed"))
        .with_help("run it again, or pass a value with `-p`")
}

pub(super) fn too_many_error() -> Error {
    let message = format!("a run can refer to at most {REFERENCE_TARGETS_MAX} other runs");
    Error::new(Code::BadPipeline, message)
        .with_help("use a shorter window, or `on.success` to wait without taking the results")
}
