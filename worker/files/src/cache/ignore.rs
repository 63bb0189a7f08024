//! Resolves the patterns of `cache: {ignore: [...]}` for one attempt.
//!
//! The paths in a trace lead through no symbolic links, and are relative inside the project. A
//! pattern such as `~/logs/*.txt` must be brought into the same form before it can match them.

use std::path::{Path, PathBuf};

use dagmar_environment::host::run_as;
use dagmar_environment::task::homes::HOMES_DIR;
use dagmar_storage::trace::TracedPath;
use dagmar_tracer::IgnoreRules;
use dagmar_types::artifact::{PathPattern, pattern_of_name};
use dagmar_types::ignored_paths::{IgnoredPaths, PatternAnchor};
use dagmar_types::lease::Outcome;

use super::key::Trial;

impl Trial<'_> {
    pub fn resolved_ignore_patterns(&self) -> Vec<String> {
        let declared = self.start.task.ignored_paths().iter();
        declared
            .filter_map(|pattern| self.resolve_pattern(pattern))
            .collect()
    }

    /// `outcome` has the files that the step asked to store while it ran.
    pub fn ignore_rules(&self, resolved_patterns: &[String], outcome: &Outcome) -> IgnoreRules {
        let declared = self.start.task.catalog.put.iter().map(String::as_str);
        let requested = outcome.metadata.requested_files.iter().map(String::as_str);
        let outputs = declared.chain(requested).flat_map(PathPattern::new);
        IgnoreRules {
            paths: IgnoredPaths::new(resolved_patterns),
            outputs: outputs.collect(),
            working_directory: self.project.join(self.traced_directory().as_path()),
        }
    }

    /// The canonical `HOME` of the step.
    pub fn home(&self) -> Option<PathBuf> {
        if let Some(own) = self.start.task.environment.variable("HOME") {
            let directory = self.project.join(self.traced_directory().as_path());
            return Some(without_links(&directory.join(own)));
        }

        let inherited = &self.workspaces.cache.executor.get()?.inherited;
        let (_, home) = inherited.iter().find(|(name, _)| name == "HOME")?;
        let mut home = PathBuf::from(home);
        // A worker that serves several namespaces gives each run a home below this directory.
        if home == self.workspaces.directory.with_file_name(HOMES_DIR) {
            home.push(self.start.name.run.to_string());
        }
        Some(without_links(&home))
    }

    /// None if the pattern starts at a home directory that the step does not have.
    fn resolve_pattern(&self, pattern: &str) -> Option<String> {
        let (anchor, mut rest) = PatternAnchor::split(pattern);
        let mut directory = match anchor {
            PatternAnchor::Project => self.project.to_owned(),
            PatternAnchor::Home => self.home()?,
            PatternAnchor::Root => PathBuf::from("/"),
        };

        // The last name is not resolved: ignoring a link such as `latest` must not hide its target.
        while let Some((name, after)) = rest.split_once('/')
            && pattern_of_name(Path::new(name)) == name
        {
            directory.push(name);
            rest = after;
        }
        let directory = TracedPath::within(self.project, &without_links(&directory));
        let resolved = Path::new(&pattern_of_name(directory.as_path())).join(rest);
        resolved.into_os_string().into_string().ok()
    }
}

/// Resolves the part of a path that exists.
fn without_links(path: &Path) -> PathBuf {
    let resolve = |ancestor: &Path| {
        let mut resolved = ancestor.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(ancestor).ok()?);
        Some(resolved)
    };
    run_as::impersonate(|| path.ancestors().find_map(resolve)).unwrap_or_else(|| path.to_owned())
}
