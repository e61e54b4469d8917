//! Writes the implementations that a declaration stands for.

use proc_macro2::TokenStream;
use quote::quote;
use syn::DeriveInput;

use crate::attribute::{Declaration, Kind};

impl Declaration {
    pub(crate) fn expand(&self, item: &DeriveInput) -> TokenStream {
        let (message, (generics, arguments, bounds)) =
            (&item.ident, item.generics.split_for_impl());
        let implement = |name: TokenStream, items: TokenStream| {
            quote! {
                #[automatically_derived]
                impl #generics ::postrider::#name for #message #arguments #bounds { #items }
            }
        };
        let own = match self.kind {
            Kind::Task => implement(quote!(Task), self.task()),
            Kind::Event => implement(quote!(Event), self.event()),
            Kind::Request | Kind::Command | Kind::Query => {
                implement(quote!(Request), self.request())
            }
            Kind::Saga => {
                let (named, signals) =
                    (self.named(&quote!(Output), "output"), self.option("signals"));
                let tag = self.tag();
                let input = implement(
                    quote!(saga::SagaInput),
                    quote! {
                        #named
                        #tag
                        #(const SIGNALS: ::core::option::Option<&'static [&'static str]> = ::core::option::Option::Some(&#signals);)*
                    },
                );
                let status = self.option("status");
                let status = status
                    .map(|it| implement(quote!(saga::SagaWithStatus), quote!(type Status = #it;)));
                return quote! { #input #(#status)* };
            }
            Kind::Signal => {
                return implement(quote!(saga::Signal), self.named(&quote!(Reply), "reply"));
            }
        };
        let result =
            self.output().map(|it| implement(quote!(TaskWithResult), quote!(type Output = #it;)));
        let output = self.type_or_unit("output");
        let step = (self.kind == Kind::Task)
            .then(|| implement(quote!(saga::TaskStep), quote!(type Value = #output;)));
        let encoding = self.option("encoding");
        let task = self.kept_task().map(|task| task.expand(item));
        let has_no_reply = self.kept_task().is_some_and(|task| task.output().is_none());
        let unit = has_no_reply.then(|| {
            implement(
                quote!(app::HasResult),
                quote!(
                    type Value = ();
                ),
            )
        });
        let route = self.option("kept").map(|_| {
            quote! {
                fn route<S: ::core::clone::Clone + ::core::marker::Send + ::core::marker::Sync + 'static>(
                    service: ::postrider::app::ServiceBuilder<S>,
                    handler: ::postrider::app::EntityHandler<Self>,
                ) -> ::postrider::app::ServiceBuilder<S> {
                    let is_pure = handler.is_pure;
                    service.kept_command(handler.into_function()).pure_task::<Self>(is_pure)
                }
            }
        });
        let route = quote!(#(#route)*);
        let entity =
            self.option("entity").map(|_| implement(quote!(app::EntityCommand), route.clone()));
        quote! { #own #result #unit #step #task #(#entity)* #(::postrider::encoded!(#encoding: #message);)* }
    }

    /// Returns the stored task that a kept command also is.
    fn kept_task(&self) -> Option<Self> {
        let mut options = self.options.clone();
        let stored = options.remove("kept")?;
        options.remove("encoding");
        options.remove("entity");
        let output = options.remove("reply").map(|reply| ("output".to_owned(), reply));
        options.extend(output.into_iter().chain([("stored".to_owned(), stored)]));
        Some(Self { kind: Kind::Task, name: self.name.clone(), options })
    }

    /// Has at most one item, for a repetition in `quote!`.
    fn option(&self, name: &str) -> impl Iterator<Item = &TokenStream> {
        self.options.get(name).into_iter()
    }

    fn tag(&self) -> TokenStream {
        let tag = self.option("tag");
        quote! {
            #(fn declared_tag(&self) -> ::core::option::Option<::std::string::String> {
                ::core::option::Option::Some(::postrider::work_queue::key_text(self, #tag))
            })*
        }
    }

    fn type_or_unit(&self, option: &str) -> TokenStream {
        self.options.get(option).cloned().unwrap_or_else(|| quote!(()))
    }

    fn named(&self, associated: &TokenStream, option: &str) -> TokenStream {
        let (name, value) = (&self.name, self.type_or_unit(option));
        quote! {
            const NAME: &'static str = #name;
            type #associated = #value;
        }
    }

    fn output(&self) -> Option<&TokenStream> {
        self.option("output").find(|it| it.to_string() != "()")
    }

    fn history(&self, constant: &TokenStream, kind: &TokenStream) -> TokenStream {
        let [version, earlier, formerly] =
            ["version", "earlier", "formerly"].map(|it| self.option(it));
        quote! {
            #(const #constant: u32 = #version;)*
            #(const FORMER_NAMES: &'static [&'static str] = &#formerly;)*
            #(fn earlier() -> ::postrider::Earlier<Self> { ::postrider::Earlier::#kind(#earlier) })*
        }
    }

    fn task(&self) -> TokenStream {
        let (name, queue, priority) = (&self.name, self.option("queue"), self.option("priority"));
        let stored = ["stored", "unique_until_started", "tag"]
            .into_iter()
            .flat_map(|it| self.option(it))
            .take(1);
        let tag = self.tag();
        let stored = stored.map(|_| quote!(true));
        let unique = self.option("unique").map(|key| (quote!(Unique), key));
        let until_started =
            self.option("unique_until_started").map(|key| (quote!(UntilStarted), key));
        let key = unique.chain(until_started).map(|(kind, key)| {
            quote! {
                fn declared_key(&self) -> ::core::option::Option<::postrider::work_queue::TaskKey> {
                    let key = ::postrider::work_queue::key_text(self, #key);
                    ::core::option::Option::Some(::postrider::work_queue::TaskKey::#kind(key))
                }
            }
        });
        let has_output = self.output().is_some();
        let kind = if has_output { quote!(task_with_result) } else { quote!(task) };
        let history = self.history(&quote!(PARAMS_VERSION), &kind);
        quote! {
            const TYPE: &'static str = #name;
            const DECLARES_OUTPUT: bool = #has_output;
            #tag
            #(const QUEUE: &'static str = #queue;)*
            #(const IS_STORED: bool = #stored;)*
            #(const TASK_PRIORITY: ::core::option::Option<u8> = ::core::option::Option::Some(#priority);)*
            #(#key)*
            #history
        }
    }

    fn event(&self) -> TokenStream {
        let (name, has_key) = (&self.name, self.options.contains_key("key"));
        let key = self.option("key").filter(|field| !field.is_empty());
        let history = self.history(&quote!(VERSION), &quote!(event));
        let ignored = self.option("ignores");
        quote! {
            const TYPE: &'static str = #name;
            const DECLARES_KEY: ::core::option::Option<bool> = ::core::option::Option::Some(#has_key);
            #(const IGNORED_FIELDS: &'static [&'static str] = &#ignored;)*
            #history
            #(fn aggregate_id(&self) -> ::core::option::Option<::std::borrow::Cow<'_, str>> {
                ::core::option::Option::Some(::std::string::ToString::to_string(&self.#key).into())
            })*
        }
    }

    fn request(&self) -> TokenStream {
        let (name, service) = (&self.name, self.option("service"));
        let entity = self.option("entity");
        let is_idempotent =
            ["idempotent", "entity"].iter().any(|option| self.options.contains_key(*option));
        let (reply, kept) = (self.type_or_unit("reply"), self.option("kept"));
        let history = self.history(&quote!(PARAMS_VERSION), &quote!(request));
        let receiver = match self.kind {
            Kind::Command => quote!(CommandBus),
            Kind::Query => quote!(QueryBus),
            _ => quote!(Service(#(#service)*)),
        };
        quote! {
            const METHOD: &'static str = #name;
            const SENT_TO: ::postrider::rpc::SentTo = ::postrider::rpc::SentTo::#receiver;
            const IDEMPOTENT: bool = #is_idempotent;
            #(const ENTITY_TYPE: ::core::option::Option<&'static str> = ::core::option::Option::Some(#entity);)*
            #(const IS_KEPT_COMMAND: bool = #kept;)*
            type Reply = #reply;
            #history
        }
    }
}
