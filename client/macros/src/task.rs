//! Generates the items that `#[task]` adds beside an unchanged function `f`. An empty enum, also
//! named `f`, provides `f::delayed`; the names do not clash, because types have their own
//! namespace. An unnamed constant holds the task's registration and the compile-time checks of its
//! types.

use proc_macro2::TokenStream as Tokens;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Attribute, GenericParam, Generics, Ident, ItemFn, Type};

use crate::attribute::TaskAttribute;
use crate::digest;
use crate::signature::{self, Parameter};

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
        // A generic function has no single type id: its instances are known only where it is
        // called.
        let function = (!self.is_generic()).then(|| quote!(#private::type_id_of(&#name)));
        quote! {
            impl #private::Source for #name {
                const DIGEST: #private::Digest = #digest;
            }

            #[#private::linkme::distributed_slice(#private::TASKS)]
            #[linkme(crate = #private::linkme)]
            static __ALLHANDS_TASK: #private::Task = #private::Task {
                name: #full_name,
                digest: <#name as #private::Source>::DIGEST,
                options: #options,
                caching: #caching,
                wait: #wait,
                path: ::core::any::type_name::<#name>,
                functions: &[#function],
                begin: #begin,
            };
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
        let types = self.parameters.iter().map(|parameter| self.owned_type(parameter));
        let types = self.checked(quote!((#(#types,)*)));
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
        let Self { krate, name, output, generics, .. } = self;
        let asyncness = &self.function.sig.asyncness;
        let wait = asyncness.map(|_| quote!(.await));
        let turbofish = self.turbofish();
        let bounds = &generics.where_clause;
        let names = self.parameters.iter().map(|parameter| &parameter.name);
        let types = self.parameters.iter().map(|parameter| self.owned_type(parameter));
        let arguments = self.parameters.iter().map(|parameter| {
            let Parameter { name, ty, is_reference } = parameter;
            match is_reference {
                true => quote_spanned!(ty.span()=> <#ty as #krate::TaskRef>::lend(&#name)),
                false => quote!(#name),
            }
        });
        quote! {
            #[allow(clippy::too_many_arguments)]
            #asyncness fn __allhands_lend #generics(#(#names: #types),*) -> #output #bounds {
                #name #turbofish(#(#arguments),*) #wait
            }
        }
    }

    fn quote_call_methods(&self) -> Tokens {
        let Self { krate, private, name, output, .. } = self;
        let vis = &self.function.vis;
        let turbofish = self.turbofish();
        let called = self.callee();
        let names: Vec<&Ident> = self.parameters.iter().map(|parameter| &parameter.name).collect();
        let types: Vec<Tokens> =
            self.parameters.iter().map(|parameter| self.owned_type(parameter)).collect();
        let tuple = self.checked(quote!((#(#types,)*)));
        let types: Vec<Tokens> = types.into_iter().map(|ty| self.checked(ty)).collect();
        let is_result = signature::is_result(output);
        let output = self.checked(quote!(#output));
        // The kind of result (the parameter of `Ret`) is normally inferred through an extra type
        // parameter. Users call a generic task with a turbofish, which an extra parameter would
        // break, so a generic task's kind is always `Value`.
        let mut generics = self.generics.clone();
        let (kind, mut value) = if self.is_generic() {
            // A missing bound is reported where the types are checked, and not here again. The
            // binder defers that check for a type that is not generic.
            let bounds = &mut generics.make_where_clause().predicates;
            bounds.push(syn::parse_quote!(for<'__any> #tuple: #krate::Args));
            bounds.push(syn::parse_quote!(for<'__any> #output: #krate::Ret<#krate::Value>));
            (quote!(#krate::Value), quote!(<#output as #krate::Ret<#krate::Value>>::Value))
        } else {
            // A bound cannot mention the `Value` of a checked type, so that gets a name.
            generics.params.push(syn::parse_quote!(__Kind));
            generics
                .params
                .push(syn::parse_quote!(__Value: #private::Serialize + #private::DeserializeOwned));
            let bound = syn::parse_quote!(#output: #krate::Ret<__Kind, Value = __Value>);
            generics.make_where_clause().predicates.push(bound);
            (quote!(__Kind), quote!(__Value))
        };
        let recurrent = self.attribute.recurrent.then(|| quote!(.recurrent()));
        if recurrent.is_some() {
            let bound = syn::parse_quote!(#value: #krate::Recurs);
            generics.make_where_clause().predicates.push(bound);
            value = quote!(<#value as #krate::Recurs>::Value);
        }
        let bounds = &generics.where_clause;
        let kind_of_call = match &self.function.sig.asyncness {
            Some(_) => quote!(#krate::Async<#kind>),
            None => quote!(#kind),
        };
        let doc =
            format!("Builds the call `{name}(..)` without running it; pass it to `Parallel`.");
        let doc_submit =
            format!("Submits the call `{name}(..)`; the `Execution` gives its result.");
        let doc_call = format!("Submits the call `{name}(..)`, and waits for its value.");
        let mut call_generics = generics.clone();
        let (called_value, wait) = if is_result {
            let bound = syn::parse_quote!(#value: #private::Fallible);
            call_generics.make_where_clause().predicates.push(bound);
            (quote!(<#value as #private::Fallible>::Ok), quote!(#private::Fallible::wait))
        } else {
            (value.clone(), quote!(#krate::Execution::result))
        };
        let call_bounds = &call_generics.where_clause;
        let call = quote! {
            #private::task_call::<#name, _, #tuple, #kind_of_call, _>(
                #called #turbofish,
                (#(#names,)*),
            ) #recurrent
        };
        quote! {
            #[allow(dead_code, non_camel_case_types, clippy::too_many_arguments)]
            #[allow(clippy::multiple_bound_locations)]
            impl #name {
                #[doc = #doc]
                #[inline]
                #vis fn delayed #generics(
                    #(#names: impl #krate::IntoArg<#types>),*
                ) -> #krate::Delayed<#value>
                #bounds
                {
                    #call
                }

                #[doc = #doc_submit]
                #[inline]
                #vis fn submit #generics(
                    #(#names: impl #krate::IntoArg<#types>),*
                ) -> #krate::Result<#krate::Execution<#value>>
                #bounds
                {
                    #call.submit()
                }

                #[doc = #doc_call]
                #[inline]
                #vis fn call #generics(
                    #(#names: impl #krate::IntoArg<#types>),*
                ) -> #krate::Result<#called_value>
                #call_bounds
                {
                    ::core::result::Result::Ok(#wait(&#call.submit()?)?)
                }
            }
        }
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
