//! Files with names in a shared store, beside the blobs.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_common::error::{Code, Error};
use object_store::path::Path as Key;
use object_store::{Error as StoreError, ObjectStoreExt};
use tokio_stream::StreamExt;

use super::SharedStore;

impl SharedStore {
    /// Copies files to names in the store, for programs that look for them there. Blocks until all
    /// are stored.
    pub fn copy(&self, files: &[(String, PathBuf)]) -> Result<(), Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| {
            Error::new(Code::Internal, format!("cannot start a runtime: {error}"))
        })?;
        runtime.block_on(self.put_files(files))
    }

    /// Copies files to names in the store, one after another.
    pub async fn put_files(&self, files: &[(String, PathBuf)]) -> Result<(), Error> {
        for (name, path) in files {
            let written = self.write(&self.named(name), path).await?;
            written.map_err(|error| self.error("writing", &error))?;
        }
        Ok(())
    }

    /// Stores an empty file, whose name says everything.
    pub async fn put_mark(&self, name: &str) -> Result<(), Error> {
        self.put_bytes(name, Vec::new()).await
    }

    pub async fn put_bytes(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let stored = self.store.put(&self.named(name), bytes.into()).await;
        stored.map(|_| ()).map_err(|error| self.error("writing", &error))
    }

    /// The names of all files in a directory of the store that come after `name`, in order.
    pub async fn names_after(&self, directory: &str, name: &str) -> Result<Vec<String>, Error> {
        let directory = self.named(directory);
        let mut found = match name {
            "" => self.store.list(Some(&directory)),
            name => self.store.list_with_offset(Some(&directory), &directory.clone().join(name)),
        };
        let mut names = Vec::new();
        while let Some(file) = found.next().await {
            let file = file.map_err(|error| self.error("reading", &error))?.location;
            let parts = file.prefix_match(&directory).into_iter().flatten();
            let parts: Vec<_> = parts.map(|part| part.as_ref().to_owned()).collect();
            names.push(parts.join("/"));
        }
        names.sort();
        Ok(names)
    }

    /// Copies a file of the store to a new path.
    pub async fn get_file(&self, name: &str, path: &Path) -> Result<(), Error> {
        let bytes = self.get_bytes(name).await?;
        fs::write(path, bytes).map_err(|error| Error::storage("write", path, &error))
    }

    pub async fn get_bytes(&self, name: &str) -> Result<Vec<u8>, Error> {
        let read = async { self.store.get(&self.named(name)).await?.bytes().await };
        read.await.map(Vec::from).map_err(|error| self.error("reading", &error))
    }

    /// Removes a file; one that is not there is no error.
    pub async fn remove_file(&self, name: &str) -> Result<(), Error> {
        match self.store.delete(&self.named(name)).await {
            Ok(()) | Err(StoreError::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("removing", &error)),
        }
    }

    fn named(&self, name: &str) -> Key {
        name.split('/').fold(self.prefix.clone(), |key, part| key.join(part))
    }
}
