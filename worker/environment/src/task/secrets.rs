//! The secrets of a task: looked up where the task runs, and never persisted.
//!
//! The executor calls `look_up` just before a start. A step receives only its own secrets, but
//! those of other steps are looked up too, so that they are masked in its log and outputs. Slow
//! providers are queried earlier, by `secret_cache`.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use dagmar_daemon::subprocess::OUTPUT_BYTES_MAX;
use dagmar_integrations::secrets::{dotenv, trim_line_end};
use dagmar_supervisor::masks::{MASK, Masks};
use dagmar_supervisor::packed::PackedStrings;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{SecretSource, Task};
use dagmar_types::metadata::{GlobalHashes, StepMetadata};
use dagmar_types::output::OutputValue;
use dagmar_types::python_objects;
use dagmar_types::value::Value;
use serde_json::Value as Json;

use super::secret_cache::SecretCache;
use super::secret_grants::HostSecrets;
use crate::host::limits::SECRETS_BYTES_MAX;
use crate::host::{run_as, untrusted_files};

/// The directory of secrets that systemd gives to a service.
pub const SYSTEMD_CREDENTIALS_VARIABLE: &str = "CREDENTIALS_DIRECTORY";
/// The directory of secrets in containers.
const DEFAULT_SECRETS_DIR: &str = "/run/secrets";

/// Shorter texts in a secret that is a JSON object are not masked: they can be ordinary words.
const JSON_STRING_LENGTH_MIN: usize = 8;
/// The same for texts of letters alone, such as `production`.
const JSON_WORD_LENGTH_MIN: usize = 16;

/// The secrets that a task receives, and those that are masked in its output.
#[derive(Default)]
pub struct TaskSecrets {
    /// Variables for the environment of the task.
    pub variables: Vec<(String, Vec<u8>)>,
    /// All values, to be masked.
    pub values: PackedStrings,
    /// The total size of the secrets. Strings taken from inside a JSON secret do not count again.
    bytes: usize,
}

/// The secret that keeps a step from starting.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("cannot read secret `{name}`: {reason}")]
    Unreadable { name: String, reason: String },
    #[error("secret `{name}` contains a NUL character")]
    HasNul { name: String },
    #[error(
        "with `{name}`, the secrets of the pipeline exceed the limit of {} KiB; keep large values \
         in a file that the step reads",
        SECRETS_BYTES_MAX >> 10
    )]
    TooLarge { name: String },
}

impl TaskSecrets {
    /// Adds the values with which a process started: its secrets may have been replaced since.
    pub fn add_from_process(&mut self, task: &Task, pid: u32) {
        // The process may have ended meanwhile.
        let environment =
            run_as::impersonate(|| fs::read(format!("/proc/{pid}/environ"))).unwrap_or_default();
        // Collected separately, so that old and new values do not share one size limit.
        let mut original = TaskSecrets::default();
        for entry in environment.split(|byte| *byte == 0) {
            let value_of = |name: &String| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=");
            for name in task.secrets.exposed() {
                if let Some(value) = value_of(name) {
                    // Cannot fail: these values passed the same checks before the process started.
                    let _ = original.mask(name, value);
                }
            }
        }

        for value in original.values.view().iter() {
            self.values.push(value.to_bytes());
        }
    }

    /// Masks a secret that the step does not require, and returns its value if it has a usable one.
    fn mask_optional(
        &mut self,
        source: &SourceReader<'_>,
        name: &str,
    ) -> Result<Option<Vec<u8>>, SecretError> {
        let Some(value) = source.find(name) else {
            return Ok(None);
        };
        match self.mask(name, &value) {
            Err(SecretError::HasNul { .. }) => Ok(None),
            masked => masked.and(Ok(Some(value))),
        }
    }

    /// Adds a value to be masked, and the strings in it if it is a JSON object.
    fn mask(&mut self, name: &str, value: &[u8]) -> Result<(), SecretError> {
        self.bytes += value.len();
        if self.bytes > SECRETS_BYTES_MAX {
            return Err(SecretError::TooLarge { name: name.into() });
        }
        // A step may print just one field of a secret such as `{"password": "..."}`.
        if value.trim_ascii_start().starts_with(b"{") {
            let parts = serde_json::from_slice(value).map(|json| strings_in(&json));
            for part in parts.unwrap_or_default() {
                self.values.push(part.as_bytes());
            }
        }

        if !self.values.push(value) {
            return Err(SecretError::HasNul { name: name.into() });
        }
        Ok(())
    }
}

