//! Copies what steps have logged themselves into the MLflow run that supersedes theirs.
//!
//! Only what the target lacks is written, so a copy can be interrupted and repeated. Among values
//! with the same name, that of the newest run wins.
//!
//! A retry gets a new MLflow run. Steps that do not run again log nothing to it, so their entries
//! are copied from the earlier runs. [`Claims`] says which attempt logged each entry, if that is
//! known.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::sanitize;
use dagmar_types::tracker_variables::AttemptId;
use serde_json::json;

use super::artifacts::ArtifactRoot;
use super::claims::{self, CLAIM_PREFIX, Claims, Fingerprint, SAVED_TAG_PREFIX, Verdict};
use super::client::{
    Client, CopyTimeLimit, MlflowError, MlflowRun, POINTS_PER_BATCH, Point, Texts, text,
};

const PARENT_TAG: &str = "mlflow.parentRunId";
const OWN_TAGS: [&str; 3] = ["dagmar.", CLAIM_PREFIX, SAVED_TAG_PREFIX];
const OVERWRITTEN_TAG: &str = "dagmar.overwritten";
/// How many paths that tag lists.
const LISTED_PATHS_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Before the steps run. Entries of unknown origin that MLflow cannot change, such as
    /// parameters, are not copied yet, because a step that runs again may need to log another
    /// value.
    Start,
    /// After the run has ended.
    End,
}

impl Phase {
    pub fn copy_time_limit(self) -> CopyTimeLimit {
        match self {
            Phase::Start => CopyTimeLimit::ClientDeadline,
            Phase::End => CopyTimeLimit::BySize,
        }
    }
}

/// One copy from the sources to the target.
pub(super) struct KeptData<'a> {
    pub(crate) client: &'a Client,
    pub(crate) claims: &'a Claims,
    /// Newest first.
    pub(crate) sources: &'a [&'a MlflowRun],
    pub(crate) target: &'a MlflowRun,
    pub(crate) phase: Phase,
}

struct JudgedPoint {
    point: Point,
    verdict: Verdict,
    is_in_target: bool,
    /// The oldest run that has the point: 0 is the target, 1 the newest source, and so on.
    age: usize,
}

