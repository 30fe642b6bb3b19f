//! `ndarray` views of shared arrays (feature `ndarray`).

use bytemuck::Pod;
use ndarray::{ArrayViewD, IxDyn};

use super::Shared;
use crate::error::{Error, Result};

impl<T: Pod> Shared<[T]> {
    /// Returns an `ndarray` view with the array's shape, without copying. Needs the feature
    /// `ndarray`.
    ///
    /// # Errors
    /// The shape is too large for `ndarray`.
    pub fn view(&self) -> Result<ArrayViewD<'_, T>> {
        ArrayViewD::from_shape(IxDyn(&self.shape()), self).map_err(Error::from_array_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ndarray_view_of_a_shared_array_has_the_same_shape_and_memory() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let numbers: Vec<u32> = (0..12).collect();
        std::fs::write(file.path(), bytemuck::cast_slice(&numbers)).unwrap();
        let array = Shared::<[u32]>::open(file.path()).unwrap().reshape(&[3, 4]).unwrap();
        let view = array.view().unwrap();
        assert_eq!((view.shape(), view[[2, 1]]), (&[3, 4][..], 9));
        assert_eq!(view.as_ptr(), array.as_ptr());
        let row = array.rows(1..2);
        assert_eq!(row.view().unwrap().sum(), 4 + 5 + 6 + 7);
    }
}
