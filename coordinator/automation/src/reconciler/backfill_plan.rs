//! Turns the request for a backfill into the list of partitions to build.
//!
//! The planner selects partitions, adds those that depend on them and, for `--stale`, the stale ones
//! that they depend on. It then predicts which of them cannot become current, so that the user
//! learns of that before anything runs. `--stale` leaves out those that would be stale again.
//!
//! A partition that is adopted, or whose run was removed, has no result. If the plan refers to one,
//! the planner reports it as missing or, with `rebuilds_inputs`, adds that partition too.

use std::cell::Cell;
use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::limits::{BACKFILL_DEPENDENCIES_MAX, BACKFILL_PARTITIONS_MAX};
use dagmar_types::partition::PartitionId;

use super::backfill_work::{describe_blocked_input, describe_need, has_next_run};
use super::partition_status::{MissingResult, Obstacle, PartitionState};
use super::rules::{Rules, Upstream, usable_build};
use super::selection::partitions_in;
use super::state::Reconciler;
use crate::deployment::{
    BackfillFilter, BackfillPlan, BackfillRequest, BackfillScope, BackfillTarget, InputKeys,
    InputPartitions, PipelineTargets, repeatable_revision,
};

/// A plan, and what the user should know about it.
#[derive(Debug)]
pub struct BackfillPreview {
    pub plan: BackfillPlan,
    /// The partitions that lack an input, each with the reason, by pipeline.
    pub blocked: SortedMap<Arc<str>, SortedMap<PartitionId, String>>,
    /// The results that the plan refers to, and that will not exist. It must then be refused.
    pub missing_results: SortedSet<MissingResult>,
    /// The partitions outside the plan that the inputs which it rebuilds will make stale.
    pub outdated: Partitions,
    /// How many partitions `--stale` has left out, because they would be stale again.
    pub left_out_count: u32,
    pub warnings: Vec<String>,
}

/// Some partitions of some pipelines.
type Partitions = SortedMap<Arc<str>, SortedSet<PartitionId>>;

/// What will become of a partition if every build of the plan succeeds. The texts give the reason.
enum Forecast {
    Current,
    Stale(String),
    Blocked(String),
}

struct PlannedPartition {
    is_selected: bool,
    forecast: Forecast,
}

struct Planner<'a> {
    reconciler: &'a Reconciler,
    planned: SortedMap<Arc<str>, SortedMap<PartitionId, PlannedPartition>>,
    partition_count: u32,
    /// How many dependencies between partitions have been followed. No run starts while the planner
    /// works, and wide windows could otherwise keep it busy for hours.
    followed: Cell<usize>,
    warnings: Vec<String>,
}

impl Reconciler {
    pub fn plan_backfill(&self, mut request: BackfillRequest) -> Result<BackfillPreview, Error> {
        let mut planner = Planner::new(self);
        let pipelines = self.rules_in_dependency_order();

        planner.select(&mut request, &pipelines)?;
        if request.scope != BackfillScope::Selected {
            for rules in &pipelines {
                planner.add_dependants_in(rules)?;
            }
        }
        let wants_stale = request.filter == BackfillFilter::Stale;
        let mut left_out_count = 0;
        if wants_stale {
            for rules in pipelines.iter().rev() {
                planner.add_stale_inputs_of(rules)?;
            }
            for rules in &pipelines {
                planner.forecast_all(rules, request.scope)?;
                left_out_count += planner.leave_out_stale(rules);
            }
        }
        let mut outdated = Partitions::new();
        if request.rebuilds_inputs {
            outdated = planner.add_inputs_without_results(&pipelines, request.scope)?;
        }
        if !outdated.is_empty() {
            planner.warnings.push(
                "the rebuilt inputs leave other partitions stale; if their data is still right, \
                 `dagmar pipeline adopt --replace` accepts it"
                    .to_owned(),
            );
        }
        let mut missing_results = SortedSet::new();
        for rules in &pipelines {
            if !wants_stale || request.rebuilds_inputs {
                planner.forecast_all(rules, request.scope)?;
            }
            for id in planner.targets_of(rules.name, request.scope) {
                missing_results.extend(planner.unplanned_results(rules, &id)?);
            }
        }
        Ok(BackfillPreview {
            missing_results,
            outdated,
            left_out_count,
            ..planner.finish(request, &pipelines)
        })
    }

