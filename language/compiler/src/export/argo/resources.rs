//! Computes the Kubernetes `resources` (requests and limits) of a pod in an Argo export.
//!
//! They are merged from the defaults in the configuration, the override that the step selects, and
//! the step's own `resources`.

use dagmar_types::graph::{GPUS, MEMORY, Task};
use serde_json::{Value as Json, json};

use crate::kubernetes_quantity as quantity;

const GPU: &str = "nvidia.com/gpu";

/// Merges settings key by key; a later one wins. None if there are none.
pub fn merge<'a>(layers: impl Iterator<Item = &'a Json>) -> Option<Json> {
    let mut merged = None;
    for layer in layers {
        let merged = merged.get_or_insert_with(|| json!({}));
        for (part, amounts) in layer.as_object().into_iter().flatten() {
            match (merged[part].as_object_mut(), amounts.as_object()) {
                (Some(existing), Some(amounts)) => existing.extend(amounts.clone()),
                _ => merged[part] = amounts.clone(),
            }
        }
        reconcile(merged, layer);
    }
    merged
}

/// If a request and its limit conflict, sets both to the amount of the last layer.
fn reconcile(merged: &mut Json, last: &Json) {
    let Some(limits) = merged.get("limits").and_then(Json::as_object).cloned() else {
        return;
    };
    for (name, limit) in limits {
        let Some(request) = merged
            .get("requests")
            .and_then(|requests| requests.get(&name))
            .cloned()
        else {
            continue;
        };

        let Some((min, max)) = quantity(&request).zip(quantity(&limit)) else {
            continue;
        };

        // Kubernetes requires both to be equal for a device.
        let is_unequal_device = name == GPU && max > min;
        if max < min || is_unequal_device {
            if last["requests"][&name].is_null() {
                merged["requests"][&name] = limit;
            } else {
                merged["limits"][&name] = request;
            }
        }
    }
}

/// The resources that a step requests, if any.
pub fn of_task(task: &Task) -> Option<Json> {
    let mut resources = Json::Null;
    if task.resources.cpu_millis != 1_000 {
        resources["requests"]["cpu"] = format!("{}m", task.resources.cpu_millis).into();
    }
    let amount = |name| Some(task.placement.whole_amount(name)).filter(|value| *value > 0);
    if let Some(bytes) = amount(MEMORY) {
        resources["requests"]["memory"] = bytes.to_string().into();
    }
    // Kubernetes has no fractions of a device, so a share gets a whole one.
    if let Some(gpus) = amount(GPUS) {
        resources["limits"][GPU] = gpus.to_string().into();
    }
    (!resources.is_null()).then_some(resources)
}
