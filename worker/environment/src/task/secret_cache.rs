//! An in-memory cache of secrets that come from commands and services.
//!
//! Fetching runs an external program, which is too slow to repeat for each short trial.
//! `Workspaces::prepare` fetches what is missing or expired before a trial starts, and
//! [`SecretCache::find`] later reads the result without waiting for any program.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dagmar_integrations::secrets::{self, SecretLookup};
use dagmar_supervisor::masks::{MaskCache, Masks, TooLargeToMask};
use dagmar_supervisor::sync::lock;
use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{SecretSource, Task};
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::lease::StartTrial;

use super::secret_grants::HostSecrets;
use super::secrets::TaskSecrets;
use crate::host::limits::{CACHED_SECRETS_BYTES_MAX, MASKS_BYTES_MAX};
use crate::host::run_as;

pub const SECRET_FAILURES: &str = "dagmar_worker_secret_failures_total";

/// A secret is fetched again after this time, since it may have been rotated.
const TTL: Duration = Duration::from_secs(60);
/// Beyond this number of caches, the least recently used one is dropped.
const CACHES_MAX: usize = 4_096;

/// The variables that a command for secrets gets: those of steps, and those that steps can name.
type Variables = [(OsString, OsString)];

/// The secret caches of a tenant: one for each distinct workspace content in which commands run.
#[derive(Default)]
pub struct SecretCaches {
    host: Arc<HostSecrets>,
    caches: Mutex<HashMap<SecretCacheKey, UsedCache>>,
    masks: Mutex<MaskCache>,
}

struct UsedCache {
    cache: Arc<SecretCache>,
    last_used: Instant,
}

/// The files that a command for secrets can see. Its result may depend on them, so only trials
/// with the same files share a cache. The key needs neither the variables, which are the same for
/// all trials, nor the command, by which each cache is indexed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum SecretCacheKey {
    /// A run without a code snapshot, whose project has no identity.
    Run(RunNo),
    /// A copy of a project, and the paths and hashes of the artifacts in it.
    Workspace {
        code: Digest,
        base_dir: String,
        artifacts: Vec<(String, Digest)>,
    },
}

impl SecretCaches {
    pub fn new(host: HostSecrets) -> SecretCaches {
        SecretCaches {
            host: Arc::new(host),
            ..SecretCaches::default()
        }
    }

    /// The cache that is valid for this trial.
    pub fn for_trial(&self, start: &StartTrial) -> Arc<SecretCache> {
        let secrets = &start.task.secrets;
        if !secrets.all().any(|(source, _)| source.is_external()) {
            return self.new_cache();
        }

        let key = SecretCacheKey::of(start);
        let mut caches = lock(&self.caches);
        if caches.len() >= CACHES_MAX && !caches.contains_key(&key) {
            evict_oldest(&mut caches);
        }
        while total_bytes(&caches) > CACHED_SECRETS_BYTES_MAX {
            evict_oldest(&mut caches);
        }

        let used = caches.entry(key).or_insert_with(|| UsedCache {
            cache: self.new_cache(),
            last_used: Instant::now(),
        });
        used.last_used = Instant::now();
        used.cache.clone()
    }

    fn new_cache(&self) -> Arc<SecretCache> {
        Arc::new(SecretCache {
            host: self.host.clone(),
            ..SecretCache::default()
        })
    }

    /// None if there is nothing to mask.
    pub fn masks(&self, secrets: &TaskSecrets) -> Result<Option<Masks>, TooLargeToMask> {
        lock(&self.masks).get(secrets.values.view())
    }

    pub fn has_room_for_masks(&self, secrets: &TaskSecrets) -> bool {
        lock(&self.masks).has_room_for(secrets.values.view(), MASKS_BYTES_MAX)
    }
}

fn total_bytes(caches: &HashMap<SecretCacheKey, UsedCache>) -> usize {
    caches.values().map(|used| used.cache.bytes()).sum()
}

