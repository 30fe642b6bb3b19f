//! What executors have found out about the surroundings of tasks. A Rust program prints it. An interpreter takes it, on a thread of
//! its user, and warns in its own way.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::notice::notice;
use crate::program::SCRIPT;

/// Most findings that wait for an interpreter. Each has up to 4 KiB.
const WAITING_MAX: usize = 4096;

static WAITING: Mutex<Vec<Finding>> = Mutex::new(Vec::new());
static HAS_ANY: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
pub enum Finding {
    Warning(String),
    /// What a task has looked for, as its interpreter has encoded it.
    Lookups(String),
}

pub(crate) fn add(finding: Finding) {
    match finding {
        Finding::Warning(text) if SCRIPT.get().is_none() => notice(text),
        finding => {
            let mut waiting = WAITING.lock().unwrap_or_else(PoisonError::into_inner);
            if waiting.len() < WAITING_MAX {
                waiting.push(finding);
                HAS_ANY.store(true, Ordering::Release);
            }
        }
    }
}

/// The findings since the last call. They arrive before the outcomes of their tasks.
pub fn take() -> Vec<Finding> {
    match HAS_ANY.swap(false, Ordering::Acquire) {
        true => std::mem::take(&mut WAITING.lock().unwrap_or_else(PoisonError::into_inner)),
        false => Vec::new(),
    }
}
