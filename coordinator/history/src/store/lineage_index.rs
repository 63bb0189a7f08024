//! The part of the index that finds the runs which have used or made something.
//!
//! It has one relation: a run has a [`Link`] to a hash, which stands for some content or for a name,
//! such as the id of another run. A link only says that the run is worth reading. The archive says
//! what happened.
//!
//! Finding the links of a run takes its steps and their traces, which is too slow to do whenever a
//! run ends. So a search first adds the runs that are [missing](LineageIndex::missing). Triggers
//! drop the links of a run that is removed or retried.

use std::ops::RangeInclusive;
use std::rc::Rc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;
use rusqlite::{Connection, Row, params};

use super::database::{self, DatabaseResult};
use super::index::{ENDED_STATUSES, RunIndex, SortKey, execute, query, run_id};

/// `run` is a `runs.number`, which is never used twice. A link to a listing counts for all its
/// members, so that a directory or a library that many runs read is indexed once.
pub(super) const SCHEMA: &str = "
    CREATE TABLE linked (run INTEGER, part INTEGER, PRIMARY KEY (run, part)) WITHOUT ROWID;
    CREATE TABLE links (run INTEGER, relation INTEGER, key BLOB, PRIMARY KEY (run, relation, key))
        WITHOUT ROWID;
    CREATE INDEX links_by_key ON links (key, relation);
    CREATE INDEX projects ON links (key) WHERE relation = 5;
    CREATE TABLE members (listing BLOB, key BLOB, PRIMARY KEY (listing, key)) WITHOUT ROWID;
    CREATE INDEX members_by_key ON members (key);

    CREATE TRIGGER run_unlinked AFTER DELETE ON runs BEGIN
        DELETE FROM linked WHERE run = old.number;
        DELETE FROM links WHERE run = old.number;
    END;
    CREATE TRIGGER listing_unlinked AFTER DELETE ON links
    WHEN NOT EXISTS (SELECT 1 FROM links WHERE key = old.key) BEGIN
        DELETE FROM members WHERE listing = old.key;
    END;
";

/// About this many rows are added in a transaction, during which no run can be archived.
const ROWS_PER_BATCH: usize = 50_000;

