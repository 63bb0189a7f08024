//! Catalog `put`: stores the files that match a task's patterns.
//!
//! This runs after the step's process has ended. Files are staged in the local blob store, and each
//! pattern yields an output that refers to one file or to a tree. The step controls these paths, so
//! they are opened with its rights.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_environment::task::secrets::mask_path;
use dagmar_storage::trace::HashRecorder;
use dagmar_storage::tree::{
    self, BlobSink, Entry, EntryKind, Found, PACKED_FILE_BYTES_MAX, PackSize, StoredTree,
    TreeWriter,
};
use dagmar_storage::{BlobStore, BlobWriter, PinnedBlobs, code_snapshot, files, hash};
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::protocol::Stream;
use dagmar_types::artifact::{Artifact, ArtifactFile, ArtifactTree, PathPattern, is_artifact_path};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Catalog, Function, TaskCommand};
use dagmar_types::ids::Digest;

use super::EndedTrial;
use super::cache::TracedFile;
use super::catalog_get::parse_pattern;
use super::matches::{Match, Matches};
use super::small_files::SmallFiles;

/// A larger notebook is not searched for secrets, and fails its step.
const NOTEBOOK_BYTES_MAX: u64 = 512 << 20;
/// A smaller tree is not worth remembering as a [`PreviousTree`].
const REMEMBERED_BYTES_MIN: u64 = 64 << 10;

/// What the catalog keeps of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    Content,
    /// For `store_copy: false`.
    HashOnly,
}

/// The step whose files are stored.
#[derive(Clone, Copy)]
pub struct PutSource<'a> {
    pub(crate) directory: &'a Path,
    /// A failed step stores whatever it wrote, so a missing file is not a second error.
    pub(crate) has_succeeded: bool,
    /// The copy of a project in which the step ran, if it had one of its own.
    pub(crate) project: Option<(&'a Path, &'a tree::Tree)>,
    /// The workspace, if the step has ended in one. Its files can be moved into the store.
    pub(crate) disposable: Option<&'a Path>,
    /// Hard links to files that the step's code has put, and may have deleted since.
    pub(crate) preserved: Option<&'a Path>,
    /// The canonical paths of the step's shared inputs. Links into them are stored by content.
    pub(crate) inputs: &'a [PathBuf],
    pub(crate) masks: Option<&'a Masks>,
    /// Remembers the hashes of files that stay where a later `get` will find them.
    pub(crate) recorder: Option<&'a HashRecorder<'a>>,
}

impl<'a> PutSource<'a> {
    /// A directory that is still in use.
    pub fn live(directory: &'a Path) -> Self {
        PutSource {
            directory,
            has_succeeded: false,
            project: None,
            disposable: None,
            preserved: None,
            inputs: &[],
            masks: None,
            recorder: None,
        }
    }

    fn record_hash(&self, metadata: &Metadata, hash: Digest) {
        if let Some(recorder) = self.recorder {
            recorder.record(metadata, hash);
        }
    }

    /// Whether a file is an unchanged copy from the project. It may be older than what other steps
    /// write, so it is stored only if a pattern names it literally.
    fn is_project_file(&self, location: &Path) -> bool {
        self.project.is_some_and(|(root, snapshot)| {
            location
                .strip_prefix(root)
                .is_ok_and(|path| code_snapshot::is_unmodified_copy(snapshot, path, location))
        })
    }
}

/// The result of one pattern in one directory.
struct PatternResult {
    /// Also true if all matches were skipped, so that there is no artifact.
    has_match: bool,
    artifact: Option<Artifact>,
}

/// Stages the outputs of one step in the store.
pub struct OutputWriter<'a> {
    store: &'a BlobStore,
    /// Created on first use, since most steps store nothing.
    writer: Option<BlobWriter<'a>>,
}

impl<'a> OutputWriter<'a> {
    pub fn new(store: &'a BlobStore) -> Self {
        OutputWriter {
            store,
            writer: None,
        }
    }

