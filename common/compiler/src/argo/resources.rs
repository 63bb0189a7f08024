//! The resources of a pod, from the configuration, an override and the step.

use dagmar_common::graph::{GPUS, MEMORY, Task, amount_of};
use serde_json::{Value as Json, json};

const GPU: &str = "nvidia.com/gpu";

/// The units of Kubernetes, with their sizes.
const UNITS: [(&str, f64); 15] = [
    ("n", 1e-9),
    ("u", 1e-6),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("P", 1e15),
    ("E", 1e18),
    ("Ki", (1_u64 << 10) as f64),
    ("Mi", (1_u64 << 20) as f64),
    ("Gi", (1_u64 << 30) as f64),
    ("Ti", (1_u64 << 40) as f64),
    ("Pi", (1_u64 << 50) as f64),
    ("Ei", (1_u64 << 60) as f64),
];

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

/// Where a request and its limit contradict each other, gives both the amount of the last layer.
fn reconcile(all: &mut Json, last: &Json) {
    let Some(limits) = all.get("limits").and_then(Json::as_object).cloned() else { return };
    for (name, limit) in limits {
        let Some(request) = all.get("requests").and_then(|it| it.get(&name)).cloned() else {
            continue;
        };
        let Some((least, most)) = quantity(&request).zip(quantity(&limit)) else { continue };
        // Kubernetes wants both to be equal for a device.
        if most < least || name == GPU && most > least {
            match last["requests"][&name].is_null() {
                true => all["requests"][&name] = limit,
                false => all["limits"][&name] = request,
            }
        }
    }
}

/// The size of an amount as Kubernetes writes it, such as `250m` or `2Gi`.
pub fn quantity(amount: &Json) -> Option<f64> {
    let Some(text) = amount.as_str() else { return amount.as_f64() };
    let with_unit = UNITS.iter().find_map(|(unit, size)| Some((text.strip_suffix(unit)?, *size)));
    let (number, size) = with_unit.unwrap_or((text, 1.0));
    number.parse::<f64>().ok().map(|number| number * size).filter(|it| it.is_finite())
}

/// The resources that a step asks for; None if it says nothing of them.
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
