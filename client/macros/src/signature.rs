//! Checks that a function's signature is valid for a task, and finds the type that is sent to
//! workers for each parameter.

use proc_macro2::Span;
use quote::format_ident;
use syn::spanned::Spanned;
use syn::visit::Visit;
use syn::visit_mut::VisitMut;
use syn::{
    Error, FnArg, GenericParam, Generics, Ident, ItemFn, Lifetime, Pat, ReceiverKind, ReturnType,
    Safety, Signature, Type, TypeImplTrait, TypeReference, parse_quote,
};

/// The maximum number of parameters, as in `allhands::Function`.
const PARAMETERS_MAX: usize = 8;

/// One parameter of a task.
pub(crate) struct Parameter {
    /// The parameter's name in generated functions. It is the original name if the pattern is an
    /// identifier, and `argN` otherwise.
    pub(crate) name: Ident,
    /// The parameter's type, without its outer reference.
    pub(crate) ty: Type,
    /// Whether the function takes this parameter by reference.
    pub(crate) is_reference: bool,
}

/// Returns the function's parameters, or an error if the signature is not valid for a task.
pub(crate) fn parse_parameters(function: &ItemFn) -> syn::Result<Vec<Parameter>> {
    let signature = &function.sig;
    let mut errors = Errors::default();
    reject_unsupported(signature, &mut errors);
    let mut parameters = Vec::new();
    for (place, input) in signature.inputs.iter().enumerate() {
        match input {
            FnArg::Receiver(receiver) => {
                let method = &signature.ident;
                let call = match receiver.kind {
                    ReceiverKind::Reference(..) => {
                        format!("`delayed(|value: T| value.{method}())`")
                    }
                    _ => format!("`delayed(T::{method})`"),
                };
                let message = "#[task] goes on free functions. For a method of `T` write";
                errors.add(receiver.span(), &format!("{message} {call}"));
            }
            FnArg::Typed(typed) => {
                reject_impl_trait(&typed.ty, "parameter", &mut errors);
                parameters.push(parse_parameter(place, &typed.pat, &typed.ty, &mut errors));
            }
        }
    }
    if parameters.len() > PARAMETERS_MAX {
        let ninth = signature.inputs[PARAMETERS_MAX].span();
        errors
            .add(ninth, "a task has eight parameters at most: put several into a struct or tuple");
    }
    errors.into_result()?;
    Ok(parameters)
}

fn reject_unsupported(signature: &Signature, errors: &mut Errors) {
    if signature.ident.to_string().starts_with("r#") {
        errors.add(
            signature.ident.span(),
            "a task cannot have a raw identifier as its name: rename the function",
        );
    }
    if let Safety::Unsafe(keyword) = &signature.safety {
        let message = "a task cannot be `unsafe`: put the unsafe call into a safe function";
        errors.add(keyword.span(), message);
    }
    if let Some(abi) = &signature.abi {
        errors.add(abi.span(), "a task cannot be `extern`: call it from an ordinary function");
    }
    if let Some(variadic) = &signature.variadic {
        errors.add(
            variadic.span(),
            "a task cannot be variadic: give it a fixed number of parameters",
        );
    }
    let ReturnType::Type(_, output) = &signature.output else {
        return;
    };
    reject_impl_trait(output, "result", errors);
    if let Type::Reference(reference) = output.as_ref() {
        errors.add(
            reference.span(),
            "a task cannot return a reference: its result is sent to another process, so return \
             an owned value",
        );
    }
}

fn parse_parameter(place: usize, pattern: &Pat, ty: &Type, errors: &mut Errors) -> Parameter {
    let name = match pattern {
        Pat::Ident(ident) if ident.subpat.is_none() => ident.ident.clone(),
        _ => format_ident!("arg{place}", span = pattern.span()),
    };
    let (mut ty, is_reference) = match ty {
        Type::Reference(TypeReference { mutability: Some(mutability), .. }) => {
            errors.add(
                mutability.span(),
                "a task cannot take `&mut`, because it runs in another process: take the argument \
                 by value and return it",
            );
            (ty.clone(), false)
        }
        Type::Reference(reference) => (reference.elem.as_ref().clone(), true),
        owned => (owned.clone(), false),
    };
    MakeLifetimesStatic.visit_type_mut(&mut ty);
    Parameter { name, ty, is_reference }
}

fn reject_impl_trait(ty: &Type, what: &str, errors: &mut Errors) {
    struct ImplTraitFinder<'a>(&'a mut Errors, &'a str);

    impl Visit<'_> for ImplTraitFinder<'_> {
        fn visit_type_impl_trait(&mut self, found: &TypeImplTrait) {
            let what = self.1;
            let message = format!(
                "a task's {what} cannot be `impl Trait`: write a generic `T` (or the type) in \
                 place of `impl`"
            );
            self.0.add(found.span(), &message);
        }
    }

    ImplTraitFinder(errors, what).visit_type(ty);
}

/// Replaces all lifetimes by `'static`, because values that are sent cannot borrow.
struct MakeLifetimesStatic;

impl VisitMut for MakeLifetimesStatic {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        *lifetime = Lifetime::new("'static", lifetime.span());
    }

    fn visit_type_fn_ptr_mut(&mut self, _: &mut syn::TypeFnPtr) {
        // A `fn` pointer type binds its own lifetimes, so leave those unchanged.
    }
}

/// Whether the type is named `Result`. That includes aliases such as `io::Result`.
pub(crate) fn is_result(output: &Type) -> bool {
    let Type::Path(path) = output else { return false };
    path.path.segments.last().is_some_and(|last| last.ident == "Result")
}

/// The type that the function returns.
pub(crate) fn return_type(signature: &Signature) -> Type {
    match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, ty) => {
            let mut ty = ty.as_ref().clone();
            MakeLifetimesStatic.visit_type_mut(&mut ty);
            ty
        }
    }
}

/// The generics of the generated functions: types and constants, no lifetimes.
pub(crate) fn generics_without_lifetimes(signature: &Signature) -> Generics {
    let mut generics = signature.generics.clone();
    let kept = |parameter: &GenericParam| !matches!(parameter, GenericParam::Lifetime(_));
    generics.params = generics.params.into_iter().filter(kept).collect();
    if let Some(bounds) = &mut generics.where_clause {
        let kept = |bound: &syn::WherePredicate| !matches!(bound, syn::WherePredicate::Lifetime(_));
        bounds.predicates =
            std::mem::take(&mut bounds.predicates).into_iter().filter(kept).collect();
    }
    MakeLifetimesStatic.visit_generics_mut(&mut generics);
    generics
}

/// Accumulates errors, so that the compiler reports all of them at once.
#[derive(Default)]
struct Errors(Option<Error>);

impl Errors {
    fn add(&mut self, span: Span, message: &str) {
        let error = Error::new(span, message);
        match &mut self.0 {
            Some(all) => all.combine(error),
            None => self.0 = Some(error),
        }
    }

    fn into_result(self) -> syn::Result<()> {
        self.0.map_or(Ok(()), Err)
    }
}