    /// The pipelines with partitions, each after those that it depends on.
    fn rules_in_dependency_order(&self) -> Vec<Rules<'_>> {
        let dependants = |name: &Arc<str>| -> Vec<&Arc<str>> {
            self.facts
                .dependants(name)
                .filter(|other| *other != name)
                .collect()
        };
        let mut upstream_counts: SortedMap<&Arc<str>, usize> = SortedMap::new();
        for dependant in self.summaries.keys().flat_map(dependants) {
            *upstream_counts.entry(dependant).or_default() += 1;
        }

        // A deploy refuses cycles, so every pipeline becomes ready in the end.
        let mut ready: SortedSet<&Arc<str>> = self.summaries.keys().collect();
        ready.retain(|name| !upstream_counts.contains_key(name));
        let mut ordered = Vec::new();
        let mut remaining: SortedSet<&Arc<str>> = self.summaries.keys().collect();
        while let Some(name) = self.next_in_order(&ready, &remaining) {
            ready.remove(name);
            remaining.remove(name);
            let Ok(Some(rules)) = self.rules(name) else {
                continue;
            };
            ordered.push(rules);
            for dependant in dependants(name) {
                let count = upstream_counts.entry(dependant).or_default();
                *count -= 1;
                if *count == 0 {
                    ready.insert(dependant);
                }
            }
        }
        ordered
    }

    /// Puts children before their parents, unless their dependencies demand the opposite.
    fn next_in_order<'a>(
        &self,
        ready: &SortedSet<&'a Arc<str>>,
        remaining: &SortedSet<&Arc<str>>,
    ) -> Option<&'a Arc<str>> {
        for &name in ready {
            let pipeline = self.facts.get(name).into_iter();
            let mut sources = pipeline.flat_map(|pipeline| &pipeline.built_from);
            if sources.all(|source| source == name || !remaining.contains(source)) {
                return Some(name);
            }
        }
        ready.first().copied()
    }
}

impl<'a> Planner<'a> {
    fn new(reconciler: &'a Reconciler) -> Self {
        Planner {
            reconciler,
            planned: SortedMap::new(),
            partition_count: 0,
            followed: Cell::new(0),
            warnings: Vec::new(),
        }
    }

    /// Adds what the request names, and rewrites its periods and keys in their usual form.
    fn select(
        &mut self,
        request: &mut BackfillRequest,
        pipelines: &[Rules<'_>],
    ) -> Result<(), Error> {
        let reconciler = self.reconciler;
        let wants_stale = request.filter == BackfillFilter::Stale;
        let Some(name) = &request.pipeline else {
            let is_narrowed =
                request.periods.is_some() || !request.keys.is_empty() || request.version.is_some();
            if !wants_stale || is_narrowed {
                return Err(incomplete_request_error());
            }
            for rules in pipelines {
                if !rules.pipeline.rollout.is_withdrawn() {
                    self.add_matching(rules, reconciler.stale(rules.name), request)?;
                }
            }
            return Ok(());
        };

        let rules = reconciler.require_rules(name)?;
        if !request.steps.is_empty() && rules.calendar.partitioning().has_ranges() {
            let message = format!("{name} has `max_per_run`, so its backfills start whole runs");
            return Err(Error::new(Code::Usage, message)
                .with_help("remove --step, or use `dagmar retry RUN --step STEP`"));
        }
        let keys = rules.select_keys(&request.keys)?;
        request.keys.sort_unstable();
        request.keys.dedup();
        let mut periods = None;
        if let Some(text) = &mut request.periods {
            let range = rules.ended_periods(text, "backfill", &mut self.warnings)?;
            *text = format!(
                "{}..{}",
                rules.calendar.label(*range.start()),
                rules.calendar.label(*range.end())
            );
            periods = Some(range);
        }

        let is_named = |id: &PartitionId| {
            keys.contains(&id.key)
                && periods
                    .as_ref()
                    .is_none_or(|range| range.contains(&id.number))
        };
        if wants_stale {
            let stale = reconciler.stale(name).filter(|id| is_named(id));
            return self.add_matching(&rules, stale, request);
        }
        if request.version.is_some() {
            let recorded = rules.pipeline.partitions.iter().map(|(id, _)| id);
            let named: Vec<PartitionId> = recorded
                .filter(|id| is_named(id) && rules.pipeline.has_partition(id))
                .collect();
            return self.add_matching(&rules, named.iter(), request);
        }
        let periods = periods.ok_or_else(incomplete_request_error)?;
        if let Some((key, start)) = keys.first_left_out(&periods) {
            let start = rules.calendar.label(start);
            self.warnings.push(format!(
                "{key} starts at {start}; to build its earlier partitions, pass `--key {key}`"
            ));
        }
        let named = partitions_in(periods, &keys)?;
        self.add_matching(&rules, named.iter(), request)
    }

    fn add_matching<'i>(
        &mut self,
        rules: &Rules<'_>,
        ids: impl Iterator<Item = &'i PartitionId>,
        request: &BackfillRequest,
    ) -> Result<(), Error> {
        for id in ids {
            rules.check_request_budget()?;
            let build = rules.pipeline.partitions.build(id);
            if let Some(wanted) = request.version
                && !build.is_some_and(|build| build.versions().any(|version| version == wanted))
            {
                continue;
            }
            let is_built = rules.pipeline.is_built(id);
            let is_match = match request.filter {
                BackfillFilter::All => true,
                BackfillFilter::Missing => !is_built,
                BackfillFilter::Failed => {
                    is_built && rules.status(id).state == PartitionState::Failed
                }
                BackfillFilter::Stale => matches!(rules.status(id).state, PartitionState::Stale(_)),
            };
            if is_match {
                self.add(rules.name, id.clone())?.is_selected = true;
            }
        }
        Ok(())
    }

