//! Warns once if a lock, a cell or an atomic is sent to tasks. serde writes only the contained
//! value, so each task would change its own copy.

use std::cell::Cell;
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::LocalKey;

use allhands_session::notice::notice;
use serde::{Serialize, Serializer};

/// The path prefixes of serialisable types that have interior mutability.
const MUTABLE_TYPE_MODULES: [&str; 11] = [
    "core::cell::",
    "core::sync::atomic::",
    "std::sync::",
    "atomic::",
    "atomic_float::",
    "atomic_refcell::",
    "arc_swap::",
    "dashmap::",
    "lock_api::",
    "portable_atomic::",
    "spin::",
];

/// The name prefixes of pointer types that serde serialises transparently. The serializer sees only
/// the pointer's type name, so these prefixes are stripped to find the pointee.
const POINTER_TYPE_PREFIXES: [&str; 7] = [
    "&mut ",
    "&",
    "alloc::boxed::Box<",
    "alloc::rc::Rc<",
    "alloc::rc::Weak<",
    "alloc::sync::Arc<",
    "alloc::sync::Weak<",
];

/// A cache of the type names that need no further check, identified by address and length.
static CHECKED_TYPES: [AtomicUsize; 512] = [const { AtomicUsize::new(0) }; 512];

thread_local! {
    static IS_ENCODING_ARGUMENT: Cell<bool> = const { Cell::new(false) };
    static IS_WRITTEN_BACK: Cell<bool> = const { Cell::new(false) };
}

/// A value that the task's copy will replace. So its locks need no warning, unless others share them.
pub(crate) struct WrittenBack<'a, T: ?Sized>(pub(crate) &'a T);

impl<T: Serialize + ?Sized> Serialize for WrittenBack<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        with_flag(&IS_WRITTEN_BACK, || self.0.serialize(serializer))
    }
}

/// Runs `write`, which encodes an argument or a context, with the warning about interior mutability
/// enabled.
#[inline]
pub(crate) fn with_mutability_warning<R>(write: impl FnOnce() -> R) -> R {
    with_flag(&IS_ENCODING_ARGUMENT, write)
}

#[inline]
fn with_flag<R>(flag: &'static LocalKey<Cell<bool>>, write: impl FnOnce() -> R) -> R {
    /// Restores the flag, even if a user's `Serialize` panics.
    struct RestoreFlag(&'static LocalKey<Cell<bool>>, bool);
    impl Drop for RestoreFlag {
        fn drop(&mut self) {
            self.0.set(self.1);
        }
    }
    let _restore = RestoreFlag(flag, flag.replace(true));
    write()
}

/// Checks the type of a value for interior mutability. This runs for every field that is written,
/// so a type that was checked before costs only one comparison.
#[inline]
pub(super) fn check_mutability(type_name: &'static str) {
    // Skip the primitive types, whose names are short as they have no module path.
    if type_name.len() > "usize".len() {
        // Identify the name by address and length, because a string may share its address with a
        // longer string that starts the same.
        let mark = type_name.as_ptr().addr() ^ type_name.len() << 48;
        let slot = &CHECKED_TYPES[mark.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 55];
        if slot.load(Ordering::Relaxed) != mark && warn_if_mutable(type_name) {
            slot.store(mark, Ordering::Relaxed);
        }
    }
}

/// Prints the warning if the type has interior mutability and is being sent to a task. Returns
/// `true` if the type never needs to be checked again.
#[cold]
fn warn_if_mutable(type_name: &str) -> bool {
    static WARNING: Once = Once::new();
    if has_interior_mutability(type_name) && !WARNING.is_completed() {
        let name = type_name.trim_start_matches('&');
        let is_shared = name.starts_with("alloc::rc::") || name.starts_with("alloc::sync::");
        if !IS_ENCODING_ARGUMENT.get() || IS_WRITTEN_BACK.get() && !is_shared {
            return false;
        }
        WARNING.call_once(|| {
            notice(format_args!(
                "a task gets a copy of `{name}`, so what it changes in a lock, a cell or an atomic \
                 never reaches the caller: return the values instead, or combine them with `reduce`"
            ));
        });
    }
    true
}

fn has_interior_mutability(mut name: &str) -> bool {
    while let Some(inner) =
        POINTER_TYPE_PREFIXES.iter().find_map(|pointer| name.strip_prefix(pointer))
    {
        name = inner;
    }
    MUTABLE_TYPE_MODULES.iter().any(|module| name.starts_with(module))
}

#[cfg(test)]
mod tests {
    use std::any::type_name;
    use std::cell::RefCell;
    use std::marker::PhantomData;
    use std::sync::atomic::AtomicBool;
    use std::sync::{Arc, Mutex, RwLock};

    use super::has_interior_mutability;

    struct Cell;

    #[test]
    fn locks_cells_and_atomics_are_recognised_behind_pointers() {
        assert!(has_interior_mutability(type_name::<&Arc<Mutex<Vec<u8>>>>()));
        assert!(has_interior_mutability(type_name::<Box<RwLock<u8>>>()));
        assert!(
            has_interior_mutability(type_name::<RefCell<u8>>())
                && has_interior_mutability(type_name::<AtomicBool>())
        );
        assert!(
            !has_interior_mutability(type_name::<Arc<Cell>>()),
            "a user's own type named `Cell` should not be taken for std's `Cell`"
        );
        assert!(!has_interior_mutability(type_name::<PhantomData<Mutex<u8>>>()));
    }
}
