//! Expands [`macro@crate::boxed_methods`].

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Error, FnArg, ImplItem, ImplItemFn, ItemFn, ItemImpl, Lifetime, Path, parse_quote};

pub(crate) fn expand(mut block: ItemImpl) -> syn::Result<TokenStream> {
    let Some((trait_path, _)) = block.trait_.clone() else {
        let message = "#[boxed_methods] needs the implementation of a trait";
        return Err(Error::new_spanned(&block.self_ty, message));
    };

    let mut bodies = Vec::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && method.sig.asyncness.is_some()
        {
            bodies.push(move_body(method, &trait_path)?);
        }
    }

    let self_type = &block.self_ty;
    Ok(quote! {
        #[allow(non_snake_case)]
        impl #self_type {
            #(#bodies)*
        }

        #block
    })
}

/// Returns an inherent method with the body of `method`, and changes `method` to call it.
fn move_body(method: &mut ImplItemFn, trait_path: &Path) -> syn::Result<TokenStream> {
    let trait_name = &trait_path.segments[trait_path.segments.len() - 1].ident;
    let name = format_ident!("{trait_name}_{}", method.sig.ident);
    let mut body = ItemFn {
        attrs: std::mem::take(&mut method.attrs),
        vis: syn::Visibility::Inherited,
        modifiers: syn::FnModifiers::default(),
        sig: method.sig.clone(),
        block: Box::new(method.block.clone()),
    };
    body.sig.ident = name.clone();
    QualifyAssociatedTypes(trait_path).visit_signature_mut(&mut body.sig);

    let signature = &mut method.sig;
    let mut arguments = Vec::new();
    for (position, argument) in signature.inputs.iter_mut().enumerate() {
        match argument {
            FnArg::Receiver(receiver) => {
                let name = receiver.self_token;
                arguments.push(quote!(#name));
            }
            FnArg::Typed(argument) => {
                let name = format_ident!("argument_{position}");
                *argument.pat = parse_quote!(#name);
                arguments.push(quote!(#name));
            }
        }
    }
    method.block = parse_quote!({ Self::#name(#(#arguments),*) });

    // This is the signature that `async_trait` has given the trait's method.
    let mut lifetimes = NumberElidedLifetimes(Vec::new());
    for argument in &mut signature.inputs {
        lifetimes.visit_fn_arg_mut(argument);
    }
    let lifetimes = lifetimes.0;
    signature.asyncness = None;
    signature.generics = parse_quote!(<#(#lifetimes,)* 'future>);
    signature.generics.where_clause = parse_quote!(where #(#lifetimes: 'future,)* Self: 'future);
    let output = crate::output_type(signature);
    signature.output = crate::boxed_future(&output, &parse_quote!('future));

    crate::expand(body, None)
}

/// Changes `Self::Name` to `<Self as Trait>::Name`, which is also valid outside the trait's implementation.
struct QualifyAssociatedTypes<'a>(&'a Path);

impl VisitMut for QualifyAssociatedTypes<'_> {
    fn visit_type_path_mut(&mut self, type_path: &mut syn::TypePath) {
        visit_mut::visit_type_path_mut(self, type_path);

        let segments = &type_path.path.segments;
        if segments.len() == 2 && segments[0].ident == "Self" {
            let trait_path = self.0;
            let name = &segments[1];
            *type_path = parse_quote!(<Self as #trait_path>::#name);
        }
    }
}

/// Gives each reference without a lifetime one of its own, and collects these.
struct NumberElidedLifetimes(Vec<Lifetime>);

impl NumberElidedLifetimes {
    fn add(&mut self) -> Lifetime {
        let lifetime = Lifetime::new(&format!("'life{}", self.0.len()), Span::call_site());
        self.0.push(lifetime.clone());
        lifetime
    }
}

impl VisitMut for NumberElidedLifetimes {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| self.add());
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(|| self.add());
        visit_mut::visit_type_reference_mut(self, reference);
    }
}
