//! Detects result types that cannot be cached because they contain an `Execution`, which is
//! meaningless to other programs. `#[task(cache)]` checks its function's return type at compile
//! time.

use std::marker::PhantomData;

use crate::execution::Execution;

/// `Handles::<T>::ARE` says whether `T` holds executions. It resolves to the inherent constant for
/// the types listed below, and otherwise to that of [`IsHandle`].
#[derive(Debug)]
pub struct Handles<T>(PhantomData<T>);

/// The fallback for all other types.
pub trait IsHandle {
    /// The type is not known to hold executions.
    const ARE: bool = false;
}

impl<T> IsHandle for Handles<T> {}

macro_rules! handles {
    ($([$($generic:tt)*] $handle:ty;)*) => {$(
        impl<$($generic)*> Handles<$handle> {
            /// The type holds executions.
            pub const ARE: bool = true;
        }
    )*};
}

handles! {
    [T] Execution<T>;
    [T] Vec<Execution<T>>;
    [T, E] Result<Execution<T>, E>;
    [T, E] Result<Vec<Execution<T>>, E>;
}