fn evict_oldest(caches: &mut HashMap<SecretCacheKey, UsedCache>) {
    if let Some(oldest) = caches.values().map(|used| used.last_used).min() {
        caches.retain(|_, used| used.last_used > oldest);
    }
}

impl SecretCacheKey {
    fn of(start: &StartTrial) -> SecretCacheKey {
        let Some(code) = start.code_snapshot else {
            return SecretCacheKey::Run(start.name.run);
        };
        let patterns: Vec<PathPattern> = start
            .task
            .catalog
            .get
            .iter()
            .filter_map(|text| PathPattern::new(text).ok())
            .collect();
        let is_input =
            |artifact: &Artifact| patterns.iter().any(|pattern| artifact.may_match(pattern));
        let working_dir = start
            .task
            .environment
            .working_dir
            .as_deref()
            .unwrap_or_default();
        let artifacts = start
            .scope
            .artifacts()
            .into_iter()
            .filter(is_input)
            .map(|file| (format!("{working_dir}/{}", file.path()), file.hash()));
        SecretCacheKey::Workspace {
            code,
            base_dir: start.task.environment.base_dir.clone(),
            artifacts: artifacts.collect(),
        }
    }
}

/// The cached secrets of all sources for one project.
#[derive(Debug, Default)]
pub struct SecretCache {
    pub(super) host: Arc<HostSecrets>,
    by_source: Mutex<HashMap<SecretSource, HashMap<String, CachedSecret>>>,
    /// The size of all values.
    bytes: AtomicUsize,
}

#[derive(Debug)]
struct CachedSecret {
    lookup: SecretLookup,
    fetched_at: Instant,
}

impl SecretCache {
    /// Whether secrets have to be fetched before this task can start.
    pub fn needs_fetch(&self, task: &Task) -> bool {
        !self.to_fetch(task).is_empty()
    }

    /// Fetches the missing or expired secrets of a task that runs in `directory`.
    pub fn fetch_missing(&self, task: &Task, directory: &Path, variables: &Variables) {
        // A submitter chose the program, so it never gets the daemon's own variables, not even on
        // a worker without a task user.
        let command = |program: &str| {
            let mut command = run_as::helper_command(program);
            command
                .env_clear()
                .envs(variables.iter().cloned())
                .current_dir(directory.join(&task.environment.base_dir));
            command
        };
        for (source, names) in self.to_fetch(task) {
            let Some(lookups) = secrets::fetch(source, &names, command) else {
                continue;
            };

            let failures = names
                .iter()
                .zip(&lookups)
                .filter(|(name, lookup)| lookup.is_err() && is_required(task, source, name));
            metrics::counter!(SECRET_FAILURES).increment(failures.count() as u64);
            self.insert(source, &names, lookups);
        }
    }

    /// `lookups` has the result for each of `names`, in the same order.
    fn insert(&self, source: &SecretSource, names: &[&str], lookups: Vec<SecretLookup>) {
        let fetched_at = Instant::now();
        let mut by_source = lock(&self.by_source);
        let by_name = by_source.entry(source.clone()).or_default();
        for (&name, lookup) in names.iter().zip(lookups) {
            by_name.insert(name.to_owned(), CachedSecret { lookup, fetched_at });
        }

        let all_cached = by_source.values().flat_map(HashMap::values);
        let values = all_cached.filter_map(|cached| cached.lookup.as_ref().ok());
        self.bytes
            .store(values.map(Vec::len).sum(), Ordering::Relaxed);
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The cached lookup of a secret; None if it was never fetched.
    pub fn find(&self, source: &SecretSource, name: &str) -> Option<SecretLookup> {
        if let Err(error) = self.host.check_fetch(source, name) {
            return Some(Err(error.to_string()));
        }
        Some(lock(&self.by_source).get(source)?.get(name)?.lookup.clone())
    }

    /// The names to fetch from each source. A missing secret is fetched every time, unless it is
    /// only needed for masking.
    fn to_fetch<'a>(&self, task: &'a Task) -> SortedMap<&'a SecretSource, Vec<&'a str>> {
        let by_source = lock(&self.by_source);
        let mut to_fetch: SortedMap<_, Vec<&str>> = SortedMap::new();
        for (source, name) in task.secrets.all() {
            if !source.is_external() {
                continue;
            }
            let is_optional = !is_required(task, source, name);
            let cached = by_source.get(source).and_then(|by_name| by_name.get(name));
            let is_fresh = cached.is_some_and(|cached| {
                cached.fetched_at.elapsed() < TTL && (is_optional || cached.lookup.is_ok())
            });
            if !is_fresh && self.host.check_fetch(source, name).is_ok() {
                to_fetch.entry(source).or_default().push(name);
            }
        }
        to_fetch
    }
}