    pub fn blobs(&mut self) -> Result<&mut BlobWriter<'a>, Error> {
        let writer = match self.writer.take() {
            Some(writer) => writer,
            None => self.store.writer()?,
        };
        Ok(self.writer.insert(writer))
    }

    /// Makes the blobs visible, and returns all that the outputs need. Keep the result until they
    /// are uploaded.
    pub fn commit(self) -> Result<PinnedBlobs<'a>, Error> {
        let blobs = self
            .store
            .pin(self.writer.iter().flat_map(BlobWriter::blobs).collect());
        if let Some(writer) = self.writer {
            // A store that only caches the cluster's blobs needs no sync: they are uploaded next.
            if self.store.is_cache() {
                writer.commit()?;
            } else {
                writer.commit_durably()?;
            }
        }
        Ok(blobs)
    }

    /// Stores the matches of each pattern: one file as itself, anything else as a tree.
    pub fn put(&mut self, catalog: &Catalog, step: &PutSource<'_>) -> Result<Vec<Artifact>, Error> {
        let keep = if catalog.is_hash_only {
            Keep::HashOnly
        } else {
            Keep::Content
        };
        let mut artifacts = Vec::new();
        for text in &catalog.put {
            let pattern = parse_pattern(text)?;
            let mut has_match = false;
            // The step's own directory comes last, so that its artifact wins if the keys are equal.
            for directory in step.preserved.into_iter().chain([step.directory]) {
                let put = self.put_pattern(&pattern, directory, step, keep)?;
                has_match |= put.has_match;
                artifacts.extend(put.artifact);
            }

            if !has_match && step.has_succeeded && !catalog.is_optional {
                return Err(run_as::impersonate(|| no_match_error(text, step.directory)));
            }
        }
        let by_key =
            SortedMap::from_iter(artifacts.iter().map(|artifact| (artifact.key(), artifact)));
        Ok(by_key.into_values().cloned().collect())
    }

    /// Stores the matches in `directory`, which is either `step.directory` or `step.preserved`.
    fn put_pattern(
        &mut self,
        pattern: &PathPattern,
        directory: &Path,
        step: &PutSource<'_>,
        keep: Keep,
    ) -> Result<PatternResult, Error> {
        let is_preserved = directory != step.directory;
        let is_skipped = |Match { path, found }: &Match| {
            if is_preserved {
                // A preserved link is only needed if the step has deleted the original.
                *found != Found::File || step.directory.join(path).exists()
            } else {
                let is_named_literally = path == Path::new(pattern.base());
                *found == Found::File
                    && !is_named_literally
                    && step.is_project_file(&directory.join(path))
            }
        };

        let matches = Matches::following(pattern, directory, step.has_succeeded, step.inputs)?;
        let names_directory = matches.is_directory();
        let mut matches = matches.peekable();
        let has_match = names_directory || matches.peek().is_some();

        let mut wanted = matches
            .filter(|found| !found.as_ref().is_ok_and(is_skipped))
            .peekable();
        let artifact = if is_preserved && wanted.peek().is_none() {
            None
        } else {
            self.put_matches(pattern, wanted, &PutSource { directory, ..*step }, keep)?
        };
        Ok(PatternResult {
            has_match,
            artifact,
        })
    }

    fn put_matches(
        &mut self,
        pattern: &PathPattern,
        mut matches: impl Iterator<Item = Result<Match, Error>>,
        step: &PutSource<'_>,
        keep: Keep,
    ) -> Result<Option<Artifact>, Error> {
        // Two matches are enough to tell a single file from a tree.
        let head: Vec<Match> = matches.by_ref().take(2).collect::<Result<_, _>>()?;
        if let [Match { path, found }] = &head[..]
            && *found == Found::File
            && let Some(name) = mask_path(step.masks, path)
                .to_str()
                .filter(|name| is_artifact_path(name))
        {
            let content = self.put_file(&step.directory.join(path), step, keep)?;
            let artifact = ArtifactFile {
                path: name.into(),
                blob: content.hash,
                size: content.size,
                is_executable: content.is_executable,
                is_stored: keep == Keep::Content,
            };
            return Ok(Some(Artifact::File(artifact)));
        }

        let base = Path::new(pattern.base());
        let is_empty_dir = || {
            let entries = run_as::impersonate(|| fs::read_dir(step.directory.join(base)));
            pattern.is_whole_directory()
                && entries.is_ok_and(|mut entries| entries.next().is_none())
        };
        if head.is_empty() && !is_empty_dir() {
            return Ok(None);
        }

        let matches = head.into_iter().map(Ok).chain(matches);
        let StoredTree {
            reference, tree, ..
        } = self.put_tree(base, matches, None, step, keep)?;
        let base = mask_path(step.masks, base).to_string_lossy().into();
        let artifact = ArtifactTree {
            base,
            tree: reference,
            paths: tree.paths_hash(),
            is_stored: keep == Keep::Content,
        };
        Ok(Some(Artifact::Tree(artifact)))
    }

    /// Stores a file as a blob of its own.
    pub fn put_file(
        &mut self,
        location: &Path,
        step: &PutSource<'_>,
        keep: Keep,
    ) -> Result<FileContent, Error> {
        let to_error = |error| Error::storage("read", location, &error);
        if keep == Keep::HashOnly {
            return hash_only(location, step).map_err(to_error);
        }

        let file = untrusted_files::open(location).map_err(to_error)?;
        let metadata = file.metadata().map_err(to_error)?;
        let is_executable = metadata.mode() & 0o100 != 0;
        let mut sink = StepSink {
            writer: self.blobs()?,
            disposable: step.disposable,
        };
        let (hash, size) = sink.put_file(file, location)?;
        step.record_hash(&metadata, hash);
        Ok(FileContent {
            hash,
            size,
            is_executable,
            location: FileLocation::Blob,
        })
    }

    /// Stores files of a trace, which are in `project`. The `known` contents are not stored again.
    pub fn put_traced(
        &mut self,
        project: &Path,
        files: &[TracedFile<'_>],
        known: &[FileContent],
        disposable: Option<&Path>,
    ) -> Result<StoredTree, Error> {
        let mut sink = StepSink {
            writer: self.blobs()?,
            disposable,
        };
        let mut writer = TreeWriter::new(&mut sink, PackSize::DATA);
        for content in known {
            writer.reuse(&tree::as_tree_content(content.clone()));
        }

        for file in files {
            writer.add_hashed(
                file.path.to_owned(),
                file.hash,
                file.size,
                file.is_executable,
            )?;
        }
        writer.finish(&mut |path| untrusted_files::open(&project.join(path)))
    }

    /// Stores matches and `small_files` as one tree, whose paths are relative to `base`.
    pub fn put_tree(
        &mut self,
        base: &Path,
        matches: impl Iterator<Item = Result<Match, Error>>,
        mut small_files: Option<SmallFiles>,
        step: &PutSource<'_>,
        keep: Keep,
    ) -> Result<StoredTree, Error> {
        let store = self.store;
        let root = step.directory.join(base);
        let mut sink = StepSink {
            writer: self.blobs()?,
            disposable: step.disposable,
        };
        let mut writer = TreeWriter::new(&mut sink, PackSize::DATA);
        let previous = PreviousTree::of(store, base);
        previous.offer_for_reuse(&mut writer);
        if let Some(small_files) = &mut small_files {
            small_files.add_to(&mut writer, step.masks)?;
        }

        // Secrets in file names are masked in the tree. Keep the real names to reopen the files.
        let mut real_names = HashMap::new();
        for found in matches {
            let Match { path, found } = found?;
            let path = path.strip_prefix(base).unwrap_or(&path);
            let location = root.join(path);
            let name = mask_path(step.masks, path);
            if name != path {
                real_names.insert(name.clone(), path.to_owned());
            }

            let to_error = |error| Error::storage("read", &location, &error);
            let kind = match found {
                Found::File if keep == Keep::Content => {
                    let file = untrusted_files::open(&location).map_err(to_error)?;
                    let metadata = file.metadata().map_err(to_error)?;
                    let hash = writer.add_file(name, file)?;
                    step.record_hash(&metadata, hash);
                    continue;
                }
                Found::File => EntryKind::File(hash_only(&location, step).map_err(to_error)?),
                Found::Link(target) => EntryKind::Link(mask_path(step.masks, &target).into()),
                Found::EmptyDir => EntryKind::EmptyDir,
                Found::Unsupported(reason) => return Err(reason.error(&name)),
            };

            writer.add_entry(Entry {
                path: name.into(),
                kind,
            })?;
        }

        let stored = writer.finish(&mut |name| {
            if let Some(small_files) = &small_files
                && let Some(file) = small_files.reopen(name)?
            {
                return Ok(file);
            }
            untrusted_files::open(&root.join(real_names.get(name).map_or(name, PathBuf::as_path)))
        })?;
        if keep == Keep::Content && stored.reference.size >= REMEMBERED_BYTES_MIN {
            previous.replace(stored.reference.root);
        }
        Ok(stored)
    }
}

