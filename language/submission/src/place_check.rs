//! Checks, before anything is uploaded, that a pipeline's settings are supported where it will run:
//! on this machine, on a cluster, or in an engine such as Argo.
//!
//! The rules are in `dagmar_compiler::places`. This module supplies the facts that only a client
//! knows, such as the GPUs of this machine and the files that would be uploaded.

use std::cell::LazyCell;
use std::path::Path;

use dagmar_api::Notices;
use dagmar_compiler::places::{self, LocalMachine, Place, Workload};
use dagmar_compiler::{CompiledPipeline, Diagnostics, ExportTarget, PipelineSource};
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{self, GPUS, LocalCapacity, amount_of};
use dagmar_types::inherited_variables::{CREDENTIALS_VARIABLE, MOUNTS_VARIABLE};
use dagmar_types::namespace::{Granted, Namespace};

use crate::code_snapshot::CodeSnapshot;
use crate::{ProjectDir, SubmissionBuilder};

/// A pipeline to check, and where notices about ignored settings go.
pub struct PlaceCheck<'a> {
    pub project: &'a ProjectDir,
    pub source: &'a PipelineSource,
    pub pipeline: &'a CompiledPipeline,
    pub notices: Notices,
}

impl PlaceCheck<'_> {
    /// Checks for the engine that the configuration exports to, or else for a local run with this
    /// capacity.
    pub fn without_cluster(&self, capacity: &LocalCapacity) -> Result<(), Diagnostics> {
        match self.pipeline.configuration.export_target() {
            Some(engine) => self.for_export(engine),
            None => self.for_place(Place::Local {
                machine: Some(&LocalMachine {
                    gpus: amount_of(&capacity.amounts, GPUS),
                    mounts: defined_names(MOUNTS_VARIABLE),
                    credentials: defined_names(CREDENTIALS_VARIABLE),
                }),
            }),
        }
    }

    pub fn for_export(&self, engine: &ExportTarget) -> Result<(), Diagnostics> {
        let CompiledPipeline { graph, context, .. } = self.pipeline;
        let snapshot = LazyCell::new(|| CodeSnapshot::list(self.project, graph, context));
        let is_uploaded = |path: &Path| match &*snapshot {
            // The path may be a directory, or lead through a link.
            Ok(snapshot) => snapshot
                .paths()
                .any(|file| file.starts_with(path) || path.starts_with(file)),
            // The upload reports why the files cannot be listed.
            Err(_) => true,
        };
        self.for_place(Place::Export {
            engine,
            is_uploaded: &is_uploaded,
        })
    }

    /// Fails for settings that `place` refuses, and emits a notice for those that it ignores.
    pub fn for_place(&self, place: Place<'_>) -> Result<(), Diagnostics> {
        // A graph that cannot be decoded is refused at submission.
        let graph = graph::decode(&self.pipeline.graph).unwrap_or_default();
        let workload = Workload {
            graph: &graph,
            configuration: &self.pipeline.configuration,
            parameters: &self.pipeline.parameters,
            is_precompiled: self.source.is_precompiled(),
        };
        let findings = places::review(workload, place);

        if !findings.refused.is_empty() {
            let PipelineSource { file, text, .. } = self.source;
            // Without a text, as for a compiled graph, the errors have no locations.
            let text = text.clone().or_else(|| std::fs::read_to_string(file).ok());
            return Err(findings.errors(place, &file.to_string_lossy(), &text.unwrap_or_default()));
        }
        for notice in &findings.ignored {
            self.notices.info(notice);
        }
        Ok(())
    }
}

impl SubmissionBuilder<'_> {
    /// Checks a pipeline for the local machine or the cluster to which this builder submits.
    pub fn check_place(
        &self,
        source: &PipelineSource,
        pipeline: &CompiledPipeline,
    ) -> Result<(), Diagnostics> {
        let check = self.place_check(source, pipeline);
        match self.service.local_worker() {
            Some(worker) => check.without_cluster(&worker.capacity(self.options.jobs)),
            None => check.for_place(Place::Cluster),
        }
    }

    pub(crate) fn place_check<'a>(
        &'a self,
        source: &'a PipelineSource,
        pipeline: &'a CompiledPipeline,
    ) -> PlaceCheck<'a> {
        PlaceCheck {
            project: self.project,
            source,
            pipeline,
            notices: self.notices.clone(),
        }
    }
}

/// The names that a variable of the form `NAME=VALUE,…` defines. The worker checks the values.
fn defined_names(variable: &str) -> SortedSet<String> {
    let text = std::env::var(variable).unwrap_or_default();
    text.split(',').filter_map(defined_name).collect()
}

fn defined_name(definition: &str) -> Option<String> {
    let (prefixed_name, _) = definition.split_once('=')?;
    let grant = Granted::parse(prefixed_name, |name| Ok(name.to_owned())).ok()?;
    grant.to(&Namespace::DEFAULT).cloned()
}