/// Whether a task cannot start without a secret. Others, such as those that are only masked, need
/// not exist.
fn is_required(task: &Task, source: &SecretSource, name: &str) -> bool {
    *source == task.secrets.source && task.secrets.names.iter().any(|required| required == name)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;

    fn task(source: SecretSource, names: &[&str]) -> Task {
        let mut task = Task::default();
        task.secrets.names = names.iter().map(|name| (*name).to_owned()).collect();
        task.secrets.source = source;
        task
    }

    #[track_caller]
    fn check(text: &str, expected: Result<&str, &str>) {
        let secret_cache = SecretCache::default();
        let directory = TempDir::new().unwrap();
        let source = SecretSource::Command {
            text: text.to_owned(),
        };
        let task = task(source.clone(), &["TOKEN"]);
        assert!(secret_cache.needs_fetch(&task) && secret_cache.find(&source, "TOKEN").is_none());

        secret_cache.fetch_missing(&task, directory.path(), &[]);
        match (secret_cache.find(&source, "TOKEN").unwrap(), expected) {
            (Ok(actual), Ok(expected)) => assert_eq!(actual, expected.as_bytes()),
            (Err(actual), Err(expected)) => assert!(actual.contains(expected), "{actual}"),
            (actual, _) => panic!("{actual:?}"),
        }

        assert_eq!(
            secret_cache.needs_fetch(&task),
            expected.is_err(),
            "only a missing secret is fetched again"
        );
    }

    #[test]
    fn a_command_prints_secrets() {
        check("echo \"of $DAGMAR_SECRET\"", Ok("of TOKEN"));
        check("echo no key >&2; exit 3", Err("failed with exit 3: no key"));
        check("true", Err("printed nothing"));
        check("cat /dev/zero", Err("printed more than 1024 KiB"));
    }

    #[test]
    fn a_plugin_is_asked_for_all_secrets_at_once() {
        let secret_cache = SecretCache::default();
        let directory = TempDir::new().unwrap();
        let program = directory.path().join("dagmar-test");
        let response = r#"{"protocol": 1, "result": {"secrets": {"A": "a b", "B": 7}}}"#;
        fs::write(
            &program,
            format!("#!/bin/sh\necho >>calls\necho '{response}'\n"),
        )
        .unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let source = SecretSource::Plugin("exec:test".parse().unwrap());
        let variables = [("PATH".into(), directory.path().into())];
        secret_cache.fetch_missing(
            &task(source.clone(), &["A", "B", "C"]),
            directory.path(),
            &variables,
        );
        let found = |name| secret_cache.find(&source, name).unwrap();
        assert_eq!(found("A"), Ok(b"a b".to_vec()));
        assert!(
            found("B")
                .unwrap_err()
                .contains("expected an object of strings")
        );
        assert_eq!(
            found("C"),
            Err("the plugin `dagmar-test` did not return the secret".to_owned())
        );
        assert_eq!(
            fs::read_to_string(directory.path().join("calls")).unwrap(),
            "\n"
        );
    }
}
