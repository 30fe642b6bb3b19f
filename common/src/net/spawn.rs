//! Starts futures as tokio's functions of the same names do, but boxes them first.
//!
//! tokio compiles some 20 KB of machine code for each type of future that it spawns, and every
//! user's program would contain that. Boxed futures have only one type for each type of result.
//!
//! For the same reason, some functions return a [`BoxFuture`] instead of being `async`: the body of
//! an `async fn` is compiled again in each crate that awaits it.

use std::ops::{Deref, DerefMut};

pub use futures_core::future::{BoxFuture, LocalBoxFuture};
use tokio::task::{AbortHandle, JoinHandle};

type BoxWork<T> = Box<dyn FnOnce() -> T + Send>;

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(future) as BoxFuture<'_, T>)
}

/// As [`tokio::task::spawn_local`].
pub fn spawn_local<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    tokio::task::spawn_local(Box::pin(future) as LocalBoxFuture<'_, T>)
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(work) as BoxWork<T>)
}

/// A [`tokio::task::JoinSet`] that boxes what it starts.
#[derive(Debug)]
pub struct JoinSet<T>(tokio::task::JoinSet<T>);

impl<T: 'static> JoinSet<T> {
    pub fn new() -> Self {
        Self(tokio::task::JoinSet::new())
    }

    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle
    where
        T: Send,
    {
        self.0.spawn(Box::pin(future) as BoxFuture<'_, T>)
    }

    pub fn spawn_local(&mut self, future: impl Future<Output = T> + 'static) -> AbortHandle {
        self.0.spawn_local(Box::pin(future) as LocalBoxFuture<'_, T>)
    }

    pub fn spawn_blocking(&mut self, work: impl FnOnce() -> T + Send + 'static) -> AbortHandle
    where
        T: Send,
    {
        self.0.spawn_blocking(Box::new(work) as BoxWork<T>)
    }
}

impl<T: 'static> Default for JoinSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Deref for JoinSet<T> {
    type Target = tokio::task::JoinSet<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for JoinSet<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
