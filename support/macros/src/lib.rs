//! Derive macros that declare your types as messages of Postrider, such as tasks and events.
//!
//! Depend on the crate `postrider`, and import the macros from `postrider::prelude`.

mod attribute;
mod event_set;
mod expand;

use proc_macro::TokenStream;

use self::attribute::{Declaration, Kind};

/// Declares a task: `#[task("resize", output = Thumbnail, stored)]`.
///
/// | option | meaning | default |
/// |---|---|---|
/// | `output = Type` | the result of its handler | none |
/// | `stored` | its status and result are kept in the store | they are not |
/// | `queue = "name"` | its queue | its oldest name |
/// | `priority = 9` | its priority, unless a submission has one | 4 |
/// | `tag = function` | its tag, from a function or closure of `&Self` that returns any `Display`. It is then stored | none |
/// | `unique_until_started = function` | its key, from a function or closure of `&Self` that returns any `Display`. It is then stored | none |
/// | `unique = function` | the same, for a key that also holds while the task runs | none |
/// | `version = 2` | its version | 1 |
/// | `earlier = Type` | its earlier form, converted by `From`; or a closure that converts it | none |
/// | `formerly = ["name"]` | its former names, the oldest first | none |
/// | `encoding = Type` | its encoding, in place of serde's derives | the codec of the sender |
#[doc(alias = "job")]
#[proc_macro_derive(Task, attributes(task))]
pub fn task(item: TokenStream) -> TokenStream {
    derive(Kind::Task, item)
}

/// Declares an event: `#[event("order.placed", key = order_id)]`. The optional `key` is the field by which events are ordered.
/// For an event that an entity publishes, a bare `key` means the ID of that entity. A durable subscription to an event with a key
/// must choose `ordered_by_key` or `unordered`.
///
/// `ignores = ["name"]` lists the fields that stored events may have although the type lacks them, such as removed ones.
///
/// It also has the options `version`, `earlier`, `formerly` and `encoding` of [`Task`](macro@Task).
#[proc_macro_derive(Event, attributes(event))]
pub fn event(item: TokenStream) -> TokenStream {
    derive(Kind::Event, item)
}

/// Declares a call: `#[request("get_account", service = "billing", reply = Account)]`. The default reply is `()`. With the
/// option `idempotent`, it is sent again if its outcome is unknown.
///
/// It also has the options `version`, `earlier`, `formerly` and `encoding` of [`Task`](macro@Task).
#[proc_macro_derive(Request, attributes(request))]
pub fn request(item: TokenStream) -> TokenStream {
    derive(Kind::Request, item)
}

/// Declares a command: `#[command("rename_user", entity = "user", reply = u64)]`.
///
/// | option | meaning | default |
/// |---|---|---|
/// | `reply = Type` | the result of its handler | `()` |
/// | `idempotent` | it is sent again if its outcome is unknown | it is not |
/// | `kept` | it is also a stored task with the same name, so that it can wait for its service | it is not |
/// | `entity = "type"` | the type of its entity, for `decide`. It is then idempotent, and kept commands keep their order | none |
///
/// It also has the options `version`, `earlier`, `formerly` and `encoding` of [`Task`](macro@Task).
#[proc_macro_derive(Command, attributes(command))]
pub fn command(item: TokenStream) -> TokenStream {
    derive(Kind::Command, item)
}

/// Declares a query: `#[query("get_user", reply = User)]`.
///
/// It also has the options `version`, `earlier`, `formerly` and `encoding` of [`Task`](macro@Task).
#[proc_macro_derive(Query, attributes(query))]
pub fn query(item: TokenStream) -> TokenStream {
    derive(Kind::Query, item)
}

/// Declares the input of a saga: `#[saga("take_order", output = Parcel)]`.
///
/// | option | meaning | default |
/// |---|---|---|
/// | `output = Type` | the result of its function | `()` |
/// | `signals = [Add, CheckOut]` | the signals that it receives; code that sends another one does not build | any |
/// | `tag = function` | its tag, from a function or closure of `&Self` that returns any `Display` | that of its parent |
/// | `status = Type` | the status that its function sets | none is declared |
#[doc(alias = "workflow")]
#[proc_macro_derive(Saga, attributes(saga))]
pub fn saga(item: TokenStream) -> TokenStream {
    derive(Kind::Saga, item)
}

/// Declares a signal to a saga: `#[signal("add_item", reply = usize)]`. The default reply is `()`.
#[proc_macro_derive(Signal, attributes(signal))]
pub fn signal(item: TokenStream) -> TokenStream {
    derive(Kind::Signal, item)
}

/// Declares an enum with one event in each variant. It also reads earlier forms and former names of these events.
#[proc_macro_derive(EventSet)]
pub fn event_set(item: TokenStream) -> TokenStream {
    let item = syn::parse_macro_input!(item as syn::DeriveInput);
    event_set::expand(&item).unwrap_or_else(syn::Error::into_compile_error).into()
}

fn derive(kind: Kind, item: TokenStream) -> TokenStream {
    let item = syn::parse_macro_input!(item as syn::DeriveInput);
    let expanded = Declaration::of(kind, &item).map(|declaration| declaration.expand(&item));
    expanded.unwrap_or_else(syn::Error::into_compile_error).into()
}
