//! The wrapper around an object store that applies the rules of epochs to every request.
//!
//! It sits below [`SharedStore`](crate::SharedStore), so no caller can forget them: writing and
//! deleting need the lease, and a listing has only the objects that the epoch may see.
//!
//! An epoch is the time during which one cluster owns the store. Fencing keeps a previous owner
//! that is still running from changing what the new owner sees.

use std::fmt;
use std::future::ready;
use std::sync::Arc;

use async_trait::async_trait;
use dagmar_types::error::{Code, Error};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt};
use object_store::path::Path as Key;
use object_store::{
    CopyOptions, Error as StoreError, GetOptions, GetResult, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::StoreLease;
use super::view::{EpochView, FENCED_DIRS, directory_of, is_fenced};

type Listing = BoxStream<'static, Result<ObjectMeta>>;

#[derive(Clone)]
pub(super) enum Access {
    Owner(Arc<StoreLease>),
    Reader(Arc<EpochView>),
}

#[derive(Clone)]
pub(super) struct FencedStore {
    pub(crate) inner: Arc<dyn ObjectStore>,
    pub(crate) root: Key,
    pub(crate) access: Access,
}

impl FencedStore {
    fn lease(&self) -> Result<&StoreLease> {
        match &self.access {
            Access::Owner(lease) => Ok(lease),
            Access::Reader(_) => Err(refusal(Error::new(
                Code::Forbidden,
                "the store was opened for reading only",
            ))),
        }
    }

    async fn view(&self) -> Result<Arc<EpochView>> {
        match &self.access {
            Access::Owner(lease) => lease.view().await.map_err(refusal),
            Access::Reader(view) => Ok(view.clone()),
        }
    }

    async fn stored_key(&self, key: &Key) -> Result<Key> {
        if !is_fenced(&self.root, key) {
            return Ok(key.clone());
        }
        Ok(self.view().await?.stored_key(key)?)
    }

    async fn delete_one(self, key: Key) -> Result<Key> {
        let stored = self.stored_key(&key).await?;
        self.lease()?.delete(&stored).await?;
        Ok(key)
    }

    fn only_visible(&self, prefix: Option<&Key>, listing: Listing) -> Listing {
        let directory = prefix.and_then(|prefix| directory_of(&self.root, prefix));
        if directory.is_some_and(|directory| !FENCED_DIRS.contains(&directory)) {
            return listing;
        }
        let store = self.clone();
        let filtered = async move {
            let view = store.view().await?;
            Ok(listing.try_filter_map(move |object| ready(Ok(if_visible(&view, object)))))
        };
        filtered.try_flatten_stream().boxed()
    }

    /// Coordinators need no such request, and it would bypass the rules.
    fn unsupported(&self, operation: &str) -> StoreError {
        StoreError::NotImplemented {
            operation: operation.to_owned(),
            implementer: self.to_string(),
        }
    }
}

#[async_trait]
impl ObjectStore for FencedStore {
    async fn put_opts(
        &self,
        key: &Key,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let lease = self.lease()?;
        // A blob is named by its content, so it is the same whichever cluster writes it.
        if directory_of(&self.root, key) == Some("blobs") {
            return self.inner.put_opts(key, payload, options).await;
        }

        let stored = self.stored_key(key).await?;
        lease.require_fresh().await.map_err(refusal)?;
        let written = self.inner.put_opts(&stored, payload, options).await?;
        // A write that has outlasted the lease may have been too late for the next owner to
        // inherit it. The caller must then keep its own copy.
        lease.require_fresh().await.map_err(refusal)?;
        Ok(written)
    }

    async fn get_opts(&self, key: &Key, options: GetOptions) -> Result<GetResult> {
        let stored = self.stored_key(key).await?;
        self.inner.get_opts(&stored, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Key>>,
    ) -> BoxStream<'static, Result<Key>> {
        let store = self.clone();
        keys.and_then(move |key| store.clone().delete_one(key))
            .boxed()
    }

    fn list(&self, prefix: Option<&Key>) -> Listing {
        self.only_visible(prefix, self.inner.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Key>, offset: &Key) -> Listing {
        let listing = self.only_visible(prefix, self.inner.list_with_offset(prefix, offset));
        // A listing must exclude the offset itself. But `history/a` may be stored as
        // `history/a.e2`, which sorts after that offset, so compare again now that the suffixes are
        // removed.
        let offset = offset.clone();
        listing
            .try_filter(move |object| ready(object.location > offset))
            .boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Key>) -> Result<ListResult> {
        let view = self.view().await?;
        let mut listing = self.inner.list_with_delimiter(prefix).await?;
        let objects = listing.objects.into_iter();
        listing.objects = objects
            .filter_map(|object| if_visible(&view, object))
            .collect();
        Ok(listing)
    }

    async fn put_multipart_opts(
        &self,
        _: &Key,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(self.unsupported("a multipart upload"))
    }

    async fn copy_opts(&self, _: &Key, _: &Key, _: CopyOptions) -> Result<()> {
        Err(self.unsupported("a copy"))
    }
}

impl fmt::Display for FencedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fenced({})", self.inner)
    }
}

impl fmt::Debug for FencedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn if_visible(view: &EpochView, mut object: ObjectMeta) -> Option<ObjectMeta> {
    object.location = view.visible_key(object.location)?;
    Some(object)
}

/// Carries one of our errors through the interface of `object_store`.
pub(super) fn refusal(error: Error) -> StoreError {
    StoreError::Generic {
        store: "fenced",
        source: Box::new(error),
    }
}

/// The reason if a request was refused here. For the caller, the store is then unavailable.
pub(crate) fn reason_for_refusal(error: &StoreError) -> Option<Error> {
    let StoreError::Generic { source, .. } = error else {
        return None;
    };
    let reason: &Error = source.downcast_ref()?;
    Some(Error {
        code: Code::StoreUnavailable,
        ..reason.clone()
    })
}
