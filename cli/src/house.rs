//! The production [`Wiring`]: the crates behind the compiler, the engine and the log reader.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph;
use dagmar_common::ids::Digest;
use dagmar_compiler::{
    Configuration, Diagnostics, Given, Severity, initial_values, read_configuration, read_file,
};
use dagmar_coordinator::services::{Logs, RunService};

use crate::arguments::BenchArguments;
use crate::compiled;
use crate::local::client::Client;
use crate::local::embedded::{Embedded, Place, Share};
use crate::local::live::Live;
use crate::local::still;
use crate::wiring::{
    Compiled, ConfigurationSource, Engine, Finding, Findings, Opening, PipelineSource, Wiring,
};

pub use dagmar_compiler::{Conversion, ExportTarget, Note, convert, explain, schema};

/// The [`Wiring`] of the released program.
pub struct House;

impl Wiring for House {
    fn compile(&self, source: &PipelineSource) -> Result<Compiled, Findings> {
        let told = |diagnostics: &Diagnostics| findings(diagnostics, source.with_color);
        // Both files are read even if one is faulty, so that all mistakes are reported at once.
        let mut diagnostics = Diagnostics::default();
        let mut read = |path: &Path| match read_file(path) {
            Ok(text) => Some((path.display().to_string(), text)),
            Err(faults) => {
                diagnostics = std::mem::take(&mut diagnostics).and(faults);
                None
            }
        };
        let stored = source.text.is_none().then(|| compiled::read(&source.file)).flatten();
        let stored = stored.transpose().map_err(|faults| told(&faults))?;
        let text = match (&source.text, &stored) {
            (Some(text), _) => Some((source.file.display().to_string(), text.clone())),
            (None, Some(_)) => Some(Default::default()),
            (None, None) => read(&source.file),
        };
        let file = source.parameters_file.as_deref().and_then(&mut read);
        let (configuration, faults) = configure(&source.configuration);
        let (configuration, diagnostics) = (Arc::new(configuration), diagnostics.and(faults));
        let Some((name, text)) = text else { return Err(told(&diagnostics)) };
        let (compiled, source_digest) = match stored {
            Some(stored) => {
                let digest = stored.digest;
                (stored.into_compiled(), digest)
            }
            None => {
                let (room, configuration) = (source.room.clone(), configuration.clone());
                let compiled = dagmar_compiler::compile_file(&name, &text, room, configuration);
                (compiled, Digest::of(text.as_bytes()))
            }
        };
        let given = Given {
            file: file.as_ref().map(|(name, text)| (name.as_str(), text.as_str())),
            environment: &source.environment,
            arguments: &source.arguments,
            values: Some(&source.values),
            is_for_later: source.is_for_later,
        };
        // If the parameters file cannot be read, missing values cannot be told from unread ones.
        let are_read = source.parameters_file.is_none() || file.is_some();
        let declared = compiled.declarations.filter(|_| are_read);
        let initial = declared.map(|declared| initial_values(&declared, &given));
        let diagnostics = diagnostics.and(compiled.diagnostics);
        let (values, faults) = initial.map(|it| (it.values, it.diagnostics)).unwrap_or_default();
        let values = if source.is_for_later { Some(Vec::new()) } else { values };
        let diagnostics = diagnostics.and(faults);
        let is_sound = !diagnostics.has_errors();
        let (Some(graph), Some(parameters), true) = (compiled.graph, values, is_sound) else {
            return Err(told(&diagnostics));
        };
        Ok(Compiled {
            name: graph.name.clone(),
            step_count: graph.step_count(),
            graph: graph::encode(&graph).into(),
            parameters,
            warnings: told(&diagnostics),
            schedule: compiled.schedule,
            services: configuration.record(),
            source_digest,
            nested: compiled.nested,
            puts_inside: !graph.composites.is_empty()
                && graph.tasks.iter().any(|task| !task.catalog.is_empty()),
        })
    }

    fn open(&self, live: &Live, opening: Opening) -> Result<Box<dyn Engine>, Error> {
        open(live, opening, None)
    }

    fn look(&self, live_dir: &Path) -> Result<Arc<dyn RunService>, Error> {
        still::look(live_dir)
    }

    fn logs(&self, directory: PathBuf) -> Arc<dyn Logs> {
        Arc::new(still::StoredLogs(directory))
    }

    fn inner_program(&self) -> Option<ExitCode> {
        dagmar_worker::inner::program()
    }

    fn bench(&self, arguments: &BenchArguments, cluster: Option<&Client>) -> Result<(), Error> {
        let unforeseen = |error: anyhow::Error| {
            let causes = error.chain().skip(1).map(ToString::to_string);
            causes.fold(Error::new(Code::Internal, error.to_string()), Error::with_detail)
        };
        crate::bench::print(arguments, cluster)
            .map_err(|error| error.downcast().unwrap_or_else(unforeseen))
    }
}

/// Opens the embedded cluster of a live run, or of the part of it that belongs to this process.
pub fn open(live: &Live, opening: Opening, share: Option<Share>) -> Result<Box<dyn Engine>, Error> {
    let (directory, project) = (live.dir().to_owned(), live.project().to_owned());
    Ok(Box::new(Embedded::open(&Place { directory, project, share }, opening)?))
}

/// The engine that a configuration selects to order the steps, with the store that they share.
pub fn elsewhere(source: &ConfigurationSource) -> Option<(ExportTarget, Option<String>)> {
    // All mistakes in it were reported when the pipeline was compiled.
    let (configuration, _) = configure(source);
    let store = configuration.shared_store().map(str::to_owned);
    configuration.elsewhere().map(|engine| (engine.clone(), store))
}

/// The store that a configuration names for all steps of a run.
pub fn shared_store(source: &ConfigurationSource) -> Option<String> {
    configure(source).0.shared_store().map(str::to_owned)
}

/// Returns the services that configuration files select: the name of each, and what it does.
pub fn services(
    source: &ConfigurationSource,
    with_color: bool,
) -> Result<Vec<(&'static str, String)>, Findings> {
    let (configuration, diagnostics) = configure(source);
    match diagnostics.has_errors() {
        true => Err(findings(&diagnostics, with_color)),
        false => Ok(configuration.explain()),
    }
}

fn configure(source: &ConfigurationSource) -> (Configuration, Diagnostics) {
    let (mut texts, mut diagnostics) = (Vec::new(), Diagnostics::default());
    for path in &source.files {
        match read_file(path) {
            Ok(text) => texts.push((path.display().to_string(), text)),
            Err(faults) => diagnostics = diagnostics.and(faults),
        }
    }
    let (configuration, faults) = read_configuration(&texts, &source.variables);
    (configuration, diagnostics.and(faults))
}

fn findings(diagnostics: &Diagnostics, with_color: bool) -> Findings {
    let all = diagnostics.iter().map(|found| Finding {
        is_error: found.severity == Severity::Error,
        code: found.code.to_string(),
        message: found.message.clone(),
        place: found.place.as_ref().map_or_else(String::new, |place| {
            format!("{}:{}:{}", place.file, place.line, place.column)
        }),
        help: found.help.clone().unwrap_or_default(),
    });
    Findings { all: all.collect(), rendered: diagnostics.render(with_color) }
}
