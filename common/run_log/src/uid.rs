//! The identity of a run outside its project or cluster.
//!
//! A run id is unique only within a namespace, and only until the run is removed. Databases and
//! buckets are shared more widely, so they tell runs apart by a globally unique id.

use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;

use super::{RunRecord, Submission};

impl Submission {
    /// The seed for [`RunRecord::uid`]. A new run (generation 0) derives it from the id of the
    /// request, so that a repeated request gets the same one. A retry keeps the seed of its run.
    pub fn uid_seed(&self, generation: u32) -> Option<Digest> {
        if generation > 0 {
            return self.context.uid_seed;
        }
        Some(Digest::of(format!("seed/{}", self.request.0).as_bytes()))
    }
}

impl RunRecord {
    /// When generation 0 was submitted.
    pub fn first_submitted_at(&self) -> WallTime {
        match self.context.first_submit_time {
            Some(time) if self.generation > 0 => time,
            // The context of a new run may have been copied from another one.
            _ => self.submitted_at,
        }
    }

    /// Returns 32 hexadecimal digits that identify this run, and stay the same when it is retried.
    ///
    /// A client cannot forge the uid of another run, because the coordinator sets the namespace and
    /// the time. A run that is transferred to a cluster does bring its own time, but the forger
    /// would also need the seed, which is never sent to a run's destinations.
    pub fn uid(&self) -> String {
        let namespace = &self.context.namespace;
        let run = &self.run_id;
        let time = self.first_submitted_at().0;
        let seed = self.context.uid_seed.unwrap_or_default();
        let identity = format!("{namespace}/{run}/{time}/{seed}");
        format!("{:.32}", Digest::of(identity.as_bytes()))
    }
}