fn hash_only(location: &Path, step: &PutSource<'_>) -> io::Result<FileContent> {
    let file = untrusted_files::open(location)?;
    let metadata = file.metadata()?;
    let size = metadata.len();
    let is_executable = metadata.mode() & 0o100 != 0;
    let hash = hash(file)?;
    step.record_hash(&metadata, hash);
    Ok(FileContent {
        hash,
        size,
        is_executable,
        location: FileLocation::Unstored,
    })
}

/// Moves the large files of a disposable directory into the store, and copies all others.
struct StepSink<'w, 'a> {
    writer: &'w mut BlobWriter<'a>,
    disposable: Option<&'w Path>,
}

impl BlobSink for StepSink<'_, '_> {
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        self.writer.missing(blobs)
    }

    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        self.writer.put_bytes(blob, bytes)
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        let is_large = file
            .metadata()
            .is_ok_and(|metadata| metadata.len() > PACKED_FILE_BYTES_MAX);
        // The path may have led elsewhere through a link, so the open file decides.
        let is_inside = |dir: &Path| untrusted_files::is_inside(&file, dir);
        if is_large && self.disposable.is_some_and(is_inside) {
            self.writer.adopt_file(file, path)
        } else {
            self.writer.add_open_file(file, path)
        }
    }
}

