//! Parses the argument `cache` or `cache(...)` of `#[task(...)]`.

use proc_macro2::{Span, TokenStream as Tokens};
use quote::quote;
use syn::ext::IdentExt;
use syn::meta::ParseNestedMeta;
use syn::spanned::Spanned;
use syn::{Ident, LitStr, Token};

use super::{TaskAttribute, parse_name, parse_number, quote_option};
use crate::units;

/// How the results of a task are cached.
pub(crate) struct CacheOptions {
    /// The span of `cache`, for errors.
    span: Span,
    version: Option<u32>,
    /// Whether `key = "program"` was given, which makes each build a new version.
    is_keyed_by_program: bool,
    namespace: Option<LitStr>,
    max_age_ms: Option<u64>,
    /// Parameters that are left out of the key.
    pub(crate) ignored_parameters: Vec<Ident>,
}

impl CacheOptions {
    /// Whether the attribute leaves it to us to tell versions apart.
    pub(crate) const fn follows_code(&self) -> bool {
        self.version.is_none() && !self.is_keyed_by_program
    }

    pub(crate) fn parse(meta: &ParseNestedMeta<'_>) -> syn::Result<Self> {
        let span = meta.path.span();
        let mut options = Self {
            span,
            version: None,
            is_keyed_by_program: false,
            namespace: None,
            max_age_ms: None,
            ignored_parameters: Vec::new(),
        };
        if !meta.input.peek(syn::token::Paren) {
            return Ok(options);
        }
        let mut seen = Vec::new();
        meta.parse_nested_meta(|part| {
            let key = part.path.get_ident().map(ToString::to_string).unwrap_or_default();
            if seen.contains(&key) {
                return Err(part.error(format!("`{key}` is given twice")));
            }
            match key.as_str() {
                "version" => options.version = Some(parse_number(&part)?),
                "key" => options.is_keyed_by_program = parse_key(&part)?,
                "namespace" => options.namespace = Some(parse_name(&part, "a namespace")?),
                "max_age" => {
                    options.max_age_ms = Some(units::parse_millis(&part.value()?.parse()?)?)
                }
                "ignore" => options.ignored_parameters = parse_ignore(&part)?,
                _ => {
                    return Err(part.error(
                        "`cache` takes `max_age`, `ignore`, `version`, `namespace` and `key`",
                    ));
                }
            }
            seen.push(key);
            Ok(())
        })?;
        if options.is_keyed_by_program && options.version.is_some() {
            let message = "`version` and `key = \"program\"` both decide when cached results become \
                 outdated: use only one of them";
            return Err(syn::Error::new(span, message));
        }
        Ok(options)
    }

    /// Rejects `cache` together with options that contradict it.
    pub(crate) fn check_conflicts(&self, attribute: &TaskAttribute) -> syn::Result<()> {
        let message = if attribute.recurrent {
            "a recurrent task cannot be cached, because its result changes between runs: cache a \
             function that it calls"
        } else if attribute.defer {
            "a task with `defer` cannot be cached: it runs for its side effects, which a cache \
             hit would skip"
        } else if attribute.idempotent == Some(false) {
            "a task with `idempotent = false` cannot be cached: it runs for its side effects, \
             which a cache hit would skip"
        } else {
            return Ok(());
        };
        Err(syn::Error::new(self.span, message))
    }

    /// The expression for the `TaskCaching`. `ignored` has a bit for each parameter that is left
    /// out of the key. `depends_on` is an `Option<Digest>`.
    pub(crate) fn quote_task_caching(
        &self,
        private: &Tokens,
        ignored: u8,
        depends_on: &Tokens,
    ) -> Tokens {
        let version = match self.version {
            Some(number) => {
                quote!(#private::Version::Number { number: #number, depends_on: #depends_on })
            }
            None if self.is_keyed_by_program => quote!(#private::Version::Program),
            None => quote!(#private::Version::Code),
        };
        let namespace = self.namespace.as_ref().map_or_else(String::new, LitStr::value);
        let max_age_ms = quote_option(self.max_age_ms.map(|n| quote!(#n)));
        quote!(#private::TaskCaching {
            version: #version,
            namespace: #namespace,
            max_age_ms: #max_age_ms,
            ignored: #ignored,
        })
    }
}

fn parse_key(part: &ParseNestedMeta<'_>) -> syn::Result<bool> {
    let what: LitStr = part.value()?.parse()?;
    match what.value().as_str() {
        "program" => Ok(true),
        _ => Err(syn::Error::new(
            what.span(),
            "`key` accepts only \"program\", which invalidates cached results when any part of \
             the program changes, also outside the task's library",
        )),
    }
}

fn parse_ignore(part: &ParseNestedMeta<'_>) -> syn::Result<Vec<Ident>> {
    let listed;
    syn::parenthesized!(listed in part.input);
    if listed.is_empty() {
        return Err(part.error("`ignore(x, y)` names the parameters to leave out of the cache key"));
    }
    let names = listed.parse_terminated(Ident::parse_any, Token![,])?;
    Ok(names.into_iter().collect())
}
