//! The leader's poller for `on.objects` triggers. It lists the bucket prefixes and directories that
//! deployed pipelines watch, and reports new objects to the state machine, which decides what to
//! run.
//!
//! Each bucket has its own queue and threads, so a slow one delays only the pipelines that watch it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use dagmar_automation::deployment::{
    NewObject, ObjectId, ObjectPattern, ObjectWatch, PipelineChange,
};
use dagmar_daemon::panics::isolated;
use dagmar_daemon::{clock, spawn_thread};
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_raft_io::refusals::check_reply;
use dagmar_state_types::reply::Reply;
use dagmar_storage::bucket::{AllowedPrefixes, ListedObject, WatchedPrefix};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{ObjectTrigger, PipelineSettings};
use dagmar_types::time::WallTime;
use parking_lot::Mutex;

use crate::status::SharedReconciler;

/// How often the poller looks for pipelines that are due, and so the shortest interval of polls.
const TICK: Duration = Duration::from_secs(1);
const THREADS_PER_BUCKET_MAX: usize = 8;

/// A handle to the poller, which stops when the last one is dropped.
#[derive(Clone)]
pub struct ObjectPoller(Arc<Poller>);

struct Poller {
    driver: NamespaceHandle,
    status: Arc<SharedReconciler>,
    allowed: AllowedPrefixes,
    polls: Mutex<Polls>,
}

#[derive(Default)]
struct Polls {
    pipelines: HashMap<Arc<str>, PollStatus>,
    buckets: HashMap<String, BucketQueue>,
}

struct PollStatus {
    url: String,
    /// The tick at which the last poll was queued.
    last_poll: Option<Instant>,
    /// Whether a poll is queued or in progress.
    is_pending: bool,
    error: Option<String>,
    /// What the last poll has found, if a pipeline with partitions watches a directory. A file that
    /// is moved there keeps its old modification time, so this is what shows that it has arrived.
    files: Option<Arc<SortedSet<ObjectId>>>,
}

#[derive(Default)]
struct BucketQueue {
    waiting: VecDeque<QueuedPoll>,
    /// The threads that are working off `waiting`; at most `THREADS_PER_BUCKET_MAX`.
    threads: usize,
}

struct QueuedPoll {
    pipeline: Arc<str>,
    /// The URL that the pipeline watched when the poll was queued.
    url: String,
}

impl ObjectPoller {
    pub fn start(
        driver: NamespaceHandle,
        status: Arc<SharedReconciler>,
        allowed: AllowedPrefixes,
    ) -> Result<Self, Error> {
        let poller = Arc::new(Poller {
            driver,
            status,
            allowed,
            polls: Mutex::default(),
        });
        let weak = Arc::downgrade(&poller);
        // The thread outlives any call for which the namespace is opened.
        let namespace = poller.driver.namespace();
        let _span = tracing::error_span!(parent: None, "object_poller", %namespace).entered();
        spawn_thread("object-poller", move || serve(&weak))?;
        Ok(ObjectPoller(poller))
    }

    /// Records which objects exist when a version of a pipeline becomes current, so that they do
    /// not count as new. `None` if the version watches no prefix.
    ///
    /// Fails if the prefix is not allowed or cannot be listed. Blocks; call it outside an async
    /// runtime.
    pub fn baseline(&self, settings: &PipelineSettings) -> Result<Option<ObjectWatch>, Error> {
        let Some(pattern) = ObjectPattern::of(settings)? else {
            return Ok(None);
        };
        let watch = ObjectWatch::starting_at(clock::wall());
        // The watch ignores old objects by their time, so it needs only the ids of recent ones.
        let recent = |object: ListedObject| Some(id_of(&object)).filter(|id| watch.is_new(*id));
        let listed = WatchedPrefix::parse(pattern.directory())?.list(&self.0.allowed, recent);
        let namespace = self.0.driver.namespace();
        let existing = listed.map_err(|error| match error.code {
            Code::Forbidden if !namespace.is_default() => error.with_help(format!(
                "a prefix for this namespace is written `{namespace}:PREFIX`"
            )),
            _ => error,
        })?;
        Ok(Some(watch.with_existing(existing)))
    }

    /// Why the last poll for a pipeline has failed. Only the leader knows.
    pub fn error_of(&self, pipeline: &str) -> Option<String> {
        self.0.polls.lock().pipelines.get(pipeline)?.error.clone()
    }
}

