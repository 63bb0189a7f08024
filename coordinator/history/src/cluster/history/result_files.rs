//! Stores the lineage files and a copy of the result registry, next to a namespace's history.
//!
//! `lineage/` records what removed runs were built from. `registry/` has a copy of the aliases
//! (names for results) and invalidations (marks on bad results) in the replicated state. A restore
//! prefers that copy if it is newer than the backup, so that it neither moves an alias back nor
//! forgets an invalidation.

use dagmar_results::ResultRegistry;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::store::SegmentStore;
use crate::store::LineageFiles;

const LINEAGE_DIR: &str = "lineage";
const REGISTRY_DIR: &str = "registry";

impl SegmentStore {
    /// Writes a copy of the registry, and deletes the older ones. File names start with the
    /// revision, so the late write of a former leader cannot hide a newer copy.
    pub fn save_registry(&self, registry: &ResultRegistry) -> Result<(), Error> {
        let bytes = registry.to_bytes();
        let name = format!("{:020}-{}", registry.revision(), Digest::of(&bytes));
        self.write_file(REGISTRY_DIR, &name, bytes)?;
        for other in self.file_names(REGISTRY_DIR)? {
            if other < name {
                self.remove_file(REGISTRY_DIR, &other)?;
            }
        }
        Ok(())
    }

    pub fn load_registry(&self) -> Result<Option<ResultRegistry>, Error> {
        let Some(name) = self.file_names(REGISTRY_DIR)?.into_iter().max() else {
            return Ok(None);
        };
        let path = format!("{REGISTRY_DIR}/{name}");
        let bytes = self.runtime.block_on(self.store.get_bytes(&path))?;
        ResultRegistry::from_bytes(&bytes, &path).map(Some)
    }

    /// Moves the lineage here from the data directory of a coordinator that had no shared store.
    pub fn take_over_lineage(&self, local: &SegmentStore) -> Result<(), Error> {
        for name in local.lineage_file_names()? {
            if let Some(bytes) = local.read_lineage_file(&name)? {
                self.write_lineage_file(&name, bytes)?;
                local.remove_lineage_file(&name)?;
            }
        }
        Ok(())
    }

    fn file_names(&self, directory: &str) -> Result<Vec<String>, Error> {
        self.runtime.block_on(self.store.list_after(directory, ""))
    }

    fn write_file(&self, directory: &str, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let path = format!("{directory}/{name}");
        self.runtime.block_on(self.store.put_bytes(&path, bytes))
    }

    fn remove_file(&self, directory: &str, name: &str) -> Result<(), Error> {
        let path = format!("{directory}/{name}");
        self.runtime.block_on(self.store.remove_file(&path))
    }
}

impl LineageFiles for SegmentStore {
    fn lineage_file_names(&self) -> Result<Vec<String>, Error> {
        self.file_names(LINEAGE_DIR)
    }

    fn read_lineage_file(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let path = format!("{LINEAGE_DIR}/{name}");
        self.runtime.block_on(self.store.get_bytes_if_exists(&path))
    }

    fn write_lineage_file(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        self.write_file(LINEAGE_DIR, name, bytes)
    }

    fn remove_lineage_file(&self, name: &str) -> Result<(), Error> {
        self.remove_file(LINEAGE_DIR, name)
    }
}
