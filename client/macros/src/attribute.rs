//! Parses the arguments of `#[task(...)]`, `#[main(...)]` and `#[test(...)]`.

mod cache;

use proc_macro2::TokenStream as Tokens;
use quote::{quote, quote_spanned};
use syn::ext::IdentExt;
use syn::meta::ParseNestedMeta;
use syn::parse::Parser;
use syn::spanned::Spanned;
use syn::{Ident, LitBool, LitInt, LitStr, Path, Token, Type, parse_quote};

use cache::CacheOptions;

use crate::signature::Parameter;
use crate::units;

/// The parsed arguments of `#[task(...)]`.
#[derive(Default)]
pub(crate) struct TaskAttribute {
    pub(crate) name: Option<LitStr>,
    pub(crate) retries: Option<u32>,
    /// The first and the maximum delay before a retry, in milliseconds.
    pub(crate) backoff: Option<(u64, u64)>,
    /// The predicate that decides whether a failure is retried.
    pub(crate) retry_when: Option<Path>,
    pub(crate) delay_ms: Option<u64>,
    pub(crate) memo: bool,
    pub(crate) defer: bool,
    pub(crate) group: Option<LitStr>,
    pub(crate) recurrent: bool,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) queue_timeout_ms: Option<u64>,
    pub(crate) deadline_ms: Option<u64>,
    pub(crate) priority: Option<i16>,
    pub(crate) resources: Option<Resources>,
    pub(crate) idempotent: Option<bool>,
    pub(crate) speculate: Option<bool>,
    pub(crate) replicas: Option<u8>,
    pub(crate) codec: Option<String>,
    pub(crate) wait: Option<WaitFor>,
    pub(crate) cache: Option<CacheOptions>,
    /// Other tasks whose source is mixed into this task's digest.
    pub(crate) depends_on: Vec<Path>,
    crate_path: Option<Path>,
}

/// The parsed argument `resources(...)`.
pub(crate) struct Resources {
    pub(crate) cpus: u32,
    pub(crate) memory_bytes: u64,
    pub(crate) custom: Vec<(String, u32)>,
}

/// The parsed argument `wait` or `wait(...)`: which `Execution` arguments must finish before the
/// task starts.
pub(crate) enum WaitFor {
    /// The task waits for every `Execution` among its arguments.
    All,
    /// The task waits only for the `Execution`s in these parameters.
    Only(Vec<Ident>),
}

impl TaskAttribute {
    pub(crate) fn parse(tokens: Tokens) -> syn::Result<Self> {
        let mut parsed = Self::default();
        let mut seen = Vec::new();
        syn::meta::parser(|meta| parsed.parse_argument(&meta, &mut seen)).parse2(tokens)?;
        if parsed.memo && parsed.defer {
            return Err(syn::Error::new(
                proc_macro2::Span::call_site(),
                "cannot combine `memo` and `defer`: of several identical calls, `memo` runs only \
                 the first and `defer` only the last; remove one of the two options",
            ));
        }
        if parsed.speculate == Some(true) && parsed.idempotent == Some(false) {
            return Err(syn::Error::new(
                proc_macro2::Span::call_site(),
                "`speculate` starts a slow call a second time, which `idempotent = false` forbids: \
                 remove one of the two options",
            ));
        }
        if let Some(when) = &parsed.retry_when
            && parsed.retries.unwrap_or(0) == 0
        {
            let message = "`when` selects which failures are retried, so it needs `retries = n`";
            return Err(syn::Error::new_spanned(when, message));
        }
        if let Some(cache) = &parsed.cache {
            cache.check_conflicts(&parsed)?;
        }
        Ok(parsed)
    }