/// The directory in which the owner of this machine keeps a file for each secret.
pub(super) fn host_secrets_dir(variables: &[(OsString, OsString)]) -> PathBuf {
    variable(variables, SYSTEMD_CREDENTIALS_VARIABLE)
        .map_or(DEFAULT_SECRETS_DIR.into(), PathBuf::from)
}

/// Looks up the secrets of a task. `roots` has the directories in which a file with secrets is
/// searched: first the task's copy of the project, then the project itself.
pub fn look_up(
    task: &Task,
    environment: &[(OsString, OsString)],
    secret_cache: &SecretCache,
    roots: [&Path; 2],
) -> Result<TaskSecrets, SecretError> {
    let secrets = &task.secrets;
    let mut resolved = TaskSecrets::default();
    if secrets.is_empty() {
        return Ok(resolved);
    }

    let source = SourceReader::open(&secrets.source, environment, secret_cache, roots);
    for name in &secrets.names {
        let Some(value) = source.find(name) else {
            return Err(SecretError::Unreadable {
                name: name.clone(),
                reason: source.missing_reason(name),
            });
        };
        resolved.mask(name, &value)?;
        resolved.variables.push((name.clone(), value));
    }

    // The other secrets may be missing, but the step must not run with any of them unmasked.
    let mut on_demand = Vec::new();
    for name in &secrets.on_demand {
        if let Some(value) = resolved.mask_optional(&source, name)? {
            on_demand.push((name.clone(), value));
        }
    }
    for name in &secrets.masked {
        resolved.mask_optional(&source, name)?;
    }

    for (other, names) in &secrets.other_sources {
        let source = SourceReader::open(other, environment, secret_cache, roots);
        for name in names {
            resolved.mask_optional(&source, name)?;
        }
    }
    resolved.variables.append(&mut on_demand);
    Ok(resolved)
}

/// The texts in a secret that is a JSON object, ordinary words aside.
fn strings_in(json: &Json) -> Vec<String> {
    match json {
        Json::String(text) => {
            let is_word = text.bytes().all(|byte| byte.is_ascii_alphabetic());
            let min_length = if is_word {
                JSON_WORD_LENGTH_MIN
            } else {
                JSON_STRING_LENGTH_MIN
            };
            if text.len() >= min_length {
                vec![text.clone()]
            } else {
                Vec::new()
            }
        }
        Json::Array(list) => list.iter().flat_map(strings_in).collect(),
        Json::Object(fields) => fields.values().flat_map(strings_in).collect(),
        _ => Vec::new(),
    }
}

/// Masks secrets in a task's outputs, which are recorded in the run log. Returns a warning line for
/// each value that later steps will see changed.
pub fn mask_outputs(masks: &Masks, outputs: &mut [OutputValue]) -> String {
    let mut warnings = String::new();
    for output in outputs {
        let (name, value) = mask_named_value(masks, &output.name, &output.value);
        if name != *output.name || value != output.value {
            warnings +=
                &format!("dagmar: `{name}` contains a secret, which later steps will see as ***\n");
            output.name = name.into();
            output.value = value;
        }
    }
    warnings
}

pub fn mask_named_value(masks: &Masks, name: &str, value: &Value) -> (String, Value) {
    let masked_name = masks.mask_str(name);
    // A secret such as `abc=def`, written as a line, was parsed into a name and a value, neither of
    // which matches it. Detect that by masking the line as a whole.
    let masked_line = masks.mask_str(&format!("{name}={}", value.unquoted()));
    if !masked_line.starts_with(&format!("{masked_name}=")) {
        let mask = String::from_utf8_lossy(MASK);
        return (mask.to_string(), Value::text(&mask));
    }
    let value = masked_value(masks, value).unwrap_or_else(|| value.clone());
    (masked_name, value)
}

