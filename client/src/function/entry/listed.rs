//! Functions of an interpreter's extension. They are named by their place in a list, because the program and its executors
//! may have different builds of the extension.

use std::sync::OnceLock;

use allhands_common::function::FunctionName;

use super::Entry;
use crate::function::registry::Task;
use crate::payload::decode;

const MODULE: u16 = 1;

/// The index of the argument that holds the call as text.
const TEXT: usize = 3;

/// All functions, if this library is part of an extension.
pub(crate) static LIST: OnceLock<Vec<&'static Entry>> = OnceLock::new();

pub(super) fn name(entry: &Entry) -> Option<FunctionName> {
    let place = LIST.get()?.iter().position(|listed| listed.type_id == entry.type_id)?;
    Some(FunctionName { module: MODULE, offset: place as u64 })
}

pub(super) fn find(name: FunctionName) -> Option<&'static Entry> {
    let list = LIST.get().filter(|_| name.module == MODULE)?;
    list.get(usize::try_from(name.offset).ok()?).copied()
}

/// A copy of `entry` with the name and policy of `task`. The copy is leaked. It shows no arguments, because only the
/// interpreter can read them.
pub(crate) fn alias(entry: &Entry, task: Task) -> &'static Entry {
    let task = Some(&*Box::leak(Box::new(task)));
    Box::leak(Box::new(Entry { task, text: |_, _, _| String::new(), ..*entry }))
}

/// A copy of `entry` whose calls have the name, policy and cache keys of those of `other`. The copy is leaked.
pub(crate) fn stand_in(entry: &Entry, other: &Entry) -> &'static Entry {
    let Entry { task, text, type_name, .. } = *other;
    Box::leak(Box::new(Entry { task, text, type_name, ..*entry }))
}

/// A copy of `entry` for executors, which have no aliases. It shows a call by its text argument.
pub(crate) fn with_text(entry: &Entry) -> &'static Entry {
    Box::leak(Box::new(Entry {
        text: |codec, args, _| {
            args.get(TEXT).and_then(|text| decode(codec, text).ok()).unwrap_or_default()
        },
        ..*entry
    }))
}