    fn parse_argument(
        &mut self,
        meta: &ParseNestedMeta<'_>,
        seen: &mut Vec<String>,
    ) -> syn::Result<()> {
        let key = meta.path.get_ident().map(ToString::to_string).unwrap_or_default();
        if seen.contains(&key) {
            return Err(meta.error(format!("`{key}` is given twice")));
        }
        match key.as_str() {
            "name" => self.name = Some(parse_name(meta, "a task's name")?),
            "retries" => self.retries = Some(parse_number(meta)?),
            "backoff" => self.backoff = Some(parse_backoff(meta)?),
            "when" => self.retry_when = Some(parse_path(meta)?),
            "delay" => self.delay_ms = Some(units::parse_millis(&meta.value()?.parse()?)?),
            "memo" => self.memo = parse_flag(meta)?,
            "defer" => self.defer = parse_flag(meta)?,
            "group" => self.group = Some(parse_group(meta)?),
            "recurrent" => self.recurrent = parse_flag(meta)?,
            "deadline" => self.deadline_ms = Some(units::parse_millis(&meta.value()?.parse()?)?),
            "timeout" => self.timeout_ms = Some(units::parse_millis(&meta.value()?.parse()?)?),
            "queue_timeout" => {
                self.queue_timeout_ms = Some(units::parse_millis(&meta.value()?.parse()?)?);
            }
            "priority" => self.priority = Some(parse_priority(meta)?),
            "resources" => self.resources = Some(parse_resources(meta)?),
            "idempotent" => self.idempotent = Some(parse_flag(meta)?),
            "speculate" => self.speculate = Some(parse_flag(meta)?),
            "replicas" => self.replicas = Some(parse_replicas(meta)?),
            "codec" => self.codec = Some(parse_codec(meta)?),
            "wait" => self.wait = Some(parse_wait(meta)?),
            "cache" => self.cache = Some(CacheOptions::parse(meta)?),
            "depends_on" => self.depends_on = parse_depends_on(meta)?,
            "crate" => self.crate_path = Some(parse_path(meta)?),
            _ => {
                return Err(meta.error(
                    "#[task] takes `name`, `retries`, `when`, `backoff`, `delay`, `recurrent`, `memo`, `defer`, \
                     `group`, `timeout`, `queue_timeout`, `deadline`, `priority`, `resources`, `idempotent`, \
                     `speculate`, `replicas`, `codec`, `wait`, `cache`, `depends_on` and `crate`",
                ));
            }
        }
        seen.push(key);
        Ok(())
    }

    /// The path of the crate `allhands`.
    pub(crate) fn crate_path(&self) -> Path {
        self.crate_path.clone().unwrap_or_else(|| parse_quote!(::allhands))
    }
}

/// The path of the crate `allhands` in an attribute that takes only `crate = path`.
pub(crate) fn parse_crate_path(tokens: Tokens, attribute: &str) -> syn::Result<Path> {
    let mut krate = parse_quote!(::allhands);
    let parser = syn::meta::parser(|meta| {
        if !meta.path.is_ident("crate") {
            return Err(meta.error(format!("#[{attribute}] takes only `crate = path`")));
        }
        krate = parse_path(&meta)?;
        Ok(())
    });
    parser.parse2(tokens)?;
    Ok(krate)
}

pub(crate) fn parse_path(meta: &ParseNestedMeta<'_>) -> syn::Result<Path> {
    meta.value()?.call(Path::parse_mod_style)
}

pub(crate) fn parse_name(meta: &ParseNestedMeta<'_>, what: &str) -> syn::Result<LitStr> {
    let name: LitStr = meta.value()?.parse()?;
    if name.value().trim().is_empty() {
        return Err(syn::Error::new(name.span(), format!("{what} must not be empty")));
    }
    Ok(name)
}

fn parse_depends_on(meta: &ParseNestedMeta<'_>) -> syn::Result<Vec<Path>> {
    let listed;
    syn::parenthesized!(listed in meta.input);
    if listed.is_empty() {
        return Err(meta.error(
            "`depends_on(f, g)` takes the names of the tasks that this task calls directly",
        ));
    }
    let paths = listed.parse_terminated(Path::parse_mod_style, Token![,])?;
    Ok(paths.into_iter().collect())
}

fn parse_group(meta: &ParseNestedMeta<'_>) -> syn::Result<LitStr> {
    /// This must match the limit in `allhands_common::policy`.
    const GROUP_BYTES_MAX: usize = 128;

    let name: LitStr = meta.value()?.parse()?;
    match name.value().len() {
        1..=GROUP_BYTES_MAX => Ok(name),
        _ => Err(syn::Error::new(name.span(), "a group name must be 1 to 128 bytes long")),
    }
}

fn parse_replicas(meta: &ParseNestedMeta<'_>) -> syn::Result<u8> {
    /// This must match the limit in `allhands_common::limit`.
    const REPLICAS_MAX: u8 = 8;

    let count: LitInt = meta.value()?.parse()?;
    match count.base10_parse() {
        Ok(count @ 1..=REPLICAS_MAX) => Ok(count),
        _ => Err(syn::Error::new(count.span(), "`replicas` must be from 1 to 8")),
    }
}

pub(crate) fn parse_number(meta: &ParseNestedMeta<'_>) -> syn::Result<u32> {
    meta.value()?.parse::<LitInt>()?.base10_parse()
}

