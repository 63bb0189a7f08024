//! Keeps PyTorch, JAX and TensorFlow within a share of a GPU, and recognizes when they exceed it.
//!
//! JAX takes its limit from a variable. The others get it from a hook in Python, which is in
//! `sdk/python/src/dagmar/runtime/gpus`.

use dagmar_environment::task::variables::{
    GPU_MEMORY_FRACTION, JAX_MEMORY_FRACTION, TF_ALLOW_GROWTH,
};
use dagmar_files::logs::LogText;
use dagmar_types::graph::WHOLE_GPU;

/// What CUDA and its libraries take for a process, outside of the allocator of its framework.
const CONTEXT_BYTES: u64 = 768 << 20;
/// JAX refuses to start if it finds both this and [`JAX_MEMORY_FRACTION`].
const JAX_NEW_MEMORY_FRACTION: &str = "XLA_CLIENT_MEM_FRACTION";

/// How far from the end of the output an error is looked for. JAX lists its buffers after it.
pub const SEARCHED_BYTES: u64 = 16 << 10;
/// How PyTorch, CUDA, cuBLAS, JAX and TensorFlow word the error. A script reports it in no other way.
const OUT_OF_MEMORY_ERRORS: [&str; 5] = [
    "CUDA out of memory",
    "CUDA error: out of memory",
    "CUBLAS_STATUS_ALLOC_FAILED",
    "RESOURCE_EXHAUSTED: Out of memory",
    "ResourceExhaustedError",
];

/// The variables for a step with these thousandths of a device, except those that its user has set.
pub fn share_variables(
    millis: u64,
    total_memory: u64,
    is_set: impl Fn(&str) -> bool,
) -> Vec<(&'static str, String)> {
    let share = total_memory * millis / WHOLE_GPU;
    let usable = share.saturating_sub(CONTEXT_BYTES).max(share / 2);
    let fraction = format!("{:.4}", usable as f64 / total_memory as f64);

    let mut variables = vec![(GPU_MEMORY_FRACTION, fraction.clone())];
    if !is_set(JAX_MEMORY_FRACTION) && !is_set(JAX_NEW_MEMORY_FRACTION) {
        variables.push((JAX_MEMORY_FRACTION, fraction));
    }
    if !is_set(TF_ALLOW_GROWTH) {
        variables.push((TF_ALLOW_GROWTH, "true".to_owned()));
    }
    variables
}

/// Whether the last output of a failed step has a framework's error for too little GPU memory.
pub fn has_run_out_of_memory(output: &[LogText<Vec<u8>>]) -> bool {
    let bytes = Vec::from_iter(output.iter().flat_map(|text| &text.bytes).copied());
    let output = String::from_utf8_lossy(&bytes);
    OUT_OF_MEMORY_ERRORS
        .iter()
        .any(|error| output.contains(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_leaves_room_for_the_context_but_at_least_half_for_the_framework() {
        let fraction = |millis, gib: u64| share_variables(millis, gib << 30, |_| false).remove(0).1;
        assert_eq!(fraction(250, 80), "0.2406");
        assert_eq!(fraction(100, 8), "0.0500");
    }

    #[test]
    fn a_setting_of_the_user_wins() {
        let names = |set: &str| {
            let variables = share_variables(500, 80 << 30, |name| name == set);
            Vec::from_iter(variables.into_iter().map(|(name, _)| name))
        };
        assert_eq!(names("PATH").len(), 3);
        for variable in [JAX_MEMORY_FRACTION, JAX_NEW_MEMORY_FRACTION] {
            assert_eq!(names(variable), [GPU_MEMORY_FRACTION, TF_ALLOW_GROWTH]);
        }
    }
}