fn serve(poller: &Weak<Poller>) {
    while let Some(poller) = poller.upgrade() {
        if let Err(error) = isolated(|| poller.tick()) {
            tracing::debug!("cannot poll for new objects: {error}");
        }
        // Do not keep the poller alive while sleeping.
        drop(poller);
        std::thread::sleep(TICK);
    }
}

impl Poller {
    fn tick(self: &Arc<Self>) -> Result<(), Error> {
        // A follower goes on with no triggers, which clears the status from its time as leader.
        let triggers = if self.status.is_leader() {
            self.driver
                .read(|state| state.deployments().object_triggers())?
        } else {
            Vec::new()
        };

        let mut polls = self.polls.lock();
        polls.queue_due(triggers, Instant::now());
        polls
            .buckets
            .retain(|_, queue| queue.threads > 0 || !queue.waiting.is_empty());
        for (bucket, queue) in &mut polls.buckets {
            let new_threads = queue
                .waiting
                .len()
                .min(THREADS_PER_BUCKET_MAX - queue.threads);
            for _ in 0..new_threads {
                let poller = self.clone();
                let bucket = bucket.clone();
                spawn_thread("object-listing", move || poller.drain(&bucket))?;
                queue.threads += 1;
            }
        }
        Ok(())
    }

    /// Takes the next poll of a bucket. If there is none, the calling thread is no longer counted,
    /// and must end. Both happen under one lock, so `tick` never relies on a thread that is ending.
    fn next_poll(&self, bucket: &str) -> Option<QueuedPoll> {
        let mut polls = self.polls.lock();
        let queue = polls.buckets.get_mut(bucket)?;
        let next = queue.waiting.pop_front();
        if next.is_none() {
            queue.threads -= 1;
        }
        next
    }

    fn drain(&self, bucket: &str) {
        while let Some(queued) = self.next_poll(bucket) {
            let error = isolated(|| self.poll(&queued)).err().map(one_line);
            self.polls.lock().finish(&queued, error);
        }
    }

    /// Lists the prefix of a pipeline, and proposes as many new objects as it has room for.
    fn poll(&self, queued: &QueuedPoll) -> Result<(), Error> {
        let name = &queued.pipeline;
        if !self.status.is_leader() {
            return Ok(());
        }
        let key = name.clone();
        let pipeline = self
            .driver
            .read(move |state| state.deployments().get(&key).cloned())?;
        let Some(pipeline) = pipeline.filter(|pipeline| pipeline.is_polled()) else {
            return Ok(());
        };

        // After a deploy of another URL, the next tick queues a poll for that one.
        let pattern = ObjectPattern::of(&pipeline.settings)?;
        let Some(pattern) = pattern.filter(|pattern| pattern.url() == queued.url) else {
            return Ok(());
        };

        let prefix = WatchedPrefix::parse(pattern.directory())?;
        let now = clock::wall();
        let remembers_files =
            pipeline.settings.partition.is_some() && !matches!(prefix, WatchedPrefix::Bucket(_));
        let earlier = self
            .polls
            .lock()
            .status_of(queued)
            .and_then(|status| status.files.clone());
        let mut files = SortedSet::new();
        let objects = prefix.list(&self.allowed, |object| {
            let id = id_of(&object);
            if remembers_files {
                files.insert(id);
            }
            // In a file system, a recently modified file may still be being written.
            let is_settled = prefix
                .settle_time()
                .is_none_or(|settle_time| now.since(object.modified) >= settle_time);
            if !is_settled {
                return None;
            }
            let mut selected = pattern.select(&object.path, id)?;
            selected.was_absent = earlier.as_ref().is_some_and(|files| !files.contains(&id));
            pipeline.is_unreported(&selected).then_some(selected)
        })?;

        let objects = pipeline.unreported(objects);
        // Remember a new file only once the state has accepted it, so that the next poll offers the
        // others again.
        let arrivals = objects.iter().filter(|object| object.was_absent);
        let mut postponed: SortedSet<ObjectId> = arrivals.map(|object| object.id).collect();
        let reported = self.report(name, &pattern, objects, now, &mut postponed);
        // Even after an error, the files that the state has taken must not arrive a second time.
        files.retain(|id| !postponed.contains(id));
        if let Some(status) = self.polls.lock().status_of(queued) {
            status.files = remembers_files.then(|| Arc::new(files));
        }
        reported
    }