fn parse_priority(meta: &ParseNestedMeta<'_>) -> syn::Result<i16> {
    let value = meta.value()?;
    let minus: Option<Token![-]> = value.parse()?;
    let number: LitInt = value.parse()?;
    let sign = if minus.is_some() { "-" } else { "" };
    format!("{sign}{}", number.base10_digits())
        .parse()
        .map_err(|_| syn::Error::new(number.span(), "a priority must be between -32768 and 32767"))
}

fn parse_flag(meta: &ParseNestedMeta<'_>) -> syn::Result<bool> {
    if !meta.input.peek(Token![=]) {
        return Ok(true);
    }
    Ok(meta.value()?.parse::<LitBool>()?.value)
}

fn parse_wait(meta: &ParseNestedMeta<'_>) -> syn::Result<WaitFor> {
    if !meta.input.peek(syn::token::Paren) {
        return Ok(WaitFor::All);
    }
    let listed;
    syn::parenthesized!(listed in meta.input);
    if listed.is_empty() {
        return Err(meta.error(
            "`wait()` needs parameter names: `wait(x)` starts the task only after every \
             `Execution` in parameter `x` has finished; plain `wait` does so for all parameters",
        ));
    }
    let names = listed.parse_terminated(Ident::parse_any, Token![,])?;
    Ok(WaitFor::Only(names.into_iter().collect()))
}

/// Parses `codec = "..."`. The value does not affect encoding, but it is hashed into the source
/// digest, and thus into cache keys.
fn parse_codec(meta: &ParseNestedMeta<'_>) -> syn::Result<String> {
    let name: LitStr = meta.value()?.parse()?;
    match name.value().as_str() {
        "bincode" | "cbor" => Ok(name.value()),
        _ => Err(syn::Error::new(name.span(), "`codec` must be \"bincode\" or \"cbor\"")),
    }
}

fn parse_backoff(meta: &ParseNestedMeta<'_>) -> syn::Result<(u64, u64)> {
    /// This must match `allhands_common::policy::Backoff::default()`.
    const DEFAULT_BACKOFF_MS: (u64, u64) = (100, 30_000);

    if meta.input.peek(Token![=]) {
        let first = units::parse_millis(&meta.value()?.parse()?)?;
        return Ok((first, first.max(DEFAULT_BACKOFF_MS.1)));
    }
    let mut first = None;
    let mut max = None;
    meta.parse_nested_meta(|part| {
        let place = match part.path.get_ident().map(ToString::to_string).as_deref() {
            Some("first") => &mut first,
            Some("max") => &mut max,
            _ => return Err(part.error("`backoff` takes `first` and `max`")),
        };
        *place = Some(units::parse_millis(&part.value()?.parse()?)?);
        Ok(())
    })?;
    let first = first.unwrap_or(DEFAULT_BACKOFF_MS.0);
    let max = max.unwrap_or_else(|| first.max(DEFAULT_BACKOFF_MS.1));
    if max < first {
        return Err(meta.error("`max` of a backoff must be at least its `first`"));
    }
    Ok((first, max))
}

fn parse_resources(meta: &ParseNestedMeta<'_>) -> syn::Result<Resources> {
    let mut parsed = Resources { cpus: 1, memory_bytes: 0, custom: Vec::new() };
    meta.parse_nested_meta(|part| {
        let name = part.path.require_ident().map(Ident::unraw)?.to_string();
        match name.as_str() {
            "cpus" => {
                parsed.cpus = parse_number(&part)?;
                if parsed.cpus == 0 {
                    return Err(
                        part.error("a task needs at least one cpu: set `cpus` to 1 or more")
                    );
                }
            }
            "memory" => parsed.memory_bytes = units::parse_bytes(&part.value()?.parse()?)?,
            _ if parsed.custom.iter().any(|(there, _)| *there == name) => {
                return Err(part.error(format!("`{name}` is given twice")));
            }
            _ => parsed.custom.push((name, parse_number(&part)?)),
        }
        Ok(())
    })?;
    Ok(parsed)
}

