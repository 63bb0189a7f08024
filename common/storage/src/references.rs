//! The blobs that a value or an artifact keeps alive.
//!
//! Garbage collection, export and transfers all follow references with this module, so that they
//! agree on what a run needs.
//!
//! For example, a `dir` value refers to the listing of a tree, which refers to large files and to
//! packs of concatenated small files. An export extracts the files that it needs from a partly used
//! pack, so a store may hold a packed file as a blob of its own instead.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use dagmar_types::artifact::Artifact;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::{self, DataRef, FileContent, FileLocation, Pack};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::value::Value;

use crate::replay::RecordedResults;
use crate::trace::{Input, SharedInputs, Trace};
use crate::{BlobSource, tree};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobUse {
    Whole(Digest),
    /// A file in a pack. Either the pack or a blob with the file's hash satisfies this use.
    Member(Pack, PackMember),
}

impl BlobUse {
    pub fn of(content: &FileContent) -> Option<BlobUse> {
        let FileContent { hash, size, .. } = *content;
        match &content.location {
            FileLocation::Blob => Some(BlobUse::Whole(hash)),
            FileLocation::Packed { pack, offset } => {
                let offset = *offset;
                Some(BlobUse::Member(**pack, PackMember { offset, size, hash }))
            }
            FileLocation::Bucket(_) | FileLocation::Unstored => None,
        }
    }

    /// The blob in which the bytes were stored.
    pub fn blob(self) -> Digest {
        match self {
            BlobUse::Whole(blob) => blob,
            BlobUse::Member(pack, _) => pack.blob,
        }
    }

    /// All blobs that can satisfy this use.
    pub fn candidates(self) -> impl Iterator<Item = Digest> {
        let own = match self {
            BlobUse::Whole(_) => None,
            BlobUse::Member(_, member) => Some(member.hash),
        };
        std::iter::once(self.blob()).chain(own)
    }
}

/// Follows references. Each part of a listing and each large value is read once, however often it occurs.
pub struct References<'a> {
    source: &'a dyn BlobSource,
    visit: &'a mut dyn FnMut(BlobUse),
    // Each kind of blob has its own set. With one set, a submitter could name the listing of a tree
    // as a large value. The tree would then count as followed, and its files would not be visited.
    followed_nodes: HashSet<Digest>,
    followed_values: HashSet<Digest>,
    followed_traces: HashSet<Digest>,
    hash_only: Option<HashOnly>,
    value_copies: Option<HashSet<Digest>>,
    follows_input_files: bool,
    /// The blobs whose references have yet to be followed.
    unread: Vec<(Digest, Referrer)>,
    defers_reads: bool,
}

/// The blobs that are fetched side by side before they are read.
const PREFETCH_BLOBS: usize = 64;

/// The kinds of blob that refer to others.
#[derive(Clone, Copy)]
enum Referrer {
    /// A part of the listing of a tree.
    Listing,
    /// The root of a code snapshot, whose files without content are collected.
    Snapshot,
    Trace,
    /// The inputs that several traces have in common.
    SharedInputs,
    LargeValue,
}

/// Files that snapshots and traces record only by hash. A blob with such a hash need not exist, but
/// one that came with an import stays as long as the run.
#[derive(Default)]
struct HashOnly {
    files: HashSet<Digest>,
    followed_snapshots: HashSet<Digest>,
    followed_inputs: HashSet<Digest>,
}

impl HashOnly {
    fn add_inputs(&mut self, inputs: &[Input]) {
        let hashes = inputs.iter().filter_map(|input| input.observed.hash());
        self.files.extend(hashes);
    }
}

impl<'a> References<'a> {
    pub fn new(source: &'a dyn BlobSource, visit: &'a mut dyn FnMut(BlobUse)) -> Self {
        References {
            source,
            visit,
            followed_nodes: HashSet::new(),
            followed_values: HashSet::new(),
            followed_traces: HashSet::new(),
            hash_only: None,
            value_copies: None,
            follows_input_files: true,
            unread: Vec::new(),
            defers_reads: false,
        }
    }

    /// Lets the blobs to read pile up across calls, so that a remote store can send them side by
    /// side. The visits are then complete only after [`finish`](Self::finish).
    pub fn defer_reads(&mut self) {
        self.defers_reads = true;
    }

