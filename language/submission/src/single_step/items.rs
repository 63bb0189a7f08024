//! The item of a map, computed on the client for a step that runs on its own.
//!
//! The graph for `run --step 'each[3].fit'` has no map, so the coordinator cannot provide item 3.
//! It is computed here, and passed as a parameter.

use std::sync::Arc;

use dagmar_api::{RunService, ServiceBlobs};
use dagmar_storage::{BlobStore, StoredItems};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::graph::MapItems;
use dagmar_types::json_list;
use dagmar_types::map_items::ItemsRequest;
use dagmar_types::value::Value;

use super::Values;

/// The values that a map gives to the steps of the item at `index`. `outer` has the values that the
/// map itself sees. The result is empty if they lack one from which the items are computed.
pub(super) fn item_values(
    items: &MapItems,
    index: u32,
    outer: &SortedMap<Arc<str>, Value>,
    service: &dyn RunService,
) -> Result<Values, Error> {
    let Some(request) = ItemsRequest::new(items, |name| outer.get(name).cloned()) else {
        return Ok(Values::new());
    };
    let dir = tempfile::tempdir()
        .map_err(|error| Error::storage("write to", &std::env::temp_dir(), &error))?;
    let cache = &BlobStore::open(dir.path())?;
    let list = request
        .compute(&StoredItems(&ServiceBlobs { service, cache }))
        .map_err(|error| {
            let name = items.item_names().next().unwrap_or_default();
            Error::wrap(Code::NotFound, "cannot list the items of the map", error)
                .with_help(format!("add -p {name}=VALUE to give the step its item"))
        })?;
    let item = json_list::items(&list).nth(index as usize).ok_or_else(|| {
        let count = format_count(json_list::items(&list).count() as u64, "item");
        let owner = items
            .plain_source()
            .map_or("the map".to_owned(), |name| format!("`{name}`"));
        Error::new(
            Code::NotFound,
            format!("item {index} not found: {owner} has {count}"),
        )
        .with_help("item indices start at 0")
    })?;
    Ok(items
        .bindings(item)
        .map(|(name, json)| (name.into(), Value::from_raw_json(json)))
        .collect())
}
