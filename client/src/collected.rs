//! Lists of statics that all crates of a program add to, such as its `#[task]` functions.
//!
//! On Linux the linker gathers them in a section, which costs nothing at the start. MinGW's linker
//! drops such sections in silence, so on threads each static adds itself before `main`.

#[cfg(not(allhands_threads))]
mod in_a_section {
    pub use linkme;

    macro_rules! list {
        ($(#[$meta:meta])* $visibility:vis static $list:ident: [$item:ty];) => {
            $(#[$meta])*
            #[linkme::distributed_slice]
            $visibility static $list: [$item];
        };
    }
    pub(crate) use list;

    /// Defines a static, and adds it to a list.
    #[doc(hidden)]
    #[macro_export]
    macro_rules! __add_to_list {
        ($list:path, static $name:ident: $item:ty = $value:expr;) => {
            #[$crate::__private::lists::linkme::distributed_slice($list)]
            #[linkme(crate = $crate::__private::lists::linkme)]
            static $name: $item = $value;
        };
    }
}

#[cfg(not(allhands_threads))]
pub use in_a_section::*;

#[cfg(allhands_threads)]
mod before_main {
    use std::marker::PhantomData;

    pub use inventory;

    #[derive(Debug)]
    pub struct Item<T: 'static>(pub &'static T);

    /// All items of the type `T`.
    #[derive(Debug)]
    pub struct List<T>(pub(crate) PhantomData<fn() -> T>);

    impl<T> List<T>
    where
        Item<T>: inventory::Collect,
    {
        pub(crate) fn iter(&self) -> impl Iterator<Item = &'static T> {
            inventory::iter::<Item<T>>.into_iter().map(|item| item.0)
        }

        pub(crate) fn first(&self) -> Option<&'static T> {
            self.iter().next()
        }

        pub(crate) fn is_empty(&self) -> bool {
            self.first().is_none()
        }
    }

    macro_rules! list {
        ($(#[$meta:meta])* $visibility:vis static $list:ident: [$item:ty];) => {
            $(#[$meta])*
            $visibility static $list: $crate::collected::List<$item> =
                $crate::collected::List(std::marker::PhantomData);
            inventory::collect!($crate::collected::Item<$item>);
        };
    }
    pub(crate) use list;

    #[doc(hidden)]
    #[macro_export]
    macro_rules! __add_to_list {
        ($list:path, static $name:ident: $item:ty = $value:expr;) => {
            static $name: $item = $value;
            $crate::__private::lists::inventory::submit!($crate::__private::lists::Item(&$name));
        };
    }
}

#[cfg(allhands_threads)]
pub use before_main::*;