/// Masks secrets in the metadata that a task has written. The paths of the files that are yet to be
/// stored must stay intact.
pub fn mask_metadata(masks: &Masks, metadata: &mut StepMetadata) {
    if let Some(reason) = &metadata.cold_start {
        metadata.cold_start = Some(masks.mask_str(reason).into());
    }
    if let Some(exception) = &metadata.exception {
        metadata.exception = Some(masks.mask_str(exception).into());
    }
    let mask_all = |texts: &SortedMap<String, String>| {
        let entries = texts.iter();
        entries
            .map(|(key, text)| (masks.mask_str(key), masks.mask_str(text)))
            .collect()
    };
    if let Some(globals) = &metadata.globals {
        metadata.globals = Some(Box::new(GlobalHashes {
            salt: masks.mask_str(&globals.salt),
            hashes: mask_all(&globals.hashes),
        }));
    }
    if !metadata.code_identities.is_empty() {
        metadata.code_identities = mask_all(&metadata.code_identities);
    }
}

/// None if the value contains no secret.
pub fn masked_value(masks: &Masks, value: &Value) -> Option<Value> {
    let masked = masks.mask_str(value.raw_json());
    if masked == value.raw_json() {
        return None;
    }
    // A masked number is not valid JSON, so the value becomes text.
    let masked = Value::parse(&masked).unwrap_or_else(|_| Value::text(&masked));
    // Keep only the views of objects, because their pickles contain the secret too.
    Some(python_objects::with_views(&masked))
}

pub fn mask_text(masks: Option<&Masks>, text: &str) -> String {
    masks.map_or_else(|| text.to_owned(), |masks| masks.mask_str(text))
}

pub fn mask_path(masks: Option<&Masks>, path: &Path) -> PathBuf {
    let Some(masks) = masks else {
        return path.to_owned();
    };
    let masked = masks.mask_bytes(path.as_os_str().as_encoded_bytes());
    let masked = PathBuf::from(OsString::from_vec(masked));
    if masked != path {
        let name = masked.display();
        tracing::warn!("a file name contains a secret; later steps will see it as `{name}`");
    }
    masked
}

