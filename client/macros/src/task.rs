//! Generates the items that `#[task]` adds beside an unchanged function `f`. An empty enum, also
//! named `f`, provides `f::delayed`; the names do not clash, because types have their own
//! namespace. An unnamed constant holds the task's registration and the compile-time checks of its
//! types.

use proc_macro2::TokenStream as Tokens;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Attribute, GenericParam, Generics, Ident, ItemFn, Type, WherePredicate, parse_quote};

use crate::attribute::TaskAttribute;
use crate::signature::{self, Parameter};
use crate::{compilation, digest};

/// Returns the items to add beside the function.
pub(crate) fn expand(attribute: Tokens, item: Tokens) -> syn::Result<Tokens> {
    let function: ItemFn = syn::parse2(item.clone()).map_err(|error| {
        syn::Error::new(error.span(), format!("#[task] goes on free functions: {error}"))
    })?;
    let attribute = TaskAttribute::parse(attribute)?;
    let parameters = signature::parse_parameters(&function)?;
    if let Some(when) = &attribute.retry_when
        && !signature::generics_without_lifetimes(&function.sig).params.is_empty()
    {
        let message = "`when` is not supported on a generic task: use `.retry_when(predicate)` on \
             each call instead";
        return Err(syn::Error::new_spanned(when, message));
    }
    let krate = attribute.crate_path();
    let task = TaskGenerator {
        wait: attribute.wait_mask(&parameters)?,
        ignored: attribute.ignored_mask(&parameters)?,
        private: quote!(#krate::__private),
        krate: quote!(#krate),
        name: &function.sig.ident,
        output: signature::return_type(&function.sig),
        generics: signature::generics_without_lifetimes(&function.sig),
        parameters,
        attribute,
        function: &function,
    };
    Ok(task.quote_items(item))
}

struct TaskGenerator<'a> {
    krate: Tokens,
    /// The path of the module `allhands::__private`, which generated code calls.
    private: Tokens,
    name: &'a Ident,
    output: Type,
    generics: Generics,
    parameters: Vec<Parameter>,
    /// A mask with one bit set for each parameter whose `Execution`s must finish before the task
    /// starts.
    wait: u8,
    /// A bit for each argument that is left out of the cache key.
    ignored: u8,
    attribute: TaskAttribute,
    function: &'a ItemFn,
}

/// What the signatures of a task's call methods have in common.
struct CallTypes {
    generics: Generics,
    /// The kind of result: the parameter of `Ret`.
    kind: Tokens,
    /// The type of the value that the caller gets.
    value: Tokens,
}

impl TaskGenerator<'_> {
    fn quote_items(&self, item: Tokens) -> Tokens {
        let Self { name, function, .. } = self;
        let vis = &function.vis;
        let cfgs: Vec<&Attribute> =
            function.attrs.iter().filter(|attribute| attribute.path().is_ident("cfg")).collect();
        let parts = [
            self.quote_registration(item),
            self.quote_marker_impl(),
            self.quote_owning_wrapper(),
            self.quote_call_methods(),
            self.quote_type_checks(),
        ];
        quote! {
            #(#cfgs)*
            #[doc(hidden)]
            #[allow(non_camel_case_types, dead_code)]
            #vis enum #name {}

            #(#cfgs)*
            const _: () = { #(#parts)* };
        }
    }

    /// Generates the static that describes the task, and registers it in the program's list of
    /// tasks.
    fn quote_registration(&self, item: Tokens) -> Tokens {
        let Self { private, name, attribute, wait, ignored, output, .. } = self;
        let full_name = match &attribute.name {
            Some(given) => quote!(#given),
            None => {
                let own = name.to_string();
                quote!(::core::concat!(::core::module_path!(), "::", #own))
            }
        };
        let digest =
            digest::quote_digest(item, attribute.codec.as_deref().unwrap_or_default(), private);
        let digest = attribute.digest_with_dependencies(&digest, private);
        let options = attribute.quote_call_options(private, output);
        let caching = attribute.quote_caching(private, *ignored);
        let begin = self.quote_async_begin();

        // The instances of a generic function contain the code of their callers' types.
        let follows_code = attribute.cache.as_ref().is_some_and(|cache| cache.follows_code());
        let library = if follows_code && !self.is_generic() {
            compilation::quote_library_id(private)
        } else {
            quote!(::core::option::Option::None)
        };

        // A generic function has no single type id: its instances are known only where it is
        // called.
        let function = (!self.is_generic()).then(|| quote!(#private::type_id_of(&#name)));
        quote! {
            impl #private::Source for #name {
                const DIGEST: #private::Digest = #digest;
            }

            #private::add_to_list! {
                #private::TASKS,
                static __ALLHANDS_TASK: #private::Task = #private::Task {
                    name: #full_name,
                    digest: <#name as #private::Source>::DIGEST,
                    library: #library,
                    options: #options,
                    caching: #caching,
                    wait: #wait,
                    path: ::core::any::type_name::<#name>,
                    functions: &[#function],
                    begin: #begin,
                };
            }
        }
    }

    /// The expression for `TaskGenerator::quote_async_begin`. It is `None` unless the function is
    /// async and not generic.
    fn quote_async_begin(&self) -> Tokens {
        let Self { private, name, function, .. } = self;
        if function.sig.asyncness.is_none() || self.is_generic() {
            return quote!(::core::option::Option::None);
        }
        let called = self.callee();
        let types = self.argument_tuple();
        quote_spanned! {name.span()=> {
            fn begin() -> ::core::option::Option<#private::BeginFn> {
                #[allow(unused_imports)]
                use #private::Stays as _;
                #private::Begins::<_, #types, _>::of(&#called).begin()
            }
            ::core::option::Option::Some(begin)
        }}
    }

    fn quote_marker_impl(&self) -> Tokens {
        let Self { private, name, .. } = self;
        let parameters = self.parameters.iter().map(|parameter| parameter.name.to_string());
        quote! {
            impl #private::Marker for #name {
                const TASK: ::core::option::Option<&'static #private::Task> =
                    ::core::option::Option::Some(&__ALLHANDS_TASK);
                const PARAMETERS: &'static [&'static str] = &[#(#parameters),*];
            }
        }
    }

    /// Generates a wrapper that takes owned values and passes references to the function. The
    /// result is empty if the function has no reference parameters.
    fn quote_owning_wrapper(&self) -> Tokens {
        if !self.takes_references() {
            return Tokens::new();
        }
        let Self { krate, private, name, output, generics, .. } = self;
        let asyncness = &self.function.sig.asyncness;
        let wait = asyncness.map(|_| quote!(.await));
        let turbofish = self.turbofish();
        let bounds = &generics.where_clause;
        let names = self.parameters.iter().map(|parameter| &parameter.name);
        let types = self.parameters.iter().map(|parameter| self.owned_type(parameter));
        let arguments = self.parameters.iter().map(|parameter| {
            let Parameter { name, ty, is_reference } = parameter;
            match is_reference {
                true => quote_spanned! {ty.span()=>
                    <#ty as #krate::TaskRef>::lend((&#private::Parameter(&#name)).lend().get())
                },
                false => quote!(#name),
            }
        });

        // The borrow chooses between the two traits, so one of them is always unused.
        quote! {
            #[allow(clippy::too_many_arguments, clippy::needless_borrow, unused_imports)]
            #asyncness fn __allhands_lend #generics(#(#names: #types),*) -> #output #bounds {
                use #private::{LendSendable as _, LendUnsendable as _};
                #name #turbofish(#(#arguments),*) #wait
            }
        }
    }

    /// Generates `f::delayed`, `f::submit` and `f::call`.
    fn quote_call_methods(&self) -> Tokens {
        let Self { krate, private, name, .. } = self;
        let vis = &self.function.vis;

        let parameters = self.parameters.iter().map(|parameter| {
            let name = &parameter.name;
            let ty = self.checked(self.owned_type(parameter));
            quote!(#name: impl #krate::IntoArg<#ty>)
        });
        let parameters = quote!(#(#parameters),*);

        let CallTypes { generics, kind, value } = self.call_types();
        let bounds = &generics.where_clause;
        let delayed = self.quote_delayed(&kind);

        // `call` merges the function's own `Err` into its error, so that callers need only one `?`.
        let mut call_generics = generics.clone();
        let (call_value, wait) = if signature::is_result(&self.output) {
            add_bound(&mut call_generics, parse_quote!(#value: #private::Fallible));
            (quote!(<#value as #private::Fallible>::Ok), quote!(#private::Fallible::wait))
        } else {
            (value.clone(), quote!(#krate::Execution::result))
        };
        let call_bounds = &call_generics.where_clause;

        let doc_delayed =
            format!("Builds the call `{name}(..)` without running it; pass it to `Parallel`.");
        let doc_submit =
            format!("Submits the call `{name}(..)`; the `Execution` gives its result.");
        let doc_call = format!("Submits the call `{name}(..)`, and waits for its value.");

        quote! {
            #[allow(dead_code, non_camel_case_types, clippy::too_many_arguments)]
            #[allow(clippy::multiple_bound_locations)]
            impl #name {
                #[doc = #doc_delayed]
                #[inline]
                #vis fn delayed #generics(#parameters) -> #krate::Delayed<#value>
                #bounds
                {
                    #delayed
                }

                #[doc = #doc_submit]
                #[inline]
                #vis fn submit #generics(#parameters) -> #krate::Result<#krate::Execution<#value>>
                #bounds
                {
                    #delayed.submit()
                }

                #[doc = #doc_call]
                #[inline]
                #vis fn call #generics(#parameters) -> #krate::Result<#call_value>
                #call_bounds
                {
                    ::core::result::Result::Ok(#wait(&#delayed.submit()?)?)
                }
            }
        }
    }

    fn call_types(&self) -> CallTypes {
        let krate = &self.krate;
        let mut types =
            if self.is_generic() { self.generic_call_types() } else { self.inferred_call_types() };

        // The caller of a recurrent task gets only the value of its last round.
        if self.attribute.recurrent {
            let round = &types.value;
            add_bound(&mut types.generics, parse_quote!(#round: #krate::Recurs));
            types.value = quote!(<#round as #krate::Recurs>::Value);
        }
        types
    }

    /// The kind of result is inferred through an extra type parameter.
    fn inferred_call_types(&self) -> CallTypes {
        let Self { krate, private, output, .. } = self;
        let output = self.checked(quote!(#output));

        // A bound cannot mention the `Value` of a checked type, so that gets a name.
        let mut generics = self.generics.clone();
        generics.params.push(parse_quote!(__Kind));
        generics
            .params
            .push(parse_quote!(__Value: #private::Serialize + #private::DeserializeOwned));
        add_bound(&mut generics, parse_quote!(#output: #krate::Ret<__Kind, Value = __Value>));

        CallTypes { generics, kind: quote!(__Kind), value: quote!(__Value) }
    }

    /// Users call a generic task with a turbofish, which an extra type parameter would break. So
    /// its kind of result is always `Value`.
    fn generic_call_types(&self) -> CallTypes {
        let Self { krate, output, .. } = self;
        let arguments = self.argument_tuple();
        let kind = quote!(#krate::Value);

        // A missing bound is reported where the types are checked, and not here again. The binder
        // defers that check for a type that is not generic.
        let mut generics = self.generics.clone();
        add_bound(&mut generics, parse_quote!(for<'__any> #arguments: #krate::Args));
        add_bound(&mut generics, parse_quote!(for<'__any> #output: #krate::Ret<#kind>));

        let value = quote!(<#output as #krate::Ret<#kind>>::Value);
        CallTypes { generics, kind, value }
    }

    /// The expression that builds a `Delayed` from the parameters of a call method.
    fn quote_delayed(&self, kind: &Tokens) -> Tokens {
        let Self { krate, private, name, .. } = self;
        let kind = match self.function.sig.asyncness {
            Some(_) => quote!(#krate::Async<#kind>),
            None => quote!(#kind),
        };

        let callee = self.callee();
        let turbofish = self.turbofish();
        let arguments = self.argument_tuple();
        let names = self.parameters.iter().map(|parameter| &parameter.name);
        let recurrent = self.attribute.recurrent.then(|| quote!(.recurrent()));

        quote! {
            #private::task_call::<#name, _, #arguments, #kind, _>(
                #callee #turbofish,
                (#(#names,)*),
            ) #recurrent
        }
    }

    /// The tuple of the types that are sent for the parameters.
    fn argument_tuple(&self) -> Tokens {
        let types = self.parameters.iter().map(|parameter| self.owned_type(parameter));
        self.checked(quote!((#(#types,)*)))
    }

    /// Generates a separate trait check for each parameter type and for the return type. A compile
    /// error then points at the offending type, even if the task is never called.
    fn quote_type_checks(&self) -> Tokens {
        let Self { krate, output, generics, .. } = self;
        let bounds = &generics.where_clause;
        let parameters = self.parameters.iter().map(|parameter| {
            let ty = self.owned_type(parameter);
            quote_spanned!(parameter.ty.span()=> parameter_of_task::<#ty>();)
        });
        let kind = if self.is_generic() { quote!(#krate::Value) } else { quote!(_) };
        let mut result = quote_spanned!(output.span()=> result_of_task::<#output, #kind>(););
        if self.attribute.recurrent && !self.is_generic() {
            result.extend(
                quote_spanned!(output.span()=> result_of_recurrent_task::<#output, #kind>();),
            );
        }
        let is_cached = self.attribute.cache.is_some() && !self.is_generic();
        let handle = is_cached.then(|| {
            let private = &self.private;
            quote_spanned! {output.span()=>
                const _: () = {
                    #[allow(unused_imports)]
                    use #private::IsHandle as _;
                    ::core::assert!(
                        !#private::Handles::<#output>::ARE,
                        "a task that returns an `Execution` cannot be cached, because an \
                         `Execution` is only a temporary handle on a result: return the value \
                         instead, or remove `cache`"
                    );
                };
            }
        });
        let checks = quote!(#(#parameters)* #result);
        let checks = match self.is_generic() {
            true => quote!(fn __allhands_check #generics() #bounds { #checks }),
            false => quote!(const __ALLHANDS_CHECK: bool = { #checks true };),
        };
        quote! {
            #handle

            #[allow(dead_code)]
            const fn parameter_of_task<T: #krate::Arg>() {}
            const fn result_of_task<R: #krate::Ret<K>, K>() {}
            #[allow(dead_code)]
            const fn result_of_recurrent_task<R: #krate::Ret<K, Value: #krate::Recurs>, K>() {}

            #[allow(dead_code)]
            #checks
        }
    }

    /// The type `ty`, about which the compiler is silent if the task's types are wrong.
    fn checked(&self, ty: Tokens) -> Tokens {
        let private = &self.private;
        if self.is_generic() { ty } else { quote!(#private::Checked<#ty, __ALLHANDS_CHECK>) }
    }

    /// The owned type that is sent for a parameter.
    fn owned_type(&self, parameter: &Parameter) -> Tokens {
        let krate = &self.krate;
        let ty = &parameter.ty;
        match parameter.is_reference {
            true => quote_spanned!(ty.span()=> <#ty as #krate::TaskRef>::Owned),
            false => quote!(#ty),
        }
    }

    /// The function to call with owned arguments: the generated wrapper if there are reference
    /// parameters, and the user's function otherwise.
    fn callee(&self) -> Tokens {
        let name = self.name;
        if self.takes_references() { quote!(__allhands_lend) } else { quote!(#name) }
    }

    fn takes_references(&self) -> bool {
        self.parameters.iter().any(|parameter| parameter.is_reference)
    }

    fn is_generic(&self) -> bool {
        !self.generics.params.is_empty()
    }

    /// The generic parameters as arguments, `::<T, N>`, if there are any.
    fn turbofish(&self) -> Option<Tokens> {
        let arguments = self.generics.params.iter().filter_map(|parameter| match parameter {
            GenericParam::Type(ty) => Some(&ty.ident),
            GenericParam::Const(constant) => Some(&constant.ident),
            GenericParam::Lifetime(_) => None,
        });
        self.is_generic().then(|| quote!(::<#(#arguments),*>))
    }
}

fn add_bound(generics: &mut Generics, bound: WherePredicate) {
    generics.make_where_clause().predicates.push(bound);
}
