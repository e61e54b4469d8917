use serde::{Serialize, de::DeserializeOwned};

use crate::version::{Earlier, Versions};

/// A typed request. Its fields are the parameters of the method. `postrider::prelude` has derives for it.
///
/// # Example
///
/// ```
/// use postrider::Request;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct GetUserInfo { user_id: u64 }
///
/// #[derive(Serialize, Deserialize)]
/// struct UserInfo { name: String }
///
/// impl Request for GetUserInfo {
///     const METHOD: &'static str = "get_user_info";
///     type Reply = UserInfo;
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a request, a command or a query",
    note = "add `#[derive(Serialize, Deserialize, Request)]` and `#[request(\"name\", service = \"name\", reply = Type)]` to it, or derive `Command` or `Query`"
)]
pub trait Request: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name of the method.
    const METHOD: &'static str;
    /// Who answers it. Default: [`SentTo::Any`].
    const SENT_TO: SentTo = SentTo::Any;
    /// Whether the client sends the request again if its outcome is unknown. A server that has
    /// already handled it returns the stored reply. Default: false.
    const IDEMPOTENT: bool = false;
    /// The [version](crate::version) of the parameters and the reply. Default: 1.
    // `VERSION` would be ambiguous for a type that is also an `Event`.
    const PARAMS_VERSION: u32 = 1;
    /// Names that the method had before it was renamed, the oldest first. Its handler also answers those. Idempotency keys
    /// are stored under the oldest name. Default: none.
    const FORMER_NAMES: &'static [&'static str] = &[];
    /// For a command to an entity: the [`Aggregate::TYPE`](crate::Aggregate::TYPE) of that. Its server refuses an ID that was used
    /// for another entity, and kept commands keep their order. Default: none.
    const ENTITY_TYPE: Option<&'static str> = None;
    /// Set by the derive if the type is a command that is also a stored task.
    #[doc(hidden)]
    const IS_KEPT_COMMAND: bool = false;
    /// The reply, or an item of a streamed reply.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Names the [earlier form](crate::version) of this type, with [`Earlier::request`]. Default: none.
    fn earlier() -> Earlier<Self> {
        Earlier::none()
    }
}

/// The receiver of a [`Request`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SentTo {
    /// The sender chooses it.
    Any,
    /// The servers of this service.
    Service(&'static str),
    /// The service that handles the command.
    CommandBus,
    /// The service that answers the query.
    QueryBus,
}

impl SentTo {
    /// Returns the service.
    ///
    /// # Panics
    ///
    /// For other receivers. In a constant, that fails the build.
    #[must_use]
    pub const fn service(self) -> &'static str {
        match self {
            Self::Service(name) => name,
            Self::Any => {
                panic!("the request names no service; derive `Request`, or set its `SENT_TO`")
            }
            Self::CommandBus => panic!("this is a command; use `send` and `command` for it"),
            Self::QueryBus => panic!("this is a query; use `ask` and `query` for it"),
        }
    }
}

impl<T: Request> Versions<T> {
    /// Returns those of a request.
    #[must_use]
    pub const fn of_request() -> Self {
        Self::new(T::METHOD, T::FORMER_NAMES, T::PARAMS_VERSION, T::earlier)
    }
}

impl<T: Request> Earlier<T> {
    /// Converts requests of the type `Old`. Replies are not converted; if they change, keep a handler for each version.
    pub fn request<Old: Request<Reply = T::Reply>>(convert: fn(Old) -> T) -> Self {
        const { Versions::<T>::of_request().assert_follows(Versions::<Old>::of_request()) };
        Self::new(Versions::of_request(), convert)
    }
}
