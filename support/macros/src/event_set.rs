//! The derive for an enum of events.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Error, Fields, Ident, Result, Type};

pub(crate) fn expand(item: &DeriveInput) -> Result<TokenStream> {
    let shape =
        "a set is an enum without generics, whose variants each contain one event: `Paid(Paid)`";
    let set = &item.ident;
    let (variants, events) = variants(item).ok_or_else(|| Error::new_spanned(set, shape))?;
    Ok(quote! {
        const _: () = {
            use ::core::{option::Option::{self, None, Some}, result::Result::{self, Ok}};
            use ::postrider::{Event as __Event, pubsub as __pubsub};

            #[automatically_derived]
            impl __pubsub::EventSet for #set {
                const TYPES: &'static [&'static str] = &{
                    let mut names = [""; #(1 + <#events as __Event>::FORMER_NAMES.len())+*];
                    let _rest = names.as_mut_slice();
                    #(
                        let former = <#events as __Event>::FORMER_NAMES;
                        let (own, _rest) = _rest.split_at_mut(1 + former.len());
                        own[0] = <#events as __Event>::TYPE;
                        own.split_at_mut(1).1.copy_from_slice(former);
                    )*
                    names
                };

                const LISTS_FORMER_NAMES: bool = true;

                const LACKS_KEY: bool = #(<#events as __pubsub::EventSet>::LACKS_KEY)||*;

                fn keyed_type() -> Option<&'static str> {
                    None #(.or_else(<#events as __pubsub::EventSet>::keyed_type))*
                }

                fn decode(event: &__pubsub::RawEvent) -> Result<Option<Self>, ::postrider::codec::CodecError> {
                    let name = event.event_type();
                    let variants = [#((
                        name == <#events as __Event>::TYPE,
                        <#events as __Event>::FORMER_NAMES.contains(&name),
                        <#events as __Event>::VERSION,
                        (|it| Ok(<#events as __pubsub::EventSet>::decode(it)?.map(Self::#variants)))
                            as fn(&__pubsub::RawEvent) -> _,
                    )),*];
                    // Several variants may be versions of one type.
                    let named = variants.iter().filter(|it| it.0 || it.1);
                    match named.min_by_key(|it| (it.2 < event.version(), it.2.abs_diff(event.version()), !it.0)) {
                        Some(variant) => variant.3(event),
                        None => Ok(None),
                    }
                }

                fn variant(&self) -> __pubsub::EventVariant<'_> {
                    match self { #(Self::#variants(event) => __pubsub::EventVariant::of(event),)* }
                }
            }
        };
    })
}

fn variants(item: &DeriveInput) -> Option<(Vec<&Ident>, Vec<&Type>)> {
    let Data::Enum(data) = &item.data else { return None };
    let variants = data.variants.iter().map(|variant| match &variant.fields {
        Fields::Unnamed(it) if it.unnamed.len() == 1 => Some((&variant.ident, &it.unnamed[0].ty)),
        _ => None,
    });
    (item.generics.params.is_empty() && !data.variants.is_empty()).then(|| variants.collect())?
}