/// The links between runs are added separately from those to files, so that an invalidation does not
/// have to wait for traces to be read.
#[derive(Clone, Copy)]
pub enum Part {
    Runs = 0,
    Files = 1,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Relation {
    /// The run was built from the run with this id.
    UsedRun = 0,
    /// It has taken over a step of that run.
    ReusedRun = 1,
    /// It was built from more partitions of this pipeline than its record lists.
    UsedPipeline = 2,
    /// It has read this content, this path, or the values of the run with this uid. Or it has taken
    /// steps from the run with this id, through `--use-cached`.
    Read = 3,
    /// It has made or was given this content, or it has this uid.
    Wrote = 4,
    /// A step without a trace may have read anything in this snapshot. Some SQL has the number.
    HadProject = 5,
    /// Its files could not be indexed, so it may have any.
    Unknown = 6,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link(pub Relation, pub Digest);

impl Link {
    pub fn to_name(relation: Relation, name: &str) -> Link {
        Link(relation, Digest::of(name.as_bytes()))
    }
}

/// What the index stores for one run.
#[derive(Default)]
pub struct Links {
    links: SortedSet<Link>,
    listings: SortedMap<Digest, Rc<[Digest]>>,
    member_count: usize,
}

impl Links {
    pub fn add(&mut self, link: Link) {
        self.links.insert(link);
    }

    /// Adds a link to each of the members of a listing, which its hash must determine.
    pub fn add_listing(&mut self, link: Link, members: Rc<[Digest]>) {
        self.add(link);
        let count = members.len();
        if self.listings.insert(link.1, members).is_none() {
            self.member_count += count;
        }
    }

    pub fn row_count(&self) -> usize {
        self.links.len() + self.member_count
    }
}

/// A run whose links the index lacks.
pub struct MissingRun {
    number: i64,
    key: SortKey,
}

/// The links of the runs that have ended since some time. Its methods fail once the index has been
/// rebuilt, because they would then miss runs.
pub struct LineageIndex {
    runs: RunIndex,
    since: WallTime,
    instance: i32,
}

impl LineageIndex {
    pub fn new(runs: RunIndex, since: WallTime) -> Result<Self, Error> {
        let instance = runs.database.read(database::instance)?;
        Ok(LineageIndex {
            runs,
            since,
            instance,
        })
    }

    /// Up to `limit` runs that lack this part of their links, the latest first.
    pub fn missing(&self, part: Part, limit: u32) -> Result<Vec<MissingRun>, Error> {
        let sql = "SELECT submitted, id, number FROM runs INDEXED BY by_end
            WHERE status IN (?, ?, ?) AND ended >= ?
                AND NOT EXISTS (SELECT 1 FROM linked WHERE run = number AND part = ?)
            ORDER BY ended DESC LIMIT ?";
        let [first, second, third] = ENDED_STATUSES.map(|status| status as u8);
        let values = params![first, second, third, self.since.0, part as u8, limit];
        let missing = |row: &Row<'_>| {
            Ok(MissingRun {
                key: sort_key(row)?,
                number: row.get(2)?,
            })
        };
        self.read(|connection| query(connection, sql, values, missing))
    }

    /// Adds the links that `read` finds. Returns the runs that are still missing: those for which it
    /// has returned None, and all of them if the index is read-only.
    pub fn add(
        &self,
        part: Part,
        runs: Vec<MissingRun>,
        read: &mut dyn FnMut(&RunId) -> Result<Option<Links>, Error>,
    ) -> Result<Vec<SortKey>, Error> {
        let mut left_out = Vec::new();
        let mut runs = runs.into_iter().peekable();
        while runs.peek().is_some() {
            let mut batch = Vec::new();
            let mut rows = 0;
            while rows < ROWS_PER_BATCH
                && let Some(run) = runs.next()
            {
                match read(&run.key.run_id)? {
                    Some(links) => {
                        rows += links.row_count() + 1;
                        batch.push((run, links));
                    }
                    None => left_out.push(run.key),
                }
            }

            match self.insert_all(part, &batch) {
                Err(error) if error.code == Code::Storage => {
                    left_out.extend(batch.into_iter().map(|(run, _)| run.key));
                    left_out.extend(runs.by_ref().map(|run| run.key));
                }
                inserted => inserted?,
            }
        }
        Ok(left_out)
    }

    fn insert_all(&self, part: Part, batch: &[(MissingRun, Links)]) -> Result<(), Error> {
        self.runs.database.write(|connection| {
            database::check_instance(connection, self.instance)?;
            for (run, links) in batch {
                insert(connection, part, run.number, links)?;
            }
            Ok(())
        })
    }

    /// The newest `limit` runs that have a link to one of the keys, and may have run a step during
    /// `period`. A run that was retried after it is placed at its first submission.
    pub fn find(
        &self,
        relation: Relation,
        keys: &RangeInclusive<Digest>,
        period: RangeInclusive<WallTime>,
        limit: u32,
    ) -> Result<Vec<SortKey>, Error> {
        let sql = "SELECT iif(submitted <= ?5, submitted, first_submitted) AS time, id
            FROM runs NOT INDEXED WHERE number IN (
                SELECT run FROM links WHERE key BETWEEN ?2 AND ?3 AND relation = ?1
                UNION SELECT run FROM members CROSS JOIN links ON links.key = listing
                    WHERE members.key BETWEEN ?2 AND ?3 AND relation = ?1
            ) AND ended >= ?4 AND first_submitted <= ?5 ORDER BY time DESC, id DESC LIMIT ?6";
        let (first, last) = (keys.start().0, keys.end().0);
        let since = self.since.max(*period.start());
        let values = params![relation as u8, first, last, since.0, period.end().0, limit];
        self.read(|connection| query(connection, sql, values, sort_key))
    }

    /// The newest `limit` runs that have this link.
    pub fn runs_with(&self, Link(relation, key): Link, limit: u32) -> Result<Vec<SortKey>, Error> {
        self.find(
            relation,
            &(key..=key),
            self.since..=WallTime(i64::MAX),
            limit,
        )
    }

    /// The keys of all links of [`Relation::HadProject`].
    pub fn project_snapshots(&self) -> Result<Vec<Digest>, Error> {
        let sql = "SELECT DISTINCT key FROM links INDEXED BY projects WHERE relation = 5";
        self.read(|connection| query(connection, sql, [], |row| row.get(0).map(Digest)))
    }

    fn read<T>(&self, read: impl FnOnce(&Connection) -> DatabaseResult<T>) -> Result<T, Error> {
        self.runs.database.read(|connection| {
            database::check_instance(connection, self.instance)?;
            read(connection)
        })
    }
}

fn insert(connection: &Connection, part: Part, run: i64, links: &Links) -> DatabaseResult<()> {
    // The run may have been removed or retried, or added by another search, since it was read.
    let sql = "INSERT OR IGNORE INTO linked SELECT number, ? FROM runs WHERE number = ?";
    if connection
        .prepare_cached(sql)?
        .execute(params![part as u8, run])?
        == 0
    {
        return Ok(());
    }

    for Link(relation, key) in &links.links {
        let sql = "INSERT OR IGNORE INTO links VALUES (?, ?, ?)";
        execute(connection, sql, params![run, *relation as u8, key.0])?;
    }
    for (listing, members) in &links.listings {
        let sql = "SELECT 1 FROM members WHERE listing = ?";
        if connection.prepare_cached(sql)?.exists([listing.0])? {
            continue;
        }
        for member in members.iter() {
            let sql = "INSERT OR IGNORE INTO members VALUES (?, ?)";
            execute(connection, sql, [listing.0, member.0])?;
        }
    }
    Ok(())
}

fn sort_key(row: &Row<'_>) -> rusqlite::Result<SortKey> {
    Ok(SortKey {
        submitted_at: WallTime(row.get(0)?),
        run_id: run_id(row, 1)?,
    })
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::{RunStatus, RunSummary};

    use super::*;
    use crate::store::index::IndexedRun;
    use crate::testing::{index_of, summary};

    fn member() -> Link {
        Link::to_name(Relation::Read, "member")
    }

    /// The runs `a` and `b`, which have read the same directory.
    fn linked() -> LineageIndex {
        let runs = index_of(&["a", "b"].map(|id| summary(id, RunStatus::Succeeded)));
        let index = LineageIndex::new(runs, WallTime(i64::MIN)).unwrap();
        let mut read = |_: &RunId| {
            let mut links = Links::default();
            links.add_listing(
                Link::to_name(Relation::Read, "directory"),
                [member().1].into(),
            );
            Ok(Some(links))
        };
        let missing = index.missing(Part::Files, 9).unwrap();
        assert_eq!(index.add(Part::Files, missing, &mut read).unwrap(), []);
        index
    }

    fn readers(index: &LineageIndex) -> Vec<String> {
        let runs = index.runs_with(member(), 9).unwrap();
        runs.iter().map(|run| run.run_id.to_string()).collect()
    }

    #[test]
    fn nothing_stays_of_removed_runs() {
        let index = linked();
        assert_eq!(readers(&index), ["b", "a"]);
        index.runs.remove([&RunId::new("a")]).unwrap();
        assert_eq!(readers(&index), ["b"]);

        index.runs.remove([&RunId::new("b")]).unwrap();
        let sql = "SELECT 1 FROM linked UNION SELECT 1 FROM links UNION SELECT 1 FROM members";
        let has_rows = index.read(|connection| Ok(connection.prepare(sql)?.exists([])?));
        assert!(!has_rows.unwrap());
    }

    #[test]
    fn a_retried_run_is_missing_again() {
        let index = linked();
        assert_eq!(index.missing(Part::Files, 9).unwrap().len(), 0);
        assert_eq!(index.missing(Part::Runs, 9).unwrap().len(), 2);

        let retried = IndexedRun {
            summary: RunSummary {
                generation: 1,
                ..summary("a", RunStatus::Succeeded)
            },
            parameters: Default::default(),
            sources: None,
        };
        index.runs.put(&[retried]).unwrap();
        assert_eq!(index.missing(Part::Files, 9).unwrap().len(), 1);
        assert_eq!(readers(&index), ["b"]);
    }

    #[test]
    fn a_search_notices_that_the_index_was_emptied() {
        let index = linked();
        index.runs.database.invalidate();
        index.runs.database.repair().unwrap();
        assert_eq!(index.runs_with(member(), 9).unwrap_err().code, Code::Busy);
    }
}
