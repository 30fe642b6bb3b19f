//! The value of `CUDA_VISIBLE_DEVICES` for an executor whose tasks ask for GPUs.

use std::ffi::OsStr;

/// The variable by which CUDA learns which GPUs there are.
pub(super) const VARIABLE: &str = "CUDA_VISIBLE_DEVICES";

/// The GPUs that this worker sees: those that its own variable names, or all of the machine.
fn there() -> Vec<String> {
    if let Ok(named) = std::env::var(VARIABLE) {
        return named.split(',').map(|name| name.trim().to_owned()).collect();
    }
    let is_gpu = |name: &OsStr| {
        let number = name.to_str().and_then(|name| name.strip_prefix("nvidia"));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    };
    let devices = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    let count = devices.filter(|device| is_gpu(&device.file_name())).count();
    (0..count).map(|number| number.to_string()).collect()
}

/// The variable's value for these GPU indices, of `in_all` announced GPUs. `None` leaves the variable alone.
pub(super) fn visible(gpus: &[u32], in_all: u32) -> Option<String> {
    named(gpus, in_all, &there())
}

fn named(gpus: &[u32], in_all: u32, there: &[String]) -> Option<String> {
    // A worker that announces more GPUs than it has means shares of them.
    if gpus.is_empty() || !there.is_empty() && there.len() < in_all as usize {
        return None;
    }
    let name = |gpu: &u32| there.get(*gpu as usize).cloned().unwrap_or_else(|| gpu.to_string());
    Some(gpus.iter().map(name).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_indices_map_to_the_devices_visible_to_the_worker() {
        let there = ["4", "GPU-8932"].map(String::from);
        assert_eq!(named(&[1], 2, &there).as_deref(), Some("GPU-8932"));
        assert_eq!(named(&[0, 1], 2, &there).as_deref(), Some("4,GPU-8932"));
        assert_eq!(named(&[1], 2, &[]).as_deref(), Some("1"));
        assert_eq!(named(&[0], 1, &there).as_deref(), Some("4"), "the other is not announced");
        assert_eq!(named(&[], 2, &there), None);
        assert_eq!(named(&[5], 8, &there), None, "four tasks share one");
    }
}