    /// Adds the partitions of one pipeline that depend on something in the plan.
    fn add_dependants_in(&mut self, rules: &Rules<'_>) -> Result<(), Error> {
        // Nobody wants the data of a pipeline that was deleted from its repository.
        if rules.pipeline.rollout.is_withdrawn() {
            return Ok(());
        }
        let mut candidates = self.parents_in(rules);
        for upstream in &rules.upstreams {
            for id in self.partitions_of(&upstream.name) {
                self.collect_dependants(rules, upstream, &id, &mut candidates)?;
            }
        }

        // Oldest first, because a partition can depend on earlier ones of its own pipeline.
        while let Some(id) = candidates.pop_first() {
            let is_built = rules.pipeline.is_built(&id);
            if self.get(rules.name, &id).is_some()
                || !(is_built || self.can_get_first_build(rules, &id)?)
            {
                continue;
            }
            for upstream in &rules.upstreams {
                if upstream.name == *rules.name {
                    self.collect_dependants(rules, upstream, &id, &mut candidates)?;
                }
            }
            self.add(rules.name, id)?;
        }
        Ok(())
    }

    /// The partitions of one pipeline whose child runs have built something in the plan.
    fn parents_in(&self, rules: &Rules<'_>) -> SortedSet<PartitionId> {
        let mut parents = SortedSet::new();
        let mut sources = rules.pipeline.built_from.iter();
        if !sources.any(|source| self.planned.contains_key(source)) {
            return parents;
        }

        for (id, row) in rules.pipeline.partitions.iter() {
            let mut children = row.build.iter().flat_map(|build| &build.children);
            if children.any(|child| self.get(&child.pipeline, &child.partition).is_some()) {
                parents.insert(id);
            }
        }
        parents
    }

    /// Collects the partitions of a pipeline that need the partition `input` of `upstream`.
    fn collect_dependants(
        &self,
        rules: &Rules<'_>,
        upstream: &Upstream<'_>,
        input: &PartitionId,
        found: &mut SortedSet<PartitionId>,
    ) -> Result<(), Error> {
        let Some(calendar) = &upstream.calendar else {
            return Ok(());
        };
        let pipeline = rules.pipeline;
        let periods = upstream
            .mapping
            .dependant_periods(&rules.calendar, calendar, input.number);
        let keys = InputKeys::matching(rules.calendar.partitioning(), input.key.as_ref());
        for key in pipeline.keys_of(&keys) {
            for id in PartitionId::each(periods.clone(), key) {
                self.count_dependency()?;
                // If each day depends on the one before, the repair of an old day must not go on to
                // build all the days from before the first deploy that nobody has asked for.
                let is_own_history = upstream.name == *rules.name
                    && !pipeline.is_expected(&id)
                    && !pipeline.is_built(&id);
                // Only data of its own key extends a key into the past.
                let exists =
                    pipeline.has_partition(&id) || (input.key.is_some() && pipeline.can_build(&id));
                if exists && !is_own_history {
                    found.insert(id);
                }
            }
        }
        Ok(())
    }

