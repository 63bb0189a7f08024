//! Files that one step of a run writes and a later step reads.

use std::collections::BTreeSet;

use dagmar_common::artifact::PathPattern;
use dagmar_common::graph::{Function, Graph, Task, TaskCommand};
use dagmar_common::template::Template;

use crate::inputs::paths::{self, is_separator, relative_to_task, resolve};

/// The files that a task appears to write: `> NAME` in its command, and its artifacts.
pub struct WrittenFiles<'a> {
    task: &'a Task,
    names: BTreeSet<String>,
    put: Vec<PathPattern>,
}

/// Whether a task appears to write this project file.
pub fn writes_file(task: &Task, path: &str) -> bool {
    WrittenFiles::of_task(task).contains(path)
}

impl WrittenFiles<'_> {
    pub fn of_task(task: &Task) -> WrittenFiles<'_> {
        let names = script(task).split('>').skip(1).filter_map(|rest| {
            let line = rest.trim_start_matches([' ', '|']).lines().next()?;
            let unquoted = line.trim_start_matches(['"', '\'']).split(is_separator).next();
            let quoted = paths::shell_words(line).into_iter().next();
            Some(unquoted.map(str::to_owned).into_iter().chain(quoted))
        });
        let names = names.flatten().map(|name| resolve("", &name));
        let (names, put) =
            (names.filter(|name| !name.is_empty()).collect(), compile_patterns(&task.catalog.put));
        WrittenFiles { task, names, put }
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.put.is_empty()
    }

    pub fn contains(&self, path: &str) -> bool {
        self.names.contains(&relative_to_task(self.task, path)) || self.is_artifact(path)
    }

    pub fn is_artifact(&self, path: &str) -> bool {
        let path = relative_to_task(self.task, path);
        self.put.iter().any(|pattern| pattern.matches(&path))
    }

    /// Whether the task replaces the whole file without reading it first.
    fn overwrites(&self, path: &str) -> bool {
        let name = relative_to_task(self.task, path);
        let text = script(self.task);
        let is_named_once = text.matches(&name).count() == 1;
        let prefix = text.split(&name).next().unwrap_or_default();
        let is_appended = prefix.trim_end_matches([' ', '"', '\'']).ends_with(">>");
        self.is_artifact(path) || self.names.contains(&name) && is_named_once && !is_appended
    }
}

fn script(task: &Task) -> &str {
    match &task.function {
        Function::Process(TaskCommand::Script { text, .. }) => text,
        _ => "",
    }
}

/// The files that the steps of a graph produce for later steps.
pub struct UpstreamArtifacts<'g> {
    graph: &'g Graph,
    writers: Vec<(String, WrittenFiles<'g>)>,
    /// Each step runs in its own copy of the snapshot, with only the artifacts that it gets.
    uses_snapshot: bool,
    /// Every step runs again, so files that it leaves in the working tree are regenerated too.
    reruns_all: bool,
}

impl<'g> UpstreamArtifacts<'g> {
    /// For a run that reuses some results, whose artifacts are restored from the catalog.
    pub fn for_retry(graph: &'g Graph, uses_snapshot: bool) -> Self {
        let writers = graph.steps().map(|(path, task)| (path, WrittenFiles::of_task(task)));
        let writers = writers.filter(|(_, written)| !written.is_empty()).collect();
        UpstreamArtifacts { graph, writers, uses_snapshot, reruns_all: false }
    }

    pub fn for_rerun(graph: &'g Graph) -> Self {
        UpstreamArtifacts { reruns_all: true, ..UpstreamArtifacts::for_retry(graph, false) }
    }

    /// Whether the run itself produces a project file for the step at `path`.
    pub fn provides(&self, file: &str, path: &str, task: &Task) -> bool {
        let gets = |file| {
            compile_patterns(task.catalog.get.iter().chain(&task.catalog.requested))
                .iter()
                .any(|pattern| pattern.matches(file))
        };
        if self.uses_snapshot && !gets(&relative_to_task(task, file)) {
            return false;
        }
        self.writers.iter().any(|(writer, written)| {
            if self.reruns_all {
                written.overwrites(file) && (writer == path || self.graph.precedes(writer, path))
            } else {
                written.is_artifact(file) && self.graph.precedes(writer, path)
            }
        })
    }
}

pub fn compile_patterns<'t>(texts: impl IntoIterator<Item = &'t String>) -> Vec<PathPattern> {
    let patterns = texts.into_iter().map(|text| Template(text).filled_with("*"));
    patterns.filter_map(|text| PathPattern::new(&text).ok()).collect()
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::{
        Catalog, EdgeKind, Function, NodeKind, SectionBuilder, Shell, TaskCommand,
    };
    use dagmar_common::ids::TaskNo;

    use super::*;

    fn task(text: &str, [get, put]: [&[&str]; 2]) -> Task {
        let function = TaskCommand::Script { text: text.to_owned(), shell: Shell::Sh };
        let texts = |values: &[&str]| values.iter().map(|text| (*text).to_owned()).collect();
        let catalog = Catalog { get: texts(get), put: texts(put), ..Catalog::default() };
        Task { function: Function::Process(function), catalog, ..Task::default() }
    }

    #[test]
    fn only_earlier_steps_provide_files() {
        let make = task("date > out.txt; date > left.txt; date >> log.txt", [&[], &["out.txt"]]);
        let mut root = SectionBuilder::default();
        let nodes = ["make", "read", "other"].into_iter().zip(0..);
        let nodes = nodes.map(|(name, task)| root.node(name, NodeKind::Task(TaskNo(task)), true));
        let nodes: Vec<_> = nodes.collect();
        root.edge(nodes[0], EdgeKind::Needs, nodes[1]);
        let reads = task("cat out.txt left.txt", [&["out.txt"], &[]]);
        let tasks = vec![make, reads.clone(), reads.clone()];
        let graph = Graph { tasks, sections: vec![root.finish()], ..Graph::default() }.finish();
        let names = ["out.txt", "left.txt", "log.txt"];
        let provided = |artifacts: &UpstreamArtifacts, path| {
            names.map(|name| artifacts.provides(name, path, &reads))
        };
        assert_eq!(
            provided(&UpstreamArtifacts::for_retry(&graph, false), "read"),
            [true, false, false]
        );
        assert_eq!(provided(&UpstreamArtifacts::for_rerun(&graph), "read"), [true, true, false]);
        assert_eq!(provided(&UpstreamArtifacts::for_rerun(&graph), "other"), [false; 3]);
        let gets_nothing = task("cat out.txt", [&[], &[]]);
        assert!(!UpstreamArtifacts::for_retry(&graph, true).provides(
            "out.txt",
            "read",
            &gets_nothing
        ));
        assert!(UpstreamArtifacts::for_retry(&graph, false).provides(
            "out.txt",
            "read",
            &gets_nothing
        ));
    }
}