    /// Proposes the objects of a listing, and removes those that the state takes from `postponed`.
    fn report(
        &self,
        name: &Arc<str>,
        pattern: &ObjectPattern<'_>,
        objects: Vec<NewObject>,
        now: WallTime,
        postponed: &mut SortedSet<ObjectId>,
    ) -> Result<(), Error> {
        let key = name.clone();
        let room = self
            .driver
            .read(move |state| state.automation().trigger_room(&key))?;
        for change in pattern.changes(objects, room, now) {
            let namespace = self.driver.namespace().clone();
            let command = change.clone().into_command(namespace, name.clone()).into();
            let reply = self.driver.cluster().propose(command)?;
            if matches!(reply, Reply::Refused(_)) {
                return check_reply(reply);
            }
            if reply != Reply::Done {
                // The next poll, by whichever leader, finds the remaining objects again.
                break;
            }
            if let PipelineChange::Objects(batch) = change {
                for object in batch.objects {
                    postponed.remove(&object.id);
                }
            }
        }
        Ok(())
    }
}

impl Polls {
    /// Queues the pipelines whose interval has passed, and forgets those without a trigger.
    fn queue_due(&mut self, triggers: Vec<(Arc<str>, ObjectTrigger)>, now: Instant) {
        let mut earlier = std::mem::take(&mut self.pipelines);
        for (name, ObjectTrigger { url, poll_interval }) in triggers {
            let known = earlier.remove(&name).filter(|status| status.url == url);
            let mut status = known.unwrap_or(PollStatus {
                url,
                last_poll: None,
                is_pending: false,
                error: None,
                files: None,
            });
            let is_due = status
                .last_poll
                .is_none_or(|at| now - at >= poll_interval.as_std());
            if is_due && !status.is_pending {
                status.last_poll = Some(now);
                status.is_pending = true;
                let queue = self.buckets.entry(bucket_of(&status.url)).or_default();
                queue.waiting.push_back(QueuedPoll {
                    pipeline: name.clone(),
                    url: status.url.clone(),
                });
            }
            self.pipelines.insert(name, status);
        }
    }

    /// None if the trigger was removed or changed after the poll was queued.
    fn status_of(&mut self, poll: &QueuedPoll) -> Option<&mut PollStatus> {
        let status = self.pipelines.get_mut(&poll.pipeline);
        status.filter(|status| status.url == poll.url)
    }

    /// Records the result of a poll. Of several failures in a row, only the first is logged.
    fn finish(&mut self, poll: &QueuedPoll, error: Option<String>) {
        let Some(status) = self.status_of(poll) else {
            return;
        };
        if let Some(error) = &error
            && status.error.is_none()
        {
            tracing::warn!(
                pipeline = &*poll.pipeline,
                "cannot poll for new objects: {error}"
            );
        }
        status.is_pending = false;
        status.error = error;
    }
}

fn one_line(error: Error) -> String {
    [vec![error.message], error.details, error.help]
        .concat()
        .join("; ")
}

fn id_of(object: &ListedObject) -> ObjectId {
    ObjectId::new(&object.path, &object.version, object.modified)
}

/// The key of a URL's queue: `s3:data` for `s3://data/in/`, and `file:mnt` for `file:///mnt/in/`.
fn bucket_of(url: &str) -> String {
    url.split('/')
        .filter(|part| !part.is_empty())
        .take(2)
        .collect()
}

#[cfg(test)]
mod tests {
    use dagmar_types::time::Span;

    use super::*;

    #[test]
    fn a_pipeline_is_queued_at_its_interval_and_never_twice() {
        let mut polls = Polls::default();
        let start = Instant::now();
        let queued_at = |polls: &mut Polls, seconds| {
            let trigger = |name: &str| {
                let url = format!("s3://{name}/in/");
                let poll_interval = Span::from_secs(60);
                (Arc::from(name), ObjectTrigger { url, poll_interval })
            };
            let now = start + Duration::from_secs(seconds);
            polls.queue_due(vec![trigger("fast"), trigger("slow")], now);
            polls.pipelines.get_mut("fast").unwrap().is_pending = false;
            ["s3:fast", "s3:slow"].map(|bucket| polls.buckets[bucket].waiting.len())
        };

        assert_eq!(queued_at(&mut polls, 0), [1, 1]);
        assert_eq!(queued_at(&mut polls, 59), [1, 1]);
        assert_eq!(queued_at(&mut polls, 60), [2, 1]);

        polls.queue_due(Vec::new(), start);
        assert!(polls.pipelines.is_empty());
    }
}
