//! Functions of an interpreter's extension. They are identified by their index in a list, because
//! the program and its executors may have different builds of the extension.

use std::any::TypeId;
use std::sync::OnceLock;

use allhands_common::function::FunctionName;
use allhands_common::segment::ARITY_MAX;

use super::{CallFn, Entry, TextFn};
use crate::function::registry::Task;
use crate::payload::decode;

const EXTENSION_MODULE_ID: u16 = 1;

/// The index of the argument that holds the arguments as text.
const TEXT_ARGUMENT_INDEX: usize = 3;

/// All functions, if this library is part of an extension.
pub(crate) static FUNCTIONS: OnceLock<Vec<&'static Entry>> = OnceLock::new();

pub(super) fn function_name(entry: &Entry) -> Option<FunctionName> {
    let place = FUNCTIONS.get()?.iter().position(|listed| (listed.type_id)() == entry.type_id())?;
    Some(FunctionName { module: EXTENSION_MODULE_ID, offset: place as u64 })
}

pub(super) fn find(name: FunctionName) -> Option<&'static Entry> {
    let list = FUNCTIONS.get().filter(|_| name.module == EXTENSION_MODULE_ID)?;
    list.get(usize::try_from(name.offset).ok()?).copied()
}

/// A copy of `entry` with the name and policy of `task`. The copy is leaked. It shows a call by its
/// text argument, because only the interpreter can read the others.
pub(crate) fn copy_with_task(entry: &Entry, task: Task) -> &'static Entry {
    let task = Some(&*Box::leak(Box::new(task)));
    let argument_formatter: TextFn = |codec, args, _| {
        args.get(TEXT_ARGUMENT_INDEX).and_then(|text| decode(codec, text).ok()).unwrap_or_default()
    };
    Box::leak(Box::new(Entry { task, argument_formatter, ..*entry }))
}

/// A copy of `entry` whose calls have the name, policy and cache keys of those of `other`. The copy
/// is leaked.
pub(crate) fn copy_named_like(entry: &Entry, other: &Entry) -> &'static Entry {
    let Entry { task, argument_formatter, type_name, .. } = *other;
    Box::leak(Box::new(Entry { task, argument_formatter, type_name, ..*entry }))
}

/// A copy of `entry` that runs `call` on encoded strings. `K` tells it from other functions. The
/// copy is leaked.
pub(crate) fn copy_with_trampoline<K: 'static>(entry: &Entry, trampoline: CallFn, argument_formatter: TextFn) -> &'static Entry {
    let type_id = TypeId::of::<K>;
    let arity = ARITY_MAX as u8;
    Box::leak(Box::new(Entry { trampoline, argument_formatter, type_id, arity, ..*entry }))
}
