//! What a thread of this process sleeps on, as the kernel reports it.

use std::ops::Range;
use std::sync::LazyLock;

use rustix::process::Pid;

use crate::proc;

/// A sleep that only another thread of the process can end: it has no time limit, and waits for no
/// file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockedOn {
    /// The thread waits on the futex at this address, for a lock, a channel, or the end of a
    /// thread.
    Futex(u64),
    /// The thread waits in an async runtime that has no timer and no socket.
    Runtime,
}

impl BlockedOn {
    /// Returns `None` if the thread is running, or may wake without the help of another thread.
    pub fn of_thread(thread: Pid) -> Option<Self> {
        let line = read_thread_proc_file(thread, "syscall")?;
        let mut words = line.split(' ');
        let call: libc::c_long = words.next()?.parse().ok()?;
        let mut arguments =
            words.map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        let first = arguments.next()??;
        let timeout = arguments.nth(2)??;
        if call == libc::SYS_futex {
            return (timeout == 0).then_some(Self::Futex(first));
        }
        (timeout as i32 == -1 && is_idle_epoll(first)).then_some(Self::Runtime)
    }

    /// Whether the thread waits for a lock that lives in one of the program's static variables.
    pub fn is_on_static_lock(self) -> bool {
        static STATIC_DATA_RANGE: LazyLock<Range<u64>> =
            LazyLock::new(|| proc::static_data_range().unwrap_or(0..0));
        matches!(self, Self::Futex(address) if STATIC_DATA_RANGE.contains(&address))
    }
}

/// Whether all threads of this process are [blocked](BlockedOn), ignoring threads whose names are
/// in `except`.
pub fn are_all_blocked(except: &[&str]) -> bool {
    let Some(threads) = proc::list_ids("self/task") else { return false };
    threads.into_iter().filter_map(Pid::from_raw).all(|thread| {
        BlockedOn::of_thread(thread).is_some()
            || read_thread_proc_file(thread, "comm")
                .is_some_and(|name| except.contains(&name.trim_end()))
    })
}

fn read_thread_proc_file(thread: Pid, file: &str) -> Option<String> {
    proc::read_text(&format!("self/task/{}/{file}", thread.as_raw_pid()))
}

/// Whether the descriptor `file` is an epoll instance with no user I/O: it watches only tokio's
/// internal sources, which have the tokens 0 and 1.
fn is_idle_epoll(file: u64) -> bool {
    let text = proc::read_text(&format!("self/fdinfo/{file}")).unwrap_or_default();
    let mut tokens = text.split("data:").skip(1).map(|rest| rest.split_whitespace().next());
    text.contains("tfd:") && tokens.all(|token| matches!(token, Some("0" | "1")))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::sync::Mutex;

    fn sleep_on(lock: &Mutex<()>) -> BlockedOn {
        let held = lock.lock();
        let (tell, told) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(move || {
                tell.send(rustix::thread::gettid()).unwrap();
                drop(lock.lock());
            });
            let thread = told.recv().unwrap();
            let on_it = BlockedOn::Futex(std::ptr::from_ref(lock).addr() as u64);
            while BlockedOn::of_thread(thread) != Some(on_it) {
                thread::yield_now();
            }
            drop(held);
            on_it
        })
    }

    #[test]
    fn lock_in_a_static_is_told_from_one_on_the_heap() {
        static LOCK: Mutex<()> = Mutex::new(());
        assert!(sleep_on(&LOCK).is_on_static_lock());
        assert!(!sleep_on(&Box::new(Mutex::new(()))).is_on_static_lock());
        assert_eq!(BlockedOn::of_thread(rustix::thread::gettid()), None);
    }
}
