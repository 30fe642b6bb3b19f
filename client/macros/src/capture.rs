//! `capture!([a, b] |item| body)`: a closure that holds its variables in encoded form.
//!
//! The body becomes an inner closure that takes the variables as parameters. So any variable that
//! it still captures is one that the user has forgotten to list.

use proc_macro2::{Group, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::parse::{Parse, ParseStream};
use syn::punctuated::Punctuated;
use syn::{Expr, ExprClosure, Ident, Pat, Token, bracketed, token};

const USAGE: &str = "expected a list and a closure, as in `capture!([a, n = self.n] |item| …)`";

pub(crate) struct Capture {
    /// The path of the crate `allhands`.
    library: TokenTree,
    variables: Punctuated<Variable, Token![,]>,
    closure: ExprClosure,
}

struct Variable {
    name: Ident,
    value: TokenStream,
}

impl Parse for Variable {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let name = Ident::parse_any(input).map_err(|_| input.error(USAGE))?;
        let value = match input.parse::<Option<Token![=]>>()? {
            Some(_) => input.parse::<Expr>()?.into_token_stream(),
            None if input.is_empty() || input.peek(Token![,]) => name.to_token_stream(),
            None => return Err(input.error(USAGE)),
        };
        Ok(Self { name, value })
    }
}

impl Parse for Capture {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let library = input.parse()?;
        if !input.peek(token::Bracket) {
            return Err(input.error(USAGE));
        }
        let list;
        bracketed!(list in input);
        let variables = Punctuated::parse_terminated(&list)?;
        input.parse::<Option<Token![,]>>()?;
        let closure: ExprClosure = input.parse()?;
        input.parse::<Option<Token![,]>>()?;
        if let Some(keyword) = closure.asyncness {
            return Err(syn::Error::new(keyword.span, "the closure of a loop cannot be `async`"));
        }
        Ok(Self { library, variables, closure })
    }
}

impl Capture {
    pub(crate) fn expand(self) -> TokenStream {
        let Self { library, variables, closure } = self;
        let ExprClosure { inputs_begin, inputs, output, body, .. } = closure;
        let private = quote!(#library::__private::captures);
        // An error about a variable points at its name.
        let listed = variables.iter().map(|Variable { name, value }| {
            let capture =
                Ident::new("variable_to_capture", Span::mixed_site().located_at(name.span()));
            quote_spanned!(capture.span()=> #capture((&&&#private::Variable(&(#value))).listed()))
        });
        let names =
            variables.iter().fold(quote!(()), |all, Variable { name, .. }| quote!((#all, #name)));
        let texts = variables.iter().map(|variable| variable.name.to_string());
        let arguments: Vec<Ident> = (0..inputs.len())
            .map(|at| format_ident!("argument{at}", span = Span::mixed_site()))
            .collect();
        let (patterns, types): (Vec<_>, Vec<_>) = inputs.iter().map(split_type).unzip();
        // Errors about this closure point at the user's.
        let mut inner =
            quote_spanned!(inputs_begin.span=> move |#names, (#(#patterns,)*)| #output #body);
        if variables.iter().any(|variable| variable.name == "self") {
            inner = rename_self(inner);
        }
        quote_spanned!(Span::mixed_site()=> {
            let captures = {
                use #private::{ListCopy as _, ListOther as _, ListReference as _};
                // An error names this function, where it would name one of the library's own.
                #[allow(dead_code)]
                fn variable_to_capture<'v, V, T: #library::Capturable<T> + ?Sized>(
                    listed: #private::List<V, &'v T>,
                ) -> #private::List<V, T::Then<&'v T>, T::Then<V>> {
                    listed.checked()
                }
                #private::List::EMPTY #(.and(#listed))* .encode()
            };
            move |#(#arguments #types),*| captures.call(&[#(#texts),*], (#(#arguments,)*), #inner)
        })
    }
}

/// Splits a parameter into its pattern and its `: Type`, if it has one.
fn split_type(parameter: &Pat) -> (&Pat, Option<TokenStream>) {
    let Pat::Type(typed) = parameter else { return (parameter, None) };
    let ty = &typed.ty;
    (&typed.pat, Some(quote!(: #ty)))
}

/// Gives the variable `self` another name, because a closure's parameter cannot have that one.
fn rename_self(tokens: TokenStream) -> TokenStream {
    let mut renamed = TokenStream::new();
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        let begins_path =
            matches!(tokens.peek(), Some(TokenTree::Punct(it)) if it.as_char() == ':');
        renamed.extend([match token {
            TokenTree::Ident(name) if name == "self" && !begins_path => {
                Ident::new("captured_self", name.span()).into()
            }
            TokenTree::Group(group) => {
                let mut inner = Group::new(group.delimiter(), rename_self(group.stream()));
                inner.set_span(group.span());
                inner.into()
            }
            other => other,
        }]);
    }
    renamed
}
