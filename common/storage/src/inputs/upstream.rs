//! Files that one step of a run writes and a later step reads.

use std::collections::BTreeSet;

use dagmar_common::data::Pattern;
use dagmar_common::graph::{Function, Graph, Task, TaskCommand};

use crate::inputs::paths::{self, is_separator, resolved, seen_by};

/// The files that a task appears to write: `> NAME` in its command, and its artifacts.
pub struct Written<'a> {
    task: &'a Task,
    names: BTreeSet<String>,
    put: Vec<Pattern>,
}

/// Whether the command of a task writes this file of the project, as far as it tells.
pub fn writes(task: &Task, path: &str) -> bool {
    Written::by(task).has(path)
}

impl Written<'_> {
    pub fn by(task: &Task) -> Written<'_> {
        let names = script(task).split('>').skip(1).filter_map(|rest| {
            let line = rest.trim_start_matches([' ', '|']).lines().next()?;
            let plain = line.trim_start_matches(['"', '\'']).split(is_separator).next();
            let quoted = paths::words(line).into_iter().next();
            Some(plain.map(str::to_owned).into_iter().chain(quoted))
        });
        let names = names.flatten().map(|name| resolved("", &name));
        let (names, put) =
            (names.filter(|name| !name.is_empty()).collect(), patterns(&task.catalog.put));
        Written { task, names, put }
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.put.is_empty()
    }

    pub fn has(&self, path: &str) -> bool {
        self.names.contains(&seen_by(self.task, path)) || self.puts(path)
    }

    pub fn puts(&self, path: &str) -> bool {
        let path = seen_by(self.task, path);
        self.put.iter().any(|pattern| pattern.matches(&path))
    }

    /// Whether the task makes the whole file, and reads nothing that lay there before.
    fn makes(&self, path: &str) -> bool {
        let name = seen_by(self.task, path);
        let text = script(self.task);
        let is_named_once = text.matches(&name).count() == 1;
        let before = text.split(&name).next().unwrap_or_default();
        let is_appended = before.trim_end_matches([' ', '"', '\'']).ends_with(">>");
        self.puts(path) || self.names.contains(&name) && is_named_once && !is_appended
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
    by: Vec<(String, Written<'g>)>,
    /// Each step has a copy of the project, and finds nothing in it but what it gets.
    has_copies: bool,
    /// Every step runs again, so what one leaves in the project is new, too.
    all_run: bool,
}

impl<'g> UpstreamArtifacts<'g> {
    /// Some steps keep their results, and their files come back from the catalog.
    pub fn kept(graph: &'g Graph, has_copies: bool) -> Self {
        let by = graph.steps().map(|(path, task)| (path, Written::by(task)));
        let by = by.filter(|(_, written)| !written.is_empty()).collect();
        UpstreamArtifacts { graph, by, has_copies, all_run: false }
    }

    pub fn made_again(graph: &'g Graph) -> Self {
        UpstreamArtifacts { all_run: true, ..UpstreamArtifacts::kept(graph, false) }
    }

    /// Whether the run itself makes a file of the project for this step.
    pub fn reaches(&self, file: &str, path: &str, task: &Task) -> bool {
        let gets = |file| patterns(task.catalog.got()).iter().any(|it| it.matches(file));
        if self.has_copies && !gets(&seen_by(task, file)) {
            return false;
        }
        self.by.iter().any(|(other, by)| {
            if self.all_run {
                by.makes(file) && (other == path || self.graph.precedes(other, path))
            } else {
                by.puts(file) && self.graph.precedes(other, path)
            }
        })
    }
}

pub fn patterns<'t>(texts: impl IntoIterator<Item = &'t String>) -> Vec<Pattern> {
    texts.into_iter().filter_map(|text| Pattern::new(text).ok()).collect()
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
        let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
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
        let reached =
            |handed: &UpstreamArtifacts, path| names.map(|name| handed.reaches(name, path, &reads));
        assert_eq!(reached(&UpstreamArtifacts::kept(&graph, false), "read"), [true, false, false]);
        assert_eq!(reached(&UpstreamArtifacts::made_again(&graph), "read"), [true, true, false]);
        assert_eq!(reached(&UpstreamArtifacts::made_again(&graph), "other"), [false; 3]);
        let gets_nothing = task("cat out.txt", [&[], &[]]);
        assert!(!UpstreamArtifacts::kept(&graph, true).reaches("out.txt", "read", &gets_nothing));
        assert!(UpstreamArtifacts::kept(&graph, false).reaches("out.txt", "read", &gets_nothing));
    }
}
