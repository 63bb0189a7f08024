//! Files and surroundings of steps that were not the same for two runs.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_api::RunLog;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, NodeKind, Task};
use dagmar_common::ids::Digest;
use dagmar_common::record::compare::{Difference, PARAMETER, Side};
use dagmar_common::record::{NodeRecord, RunRecord, words};
use dagmar_runs::archive::Archive;
use dagmar_runs::{blobs, snapshots};
use dagmar_storage::files::private_temp_dir;
use dagmar_storage::{
    BlobStore, CodeManifest, InputChange, InputComparison, InputContext, InputFingerprints, writes,
};
use dagmar_worker::virtual_environment;
use tempfile::TempDir;

use super::{Session, diff};

/// Changed files that `retry` names.
const NAMED_MAX: usize = 10;

/// The files of runs: in the catalog of this directory, or fetched from a cluster.
struct Files<'s> {
    session: &'s Session,
    store: BlobStore,
    /// Goes with this value.
    _aside: Option<TempDir>,
}

impl Files<'_> {
    fn open(session: &Session) -> Result<Files<'_>, Error> {
        let aside = session.cluster.as_ref().map(|_| private_temp_dir()).transpose()?;
        let place = aside.as_ref().map_or_else(|| session.project.catalog(), |it| it.path().into());
        Ok(Files { session, store: BlobStore::open(&place)?, _aside: aside })
    }

    fn content(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        if let Some(cluster) = self.session.cluster.as_ref().filter(|_| !self.store.has(blob)) {
            cluster.fetch_blobs(&self.store, &[blob])?;
        }
        self.store.content(blob)
    }

    fn text(&self, blob: Digest) -> Option<String> {
        dagmar_storage::text(self.content(blob).ok()?)
    }

    /// The files that a step of a run could read, as far as they are known. Without a step: those
    /// of the last generation.
    fn of(
        &self,
        record: &RunRecord,
        step: Option<&NodeRecord>,
    ) -> Result<InputFingerprints, Error> {
        let own = step.and_then(|step| snapshots::other_project(&record.context, step, None));
        // An imported run may have come without the files of its project.
        let project =
            blobs::project(own.or(record.context.code_snapshot), &|blob| self.content(blob));
        let mut all = project.ok().flatten().unwrap_or_default();
        let history = self.session.project.history();
        let began = step.and_then(|step| step.attempts.last()).map(|last| last.began);
        let had_begun = |it: &&Archive| began.is_none_or(|at| it.manifest.record.submitted <= at);
        if self.session.cluster.is_none()
            && let archives = Archive::all(&history, &record.run_id)?
            && let Some(archive) = archives.iter().find(had_begun).or(archives.first())
        {
            all.after(archive.sources()?);
        }
        Ok(all)
    }

    /// Compares what tasks read. With copies, `sources` name the contents; otherwise the files lie
    /// in the directory of the project.
    fn compare<T>(
        &self,
        sources: [&InputFingerprints; 2],
        (given, has_copies): (InputContext, bool),
        ask: impl FnOnce(&InputComparison<'_>) -> T,
    ) -> T {
        let given = if has_copies { given.with_copies() } else { given };
        let root = self.session.project.root();
        let text = |path: &str, blob: Option<Digest>| match has_copies {
            true => self.text(blob?),
            false => dagmar_storage::text_of(&root.join(path)),
        };
        ask(&InputComparison::new(sources, &given, &text))
    }
}

fn given(records: &[&RunRecord], graph: &Graph) -> InputContext {
    let values = |it: &&RunRecord| [&it.parameters_at_start, &it.parameters_at_end].map(Vec::clone);
    let values: Vec<_> = records.iter().flat_map(values).flatten().collect();
    let pipeline = records.first().map_or("", |record| &record.context.pipeline_file);
    InputContext::new(pipeline, &values).through(graph)
}

/// Adds what the step `first` read that was not the same, in causal order. Parameters that this
/// step does not name come behind all else.
pub fn find(
    session: &Session,
    sides: [&Side; 2],
    first: &str,
    given: &mut Vec<Difference>,
) -> Result<(), Error> {
    let [Some(_), Some(task)] = sides.map(|side| task_at(&side.graph, first)) else {
        return Ok(());
    };
    let (files, records) = (Files::open(session)?, sides.map(|side| &side.record));
    let of = |side: &Side| files.of(&side.record, side.steps.get(first));
    let [then, now] = [of(sides[0])?, of(sides[1])?];
    let graph = &sides[1].graph;
    let has_copies = records[1].context.code_snapshot.is_some();
    let (mut found, values) = (Vec::new(), self::given(&records, graph));
    files.compare([&then, &now], (values, has_copies), |comparison| {
        if !then.is_empty() && !now.is_empty() {
            trace(comparison, graph, task, &mut BTreeSet::new(), &mut found);
        }
        given.extend(found.iter().map(|change| told(&files, change)));
        given.sort_by_cached_key(|change| {
            change.what.strip_prefix(PARAMETER).is_some_and(|name| !comparison.names(task, name))
        });
    });
    Ok(())
}

