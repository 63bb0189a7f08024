//! Secrets that a process or a service has to be asked for. This happens before a trial starts, and
//! the answers stay in memory for the trials after it.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dagmar_common::data::{DataFile, Pattern, is_object};
use dagmar_common::graph::{SecretSource, Task};
use dagmar_common::ids::{Digest, RunNo};
use dagmar_common::lease::Start;
use dagmar_integrations::secrets_manager::SecretsManager;
use serde_json::{Value as Json, json};

use crate::tenant;

/// The time after which a secret is asked for again: it may have been replaced.
const FRESH_FOR: Duration = Duration::from_secs(60);
/// Beyond this number of vaults, the least recently used one is dropped.
const VAULTS_MAX: usize = 4_096;
/// The variable with the name of the secret that a command has to print.
const NAME: &str = "DAGMAR_SECRET";

/// A secret, or the reason why there is none.
pub type Found = Result<Vec<u8>, String>;

/// The variables that a command for secrets gets: those of steps, and those that steps can name.
type Variables = [(OsString, OsString)];

/// The secret cache of a worker: a vault for each directory content in which commands run.
#[derive(Debug, Default)]
pub struct Vaults(Mutex<HashMap<VaultKey, (Instant, Arc<SecretCache>)>>);

/// Everything of a trial that a command can see. The variables are the same for all trials of a
/// worker, and a vault itself distinguishes sources with all their settings.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum VaultKey {
    /// A run without a code snapshot, whose project has no identity.
    Run(RunNo),
    /// A copy of a project, and the paths and hashes of the artifacts in it.
    Workspace { code: Digest, artifacts: Vec<(String, Digest)> },
}

impl Vaults {
    /// The answers that are valid for this trial.
    pub fn of(&self, start: &Start) -> Arc<SecretCache> {
        if !start.task.secrets.all().any(|(source, _)| source.is_asked()) {
            return Arc::default();
        }
        let key = VaultKey::of(start);
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= VAULTS_MAX
            && !all.contains_key(&key)
            && let Some(oldest) = all.values().map(|(used, _)| *used).min()
        {
            all.retain(|_, (used, _)| *used > oldest);
        }
        let (used, vault) = all.entry(key).or_insert_with(|| (Instant::now(), Arc::default()));
        *used = Instant::now();
        vault.clone()
    }
}

impl VaultKey {
    fn of(start: &Start) -> VaultKey {
        // Kept folders differ from run to run.
        let Some(code) = start.code.filter(|_| start.task.keep.is_empty()) else {
            return VaultKey::Run(start.name.run);
        };
        let patterns = start.task.catalog.get.iter().filter_map(|text| Pattern::new(text).ok());
        let patterns: Vec<Pattern> = patterns.collect();
        let is_placed = |file: &DataFile| {
            !is_object(&file.path) && patterns.iter().any(|pattern| pattern.matches(&file.path))
        };
        let folder = start.task.surroundings.working_dir.as_deref().unwrap_or_default();
        let artifacts = start.scope.files().into_values().filter(is_placed);
        let artifacts = artifacts.map(|file| (format!("{folder}/{}", file.path), file.blob));
        VaultKey::Workspace { code, artifacts: artifacts.collect() }
    }
}

/// The answers of all sources for one project.
#[derive(Debug, Default)]
pub struct SecretCache {
    known: Mutex<HashMap<SecretSource, HashMap<String, Kept>>>,
}

#[derive(Debug)]
struct Kept {
    found: Found,
    at: Instant,
}

impl SecretCache {
    /// Whether something has to be asked before this task can start.
    pub fn has_to_ask(&self, task: &Task) -> bool {
        !self.wanted(task).is_empty()
    }

    /// Asks for the secrets that are not known, or no longer fresh. A task that runs in `directory`
    /// is the reason.
    pub fn ask(&self, task: &Task, directory: &Path, variables: &Variables) {
        for (source, names) in self.wanted(task) {
            let found = match source {
                SecretSource::Command { text } => {
                    names.iter().map(|name| print(text, name, directory, variables)).collect()
                }
                SecretSource::Program { name } => {
                    ask_program(&format!("dagmar-{name}"), &names, directory, variables)
                }
                SecretSource::Aws { region, prefix, location } => {
                    ask_aws(region, prefix, location, &names)
                }
                _ => continue,
            };
            let at = Instant::now();
            let names = names.into_iter().map(str::to_owned);
            let kept = names.zip(found).map(|(name, found)| (name, Kept { found, at }));
            self.lock().entry(source.clone()).or_default().extend(kept);
        }
    }

    /// The answer for a secret; None if it was never asked for.
    pub fn find(&self, source: &SecretSource, name: &str) -> Option<Found> {
        Some(self.lock().get(source)?.get(name)?.found.clone())
    }

