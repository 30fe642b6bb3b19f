//! The statics and types that a program has freed from the checks on what travels.

/// Tells allhands that a static, or what a type loses on its way, makes no difference to results.
///
/// ```
/// # use std::sync::{OnceLock, atomic::AtomicBool};
/// static VERBOSE: AtomicBool = AtomicBool::new(false);
/// allhands::exempt!(static VERBOSE);
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Mesh {
///     points: Vec<[f32; 3]>,
///     #[serde(skip)]
///     area: OnceLock<f32>,
/// }
/// allhands::exempt!(type Mesh);
/// ```
///
/// * Each process has its own copy of an exempt **static**, which begins with its initial value.
/// * An exempt **type** may hold, at any depth, fields that serde skips, untagged variants that
///   arrive as others, and locks or atomics that tasks change in their copies. It may come from any
///   crate. A generic type is named with its arguments.
///
/// The macro stands wherever an item may, and holds for the whole program.
///
/// # What the checks miss
///
/// These differences from threads give no error, even without an exemption:
///
/// * A changed static in a dependency, a stripped executable or a test. So too a static that is
///   lazy, holds a function, is reached only through one accessor, or is mentioned by an
///   initializer. Pass the value instead.
/// * A changed lock in a `transparent` struct. Return the values instead.
/// * A skipped field that fits into padding, is in a variant, or stands beside `flatten`,
///   `transparent` or `skip_serializing_if`. It never travels.
/// * A skipped field behind a pointer, or beside `flatten`, `tag` or `with`. A loop over mutable
///   elements resets it.
#[macro_export]
macro_rules! exempt {
    (static $name:path) => {
        $crate::exempt!(@register Static(|| (&raw const $name).addr()));
    };
    (type $name:ty) => {
        $crate::exempt!(@register Type(::core::any::type_name::<$name>));
    };
    (@register $kind:ident($function:expr)) => {
        const _: () = {
            use $crate::__private::Exemption;

            $crate::__add_to_list! {
                $crate::__private::EXEMPTIONS,
                static __ALLHANDS_EXEMPTION: Exemption = Exemption::$kind($function);
            }
        };
    };
}

crate::collected::list! {
    pub static EXEMPTIONS: [Exemption];
}

#[derive(Debug)]
pub enum Exemption {
    /// The function returns the static's address.
    Static(fn() -> usize),
    /// The function returns the type's name.
    Type(fn() -> &'static str),
}

/// How the names of types begin that serde passes through without a trace.
const WRAPPER_PREFIXES: [&str; 8] = [
    "&mut ",
    "&",
    "alloc::boxed::Box<",
    "alloc::rc::Rc<",
    "alloc::rc::Weak<",
    "alloc::sync::Arc<",
    "alloc::sync::Weak<",
    "core::option::Option<",
];

pub(crate) fn has_static(address: usize) -> bool {
    EXEMPTIONS.iter().any(|it| matches!(it, Exemption::Static(find) if find() == address))
}

/// Whether the type of this name is exempt, or wraps one that is.
pub(crate) fn has_type(name: &str) -> bool {
    EXEMPTIONS.iter().any(|exemption| match exemption {
        Exemption::Type(exempt) => layers(name).any(|layer| layer == exempt()),
        Exemption::Static(_) => false,
    })
}

/// The name of a type, and those of the types that it wraps, as in `Arc<Mutex<u8>>` and
/// `Mutex<u8>`.
pub(crate) fn layers(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |outer| {
        let prefix = WRAPPER_PREFIXES.iter().find(|prefix| outer.starts_with(**prefix))?;
        outer.get(prefix.len()..outer.len() - usize::from(prefix.ends_with('<')))
    })
}
