//! The points at which tests kill the program, fill its disk, or let the user edit a file.

use std::io;

#[cfg(test)]
pub(crate) use injected::{HAS_EXCHANGE, set_hook};

/// Called before each operation that changes the disk.
#[cfg(not(test))]
pub(crate) const fn point() -> io::Result<()> {
    Ok(())
}

/// Whether to try `RENAME_EXCHANGE`, which NFS lacks.
#[cfg(not(test))]
pub(super) const fn has_exchange() -> bool {
    true
}

#[cfg(test)]
pub(crate) fn point() -> io::Result<()> {
    injected::HOOK.with_borrow_mut(|hook| hook.as_mut().map_or(Ok(()), |hook| hook()))
}

#[cfg(test)]
pub(super) fn has_exchange() -> bool {
    HAS_EXCHANGE.get()
}

#[cfg(test)]
mod injected {
    use std::cell::{Cell, RefCell};
    use std::io;

    type Hook = Box<dyn FnMut() -> io::Result<()>>;

    thread_local! {
        pub(super) static HOOK: RefCell<Option<Hook>> = const { RefCell::new(None) };
        pub(crate) static HAS_EXCHANGE: Cell<bool> = const { Cell::new(true) };
    }

    pub(crate) fn set_hook(hook: Option<Hook>) {
        HOOK.set(hook);
    }
}
