//! A private copy of a shared array that can be written.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use allhands_calls::platform::PrivateMap;
use bytemuck::Pod;

/// A private, copy-on-write view of an array, from [`Shared::to_mut`](crate::Shared::to_mut).
/// Written pages become private to this process. The other pages stay shared.
pub struct SharedMut<T: ?Sized> {
    pages: PrivateMap,
    shape: Vec<usize>,
    element_type: PhantomData<fn() -> Box<T>>,
}

impl<T: Pod> SharedMut<[T]> {
    pub(crate) fn from_map(pages: PrivateMap, shape: Vec<usize>) -> Self {
        Self { pages, shape, element_type: PhantomData }
    }

    /// The length of each axis, outermost first.
    pub fn shape(&self) -> &[usize] {
        &self.shape
    }
}

impl<T: Pod> Deref for SharedMut<[T]> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        super::cast_elements(&self.pages)
    }
}

impl<T: Pod> DerefMut for SharedMut<[T]> {
    fn deref_mut(&mut self) -> &mut [T] {
        // An empty slice may not be aligned.
        if self.pages.is_empty() { &mut [] } else { bytemuck::cast_slice_mut(&mut self.pages) }
    }
}

impl<T: ?Sized> fmt::Debug for SharedMut<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedMut({} {:?})", std::any::type_name::<T>(), self.shape)
    }
}