    /// Whether all conditions of a partition without a build will hold once the plan has run.
    fn can_get_first_build(&self, rules: &Rules<'_>, id: &PartitionId) -> Result<bool, Error> {
        if rules.due(id.number) > rules.now || rules.lacks_object(id) {
            return Ok(false);
        }
        let is_blocked = matches!(self.forecast(rules, id)?, Forecast::Blocked(_));
        Ok(!is_blocked && self.unplanned_results(rules, id)?.is_empty())
    }

    /// The results to which a partition refers, and that neither exist nor are in the plan.
    fn unplanned_results(
        &self,
        rules: &Rules<'_>,
        id: &PartitionId,
    ) -> Result<Vec<MissingResult>, Error> {
        rules.check_request_budget()?;
        let mut missing = rules.missing_results(id);
        missing.retain(|result| {
            let partition = result.partition.as_ref();
            partition.is_none_or(|partition| self.get(&result.pipeline, partition).is_none())
        });
        Ok(missing)
    }

    /// Adds the inputs that have no result, and those that these need in turn. Returns the
    /// partitions that this makes stale, apart from those that the plan reads, which are added too.
    fn add_inputs_without_results(
        &mut self,
        pipelines: &[Rules<'_>],
        scope: BackfillScope,
    ) -> Result<Partitions, Error> {
        // The added inputs that get new data, and all that depends on them.
        let mut affected = Planner::new(self.reconciler);
        loop {
            let count_before = self.partition_count;
            for rules in pipelines.iter().rev() {
                self.add_inputs_of(rules, scope, &mut affected)?;
            }
            if self.partition_count == count_before {
                break;
            }
            for rules in pipelines {
                affected.add_dependants_in(rules)?;
            }
        }

        let mut outdated = Partitions::new();
        for rules in pipelines {
            let mut ids = SortedSet::from_iter(affected.partitions_of(rules.name));
            ids.retain(|id| rules.pipeline.has_data(id) && self.get(rules.name, id).is_none());
            if !ids.is_empty() {
                outdated.insert(rules.name.clone(), ids);
            }
        }
        Ok(outdated)
    }

    /// Adds the inputs of one pipeline's targets that have no result, or are `affected`.
    fn add_inputs_of(
        &mut self,
        rules: &Rules<'_>,
        scope: BackfillScope,
        affected: &mut Planner<'_>,
    ) -> Result<(), Error> {
        let mut remaining = self.targets_of(rules.name, scope);
        while let Some(id) = remaining.pop() {
            for missing in self.unplanned_results(rules, &id)? {
                let name = &missing.pipeline;
                let Some(input) = missing
                    .partition
                    .filter(|input| self.get(name, input).is_none())
                else {
                    continue;
                };
                if affected.get(name, &input).is_none() && !self.only_repeats(name, &input)? {
                    affected.add(name, input.clone())?;
                }
                if name == rules.name {
                    remaining.push(input.clone());
                }
                self.add(name, input)?;
            }
            for upstream in &rules.upstreams {
                let name = &upstream.name;
                for needed in rules.needed(&id, upstream) {
                    self.count_dependency()?;
                    if affected.get(name, &needed).is_none() || self.get(name, &needed).is_some() {
                        continue;
                    }
                    if name == rules.name {
                        remaining.push(needed.clone());
                    }
                    self.add(name, needed)?;
                }
            }
        }
        Ok(())
    }

    /// Whether the rebuild of an input will only recover its result, unless the other added inputs
    /// change what it reads.
    fn only_repeats(&self, name: &str, id: &PartitionId) -> Result<bool, Error> {
        let rules = self.reconciler.require_rules(name)?;
        for upstream in &rules.upstreams {
            for needed in rules.needed(id, upstream) {
                self.count_dependency()?;
                let planned = self.get(&upstream.name, &needed);
                if planned.is_some_and(|planned| planned.is_selected) {
                    return Ok(false);
                }
            }
        }
        let pipelines = &rules.facts.pipelines;
        let registry = &rules.facts.results;
        let version = rules.pipeline.current;
        let inputs = rules.inputs(id)?;
        let revision = repeatable_revision(pipelines, name, id, version, &inputs, registry);
        Ok(revision.is_some() && !self.reconciler.is_stale(name, id))
    }

    /// Adds the stale inputs of one pipeline's partitions. Without them, those would be stale again.
    fn add_stale_inputs_of(&mut self, rules: &Rules<'_>) -> Result<(), Error> {
        let mut remaining = self.partitions_of(rules.name);
        // Many partitions read the same result, which can rest on years of another pipeline.
        let mut checked = SortedSet::new();
        while let Some(id) = remaining.pop() {
            let inputs = rules.upstreams.iter().flat_map(|upstream| {
                let needed = rules.needed(&id, upstream);
                needed.map(move |input| (&upstream.name, input))
            });
            let mut indirect = rules.indirect_inputs(&id);
            indirect.retain(|input| checked.insert(input.clone()));
            let indirect = indirect.iter().flat_map(|input| {
                let upstream = rules
                    .facts
                    .get(&input.pipeline)
                    .zip(input.partitions.as_ref());
                upstream
                    .into_iter()
                    .flat_map(|(upstream, partitions)| upstream.partitions.of_input(partitions))
                    .map(move |(id, _)| (&input.pipeline, id))
            });
            for (name, needed) in inputs.chain(indirect) {
                self.count_dependency()?;
                if !self.reconciler.is_stale(name, &needed) || self.get(name, &needed).is_some() {
                    continue;
                }
                if name == rules.name {
                    remaining.push(needed.clone());
                }
                self.add(name, needed)?;
            }
        }
        Ok(())
    }

    fn forecast_all(&mut self, rules: &Rules<'_>, scope: BackfillScope) -> Result<(), Error> {
        for id in self.partitions_of(rules.name) {
            let forecast = self.forecast(rules, &id)?;
            let partitions = self.planned.entry(rules.name.clone()).or_default();
            if let Some(planned) = partitions.get_mut(&id) {
                planned.forecast = match forecast {
                    // The user runs it whatever its inputs are.
                    Forecast::Blocked(reason) if !planned.is_target(scope) => {
                        Forecast::Stale(reason)
                    }
                    forecast => forecast,
                };
            }
        }
        Ok(())
    }

    /// Removes the partitions of one pipeline that would be stale after their builds, and counts them.
    fn leave_out_stale(&mut self, rules: &Rules<'_>) -> u32 {
        let mut reasons = SortedMap::new();
        for (id, planned) in self.planned.remove(rules.name).unwrap_or_default() {
            if let Forecast::Stale(reason) = planned.forecast {
                reasons.insert(id, reason);
            } else {
                let kept = self.planned.entry(rules.name.clone()).or_default();
                kept.insert(id, planned);
            }
        }
        let problem = "left out, as a rebuild would be stale again";
        self.warnings.extend(warning(rules, problem, &reasons));
        reasons.len() as u32
    }

    fn forecast(&self, rules: &Rules<'_>, id: &PartitionId) -> Result<Forecast, Error> {
        let mut forecast = Forecast::Current;
        for upstream in &rules.upstreams {
            for needed in rules.needed(id, upstream) {
                self.count_dependency()?;
                match self.forecast_from(rules, &upstream.name, needed) {
                    Forecast::Current => {}
                    stale @ Forecast::Stale(_) => forecast = stale,
                    blocked @ Forecast::Blocked(_) => return Ok(blocked),
                }
            }
        }

        // What remains are the upstream pipelines that have no partitions, or are not deployed.
        for obstacle in rules.unmet(id) {
            if matches!(
                obstacle,
                Obstacle::Upstream {
                    partition: None,
                    ..
                }
            ) && !self.reconciler.awaits_run(&obstacle)
            {
                return Ok(Forecast::Blocked(describe_need(rules, &obstacle)));
            }
        }
        if let Forecast::Current = forecast
            && let Some(reason) = self.stale_exact_result(rules, id)
        {
            return Ok(Forecast::Stale(reason));
        }
        Ok(forecast)
    }

    /// Says which stale result a build would read, because the plan does not replace it.
    fn stale_exact_result(&self, rules: &Rules<'_>, id: &PartitionId) -> Option<String> {
        let facts = rules.facts;
        for used in rules.references(id) {
            let sources = used.current_sources(&facts.pipelines, &facts.results);
            if used
                .pipeline()
                .is_none_or(|name| !self.replaces_latest(name))
                && let Some(cause) = self.reconciler.why_stale(sources)
            {
                let name = &used.name;
                let remedy = match used.pipeline() {
                    Some(pipeline) => format!("run {pipeline} again"),
                    None => format!("promote a current run with `dagmar catalog alias {name} RUN`"),
                };
                return Some(format!(
                    "reads {name}, which is stale: {cause}; first {remedy}"
                ));
            }
        }
        for Upstream { name, .. } in &rules.upstreams {
            if let Some(cause) = self.reconciler.why_result_is_stale(name)
                && !self.replaces_latest(name)
            {
                return Some(format!(
                    "needs {name}, which is stale: {cause}; first run {name} again"
                ));
            }
        }
        None
    }

    /// Whether the plan builds the latest result of a pipeline again, or a new one is triggered.
    fn replaces_latest(&self, name: &str) -> bool {
        let Some(pipeline) = self.reconciler.facts.get(name) else {
            return false;
        };
        match pipeline.latest_result() {
            Some((Some(partition), _)) => self.get(name, &partition).is_some(),
            _ if pipeline.settings.partition.is_none() && has_next_run(pipeline) => true,
            _ => {
                let mut triggers = pipeline.settings.dependencies().peekable();
                triggers.peek().is_some()
                    && triggers.all(|trigger| self.planned.contains_key(trigger.pipeline.as_str()))
            }
        }
    }

    /// The forecast for a partition whose only input is the partition `needed` of the pipeline `name`.
    fn forecast_from(&self, rules: &Rules<'_>, name: &Arc<str>, needed: PartitionId) -> Forecast {
        let reconciler = self.reconciler;
        let stale = || {
            Forecast::Stale(format!(
                "needs {}, which is stale",
                rules.name_input(name, Some(&needed))
            ))
        };
        if let Some(planned) = self.get(name, &needed) {
            return match planned.forecast {
                Forecast::Current => Forecast::Current,
                Forecast::Stale(_) => stale(),
                Forecast::Blocked(_) => {
                    Forecast::Blocked(describe_blocked_input(rules, name, &needed))
                }
            };
        }

        let upstream = reconciler.facts.get(name);
        let problem = upstream.and_then(|upstream| usable_build(upstream, &needed).err());
        let is_current = problem.is_none() && !reconciler.is_stale(name, &needed);
        if is_current
            || reconciler.backfills().will_build(name, &needed)
            || reconciler.is_being_built(name, &InputPartitions::single(needed.clone()))
        {
            return Forecast::Current;
        }
        let Some(state) = problem else {
            return stale();
        };
        let obstacle = Obstacle::Upstream {
            pipeline: name.clone(),
            partition: Some(needed),
            state,
        };
        Forecast::Blocked(describe_need(rules, &obstacle))
    }

    fn finish(mut self, request: BackfillRequest, pipelines: &[Rules<'_>]) -> BackfillPreview {
        let mut preview = BackfillPreview {
            plan: BackfillPlan {
                request,
                seen: self.reconciler.seen(),
                pipelines: Vec::new(),
            },
            blocked: SortedMap::new(),
            missing_results: SortedSet::new(),
            outdated: Partitions::new(),
            left_out_count: 0,
            warnings: self.warnings,
        };
        for rules in pipelines {
            let mut partitions = self.planned.remove(rules.name).unwrap_or_default();
            partitions.retain(|_, planned| planned.is_target(preview.plan.request.scope));
            if !partitions.is_empty() {
                preview.add_pipeline(rules, partitions);
            }
        }
        preview.warn_of_blocked(pipelines);
        preview
    }

    fn get(&self, name: &str, id: &PartitionId) -> Option<&PlannedPartition> {
        self.planned.get(name)?.get(id)
    }

    fn partitions_of(&self, name: &str) -> Vec<PartitionId> {
        self.planned
            .get(name)
            .into_iter()
            .flat_map(SortedMap::keys)
            .cloned()
            .collect()
    }

    /// The partitions of one pipeline that the backfill builds.
    fn targets_of(&self, name: &str, scope: BackfillScope) -> Vec<PartitionId> {
        let planned = self.planned.get(name).into_iter().flatten();
        planned
            .filter(|(_, planned)| planned.is_target(scope))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Adds a partition that is not in the plan yet.
    fn add(&mut self, name: &Arc<str>, id: PartitionId) -> Result<&mut PlannedPartition, Error> {
        self.partition_count += 1;
        if self.partition_count > BACKFILL_PARTITIONS_MAX {
            return Err(too_large_error(&format!(
                "{BACKFILL_PARTITIONS_MAX} partitions"
            )));
        }
        let planned = PlannedPartition {
            is_selected: false,
            forecast: Forecast::Current,
        };
        Ok(self
            .planned
            .entry(name.clone())
            .or_default()
            .entry(id)
            .or_insert(planned))
    }

    fn count_dependency(&self) -> Result<(), Error> {
        self.followed.set(self.followed.get() + 1);
        if self.followed.get() > BACKFILL_DEPENDENCIES_MAX {
            return Err(too_large_error(&format!(
                "{BACKFILL_DEPENDENCIES_MAX} dependencies to check"
            )));
        }
        Ok(())
    }
}

impl PlannedPartition {
    /// Whether the backfill builds it.
    fn is_target(&self, scope: BackfillScope) -> bool {
        !self.is_selected || scope != BackfillScope::OnlyDownstream
    }
}

impl BackfillPreview {
    fn add_pipeline(
        &mut self,
        rules: &Rules<'_>,
        partitions: SortedMap<PartitionId, PlannedPartition>,
    ) {
        let name = rules.name;
        let mut targets = Vec::new();
        let mut blocked = SortedMap::new();
        let mut stale = SortedMap::new();
        let mut without_object = SortedMap::new();
        for (id, planned) in partitions {
            targets.push(BackfillTarget {
                partition: id.clone(),
                is_selected: planned.is_selected,
            });
            match planned.forecast {
                Forecast::Blocked(reason) => {
                    blocked.insert(id, reason);
                }
                Forecast::Stale(reason) => {
                    stale.insert(id, reason);
                }
                Forecast::Current if rules.lacks_object(&id) => {
                    without_object.insert(id, "has none that Dagmar has seen".to_owned());
                }
                Forecast::Current => {}
            }
        }

        self.warnings
            .extend(warning(rules, "will be stale", &stale));
        let problem = "will run without waiting for an object";
        self.warnings
            .extend(warning(rules, problem, &without_object));
        if rules.pipeline.paused_by.is_some() {
            self.warnings.push(format!(
                "{name} is paused; runs start after `dagmar pipeline resume {name}`"
            ));
        }
        self.blocked.insert(name.clone(), blocked);
        self.plan.pipelines.push(PipelineTargets {
            name: name.clone(),
            targets: targets.into(),
        });
    }

    /// One missing input blocks partitions in every pipeline downstream, so they share a warning.
    fn warn_of_blocked(&mut self, pipelines: &[Rules<'_>]) {
        let first = pipelines.iter().find_map(|rules| {
            let (id, reason) = self.blocked.get(rules.name)?.first_key_value()?;
            Some((rules.name_input(rules.name, Some(id)), reason))
        });
        if let Some((name, reason)) = first {
            let count: usize = self.blocked.values().map(SortedMap::len).sum();
            let count = format_count(count as u64, "partition");
            self.warnings
                .push(format!("{count} cannot be built: {name} {reason}"));
        }
    }
}

/// Says how many partitions have a problem, and gives the reason of the first one.
fn warning(
    rules: &Rules<'_>,
    problem: &str,
    reasons: &SortedMap<PartitionId, String>,
) -> Option<String> {
    let (id, reason) = reasons.first_key_value()?;
    let count = format_count(reasons.len() as u64, "partition");
    let first = rules.name_input(rules.name, Some(id));
    Some(format!("{count} {problem}: {first} {reason}"))
}

fn incomplete_request_error() -> Error {
    Error::new(
        Code::Usage,
        "a backfill needs a pipeline and a range of partitions",
    )
    .with_help("dagmar backfill NAME FROM..TO")
    .with_help("dagmar backfill --stale    rebuilds all stale partitions")
}

fn too_large_error(limit: &str) -> Error {
    Error::new(
        Code::Usage,
        format!("the backfill would have more than {limit}"),
    )
    .with_help("backfill one pipeline or a shorter range at a time, and then the rest with --stale")
}
