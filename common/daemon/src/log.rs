//! Daemon logging to stderr, as text or JSON lines.
//!
//! Work for one namespace, run or step happens in a span with the fields `namespace`, `run` and
//! `step`, which every line then carries. Create it with `error_span!`: a span of a lower level is
//! missing from the lines of a log that has only errors.

use std::fmt::{self, Debug};
use std::io::{IsTerminal, Write};

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{FilterFn, LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, Registry, Scope};
use tracing_subscriber::util::SubscriberInitExt;

/// Libraries log only warnings and errors, unless DAGMAR_LOG overrides this.
const QUIET_LIBRARIES: [&str; 6] = [
    "h2",
    "hyper",
    "hyper_util",
    "object_store",
    "tonic",
    "tower",
];

/// The flags of a daemon's log.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct LogArguments {
    /// Format of the log on stderr
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

impl LogArguments {
    /// Installs the global logger, unless there is one already.
    pub fn init(self) {
        let setting = std::env::var("DAGMAR_LOG").unwrap_or_else(|_| "info".to_owned());
        let logger = tracing_subscriber::registry().with(filter(&setting));
        let output = tracing_subscriber::fmt::layer()
            .with_writer(std::io::stderr)
            // Errors of the writer would be printed on stderr too, which panics if it is closed.
            .log_internal_errors(false);
        // Fails only if a logger is already installed.
        let _ = match self.log_format {
            LogFormat::Text => {
                let is_terminal = std::io::stderr().is_terminal();
                logger.with(output.with_ansi(is_terminal)).try_init()
            }
            LogFormat::Json => logger
                .with(output.event_format(Json))
                .with(SpanFields)
                .try_init(),
        };
    }
}

/// Enables what this value of DAGMAR_LOG selects, and all spans of the level `ERROR`. So a line from
/// one crate has its context even if that was set in a crate whose log is off.
pub fn filter(setting: &str) -> impl Layer<Registry> + use<> {
    let targets = parse_filter(setting);
    let levels = targets.iter().map(|(_, level)| level);
    let most_verbose = levels
        .chain(targets.default_level())
        .fold(LevelFilter::ERROR, LevelFilter::max);
    let is_enabled = move |metadata: &Metadata<'_>| {
        let is_context = metadata.is_span() && *metadata.level() == Level::ERROR;
        is_context || targets.would_enable(metadata.target(), metadata.level())
    };
    FilterFn::new(is_enabled).with_max_level_hint(most_verbose)
}

/// Parses the value of DAGMAR_LOG, such as `info,dagmar_agent=debug`. An invalid part is reported
/// on stderr and ignored.
fn parse_filter(setting: &str) -> Targets {
    let quiet = QUIET_LIBRARIES.map(|library| (library, LevelFilter::WARN));
    let mut filter = Targets::new().with_targets(quiet);
    for part in setting.split(',').filter(|part| !part.is_empty()) {
        match part.trim().parse::<Targets>() {
            Ok(parsed) => {
                filter = match parsed.default_level() {
                    Some(level) => filter.with_default(level),
                    None => filter.with_targets(parsed),
                };
            }
            Err(error) => {
                let _ = writeln!(
                    std::io::stderr(),
                    "ignoring `{part}` in DAGMAR_LOG: {error}"
                );
            }
        }
    }
    filter
}

/// Keeps the [`Fields`] of each span in its extensions, for [`Json`].
struct SpanFields;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanFields {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields(Map::new());
        attributes.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(fields);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(fields) = span.extensions_mut().get_mut::<Fields>()
        {
            values.record(fields);
        }
    }
}

/// Formats an event as `{"time", "level", "target", "message", …}`, with its own fields and those of
/// its spans. Of two fields with one name, the inner one is kept.
struct Json;

impl<S, N> FormatEvent<S, N> for Json
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let metadata = event.metadata();
        let mut line = Fields(Map::new());
        line.add("time", time);
        line.add("level", metadata.level().as_str().to_lowercase());
        line.add("target", metadata.target());
        let spans = context.event_scope().into_iter().flat_map(Scope::from_root);
        for span in spans {
            if let Some(Fields(fields)) = span.extensions().get() {
                line.0.extend(fields.clone());
            }
        }
        event.record(&mut line);
        writeln!(out, "{}", Value::Object(line.0))
    }
}

struct Fields(Map<String, Value>);

impl Fields {
    fn add(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field.name(), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field.name(), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field.name(), value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field.name(), value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field.name(), value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field.name(), format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::{spawn_thread, tasks};

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_filter_sets_levels_by_target_and_ignores_invalid_parts() {
        let filter = parse_filter("info,dagmar_agent=debug,tonic=trace,raft=loud,");
        assert!(filter.would_enable("raft", &Level::INFO));
        assert!(!filter.would_enable("raft", &Level::DEBUG));
        assert!(filter.would_enable("dagmar_agent::daemon", &Level::DEBUG));
        assert!(filter.would_enable("tonic", &Level::TRACE));
        assert!(!filter.would_enable("h2::codec", &Level::INFO));
    }

    #[test]
    fn an_event_is_one_line_of_json_with_its_fields() {
        let lines = Lines::default();
        let writer = lines.clone();
        let logger = tracing_subscriber::fmt()
            .event_format(Json)
            .with_writer(move || writer.clone())
            .finish();
        tracing::subscriber::with_default(logger, || {
            tracing::warn!(run = %"etl-7", tries = 3, "two\nlines of \"text\"");
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert_eq!(text.matches('\n').count(), 1, "{text}");

        let mut line: Value = serde_json::from_str(&text).unwrap();
        let time = line["time"].take();
        assert!(
            time.as_str().is_some_and(|time| time.ends_with('Z')),
            "{time}"
        );

        let expected = serde_json::json!({
            "time": null, "level": "warn", "target": "dagmar_daemon::log::tests",
            "message": "two\nlines of \"text\"", "run": "etl-7", "tries": 3,
        });
        assert_eq!(line, expected);
    }

    #[test]
    fn a_line_has_the_fields_of_its_spans_in_tasks_and_threads() {
        let lines = Lines::default();
        let writer = lines.clone();
        let output = tracing_subscriber::fmt::layer()
            .event_format(Json)
            .with_writer(move || writer.clone());
        // Global, because the line comes from another thread. The filter omits the spans' target.
        tracing_subscriber::registry()
            .with(filter("elsewhere=warn"))
            .with(SpanFields)
            .with(output)
            .init();

        let (done, finished) = std::sync::mpsc::channel();
        let in_thread = move || {
            tracing::info!(target: "elsewhere", "filtered out");
            tracing::warn!(target: "elsewhere", "late");
            done.send(()).unwrap();
        };
        let blocking = move || {
            let _span = tracing::error_span!("attempt", step = "each[3].fit").entered();
            spawn_thread("test", in_thread).unwrap();
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let call = tracing::error_span!("call", namespace = "ml", run = tracing::field::Empty);
        call.record("run", "etl-7");
        call.in_scope(|| {
            tasks::spawn_on(runtime.handle(), async {
                tasks::spawn_blocking(blocking).await.unwrap();
            });
        });
        finished.recv().unwrap();

        let mut line: Value = serde_json::from_slice(&lines.0.lock().unwrap()).unwrap();
        line["time"].take();
        let expected = serde_json::json!({
            "time": null, "level": "warn", "target": "elsewhere", "message": "late",
            "namespace": "ml", "run": "etl-7", "step": "each[3].fit",
        });
        assert_eq!(line, expected);
    }
}
