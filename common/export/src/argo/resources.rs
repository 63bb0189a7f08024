//! The resources of a pod, from the configuration, an override and the step.

use dagmar_common::graph::{GPUS, MEMORY, Task, amount_of};
use dagmar_compiler::kubernetes_quantity as quantity;
use serde_json::{Value as Json, json};

const GPU: &str = "nvidia.com/gpu";

/// Merges settings key by key; a later one wins. None if there are none.
pub fn merged<'a>(layers: impl Iterator<Item = &'a Json>) -> Option<Json> {
    let mut all = None;
    for layer in layers {
        let all = all.get_or_insert_with(|| json!({}));
        for (part, amounts) in layer.as_object().into_iter().flatten() {
            match (all[part].as_object_mut(), amounts.as_object()) {
                (Some(known), Some(amounts)) => known.extend(amounts.clone()),
                _ => all[part] = amounts.clone(),
            }
        }
        reconcile(all, layer);
    }
    all
}

/// If a request and its limit conflict, sets both to the amount of the last layer.
fn reconcile(all: &mut Json, last: &Json) {
    let Some(limits) = all.get("limits").and_then(Json::as_object).cloned() else { return };
    for (name, limit) in limits {
        let Some(request) = all.get("requests").and_then(|it| it.get(&name)).cloned() else {
            continue;
        };
        let Some((min, max)) = quantity(&request).zip(quantity(&limit)) else { continue };
        // Kubernetes requires both to be equal for a device.
        if max < min || name == GPU && max > min {
            if last["requests"][&name].is_null() {
                all["requests"][&name] = limit;
            } else {
                all["limits"][&name] = request;
            }
        }
    }
}

/// The resources that a step requests, if any.
pub fn of_task(task: &Task) -> Option<Json> {
    let mut own = Json::Null;
    if task.resources.cpu_millis != 1_000 {
        own["requests"]["cpu"] = format!("{}m", task.resources.cpu_millis).into();
    }
    let amount = |name| Some(amount_of(&task.placement.amounts, name)).filter(|it| *it > 0);
    if let Some(bytes) = amount(MEMORY) {
        own["requests"]["memory"] = bytes.to_string().into();
    }
    if let Some(gpus) = amount(GPUS) {
        own["limits"][GPU] = gpus.to_string().into();
    }
    (!own.is_null()).then_some(own)
}