/// The last tree that this host stored for a directory name. The next one probably shares most of
/// its files. This is only a hint, so errors are ignored.
struct PreviousTree<'a> {
    store: &'a BlobStore,
    /// The file that holds the hash of the root of that tree.
    pointer: PathBuf,
}

impl<'a> PreviousTree<'a> {
    fn of(store: &'a BlobStore, base: &Path) -> Self {
        let name = Digest::of(base.as_os_str().as_encoded_bytes()).to_string();
        // Three hex digits allow 4,096 pointers, so they need no cleanup. A collision only costs
        // reuse.
        PreviousTree {
            store,
            pointer: store.root().with_file_name("trees").join(&name[..3]),
        }
    }

    fn offer_for_reuse(&self, writer: &mut TreeWriter<'_>) {
        let root = untrusted_files::read_own(&self.pointer)
            .ok()
            .and_then(|text| Digest::from_hex(&text));
        let Some(root) = root else { return };
        let _ = tree::for_each_entry(self.store, root, Path::new(""), &mut |entry| {
            if let Some(content) = entry.content() {
                writer.reuse(content);
            }
            Ok(())
        });
    }

    fn replace(&self, root: Digest) {
        let _ = files::create_dir_all(self.pointer.parent().unwrap_or(&self.pointer))
            .and_then(|()| files::replace_unsynced(&self.pointer, root.to_string().as_bytes()));
    }
}

/// Masks secrets in the cell outputs of an executed notebook, as in the logs of any step.
pub fn mask_notebook(ended: &EndedTrial) -> Result<(), Error> {
    let (Function::Process(TaskCommand::Notebook(notebook)), Some(masks)) =
        (&ended.task.function, &ended.masks)
    else {
        return Ok(());
    };

    let path = ended.directory.join(&notebook.output_path);
    // A notebook that never started has no output file.
    let Ok(file) = untrusted_files::open(&path) else {
        return Ok(());
    };

    mask_file(masks, &file, &path)
        .map_err(|error| Error::storage("mask the secrets in", &path, &error))
}

fn mask_file(masks: &Masks, file: &File, path: &Path) -> io::Result<()> {
    if file.metadata()?.len() > NOTEBOOK_BYTES_MAX {
        let message = format!("the file is larger than {NOTEBOOK_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    if masks.occur_in(file.take(NOTEBOOK_BYTES_MAX))? {
        mask_in_place(
            Masks::clone(masks),
            &untrusted_files::open_for_update(path)?,
        )?;
    }
    Ok(())
}

/// Masks a file chunk by chunk, to need little memory. A mask is shorter than any secret, so a
/// write never reaches bytes that are still unread.
fn mask_in_place(mut masks: Masks, file: &File) -> io::Result<()> {
    // `Masks` keeps a state for each stream of a log. A file needs only one of them.
    const STREAM: Stream = Stream::Stdout;

    let mut unread = file.take(NOTEBOOK_BYTES_MAX);
    let mut chunk = vec![0; 64 << 10];
    let mut written = 0;
    loop {
        let length = unread.read(&mut chunk)?;
        let masked = if length == 0 {
            masks.finish(STREAM)
        } else {
            masks.mask_chunk(STREAM, &chunk[..length])
        };
        file.write_all_at(&masked, written)?;
        written += masked.len() as u64;
        if length == 0 {
            return file.set_len(written);
        }
    }
}

fn no_match_error(pattern: &str, directory: &Path) -> Error {
    let mut names: Vec<String> = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names.truncate(10);
    Error::new(
        Code::NotFound,
        format!("the step did not write `{pattern}`"),
    )
    .with_detail(format!(
        "its working directory contains: {}",
        names.join(", ")
    ))
    .with_help("`optional: true` in the step's `catalog`, if the file may be missing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_many_chunks_is_masked_in_place() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "a hunter22 ".repeat(20_000) + "hunter").unwrap();
        let masks = Masks::from_secrets([&b"hunter22"[..]].into_iter())
            .unwrap()
            .unwrap();
        mask_in_place(masks, file.as_file()).unwrap();
        assert!(fs::read_to_string(&file).unwrap() == "a *** ".repeat(20_000) + "hunter");
    }
}