/// Names the files that steps read and that have changed since a run has ended. With `code`, steps
/// get copies of that project.
pub fn tell_changed(session: &Session, run_log: RunLog, code: Option<Digest>) -> Result<(), Error> {
    let (graph, record, files) = (run_log.decode_graph()?, run_log.record, Files::open(session)?);
    let (then, given) = (files.of(&record, None)?, given(&[&record], &graph));
    if then.is_empty() {
        return Ok(());
    }
    let now = match code {
        Some(code) => project(session, code)?,
        None => InputFingerprints::read(session.project.root(), graph.tasks.iter(), &given, &then),
    };
    let changes = files.compare([&then, &now], (given, code.is_some()), |comparison| {
        let all = graph.tasks.iter().flat_map(|task| comparison.changes(task));
        let all = all.filter_map(|change| Some((change.path.clone()?, change)));
        all.collect::<BTreeMap<String, InputChange>>()
    });
    for change in changes.values().take(NAMED_MAX) {
        session.hint(&format!("  changed since: {}", diff::line(&told(&files, change)).trim()));
    }
    if let Some(more) = changes.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
        session.hint(&format!("  and {}", words::format_count(more as u64, "more file")));
    }
    Ok(())
}

/// The files of the project that has this manifest.
pub fn project(session: &Session, manifest: Digest) -> Result<InputFingerprints, Error> {
    Ok(InputFingerprints::of(&CodeManifest::decode(&Files::open(session)?.content(manifest)?)?))
}

/// The task at a path, in whatever items it lies.
pub fn task_at<'g>(graph: &'g Graph, path: &str) -> Option<&'g Task> {
    let last = graph.way_to(path)?.pop()?;
    match graph.section(last.section).kind(last.node) {
        NodeKind::Task(task) => Some(graph.task(task)),
        _ => None,
    }
}

/// Adds what a task read and what had changed, behind the causes of those files that other tasks
/// had written.
fn trace<'g>(
    comparison: &InputComparison<'_>,
    graph: &'g Graph,
    task: &'g Task,
    seen: &mut BTreeSet<&'g Task>,
    found: &mut Vec<InputChange>,
) {
    if !seen.insert(task) {
        return;
    }
    let own = comparison.changes(task);
    for writer in &graph.tasks {
        if own.iter().filter_map(|change| change.path.as_deref()).any(|path| writes(writer, path)) {
            trace(comparison, graph, writer, seen, found);
        }
    }
    let new: Vec<InputChange> = own.into_iter().filter(|change| !found.contains(change)).collect();
    found.extend(new);
}

/// Names the first line that is not the same, if the contents of both files are known.
fn told(files: &Files<'_>, change: &InputChange) -> Difference {
    let texts = change.blobs().map(|blob| blob.and_then(|blob| files.text(blob)));
    if let [Some(one), Some(other)] = &texts {
        let lines = |text: &str| text.lines().map(str::to_owned).chain([String::new()]).collect();
        let [one, other]: [Vec<String>; 2] = [lines(one), lines(other)];
        if let Some(place) = (0..one.len().min(other.len())).find(|at| one[*at] != other[*at]) {
            let what = format!("{}, line {}", change.what, place + 1);
            return Difference { what, texts: [one, other].map(|text| text.get(place).cloned()) };
        }
    }
    Difference { what: change.what.clone(), texts: change.texts() }
}

/// Names the packages of two environments that are not the same, if the environments are here.
pub fn packages(difference: Difference) -> Vec<Difference> {
    let lists = difference.texts.each_ref().map(|identity| {
        let list = virtual_environment::packages(identity.as_deref()?)?;
        // The first line has the version of Python.
        let pair = |line: &str| {
            let (name, version) = line.split_once("==").or(line.split_once(' '))?;
            Some((name.to_owned(), version.to_owned()))
        };
        Some(list.lines().filter_map(pair).collect::<BTreeMap<String, String>>())
    });
    let [Some(one), Some(other)] = lists else { return vec![difference] };
    let names: BTreeSet<&String> = one.keys().chain(other.keys()).collect();
    let differing = names.into_iter().filter(|name| one.get(*name) != other.get(*name));
    let named = differing.map(|name| Difference {
        what: format!("package {name}"),
        texts: [&one, &other].map(|list| list.get(name).cloned()),
    });
    named.collect()
}