    /// The names to ask each source for. A secret that is missing is asked for each time, unless it
    /// only has to be masked.
    fn wanted<'a>(&self, task: &'a Task) -> BTreeMap<&'a SecretSource, Vec<&'a str>> {
        let (known, own) = (self.lock(), &task.secrets.names);
        let mut wanted: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for (source, name) in task.secrets.all().filter(|(source, _)| source.is_asked()) {
            let may_miss = *source != task.secrets.source || !own.contains(name);
            let kept = known.get(source).and_then(|known| known.get(name));
            let is_fresh = kept.is_some_and(|kept| {
                kept.at.elapsed() < FRESH_FOR && (may_miss || kept.found.is_ok())
            });
            if !is_fresh {
                wanted.entry(source).or_default().push(name);
            }
        }
        wanted
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<SecretSource, HashMap<String, Kept>>> {
        // Every change is whole before anything can panic.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a command that prints one secret. A submitter wrote it, so it never gets the daemon's own
/// variables, not even on a worker without a task user.
fn print(text: &str, name: &str, directory: &Path, variables: &Variables) -> Found {
    let mut command = tenant::command("/bin/sh");
    command.args(["-c", text]).env_clear().envs(variables.iter().cloned()).env(NAME, name);
    let value = tenant::run(&mut command, directory, b"");
    match without_line_end(value.map_err(|why| format!("`{text}` {why}"))?) {
        value if value.is_empty() => Err(format!("`{text}` prints nothing")),
        value => Ok(value),
    }
}

/// Editors and `echo` end a secret with a line break that is no part of it.
pub fn without_line_end(mut value: Vec<u8>) -> Vec<u8> {
    while value.last().is_some_and(|last| b"\r\n".contains(last)) {
        value.pop();
    }
    value
}

/// Runs a program that gets a line of JSON for each secret, and answers each.
fn ask_program(
    program: &str,
    names: &[&str],
    directory: &Path,
    variables: &Variables,
) -> Vec<Found> {
    let questions = names.iter().map(|name| json!({"version": 1, "get": "secret", "name": name}));
    let questions: String = questions.map(|question| format!("{question}\n")).collect();
    let mut command = tenant::command(program);
    command.envs(variables.iter().cloned());
    let said = match tenant::run(&mut command, directory, questions.as_bytes()) {
        Ok(said) => said,
        Err(why) => return vec![Err(format!("`{program}` {why}")); names.len()],
    };
    let lines = said.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let answers: Vec<Json> = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
    let answer = |name: &&str| {
        let answer = answers.iter().find(|answer| answer["name"] == **name);
        let answer = answer.ok_or_else(|| format!("`{program}` says nothing about it"))?;
        match (answer["value"].as_str(), answer["error"].as_str()) {
            (Some(value), _) => Ok(value.as_bytes().to_vec()),
            (None, Some(why)) => Err(format!("`{program}` says: {why}")),
            (None, None) => Err(format!("`{program}` answers without `value` and `error`")),
        }
    };
    names.iter().map(answer).collect()
}

fn ask_aws(region: &str, prefix: &str, location: &str, names: &[&str]) -> Vec<Found> {
    let manager = match SecretsManager::open(region) {
        Ok(manager) => manager,
        Err(why) => return vec![Err(why); names.len()],
    };
    if location.is_empty() {
        let get = |name: &&str| manager.get(&format!("{prefix}{name}")).map(String::into_bytes);
        return names.iter().map(get).collect();
    }
    let all = manager.get(location).and_then(|text| {
        serde_json::from_str::<Json>(&text)
            .map_err(|_| format!("the secret `{location}` is no JSON object"))
    });
    let get = |name: &&str| match all.as_ref().map(|all| &all[format!("{prefix}{name}")]) {
        Ok(Json::String(value)) => Ok(value.clone().into_bytes()),
        Ok(Json::Null) => Err(format!("the secret `{location}` has no key `{prefix}{name}`")),
        Ok(other) => Ok(other.to_string().into_bytes()),
        Err(why) => Err(why.clone()),
    };
    names.iter().map(get).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::testing::Directory;

    fn task(source: SecretSource, names: &[&str]) -> Task {
        let mut task = Task::default();
        task.secrets.names = names.iter().map(|name| (*name).to_owned()).collect();
        task.secrets.source = source;
        task
    }

    #[track_caller]
    fn check(text: &str, expected: Result<&str, &str>) {
        let (vault, directory) = (SecretCache::default(), Directory::new());
        let source = SecretSource::Command { text: text.to_owned() };
        let task = task(source.clone(), &["TOKEN"]);
        assert!(vault.has_to_ask(&task) && vault.find(&source, "TOKEN").is_none());
        vault.ask(&task, directory.path(), &[]);
        match (vault.find(&source, "TOKEN").unwrap(), expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected.as_bytes()),
            (Err(found), Err(expected)) => assert!(found.contains(expected), "{found}"),
            (found, _) => panic!("{found:?}"),
        }
        assert_eq!(
            vault.has_to_ask(&task),
            expected.is_err(),
            "only a missing secret is asked again"
        );
    }

    #[test]
    fn a_command_prints_secrets() {
        check("echo \"of $DAGMAR_SECRET\"", Ok("of TOKEN"));
        check("echo no key >&2; exit 3", Err("failed with exit 3: no key"));
        check("true", Err("prints nothing"));
        check("cat /dev/zero", Err("prints more than 1024 KiB"));
    }

    #[test]
    fn a_program_answers_in_lines() {
        let directory = Directory::new();
        let program = directory.path().join("dagmar-test");
        let text = "#!/bin/sh\nread line; read line\n\
                    echo '{\"name\": \"B\", \"error\": \"sealed\"}'\n\
                    echo '{\"name\": \"A\", \"value\": \"a b\"}'\n";
        fs::write(&program, text).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let program = program.display().to_string();
        let found = ask_program(&program, &["A", "B", "C"], directory.path(), &[]);
        let sealed = Err(format!("`{program}` says: sealed"));
        let silent = Err(format!("`{program}` says nothing about it"));
        assert_eq!(found, [Ok(b"a b".to_vec()), sealed, silent]);
        let found = ask_program("dagmar-not-there", &["A"], directory.path(), &[]);
        assert_eq!(found, [Err("`dagmar-not-there` is not in PATH".to_owned())]);
    }
}