impl KeptData<'_> {
    pub fn copy(&self) -> Result<(), MlflowError> {
        if self.sources.is_empty() {
            return Ok(());
        }
        self.copy_parameters()?;
        self.copy_tags()?;
        self.copy_metrics()?;
        self.copy_datasets()?;
        // Nested runs move only at the end. At the start, the retry may still be refused and the
        // target deleted, which would leave them without a parent.
        if self.phase == Phase::End {
            self.move_children()?;
        }
        self.copy_models()?;
        self.copy_artifacts()
    }

    /// MLflow keeps no versions of an artifact, so one that a discarded attempt has overwritten cannot
    /// be restored. Names those in a tag, and returns a remark for the user.
    pub fn report_overwritten(&self) -> Result<Option<String>, MlflowError> {
        let mut paths = SortedSet::new();
        for source in self.sources {
            let files = ArtifactRoot::of_run(source).sizes(self.client)?.into_keys();
            paths.extend(files.filter(|path| self.claims.is_overwritten(path)));
        }
        if paths.is_empty() {
            return Ok(None);
        }

        let listed = Vec::from_iter(paths.into_iter().take(LISTED_PATHS_MAX)).join(", ");
        self.client
            .set_tag(&self.target.id, OVERWRITTEN_TAG, &listed)?;
        Ok(Some(format!(
            "a discarded attempt wrote to the same MLflow artifacts as another step, so these may \
             be wrong or missing: {}; give each step its own path",
            sanitize(&listed)
        )))
    }

    /// Whether to copy an entry that cannot be changed afterwards.
    pub fn keeps(&self, entry: Fingerprint) -> bool {
        match self.claims.judge(entry) {
            Verdict::Valid(_) => true,
            Verdict::Discarded => false,
            Verdict::Unclaimed => self.phase == Phase::End,
        }
    }

    fn copy_parameters(&self) -> Result<(), MlflowError> {
        let mut missing = Texts::new();
        for source in self.sources.iter().rev() {
            let delivered = claims::delivered_to(source);
            for (key, value) in &source.parameters {
                let entry = Fingerprint::parameter(key, value);
                if self.keeps(entry) && !delivered.contains(&entry) {
                    missing.insert(key.clone(), value.clone());
                }
            }
        }
        missing.retain(|key, _| !self.target.parameters.contains_key(key));
        self.client.log_parameters(&self.target.id, &missing)
    }

    fn copy_tags(&self) -> Result<(), MlflowError> {
        let mut missing = Texts::new();
        for source in self.sources.iter().rev() {
            for (key, value) in &source.tags {
                if OWN_TAGS.iter().any(|prefix| key.starts_with(prefix)) {
                    continue;
                }
                let kept = match self.claims.judge(Fingerprint::of(&["tag", key, value])) {
                    Verdict::Discarded => self.claims.saved_tag(source, key),
                    Verdict::Valid(_) | Verdict::Unclaimed => Some(value),
                };
                if let Some(value) = kept {
                    missing.insert(key.clone(), value.clone());
                }
            }
        }
        missing.retain(|key, _| !self.target.tags.contains_key(key));
        self.client.set_tags(&self.target.id, &missing)
    }

    fn copy_metrics(&self) -> Result<(), MlflowError> {
        let mut runs = vec![self.target];
        runs.extend(self.sources);
        let delivered = Vec::from_iter(runs.iter().map(|run| claims::delivered_to(run)));

        // A large map has a metric for each item, so those that only deliveries wrote are not read.
        let mut keys = SortedSet::new();
        for (source, delivered) in runs.iter().zip(&delivered).skip(1) {
            let is_from_steps = |key: &&String| !delivered.contains(&Fingerprint::series(key));
            keys.extend(source.metrics.keys().filter(is_from_steps));
        }

        for key in keys {
            let points = self.judge_points(key, &runs, &delivered)?;
            for batch in self.missing_points(&points).chunks(POINTS_PER_BATCH) {
                let batch = Vec::from_iter(batch.iter().map(|point| point.to_json(key)));
                self.client.log_points(&self.target.id, &batch)?;
            }
            self.client.release_history();
        }
        Ok(())
    }

    /// The distinct points that steps have logged under a key, by time.
    fn judge_points(
        &self,
        key: &str,
        runs: &[&MlflowRun],
        delivered: &[SortedSet<Fingerprint>],
    ) -> Result<Vec<JudgedPoint>, MlflowError> {
        let mut points = SortedMap::new();
        for (age, (run, delivered)) in runs.iter().zip(delivered).enumerate() {
            if delivered.contains(&Fingerprint::series(key)) {
                continue;
            }
            for point in self.client.history(run, key)? {
                let entry = Fingerprint::point(key, point);
                let verdict = match self.claims.judge(entry) {
                    Verdict::Unclaimed if delivered.contains(&entry) => continue,
                    Verdict::Unclaimed => self.claims.judge_in_series(key, point),
                    claimed => claimed,
                };
                let judged = JudgedPoint {
                    point,
                    verdict,
                    is_in_target: age == 0,
                    age,
                };
                points.entry(entry).or_insert(judged).age = age;
            }
        }

        let mut points = Vec::from_iter(points.into_values());
        points.sort_by_key(|judged| (judged.point.timestamp, judged.point.step));
        Ok(points)
    }

    /// Selects the points of a metric that the target should have, but lacks.
    fn missing_points(&self, points: &[JudgedPoint]) -> Vec<Point> {
        let mut first_steps = SortedMap::<AttemptId, i64>::new();
        let mut newest_ages = SortedMap::<i64, usize>::new();
        for judged in points {
            let step = judged.point.step;
            if let Verdict::Valid(author) = judged.verdict {
                let first = first_steps.entry(author).or_insert(step);
                *first = step.min(*first);
            }
            let newest = newest_ages.entry(step).or_insert(judged.age);
            *newest = judged.age.min(*newest);
        }

        let is_wanted = |judged: &JudgedPoint| match judged.verdict {
            // An attempt that has restored a checkpoint logs again what came after it. If attempt 1
            // logged points 0 to 7 and attempt 2 began at 5, only 0 to 4 are kept from attempt 1.
            // (`author.step` is a step of the pipeline, and `point.step` is the metric's x-axis.)
            Verdict::Valid(author) => first_steps
                .range(author..)
                .skip(1)
                .take_while(|(later, _)| later.step == author.step)
                .all(|(_, first)| judged.point.step < *first),
            Verdict::Discarded => false,
            // The author is unknown. Drop the point only if a discarded attempt was running at its
            // time, and a newer run provides a replacement.
            Verdict::Unclaimed => {
                let has_newer = newest_ages[&judged.point.step] < judged.age;
                let is_replaced = has_newer && self.claims.is_during_discarded(judged.point);
                self.phase == Phase::End && !is_replaced
            }
        };
        points
            .iter()
            .filter(|judged| !judged.is_in_target && is_wanted(judged))
            .map(|judged| judged.point)
            .collect()
    }

    /// The server ignores a dataset that a run has already.
    fn copy_datasets(&self) -> Result<(), MlflowError> {
        for input in self.sources.iter().flat_map(|source| &source.datasets) {
            let name = text(&input["dataset"]["name"]);
            let digest = text(&input["dataset"]["digest"]);
            if self.keeps(Fingerprint::of(&["dataset", &name, &digest])) {
                let request = json!({ "run_id": self.target.id, "datasets": [input] });
                self.client.post("runs/log-inputs", &request)?;
            }
        }
        Ok(())
    }

    /// Nested runs change their parent, since a copy would count twice in the experiment.
    fn move_children(&self) -> Result<(), MlflowError> {
        let client = self.client;
        for source in self.sources {
            for child in client.runs_with_tag(&source.experiment, PARENT_TAG, &source.id)? {
                if self.keeps(Fingerprint::of(&["child", &child.id])) {
                    client.set_tag(&child.id, PARENT_TAG, &self.target.id)?;
                }
            }
        }
        Ok(())
    }

    fn copy_artifacts(&self) -> Result<(), MlflowError> {
        let target = ArtifactRoot::of_run(self.target);
        for source in self.sources {
            let is_wanted = |path: &str, size: u64| {
                let entry = Fingerprint::of(&["file", path, &size.to_string()]);
                self.claims.judge(entry) != Verdict::Discarded
            };
            let time_limit = self.phase.copy_time_limit();
            ArtifactRoot::of_run(source).copy_to(self.client, &target, time_limit, is_wanted)?;
        }
        Ok(())
    }
}
