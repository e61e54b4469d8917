//! Reads an attribute such as `#[task("resize", stored)]`.

use std::collections::BTreeMap;

use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::{
    DeriveInput, Error, Expr, Ident, LitStr, Member, Result, Token, Type,
    ext::IdentExt,
    parse::{Parse, ParseStream},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Task,
    Event,
    Request,
    Command,
    Query,
    Saga,
    Signal,
}

impl Kind {
    const fn attribute(self) -> &'static str {
        match self {
            Self::Task => "task",
            Self::Event => "event",
            Self::Request => "request",
            Self::Command => "command",
            Self::Query => "query",
            Self::Saga => "saga",
            Self::Signal => "signal",
        }
    }

    fn options(self) -> Vec<&'static str> {
        let own: &[_] = match self {
            Self::Task => {
                &["output", "stored", "queue", "priority", "unique", "unique_until_started", "tag"]
            }
            Self::Event => &["key", "ignores"],
            Self::Request => &["service", "reply", "idempotent"],
            Self::Command => &["entity", "reply", "idempotent", "kept"],
            Self::Query => &["reply"],
            Self::Saga => return vec!["output", "signals", "status", "tag"],
            Self::Signal => return vec!["reply"],
        };
        [own, &["version", "earlier", "formerly", "encoding"]].concat()
    }
}

pub(crate) struct Declaration {
    pub(crate) kind: Kind,
    /// It has no default, because renaming a type must not change its messages.
    pub(crate) name: LitStr,
    /// The value of each option, as its place in the trait needs it.
    pub(crate) options: BTreeMap<String, TokenStream>,
}

impl Declaration {
    pub(crate) fn of(kind: Kind, item: &DeriveInput) -> Result<Self> {
        let word = kind.attribute();
        let unnamed =
            format!("begin with the name that the {word} has on the wire: #[{word}(\"name\")]");
        let mut attributes = item.attrs.iter().filter(|it| it.path().is_ident(word));
        let first = attributes.next().ok_or_else(|| Error::new_spanned(&item.ident, &unnamed))?;
        if let Some(second) = attributes.next() {
            return Err(Error::new_spanned(
                second,
                format!("put all options into one #[{word}(…)]"),
            ));
        }
        let declaration = first.parse_args_with(|input: ParseStream<'_>| {
            let name = input.parse().map_err(|error| Error::new(error.span(), &unnamed))?;
            Ok(Self { kind, name, options: options(kind, input)? })
        })?;
        match declaration.problem() {
            Some(problem) => Err(Error::new_spanned(first, problem)),
            None => Ok(declaration),
        }
    }

    fn problem(&self) -> Option<&'static str> {
        let has = |option| self.options.contains_key(option);
        if !(1..=255).contains(&self.name.value().len()) {
            Some("the name must have 1 to 255 bytes")
        } else if self.kind == Kind::Request && !has("service") {
            Some("name the service that answers: add `service = \"name\"`")
        } else if has("unique") && has("unique_until_started") {
            Some("a task has one kind of key: remove `unique` or `unique_until_started`")
        } else if has("earlier") && !has("version") {
            Some("a type with an earlier form needs a higher version: add `version = 2`")
        } else {
            None
        }
    }
}

fn options(kind: Kind, input: ParseStream<'_>) -> Result<BTreeMap<String, TokenStream>> {
    let (known, mut options) = (kind.options(), BTreeMap::new());
    while !input.is_empty() {
        input.parse::<Token![,]>()?;
        if input.is_empty() {
            break;
        }
        let span = input.span();
        let name = Ident::parse_any(input).map(|it| it.to_string()).unwrap_or_default();
        if !known.contains(&&*name) {
            return Err(Error::new(
                span,
                format!("expected one of the options {}", known.join(", ")),
            ));
        }
        if options.insert(name.clone(), value(&name, input)?).is_some() {
            return Err(Error::new(span, format!("`{name}` is set twice")));
        }
    }
    Ok(options)
}

fn value(option: &str, input: ParseStream<'_>) -> Result<TokenStream> {
    if matches!(option, "stored" | "idempotent" | "kept") {
        return Ok(quote!(true));
    }
    // A bare `key` names no field.
    if option == "key" && !input.peek(Token![=]) {
        return Ok(TokenStream::new());
    }
    input.parse::<Token![=]>()?;
    Ok(match option {
        "output" | "reply" | "encoding" | "status" => input.parse::<Type>()?.into_token_stream(),
        "signals" => {
            let list;
            syn::bracketed!(list in input);
            let signals = list.parse_terminated(<Type as Parse>::parse, Token![,])?.into_iter();
            quote!([#(<#signals as ::postrider::saga::Signal>::NAME),*])
        }
        "key" => input.parse::<Member>()?.into_token_stream(),
        "earlier" if !input.peek(Token![|]) => {
            let earlier: Type = input.parse()?;
            quote!(<Self as ::core::convert::From<#earlier>>::from)
        }
        "formerly" | "ignores" if input.peek(LitStr) => {
            let name: LitStr = input.parse()?;
            quote!([#name])
        }
        _ => input.parse::<Expr>()?.into_token_stream(),
    })
}
