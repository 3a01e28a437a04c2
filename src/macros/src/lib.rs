//! The attributes [`macro@boxed`] and [`macro@boxed_methods`], which make async functions cheaper to compile.

mod methods;

use proc_macro2::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{
    Error, FnArg, ItemFn, ItemImpl, Lifetime, ReturnType, Signature, parse_macro_input, parse_quote,
};

/// Turns an `async fn` into a function that returns a boxed `Send` future.
///
/// The body of an ordinary `async fn` is compiled again by every crate that awaits it. Behind a box it is compiled
/// once, with the optimization level of its own crate. Each call costs one allocation, so do not use this attribute
/// on functions that run for every record or partition.
///
/// As in any `async fn`, nothing runs before the first poll, and the future owns all arguments until it completes
/// or is dropped. A function with type parameters is rejected, because its callers compile it in any case.
///
/// All elided lifetimes become the lifetime of the future. A method that takes a borrowing type by value must name that
/// type's lifetime instead: `#[boxed('a)]` within `impl<'a>`.
///
/// ```
/// use std::sync::Arc;
///
/// #[quorate_macros::boxed]
/// async fn length(text: &str, _guard: Arc<()>) -> usize {
///     text.len()
/// }
///
/// let guard = Arc::new(());
/// let future = length("hello", guard.clone());
/// assert_eq!(Arc::strong_count(&guard), 2);
/// drop(future);
/// assert_eq!(Arc::strong_count(&guard), 1);
/// ```
#[proc_macro_attribute]
pub fn boxed(
    attribute: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let lifetime = parse_macro_input!(attribute as Option<Lifetime>);
    let function = parse_macro_input!(item as ItemFn);
    expand(function, lifetime)
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

/// Replaces `#[async_trait]` on the implementation of a trait that was declared with it, such as a gRPC service.
///
/// `async_trait` puts lifetime bounds on each method, and under such bounds rustc proves again for every method that
/// all types that its future can reach are `Send`. This attribute moves each body into a [`macro@boxed`] inherent method,
/// which has no bounds. A call costs one allocation, as with `async_trait`. Neither the implementation nor its methods
/// may have generic parameters. Arguments may borrow only through `&`, and a body must write `<Self as Trait>::Name` for an
/// associated type. The attributes of a method apply to the inherent method.
#[proc_macro_attribute]
pub fn boxed_methods(
    _attribute: proc_macro::TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    methods::expand(parse_macro_input!(item as ItemImpl))
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

fn expand(mut function: ItemFn, lifetime: Option<Lifetime>) -> syn::Result<TokenStream> {
    let signature = &mut function.sig;
    if signature.asyncness.take().is_none() || signature.generics.type_params().next().is_some() {
        let message = "#[boxed] needs an async function without type parameters";
        return Err(Error::new_spanned(&signature.ident, message));
    }

    // One lifetime needs no bounds. With bounds, rustc could not reuse its proofs that types are `Send` from one
    // function to the next, and checking a crate would take ten times as long.
    let lifetime = lifetime.unwrap_or_else(|| {
        signature.generics.params.push(parse_quote!('future));
        parse_quote!('future)
    });
    NameElidedLifetimes(&lifetime).visit_signature_mut(signature);

    let bindings = rebind_arguments(signature);
    let output = output_type(signature);
    signature.output = boxed_future(&output, &lifetime);

    let body = &function.block;
    function.block = parse_quote!({
        Box::pin(async move {
            // The first `return` fixes the block's type, which `?` and coercions in the body depend on.
            #[allow(unreachable_code)]
            if let Some(output) = None::<#output> {
                return output;
            }
            #(#bindings)*
            #body
        })
    });
    Ok(function.into_token_stream())
}

fn output_type(signature: &Signature) -> TokenStream {
    match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    }
}

fn boxed_future(output: &TokenStream, lifetime: &Lifetime) -> ReturnType {
    parse_quote! {
        -> ::std::pin::Pin<Box<dyn ::std::future::Future<Output = #output> + Send + #lifetime>>
    }
}

/// Returns the statements that move each argument into the future as a whole. An async block by itself captures only
/// the variables and fields that it uses, and the rest would be dropped before the first poll.
fn rebind_arguments(signature: &mut Signature) -> Vec<TokenStream> {
    let arguments = signature.inputs.iter_mut().enumerate();
    arguments
        .map(|(position, argument)| match argument {
            FnArg::Receiver(receiver) => {
                let name = receiver.self_token;
                quote!(let _ = &#name;)
            }
            FnArg::Typed(argument) => {
                let name = match &*argument.pat {
                    syn::Pat::Ident(pattern) => pattern.ident.clone(),
                    _ => format_ident!("argument_{position}"),
                };
                let pattern = std::mem::replace(&mut *argument.pat, parse_quote!(#name));
                quote!(let _ = &#name; let #pattern = #name;)
            }
        })
        .collect()
}

/// Replaces each elided lifetime with this one.
struct NameElidedLifetimes<'a>(&'a Lifetime);

impl VisitMut for NameElidedLifetimes<'_> {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| self.0.clone());
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(|| self.0.clone());
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.0.clone();
        }
    }
}