/// A [`SecretSource`] that is ready for lookups by name.
enum SourceReader<'a> {
    Environment {
        variables: &'a [(OsString, OsString)],
        prefix: &'a str,
        suffix: &'a str,
    },
    /// A file as the pipeline names it, and its values if it could be read.
    Dotenv(&'a str, Option<dotenv::Values>),
    /// A directory with a file for each secret. The owner of this machine has filled it.
    HostFiles(PathBuf, &'a HostSecrets),
    /// Such a directory that the pipeline names.
    NamedFiles(PathBuf),
    /// A command or service, whose secrets were fetched earlier.
    Fetched(&'a SecretCache, &'a SecretSource),
}

impl<'a> SourceReader<'a> {
    fn open(
        source: &'a SecretSource,
        variables: &'a [(OsString, OsString)],
        secret_cache: &'a SecretCache,
        [copy, project]: [&Path; 2],
    ) -> SourceReader<'a> {
        let is_in_copy = |name: &str| run_as::impersonate(|| copy.join(name).exists());
        let path = |name: &str| if is_in_copy(name) { copy } else { project }.join(name);
        match source {
            SecretSource::Environment { prefix, suffix } => SourceReader::Environment {
                variables,
                prefix,
                suffix,
            },
            SecretSource::Dotenv { file } => {
                let text = untrusted_files::read(&path(file), OUTPUT_BYTES_MAX)
                    .ok()
                    .and_then(|text| String::from_utf8(text).ok());
                let lookup_env = |name: &str| Some(variable(variables, name)?.to_str()?.to_owned());
                SourceReader::Dotenv(file, text.map(|text| dotenv::parse(&text, &lookup_env)))
            }
            SecretSource::Files { folder: dir } if dir.is_empty() => {
                SourceReader::HostFiles(host_secrets_dir(variables), &secret_cache.host)
            }
            SecretSource::Files { folder: dir } => SourceReader::NamedFiles(path(dir)),
            SecretSource::Command { .. } | SecretSource::Plugin(_) | SecretSource::Aws { .. } => {
                SourceReader::Fetched(secret_cache, source)
            }
        }
    }

    fn find(&self, name: &str) -> Option<Vec<u8>> {
        // A path would lead out of the directory of secrets.
        let is_path = name.contains('/') || name.starts_with('.');
        match self {
            SourceReader::Environment {
                variables,
                prefix,
                suffix,
            } => {
                let value = variable(variables, &format!("{prefix}{name}{suffix}"))?;
                Some(value.as_bytes().to_vec())
            }
            SourceReader::Dotenv(_, values) => values
                .as_ref()?
                .get(name)?
                .clone()
                .ok()
                .map(String::into_bytes),
            SourceReader::HostFiles(..) | SourceReader::NamedFiles(..) if is_path => None,
            SourceReader::HostFiles(_, host) if !host.may_read_file(name) => None,
            SourceReader::HostFiles(dir, _) => {
                // The operator has chosen this directory, so it is read with the daemon's
                // privileges.
                let file = dagmar_storage::regular_file::open(&dir.join(name)).ok()?;
                dagmar_storage::regular_file::read(file, OUTPUT_BYTES_MAX)
                    .ok()
                    .map(trim_line_end)
            }
            SourceReader::NamedFiles(dir) => {
                untrusted_files::read(&dir.join(name), OUTPUT_BYTES_MAX)
                    .ok()
                    .map(trim_line_end)
            }
            SourceReader::Fetched(secret_cache, source) => secret_cache.find(source, name)?.ok(),
        }
    }

    fn missing_reason(&self, name: &str) -> String {
        match self {
            SourceReader::Environment { prefix, suffix, .. } => {
                let variable = format!("{prefix}{name}{suffix}");
                format!(
                    "`{variable}` is not set; export it before running dagmar, or, on a cluster, \
                     set it in the worker's environment and start the worker with \
                     `--secret {variable}`"
                )
            }
            SourceReader::Dotenv(path, None) => missing_file_reason(path),
            SourceReader::Dotenv(path, Some(values)) => match values.get(name) {
                Some(Err(error)) => format!("the value in `{path}` {error}"),
                _ => format!("`{path}` has no line `{name}=…`"),
            },
            SourceReader::HostFiles(dir, _) => {
                format!("file {} not found", dir.join(name).display())
            }
            SourceReader::NamedFiles(dir) => {
                format!(
                    "file {} not found or not readable by steps",
                    dir.join(name).display()
                )
            }
            SourceReader::Fetched(secret_cache, source) => match secret_cache.find(source, name) {
                Some(Err(reason)) => reason,
                _ => "the secret provider was not queried".to_owned(),
            },
        }
    }
}

/// The reason why a file with secrets is missing. Workers have copies of the project, which lack
/// untracked secret files.
fn missing_file_reason(path: &str) -> String {
    if Path::new(path).is_absolute() {
        return format!("cannot read `{path}`; on a cluster, each worker needs this file");
    }
    format!(
        "cannot read `{path}`; secret files that git does not track are not uploaded to a \
         cluster, so copy the file to each worker and set its absolute path \
         (`location: /etc/app.env`), or use another provider (`secrets: {{type: env}}`)"
    )
}

fn variable<'a>(variables: &'a [(OsString, OsString)], name: &str) -> Option<&'a OsStr> {
    let found = variables.iter().rfind(|(known, _)| known == name);
    found.map(|(_, value)| value.as_os_str())
}

#[cfg(test)]
mod tests {
    use dagmar_supervisor::masks::MaskCache;
    use dagmar_types::output::OutputSource;
    use tempfile::TempDir;

    use super::*;

    const DOTENV: &str =
        "# ours\nexport TOKEN='a b#c' # comment\nPLAIN = x=y # z\nTWICE=1\nTWICE=2\n";