    /// Follows the references that are still unread.
    pub fn finish(&mut self) -> Result<(), Error> {
        while !self.unread.is_empty() {
            let start = self.unread.len().saturating_sub(PREFETCH_BLOBS);
            let batch = self.unread.split_off(start);
            if let Err(error) = self.read_batch(&batch) {
                // The caller cannot tell to which of its calls a deferred read belongs. Keep the
                // batch, so that ignoring the error of one call loses nothing of the others.
                if self.defers_reads {
                    self.unread.extend(batch);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn read_when_due(&mut self) -> Result<(), Error> {
        if self.defers_reads && self.unread.len() < PREFETCH_BLOBS {
            return Ok(());
        }
        self.finish()
    }

    fn read_batch(&mut self, batch: &[(Digest, Referrer)]) -> Result<(), Error> {
        let blobs: SortedSet<Digest> = batch.iter().map(|(blob, _)| *blob).collect();
        if blobs.len() > 1 {
            ignore_unreachable(self.source.prefetch(&Vec::from_iter(blobs)))?;
        }
        for &(blob, kind) in batch {
            ignore_unreachable(match kind {
                Referrer::Listing => self.read_listing(blob),
                Referrer::Snapshot => self.read_snapshot(blob),
                Referrer::Trace => self.read_trace(blob),
                Referrer::SharedInputs => self.read_shared_inputs(blob),
                Referrer::LargeValue => self.read_large_value(blob),
            })?;
        }
        Ok(())
    }

    /// Leaves out the inputs that traces have stored.
    pub fn skip_input_files(&mut self) {
        self.follows_input_files = false;
    }

    /// Starts to collect the files that are recorded only by hash. They are never visited.
    pub fn collect_hash_only(&mut self) {
        self.hash_only.get_or_insert_default();
    }

    /// The hashes that were collected since the last call.
    pub fn take_hash_only(&mut self) -> HashSet<Digest> {
        self.hash_only
            .as_mut()
            .map(|hash_only| std::mem::take(&mut hash_only.files))
            .unwrap_or_default()
    }

    /// Starts to collect the blobs to which a leader may have copied long values for its workers.
    /// They are never visited, because they need not exist.
    pub fn collect_value_copies(&mut self) {
        self.value_copies.get_or_insert_default();
    }

    pub fn take_value_copies(&mut self) -> HashSet<Digest> {
        self.value_copies.take().unwrap_or_default()
    }

    /// Visits the tree of a code snapshot.
    pub fn snapshot(&mut self, root: Digest) -> Result<(), Error> {
        self.add_listing(root);
        if let Some(hash_only) = &mut self.hash_only
            && hash_only.followed_snapshots.insert(root)
        {
            self.unread.push((root, Referrer::Snapshot));
        }
        self.read_when_due()
    }

    fn read_snapshot(&mut self, root: Digest) -> Result<(), Error> {
        let hash_only = self.hash_only.get_or_insert_default();
        tree::for_each_entry(self.source, root, Path::new(""), &mut |entry| {
            let unstored = entry.content().filter(|content| !content.is_available());
            hash_only.files.extend(unstored.map(|content| content.hash));
            Ok(())
        })
    }

    /// Visits a blob whose references the caller follows.
    pub fn blob(&mut self, blob: Digest) {
        (self.visit)(BlobUse::Whole(blob));
    }

    pub fn values(&mut self, values: &[(Arc<str>, Value)]) -> Result<(), Error> {
        for (_, value) in values {
            self.value(value)?;
        }
        Ok(())
    }

    pub fn artifacts(&mut self, artifacts: &[Artifact]) -> Result<(), Error> {
        for artifact in artifacts {
            match artifact {
                Artifact::File(file) => self.file(&file.content()),
                Artifact::Tree(artifact) => self.tree(artifact.tree.root)?,
            }
        }
        Ok(())
    }

    /// Visits the trace, the environment and the scratch files of a step.
    pub fn metadata(&mut self, metadata: &StepMetadata) -> Result<(), Error> {
        if let Some(files) = metadata.kept_scratch_files() {
            self.tree(files.root)?;
        }
        if let Some(blob) = metadata.environment {
            self.blob(blob);
        }
        metadata.trace.map_or(Ok(()), |blob| self.trace(blob))
    }

    /// Visits what a parameter or an output refers to.
    pub fn value(&mut self, value: &Value) -> Result<(), Error> {
        if let Some(copies) = &mut self.value_copies {
            copies.extend(large_value::copy_digest(value));
        }
        self.add_data_in(value);
        self.read_when_due()
    }

    /// Visits the listing of a tree and its files. If a part of the listing is lost, the files in
    /// the other parts are still visited.
    pub fn tree(&mut self, root: Digest) -> Result<(), Error> {
        self.add_listing(root);
        self.read_when_due()
    }

    fn add_listing(&mut self, node: Digest) {
        if self.followed_nodes.insert(node) {
            self.blob(node);
            self.unread.push((node, Referrer::Listing));
        }
    }

    fn read_listing(&mut self, node: Digest) -> Result<(), Error> {
        for child in tree::visit_node(self.source, node, self.visit)? {
            self.add_listing(child);
        }
        Ok(())
    }

    /// Visits a trace and its stored files. The outputs in its result are skipped, because the
    /// outcome of the step has them too.
    pub fn trace(&mut self, blob: Digest) -> Result<(), Error> {
        if !self.followed_traces.insert(blob) {
            return Ok(());
        }
        self.blob(blob);
        self.unread.push((blob, Referrer::Trace));
        self.read_when_due()
    }

    fn read_trace(&mut self, blob: Digest) -> Result<(), Error> {
        let trace = Trace::load(self.source, blob)?;
        if let Some(hash_only) = &mut self.hash_only {
            hash_only.add_inputs(&trace.inputs);
            if let Some(inputs) = trace.shared_inputs
                && hash_only.followed_inputs.insert(inputs)
            {
                self.unread.push((inputs, Referrer::SharedInputs));
            }
        }

        let log = trace.result.and_then(|result| result.log);
        for part in trace.shared_inputs.into_iter().chain(log) {
            self.blob(part);
        }

        if let Some(written_files) = trace.written_files {
            self.add_listing(written_files);
        }
        if self.follows_input_files
            && let Some(input_files) = trace.input_files
        {
            self.add_listing(input_files);
        }
        Ok(())
    }

    fn read_shared_inputs(&mut self, blob: Digest) -> Result<(), Error> {
        let shared = SharedInputs::load(self.source, blob)?;
        let hash_only = self.hash_only.get_or_insert_default();
        hash_only.add_inputs(&shared.inputs);
        Ok(())
    }

    /// Visits the results that a reproduction replays.
    pub fn recorded_results(&mut self, blob: Digest) -> Result<(), Error> {
        self.blob(blob);
        ignore_unreachable(self.follow_recorded_results(blob))
    }

    fn follow_recorded_results(&mut self, blob: Digest) -> Result<(), Error> {
        let results = RecordedResults::load(self.source, blob)?;
        for step in results.steps.values() {
            for output in &step.outputs {
                self.value(&output.value)?;
            }
            self.artifacts(&step.artifacts)?;
            self.metadata(&step.metadata)?;
        }
        Ok(())
    }

    fn file(&mut self, content: &FileContent) {
        if let Some(used) = BlobUse::of(content) {
            (self.visit)(used);
        }
    }

    /// A large value can hold further references, also to large values.
    fn read_large_value(&mut self, blob: Digest) -> Result<(), Error> {
        let bytes = self.source.read_blob(blob)?;
        self.add_data_in(&Value::from_raw_json(String::from_utf8_lossy(&bytes)));
        Ok(())
    }

    /// Visits the files, directories, Python objects and large values that a value names.
    fn add_data_in(&mut self, value: &Value) {
        for reference in data::references_in(value) {
            match reference {
                DataRef::File { content, .. } => self.file(&content),
                DataRef::Dir { tree, .. } => self.add_listing(tree.root),
                DataRef::Object { blob, .. } => self.blob(blob),
            }
        }
        for blob in large_value::references_in(value) {
            if self.followed_values.insert(blob) {
                self.blob(blob);
                self.unread.push((blob, Referrer::LargeValue));
            }
        }
    }
}

/// Ignores the error from reading a blob that is missing, or that is not what a submitter has
/// claimed it to be. Such a blob keeps no others alive, so the search goes on. The blob itself has
/// been visited, so a caller that needs it still finds out.
fn ignore_unreachable(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if matches!(error.code, Code::NotFound | Code::BadProject) => Ok(()),
        result => result,
    }
}

/// Returns which of the given blobs a store does not have.
pub type FindMissing<'a> = &'a dyn Fn(&[Digest]) -> Result<HashSet<Digest>, Error>;

/// The uses of blobs by some references, for callers that copy, check or delete these blobs.
#[derive(Debug, Default)]
pub struct BlobUses {
    whole: SortedSet<Digest>,
    packs: SortedMap<Pack, SortedSet<PackMember>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackMember {
    offset: u32,
    size: u64,
    hash: Digest,
}

impl PackMember {
    fn content_in(self, pack: Arc<Pack>) -> FileContent {
        let PackMember { offset, size, hash } = self;
        FileContent {
            hash,
            size,
            is_executable: false,
            location: FileLocation::Packed { pack, offset },
        }
    }
}

impl BlobUses {
    /// The uses that `follow` visits.
    pub fn collect(
        source: &dyn BlobSource,
        follow: impl FnOnce(&mut References<'_>) -> Result<(), Error>,
    ) -> Result<BlobUses, Error> {
        let mut uses = BlobUses::default();
        follow(&mut References::new(source, &mut |used| uses.insert(used)))?;
        Ok(uses)
    }

    pub fn insert(&mut self, used: BlobUse) {
        match used {
            BlobUse::Whole(blob) => self.whole.insert(blob),
            BlobUse::Member(pack, member) => self.packs.entry(pack).or_default().insert(member),
        };
    }

    /// Keeps the uses of the blobs and packs that `is_kept` accepts.
    pub fn retain(&mut self, mut is_kept: impl FnMut(Digest) -> bool) {
        self.whole.retain(|blob| is_kept(*blob));
        self.packs.retain(|pack, _| is_kept(pack.blob));
    }

    /// Keeps the uses of at most `count` blobs and packs.
    pub fn truncate(&mut self, count: usize) {
        while self.whole.len() > count {
            self.whole.pop_last();
        }
        while self.whole.len() + self.packs.len() > count {
            self.packs.pop_last();
        }
    }

    /// Drops the uses of the files with these hashes.
    pub fn remove_files(&mut self, hashes: &HashSet<Digest>) {
        self.whole.retain(|blob| !hashes.contains(blob));
        for members in self.packs.values_mut() {
            members.retain(|member| !hashes.contains(&member.hash));
        }
        self.packs.retain(|_, members| !members.is_empty());
    }

    /// The hashes of all blobs and packed files.
    pub fn contents(&self) -> impl Iterator<Item = Digest> {
        self.whole()
            .chain(self.packs.values().flatten().map(|member| member.hash))
    }

    /// The blobs that are used as a whole. Unlike a pack, they cannot be replaced by extracted
    /// files.
    pub fn whole(&self) -> impl Iterator<Item = Digest> {
        self.whole.iter().copied()
    }

    pub fn packs(&self) -> impl Iterator<Item = Digest> {
        self.packs.keys().map(|pack| pack.blob)
    }

    /// The blobs to copy from a store: each pack that it has, and the used files of the others.
    pub fn resolve(&self, has_pack: impl Fn(Digest) -> bool) -> SortedSet<Digest> {
        let mut blobs = self.whole.clone();
        for (pack, members) in &self.packs {
            if has_pack(pack.blob) {
                blobs.insert(pack.blob);
            } else {
                blobs.extend(members.iter().map(|member| member.hash));
            }
        }
        blobs
    }

    /// The blobs and packs whose uses a store cannot satisfy.
    pub fn unsatisfied(&self, find_missing: FindMissing<'_>) -> Result<HashSet<Digest>, Error> {
        let mut missing = find_missing(&Vec::from_iter(self.whole().chain(self.packs())))?;
        // A missing pack does no harm if each file that is used from it exists as a blob.
        let mut replaced = Vec::new();
        for (pack, members) in self.unpacked(|pack| missing.contains(&pack), find_missing)? {
            if !self.whole.contains(&pack) && find_missing(&members)?.is_empty() {
                replaced.push(pack);
            }
        }
        for pack in replaced.iter() {
            missing.remove(pack);
        }
        Ok(missing)
    }

    /// The blobs that a store may hold for these uses.
    pub fn footprint(&self, find_missing: FindMissing<'_>) -> Result<Vec<Digest>, Error> {
        let unpacked = self.unpacked(|_| true, find_missing)?;
        let members = unpacked.into_iter().flat_map(|(_, members)| members);
        Ok(self.whole().chain(self.packs()).chain(members).collect())
    }

    /// The selected packs whose files a store has as blobs of their own, each with those files.
    ///
    /// An import stores all used files of a pack together, so a sample is enough. Both the first
    /// and the last file are probed, because one may be a credential file, which exports leave out.
    fn unpacked(
        &self,
        is_selected: impl Fn(Digest) -> bool,
        find_missing: FindMissing<'_>,
    ) -> Result<Vec<(Digest, Vec<Digest>)>, Error> {
        let selected = self.packs.iter().filter(|(pack, _)| is_selected(pack.blob));
        let probes: Vec<Digest> = selected
            .clone()
            .flat_map(|(_, members)| first_and_last(members))
            .collect();
        if probes.is_empty() {
            return Ok(Vec::new());
        }

        let missing = find_missing(&probes)?;
        let mut unpacked = Vec::new();
        for (pack, members) in selected {
            if first_and_last(members).any(|hash| !missing.contains(&hash)) {
                let hashes = members.iter().map(|member| member.hash).collect();
                unpacked.push((pack.blob, hashes));
            }
        }
        Ok(unpacked)
    }

    /// Plans a copy that contains nothing but the used files. Returns the blobs to copy as they
    /// are, and the packed files to copy one by one. A pack is copied as it is only if the store
    /// has it and all of its bytes are used.
    pub fn without_other_files(
        self,
        has_pack: impl Fn(Digest) -> bool,
    ) -> (SortedSet<Digest>, impl Iterator<Item = FileContent>) {
        let mut blobs = self.whole;
        let mut to_extract = Vec::new();
        for (pack, members) in self.packs {
            let end = contiguous_end(&members);
            let is_copied = end == Some(pack.size.into()) && has_pack(pack.blob);
            if is_copied {
                blobs.insert(pack.blob);
            } else {
                to_extract.push((pack, members));
            }
        }

        let files = to_extract.into_iter().flat_map(|(pack, members)| {
            let pack = Arc::new(pack);
            members
                .into_iter()
                .map(move |member| member.content_in(Arc::clone(&pack)))
        });
        (blobs, files)
    }
}

fn first_and_last(members: &SortedSet<PackMember>) -> impl Iterator<Item = Digest> {
    [members.first(), members.last()]
        .into_iter()
        .flatten()
        .map(|member| member.hash)
}

/// The offset up to which the members cover their pack; None if they leave a gap before it.
fn contiguous_end(members: &SortedSet<PackMember>) -> Option<u64> {
    let mut end = 0;
    for member in members {
        let start = u64::from(member.offset);
        if start > end {
            return None;
        }
        end = end.max(start.saturating_add(member.size));
    }
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACK: Digest = Digest([9; 32]);
    const FILES: [Digest; 3] = [Digest([0; 32]), Digest([1; 32]), Digest([2; 32])];

    /// Uses some of the three files of a pack.
    fn uses(indices: &[u32]) -> BlobUses {
        let mut uses = BlobUses::default();
        let pack = Pack {
            blob: PACK,
            size: 30,
        };
        for index in indices {
            let hash = FILES[*index as usize];
            uses.insert(BlobUse::Member(
                pack,
                PackMember {
                    offset: index * 10,
                    hash,
                    size: 10,
                },
            ));
        }
        uses
    }

    fn store_with(held: &[Digest]) -> impl Fn(&[Digest]) -> Result<HashSet<Digest>, Error> {
        move |blobs| {
            Ok(blobs
                .iter()
                .copied()
                .filter(|blob| !held.contains(blob))
                .collect())
        }
    }

    #[test]
    fn a_pack_or_all_of_its_used_files_satisfy_a_use() {
        let is_satisfied = |held: &[Digest]| {
            uses(&[0, 2])
                .unsatisfied(&store_with(held))
                .unwrap()
                .is_empty()
        };
        assert!(is_satisfied(&[PACK]) && is_satisfied(&[FILES[0], FILES[2]]));
        assert!(!is_satisfied(&[]) && !is_satisfied(&FILES[..2]) && !is_satisfied(&FILES[1..]));
    }

    #[test]
    fn a_footprint_has_packed_files_only_if_they_are_blobs() {
        let footprint = |held: &[Digest]| uses(&[0, 1]).footprint(&store_with(held)).unwrap();
        assert_eq!(footprint(&[PACK]), [PACK]);
        assert_eq!(footprint(&FILES), [PACK, FILES[0], FILES[1]]);
    }

    #[test]
    fn only_a_pack_without_other_files_is_copied() {
        let divide = |indices: &[u32], has_pack: bool| {
            let (blobs, files) = uses(indices).without_other_files(|_| has_pack);
            (blobs.contains(&PACK), files.count())
        };
        assert_eq!(divide(&[2, 0, 1, 1], true), (true, 0));
        assert_eq!(divide(&[0, 1, 2], false), (false, 3));
        for indices in [[0, 1], [0, 2], [1, 2]] {
            assert_eq!(divide(&indices, true), (false, 2));
        }
    }
}
