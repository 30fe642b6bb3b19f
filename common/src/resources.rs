//! Resources that a task needs and a worker has.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::fmt;
use core::time::Duration;

use serde::{Deserialize, Serialize};

/// The resources that a task needs or a worker has: task slots (`cpus`), memory, and counts of
/// custom resources such as "gpu" or "licence".
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Resources {
    /// The number of task slots, usually one per core.
    pub cpus: u32,
    /// The memory in bytes. With 0, a task reserves no memory.
    pub memory_bytes: u64,
    /// The amount of each custom resource, by name.
    pub custom: BTreeMap<String, u32>,
}

impl Default for Resources {
    fn default() -> Self {
        Self::cpus(1)
    }
}

impl Resources {
    /// Resources that consist only of `cpus` slots.
    pub const fn cpus(cpus: u32) -> Self {
        Self { cpus, memory_bytes: 0, custom: BTreeMap::new() }
    }

    /// Sets the amount of a custom resource.
    #[must_use]
    pub fn with(mut self, name: impl Into<String>, count: u32) -> Self {
        self.custom.insert(name.into(), count);
        self
    }

    /// Sets the amount of memory, in bytes.
    #[must_use]
    pub const fn memory(mut self, bytes: u64) -> Self {
        self.memory_bytes = bytes;
        self
    }

    /// Whether these resources are only `cpus`, with no memory and no custom resources.
    pub fn is_plain(&self) -> bool {
        self.memory_bytes == 0 && self.custom.is_empty()
    }

    /// The resources that a task still holds while it waits for other tasks: everything except
    /// `cpus`.
    #[must_use]
    pub fn kept(&self) -> Self {
        Self { cpus: 0, ..self.clone() }
    }

    /// Whether `whole` has at least as much of every resource as `self`.
    pub fn fits(&self, whole: &Self) -> bool {
        self.missing(whole).is_none()
    }

    /// The first resource that `whole` has too little of: `(name, needed, available)`.
    pub fn missing<'a>(&'a self, whole: &Self) -> Option<(&'a str, u64, u64)> {
        if self.cpus > whole.cpus {
            return Some(("cpus", self.cpus.into(), whole.cpus.into()));
        }
        if self.memory_bytes > whole.memory_bytes && self.memory_bytes > 0 {
            return Some(("memory", self.memory_bytes, whole.memory_bytes));
        }
        self.custom.iter().find_map(|(name, need)| {
            let available = whole.custom.get(name).copied().unwrap_or(0);
            (*need > available).then_some((name.as_str(), (*need).into(), available.into()))
        })
    }

    /// Subtracts `part` from these resources. The caller must have checked that `part` fits.
    pub fn subtract(&mut self, part: &Self) {
        self.cpus = self.cpus.saturating_sub(part.cpus);
        self.memory_bytes = self.memory_bytes.saturating_sub(part.memory_bytes);
        for (name, count) in &part.custom {
            if let Some(available) = self.custom.get_mut(name) {
                *available = available.saturating_sub(*count);
            }
        }
    }

    /// Adds `part` to these resources.
    pub fn add(&mut self, part: &Self) {
        self.cpus += part.cpus;
        self.memory_bytes += part.memory_bytes;
        for (name, count) in &part.custom {
            *self.custom.entry(name.clone()).or_insert(0) += count;
        }
    }
}

/// Whether free resources are saved up for a task that has waited this long for them.
///
/// A running task may never end, or may poll for a task that the saving holds up. So saving pauses
/// after 10 s, 80 s, 640 s and so on, each time for as long again. Its periods grow, so it succeeds
/// within four times the length of the tasks in its way.
pub const fn is_saving_after(waited: Duration) -> bool {
    match (waited.as_secs() / 10).checked_ilog2() {
        Some(doublings) => doublings % 3 != 0,
        None => true,
    }
}

/// A number of bytes that displays as MiB or GiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemorySize(pub u64);

impl fmt::Display for MemorySize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0..0x4000_0000 => write!(f, "{} MiB", self.0.div_ceil(1 << 20)),
            bytes => write!(f, "{:.2} GiB", bytes as f64 / f64::from(1 << 30)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_check_returns_the_first_resource_that_a_worker_lacks() {
        let whole = Resources::cpus(4).with("gpu", 1);
        assert!(Resources::cpus(4).with("gpu", 1).fits(&whole));
        assert_eq!(Resources::cpus(1).with("gpu", 2).missing(&whole), Some(("gpu", 2, 1)));
        assert_eq!(Resources::cpus(1).memory(5).missing(&whole), Some(("memory", 5, 0)));
    }
}