    #[track_caller]
    fn check(source: SecretSource, names: &[&str], expected: Result<&[&str], &str>) {
        let directory = TempDir::new().unwrap();
        fs::write(directory.path().join(".env"), DOTENV).unwrap();
        fs::create_dir(directory.path().join("secrets")).unwrap();
        fs::write(directory.path().join("secrets/TOKEN"), "from file\n").unwrap();
        let environment = [("APP_TOKEN", "from env"), ("TOKEN", "other")];
        let environment = environment.map(|(name, value)| (name.into(), value.into()));
        let mut task = Task::default();
        task.secrets.names = names.iter().map(|name| name.to_string()).collect();
        task.secrets.masked = vec!["GONE".to_owned(), "TWICE".to_owned()];
        task.secrets.source = source;
        match (
            look_up(
                &task,
                &environment,
                &SecretCache::default(),
                [directory.path(); 2],
            ),
            expected,
        ) {
            (Ok(resolved), Ok(expected)) => {
                let values = resolved
                    .variables
                    .iter()
                    .map(|(_, value)| String::from_utf8_lossy(value));
                assert_eq!(values.collect::<Vec<_>>(), expected);
            }
            (Err(found), Err(expected)) => {
                assert!(found.to_string().contains(expected), "{found}");
            }
            (found, _) => panic!("{:?}", found.map(|resolved| resolved.variables)),
        }
    }

    #[test]
    fn a_secret_comes_from_its_source_alone() {
        let environment = |prefix: &str| SecretSource::Environment {
            prefix: prefix.to_owned(),
            suffix: String::new(),
        };
        check(environment(""), &["TOKEN"], Ok(&["other"]));
        check(environment("APP_"), &["TOKEN"], Ok(&["from env"]));
        check(
            environment("APP_"),
            &["KEY"],
            Err("secret `KEY`: `APP_KEY` is not set"),
        );
        let dotenv = |file: &str| SecretSource::Dotenv {
            file: file.to_owned(),
        };
        check(
            dotenv(".env"),
            &["TOKEN", "PLAIN", "TWICE"],
            Ok(&["a b#c", "x=y", "2"]),
        );
        check(dotenv(".env"), &["KEY"], Err("has no line `KEY=…`"));
        check(
            dotenv("gone"),
            &["KEY"],
            Err("cannot read `gone`; secret files that git"),
        );
        check(
            dotenv("/gone"),
            &["KEY"],
            Err("each worker needs this file"),
        );
        let files = SecretSource::Files {
            folder: "secrets".to_owned(),
        };
        check(files.clone(), &["TOKEN"], Ok(&["from file"]));
        check(files, &["KEY"], Err("secrets/KEY"));
    }

    #[test]
    fn outputs_hold_no_secret() {
        let masks = Masks::from_secrets([&b"12345678"[..], b"pass\"word"].into_iter())
            .unwrap()
            .unwrap();
        let check = |name: &str, value: &str, expected: [&str; 2]| {
            let name = name.into();
            let value = Value::infer(value);
            let mut output = OutputValue {
                name,
                value,
                source: OutputSource::File,
            };
            mask_outputs(&masks, std::slice::from_mut(&mut output));
            assert_eq!([&*output.name, output.value.raw_json()], expected);
        };

        check("x", "12345678", ["x", "\"***\""]);
        check("x", "pass\"word!", ["x", "\"***!\""]);
        check("x", "[1,2]", ["x", "[1, 2]"]);
        check("of12345678", "1", ["of***", "1"]);

        let mut metadata = StepMetadata::default();
        metadata.cold_start = Some("m12345678".into());
        metadata
            .code_identities
            .insert("docker".into(), "12345678".into());
        metadata.requested_files.insert("12345678.csv".into());
        mask_metadata(&masks, &mut metadata);
        assert_eq!(metadata.cold_start.as_deref(), Some("m***"));
        assert_eq!(metadata.image().as_deref(), Some("***"));
        assert!(metadata.requested_files.contains("12345678.csv"));
    }

    #[test]
    fn the_texts_in_a_json_object_are_secrets_too() {
        let mut secrets = TaskSecrets::default();
        let secret = r#"{"user": "production", "keys": ["hunter22", "a b"], "port": 12345678}"#;
        secrets.mask("KEY", secret.as_bytes()).unwrap();
        let text = "production hunter22 a b 12345678";
        let masks = MaskCache::default()
            .get(secrets.values.view())
            .unwrap()
            .unwrap();
        let masked = masks.mask_bytes(text.as_bytes());
        assert_eq!(
            String::from_utf8_lossy(&masked),
            "production *** a b 12345678"
        );
    }
}
