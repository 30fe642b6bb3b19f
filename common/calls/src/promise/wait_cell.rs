//! A write-once cell with waiters.

use std::sync::{OnceLock, Weak};
use std::task::Waker;

use allhands_portable::sync::{Mutex, MutexGuard};

/// A value that is set once. Waiters are notified in no particular order.
#[derive(Debug)]
pub struct WaitCell<T> {
    value: OnceLock<T>,
    waiters: Mutex<Vec<Waiter>>,
}

/// An action to take when the value is set.
pub enum Waiter {
    Wake(Waker),
    /// Runs on the thread that sets the value.
    Run(Box<dyn FnOnce() + Send>),
    /// Passes the number to the listener. Once the listener is dropped, the next waiter replaces
    /// this one, so that abandoned waits do not pile up.
    Tell(Weak<dyn Listener>, u64),
}

/// Waits for several cells, which it identifies by numbers.
pub trait Listener: Send + Sync {
    /// Runs on the thread that sets the value.
    fn on_set(&self, number: u64);
}

impl Waiter {
    fn notify(self) {
        match self {
            Self::Wake(waker) => waker.wake(),
            Self::Run(run) => run(),
            Self::Tell(listener, number) => {
                if let Some(listener) = listener.upgrade() {
                    listener.on_set(number);
                }
            }
        }
    }

    fn is_abandoned(&self) -> bool {
        matches!(self, Self::Tell(listener, _) if listener.strong_count() == 0)
    }
}

impl std::fmt::Debug for Waiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Wake(_) => "Wake",
            Self::Run(_) => "Run",
            Self::Tell(..) => "Tell",
        })
    }
}

impl<T> Default for WaitCell<T> {
    fn default() -> Self {
        Self { value: OnceLock::new(), waiters: Mutex::default() }
    }
}

impl<T> WaitCell<T> {
    fn lock_waiters(&self) -> MutexGuard<'_, Vec<Waiter>> {
        self.waiters.lock()
    }

    /// The value, if it is set.
    #[inline]
    pub fn get(&self) -> Option<&T> {
        self.value.get()
    }

    /// Sets the value and notifies the waiters. Later values are dropped.
    pub fn set(&self, value: T) {
        let mut waiters = self.lock_waiters();
        if self.value.set(value).is_err() {
            return;
        }
        let to_notify = std::mem::take(&mut *waiters);
        drop(waiters);
        for waiter in to_notify {
            waiter.notify();
        }
    }

    /// Registers `waiter`, or notifies it at once if the value is set.
    pub fn add_waiter(&self, waiter: Waiter) {
        let mut waiters = self.lock_waiters();
        if self.value.get().is_some() {
            drop(waiters);
            return waiter.notify();
        }
        if let Waiter::Wake(new) = &waiter
            && waiters.iter().any(|old| matches!(old, Waiter::Wake(old) if old.will_wake(new)))
        {
            return;
        }

        // A million calls may depend on one execution.
        if let Waiter::Run(_) = waiter {
            return waiters.push(waiter);
        }
        match waiters.iter_mut().find(|old| old.is_abandoned()) {
            Some(old) => *old = waiter,
            None => waiters.push(waiter),
        }
    }

    /// Withdraws a [`Waiter::Tell`].
    pub fn remove_listener(&self, listener: &dyn Listener, number: u64) {
        self.lock_waiters().retain(|waiter| match waiter {
            Waiter::Tell(to, told) => *told != number || !std::ptr::addr_eq(to.as_ptr(), listener),
            Waiter::Wake(_) | Waiter::Run(_) => true,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn once_cell_keeps_its_first_value_and_notifies_each_waiter_exactly_once() {
        let once = WaitCell::default();
        let told = Arc::new(AtomicU32::new(0));
        let waiter = || {
            let told = Arc::clone(&told);
            Waiter::Run(Box::new(move || _ = told.fetch_add(1, Ordering::Relaxed)))
        };
        once.add_waiter(waiter());
        once.add_waiter(waiter());
        assert_eq!((once.get(), told.load(Ordering::Relaxed)), (None, 0));
        once.set(7);
        once.set(8);
        assert_eq!((once.get(), told.load(Ordering::Relaxed)), (Some(&7), 2));
        once.add_waiter(waiter());
        assert_eq!(told.load(Ordering::Relaxed), 3);
    }

    #[derive(Default)]
    struct Numbers(Mutex<Vec<u64>>);

    impl Listener for Numbers {
        fn on_set(&self, number: u64) {
            self.0.lock().push(number);
        }
    }

    #[test]
    fn dropped_and_removed_listeners_do_not_pile_up() {
        let once = WaitCell::default();
        let listen = |listener: &Arc<Numbers>, number| {
            once.add_waiter(Waiter::Tell(Arc::<Numbers>::downgrade(listener), number));
        };
        let kept = Arc::<Numbers>::default();
        listen(&kept, 0);
        for number in 1..100 {
            listen(&Arc::default(), number);
            listen(&kept, number);
            once.remove_listener(&*kept, number);
        }
        assert_eq!(once.lock_waiters().len(), 1);
        once.set(());
        assert_eq!(*kept.0.lock(), [0]);
    }

    #[test]
    fn same_waker_is_registered_once() {
        let once = WaitCell::<u8>::default();
        let waker = Waker::noop();
        once.add_waiter(Waiter::Wake(waker.clone()));
        once.add_waiter(Waiter::Wake(waker.clone()));
        assert_eq!(once.lock_waiters().len(), 1);
    }
}