impl TaskAttribute {
    /// The expression for the cache settings. `ignored` has a bit for each parameter that is left
    /// out of the key.
    pub(crate) fn quote_caching(&self, private: &Tokens, ignored: u8) -> Tokens {
        let depends_on = self.digest_with_dependencies(&quote!(#private::Digest(0)), private);
        let depends_on = quote_option((!self.depends_on.is_empty()).then_some(depends_on));
        quote_option(
            self.cache
                .as_ref()
                .map(|cache| cache.quote_task_caching(private, ignored, &depends_on)),
        )
    }

    /// The expression for the `CallOptions` of a function that returns `output`.
    pub(crate) fn quote_call_options(&self, private: &Tokens, output: &Type) -> Tokens {
        let retry_when = quote_option(self.retry_when.as_ref().map(|when| {
            quote_spanned!(when.span()=> #private::judge_of_output::<#output, _, _, _>(&#when))
        }));
        let equal_calls = quote_option(match (self.memo, self.defer) {
            (true, _) => Some(quote!(#private::EqualCalls::Memo)),
            (_, true) => {
                Some(quote!(#private::EqualCalls::Defer { key: ::core::option::Option::None }))
            }
            _ => None,
        });
        let group =
            quote_option(self.group.as_ref().map(|name| quote!(#private::Cow::Borrowed(#name))));
        let delay_ms = quote_option(self.delay_ms.map(|n| quote!(#n)));
        let deadline_ms = quote_option(self.deadline_ms.map(|n| quote!(#n)));
        let retries = quote_option(self.retries.map(|n| quote!(#n)));
        let backoff = quote_option(self.backoff.map(
            |(first_ms, max_ms)| quote!(#private::Backoff { first_ms: #first_ms, max_ms: #max_ms }),
        ));
        let timeout_ms = quote_option(self.timeout_ms.map(|n| quote!(#n)));
        let queue_timeout_ms = quote_option(self.queue_timeout_ms.map(|n| quote!(#n)));
        let priority = quote_option(self.priority.map(|n| quote!(#n)));
        let resources = quote_option(self.resources.as_ref().map(|resources| {
            let Resources { cpus, memory_bytes, custom } = resources;
            let custom = custom.iter().map(|(name, count)| quote!((#name, #count)));
            quote!(#private::CallResources::Constant(#private::TaskResources {
                cpus: #cpus,
                memory_bytes: #memory_bytes,
                custom: &[#(#custom),*],
            }))
        }));
        let idempotent = quote_option(self.idempotent.map(|flag| quote!(#flag)));
        let speculate = quote_option(self.speculate.map(|flag| quote!(#flag)));
        let replicas = quote_option(self.replicas.map(|n| quote!(#n)));
        quote!(#private::CallOptions {
            retries: #retries,
            backoff: #backoff,
            retry_when: #retry_when,
            equal_calls: #equal_calls,
            group: #group,
            delay_ms: #delay_ms,
            timeout_ms: #timeout_ms,
            queue_timeout_ms: #queue_timeout_ms,
            task_deadline_ms: #deadline_ms,
            priority: #priority,
            resources: #resources,
            idempotent: #idempotent,
            speculate: #speculate,
            replicas: #replicas,
            ..#private::CallOptions::UNSET
        })
    }

    /// Generates the expression that mixes the digests of the `depends_on` tasks into the digest
    /// expression `own`.
    pub(crate) fn digest_with_dependencies(&self, own: &Tokens, private: &Tokens) -> Tokens {
        let others = self.depends_on.iter().map(
            |other| quote_spanned!(other.span()=> <#other as #private::Source>::DIGEST.to_bytes()),
        );
        quote!(#own #(.bytes(&#others))*)
    }

    /// Returns a mask with one bit set for each parameter whose `Execution`s must finish before the
    /// task starts.
    pub(crate) fn wait_mask(&self, parameters: &[Parameter]) -> syn::Result<u8> {
        match &self.wait {
            None => Ok(0),
            Some(WaitFor::All) => Ok(u8::MAX),
            Some(WaitFor::Only(names)) => parameter_mask(names, parameters),
        }
    }

    /// A bit for each argument that is left out of the cache key.
    pub(crate) fn ignored_mask(&self, parameters: &[Parameter]) -> syn::Result<u8> {
        self.cache
            .as_ref()
            .map_or(Ok(0), |cache| parameter_mask(&cache.ignored_parameters, parameters))
    }
}

/// A mask with a bit for each parameter in `names`.
fn parameter_mask(names: &[Ident], parameters: &[Parameter]) -> syn::Result<u8> {
    let bit = |name: &Ident| {
        let place = parameters.iter().position(|parameter| parameter.name == *name);
        place.map(|place| 1u8 << place).ok_or_else(|| {
            syn::Error::new(name.span(), format!("`{name}` is not a parameter of the task"))
        })
    };
    names.iter().try_fold(0, |bits, name| Ok(bits | bit(name)?))
}

pub(crate) fn quote_option(value: Option<Tokens>) -> Tokens {
    match value {
        Some(value) => quote!(::core::option::Option::Some(#value)),
        None => quote!(::core::option::Option::None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(tokens: Tokens) -> String {
        TaskAttribute::parse(tokens).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn all_task_attribute_options_parse_together() {
        let parsed = TaskAttribute::parse(quote!(
            name = "a.b",
            retries = 3,
            backoff(first = "10ms", max = "1s"),
            when = busy,
            delay = "2s",
            recurrent,
            deadline = "1h",
            timeout = "30s",
            queue_timeout = "5m",
            priority = -4,
            resources(cpus = 2, memory = "2GiB", gpu = 1),
            idempotent = false,
            codec = "cbor",
            crate = crate::inner
        ))
        .unwrap();
        assert_eq!(parsed.name.as_ref().unwrap().value(), "a.b");
        assert_eq!((parsed.retries, parsed.backoff), (Some(3), Some((10, 1000))));
        assert!(parsed.retry_when.is_some() && parsed.recurrent);
        assert_eq!((parsed.delay_ms, parsed.deadline_ms), (Some(2000), Some(3_600_000)));
        assert_eq!((parsed.timeout_ms, parsed.queue_timeout_ms), (Some(30_000), Some(300_000)));
        assert_eq!((parsed.priority, parsed.idempotent), (Some(-4), Some(false)));
        let resources = parsed.resources.as_ref().unwrap();
        assert_eq!((resources.cpus, resources.memory_bytes), (2, 2 << 30));
        assert_eq!(resources.custom, [("gpu".to_owned(), 1)]);
        assert_eq!(parsed.codec.as_deref(), Some("cbor"));
        let krate = parsed.crate_path();
        assert_eq!(quote!(#krate).to_string(), "crate :: inner");
    }

    #[test]
    fn omitted_task_attribute_options_stay_unset() {
        let parsed = TaskAttribute::parse(Tokens::new()).unwrap();
        assert!(
            parsed.retries.is_none() && parsed.resources.is_none() && parsed.idempotent.is_none()
        );
    }

    #[test]
    fn parameter_names_in_task_attribute_options_are_converted_to_a_bit_mask() {
        let function = syn::parse_quote!(
            fn f(user: u8, product: &str, _: u8) {}
        );
        let parameters = crate::signature::parse_parameters(&function).unwrap();
        let waits = |tokens| TaskAttribute::parse(tokens).unwrap().wait_mask(&parameters);
        assert_eq!(waits(Tokens::new()).unwrap(), 0);
        assert_eq!(waits(quote!(wait)).unwrap(), u8::MAX);
        assert_eq!(waits(quote!(wait(product))).unwrap(), 0b10);
        assert_eq!(waits(quote!(wait(product, user))).unwrap(), 0b11);
        let error = waits(quote!(wait(produce))).unwrap_err().to_string();
        assert_eq!(error, "`produce` is not a parameter of the task");
        assert!(self::error(quote!(wait())).starts_with("`wait()` needs parameter names"));
        let ignored = |tokens| TaskAttribute::parse(tokens).unwrap().ignored_mask(&parameters);
        assert_eq!(ignored(quote!(cache)).unwrap(), 0);
        assert_eq!(ignored(quote!(cache(ignore(product), max_age = "1h"))).unwrap(), 0b10);
        ignored(quote!(cache(ignore(produce)))).unwrap_err();
        assert!(self::error(quote!(cache(ignore()))).ends_with("out of the cache key"));
        assert!(self::error(quote!(depends_on())).ends_with("tasks that this task calls directly"));
    }

    #[test]
    fn task_attribute_errors_suggest_a_fix() {
        assert!(error(quote!(retry = 3)).starts_with("#[task] takes `name`, `retries`"));
        assert!(error(quote!(memo, defer)).ends_with("remove one of the two options"));
        assert!(error(quote!(speculate, idempotent = false)).starts_with("`speculate` starts"));
        assert!(error(quote!(group = "")).starts_with("a group name"));
        for replicas in [quote!(0), quote!(9), quote!(256)] {
            assert_eq!(error(quote!(replicas = #replicas)), "`replicas` must be from 1 to 8");
        }
        assert!(error(quote!(when = busy)).ends_with("needs `retries = n`"));
        assert_eq!(error(quote!(retries = 3, retries = 4)), "`retries` is given twice");
        assert!(error(quote!(timeout = "5 parsecs")).starts_with("a time is a number"));
        assert_eq!(error(quote!(codec = "json")), "`codec` must be \"bincode\" or \"cbor\"");
        assert!(error(quote!(priority = 40000)).starts_with("a priority must be between"));
        assert!(error(quote!(backoff(first = "2s", max = "1s"))).starts_with("`max` of a backoff"));
    }
}
