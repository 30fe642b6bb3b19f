//! `#[main]` and `#[test]`. Both insert a first statement that runs tasks instead of the function
//! if a worker started the process as an executor. `#[main]` also reports how `expand_main` ends,
//! and shuts the default cluster down. `#[test]` also registers the test as an entry point for
//! executors, which plain `#[test]` functions can then use too.

use proc_macro2::TokenStream as Tokens;
use quote::quote;
use syn::parse::Parser as _;
use syn::{Attribute, Error, ItemFn, Path, ReturnType, Type, parse_quote};

use crate::attribute::{parse_crate_path, parse_path};
use crate::own_crates;

/// Generates a `expand_main` that calls `enter_main` and then the original function, which keeps
/// attributes such as `#[tokio::main]`. The guard that `enter_main` returns shuts the cluster down
/// after the original function ends.
pub(crate) fn expand_main(attribute: Tokens, item: Tokens) -> syn::Result<Tokens> {
    let krate = parse_crate_path(attribute, "allhands::main")?;
    let function = parse_function(item, "#[allhands::main] goes on `fn main()`")?;
    if function.sig.asyncness.is_some() && !function.attrs.iter().any(is_runtime_attribute) {
        return Err(Error::new_spanned(
            function.sig.asyncness,
            "`main` is async and nothing runs it: put #[tokio::main] below #[allhands::main]",
        ));
    }
    let private = quote!(#krate::__private);
    let name = &function.sig.ident;
    let crates = own_crates::find();
    let enter = quote!(let _entered = #private::enter_main(#name as *const (), &[#(#crates),*]););
    let never_returns =
        matches!(&function.sig.output, ReturnType::Type(_, to) if matches!(**to, Type::Never(_)));
    Ok(wrap_function(&function, &quote!(), &function.attrs, &enter, |call| match never_returns {
        true => call,
        false => quote! {
            let __output = #call;
            {
                use #private::{Known as _, Unknown as _};
                (&#private::Returned(&__output)).tell();
            }
            __output
        },
    }))
}

/// Generates a `#[test]` function that calls `enter_test` with the test's path, and then runs the
/// original body.
pub(crate) fn expand_test(attribute: Tokens, item: Tokens) -> syn::Result<Tokens> {
    let TestArguments { krate, is_from_env } = parse_test_arguments(attribute)?;
    let function = parse_function(item, "#[allhands::test] goes on a function without parameters")?;
    if let Some(second) = function.attrs.iter().find(|attribute| path_ends_with(attribute, "test"))
    {
        return Err(Error::new_spanned(
            second,
            "#[allhands::test] already includes #[test]: remove this second test attribute (for \
             an async test put #[tokio::main(flavor = \"current_thread\")] in its place)",
        ));
    }
    let (inner, outer): (Vec<_>, Vec<_>) =
        function.attrs.iter().cloned().partition(is_runtime_attribute);
    if function.sig.asyncness.is_some() && inner.is_empty() {
        return Err(Error::new_spanned(
            function.sig.asyncness,
            "the test is async and nothing runs it: put \
             #[tokio::main(flavor = \"current_thread\")] below #[allhands::test]",
        ));
    }
    let name = function.sig.ident.to_string();
    let path = quote!(::core::concat!(::core::module_path!(), "::", #name));
    let private = quote!(#krate::__private);
    let enter = quote! {
        #private::add_to_list! {
            #private::TESTS,
            static __ALLHANDS_TEST: &str = #path;
        }
        let _cluster = #private::enter_test(__ALLHANDS_TEST, #is_from_env);
    };
    let outer = quote!(#[::core::prelude::v1::test] #(#outer)*);
    Ok(wrap_function(&function, &outer, &inner, &enter, |call| call))
}

struct TestArguments {
    krate: Path,
    /// Whether the test uses the cluster and the cache that the shell names.
    is_from_env: bool,
}

fn parse_test_arguments(attribute: Tokens) -> syn::Result<TestArguments> {
    let mut arguments = TestArguments { krate: parse_quote!(::allhands), is_from_env: false };
    let parser = syn::meta::parser(|meta| {
        if meta.path.is_ident("crate") {
            arguments.krate = parse_path(&meta)?;
        } else if meta.path.is_ident("from_env") {
            arguments.is_from_env = true;
        } else {
            return Err(meta.error("#[allhands::test] takes only `from_env` and `crate = path`"));
        }
        Ok(())
    });

    parser.parse2(attribute)?;
    Ok(arguments)
}

fn parse_function(item: Tokens, message: &str) -> syn::Result<ItemFn> {
    let function: ItemFn = syn::parse2(item)
        .map_err(|error| Error::new(error.span(), format!("{message}: {error}")))?;
    match function.sig.inputs.first() {
        Some(parameter) => Err(Error::new_spanned(parameter, message)),
        None => Ok(function),
    }
}

/// Generates a wrapper with the name and return type of `function`. The wrapper runs the statements
/// `first`, and then calls the original function. `last` may add code around that call.
fn wrap_function(
    function: &ItemFn,
    outer: &Tokens,
    inner: &[Attribute],
    first: &Tokens,
    last: impl FnOnce(Tokens) -> Tokens,
) -> Tokens {
    let ItemFn { vis, sig, block, .. } = function;
    let name = &sig.ident;
    let output = &sig.output;
    let mut original = sig.clone();
    original.ident = quote::format_ident!("__{name}");
    let original_name = &original.ident;
    let last = last(quote!(#original_name()));
    quote! {
        #outer
        #vis fn #name() #output {
            #first
            #(#inner)*
            #original #block
            #last
        }
    }
}

/// Whether the attribute starts an async runtime, as `#[tokio::main]` does.
fn is_runtime_attribute(attribute: &Attribute) -> bool {
    path_ends_with(attribute, "main")
}

fn path_ends_with(attribute: &Attribute, name: &str) -> bool {
    attribute.path().segments.last().is_some_and(|last| last.ident == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(made: syn::Result<Tokens>) -> String {
        made.map_or_else(|error| error.to_string(), |tokens| tokens.to_string())
    }

    #[test]
    fn main_attribute_initializes_allhands_before_the_tokio_runtime() {
        let made = expand_main(
            Tokens::new(),
            quote!(
                #[tokio::main]
                async fn main() -> R {
                    body()
                }
            ),
        );
        let crates = own_crates::find();
        let expected = quote! {
            fn main() -> R {
                let _entered = ::allhands::__private::enter_main(main as *const (), &[#(#crates),*]);
                #[tokio::main]
                async fn __main() -> R { body() }
                let __output = __main();
                {
                    use ::allhands::__private::{Known as _, Unknown as _};
                    (&::allhands::__private::Returned(&__output)).tell();
                }
                __output
            }
        };
        assert_eq!(text(made), expected.to_string());
    }

    #[test]
    fn test_attribute_initializes_allhands_with_the_test_name_before_the_body() {
        let made = expand_test(
            quote!(crate = a::b, from_env),
            quote!(
                #[should_panic]
                fn t() {
                    body()
                }
            ),
        );
        let expected = quote! {
            #[::core::prelude::v1::test]
            #[should_panic]
            fn t() {
                a::b::__private::add_to_list! {
                    a::b::__private::TESTS,
                    static __ALLHANDS_TEST: &str = ::core::concat!(::core::module_path!(), "::", "t");
                }
                let _cluster = a::b::__private::enter_test(__ALLHANDS_TEST, true);
                fn __t() { body() }
                __t()
            }
        };
        assert_eq!(text(made), expected.to_string());
    }

    #[test]
    fn errors_of_the_main_and_test_attributes_suggest_a_fix() {
        let nothing = Tokens::new;
        let runtime = text(expand_test(
            nothing(),
            quote!(
                async fn t() {}
            ),
        ));
        assert!(runtime.contains("#[tokio::main(flavor = \"current_thread\")] below"), "{runtime}");
        let twice = text(expand_test(
            nothing(),
            quote!(
                #[tokio::test]
                async fn t() {}
            ),
        ));
        assert!(twice.starts_with("#[allhands::test] already includes #[test]"), "{twice}");
        let parameter = text(expand_main(
            nothing(),
            quote!(
                fn main(n: u8) {}
            ),
        ));
        assert_eq!(parameter, "#[allhands::main] goes on `fn main()`");
        let other = text(expand_main(
            quote!(x = y),
            quote!(
                fn main() {}
            ),
        ));
        assert_eq!(other, "#[allhands::main] takes only `crate = path`");
    }
}
