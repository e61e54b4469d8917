use postrider_patterns::{
    HandlerError,
    saga::{Execution, JournalEntry, Saga, SagaFunction},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::run::Timers;

/// The file that `postrider sagas export` writes.
#[derive(Deserialize)]
struct ExportedSaga {
    id: String,
    journal: Vec<JournalEntry>,
}

/// Checks that a saga function repeats the decisions of a saga that ran in production.
///
/// `file` is the output of `postrider sagas export`. The steps return the results in the file, and have no effects.
///
/// # Example
///
/// ```
/// use postrider::{HandlerError, saga::Saga};
/// use postrider_testkit::saga::replay;
///
/// async fn take_order(saga: Saga, order: u64) -> Result<String, HandlerError> {
///     saga.call_named("shop", "ship", &order).await
/// }
///
/// let file = r#"{
///     "id": "order-7",
///     "journal": [
///         {"at": 0, "cause": {"started": 7}, "steps": [
///             {"action": {"call": {"service": "shop", "method": "ship", "params": 7}}}
///         ]},
///         {"at": 5, "cause": {"replied": [0, {"Ok": "parcel 7"}]}, "end": {"Ok": "parcel 7"}}
///     ]
/// }"#;
/// replay(take_order, file);
/// ```
///
/// # Panics
///
/// If the function decides differently or breaks another [rule](postrider_patterns::saga::StuckReason), or if the file
/// cannot be decoded.
#[track_caller]
pub fn replay<I, T, F, Fut>(saga: F, file: &str)
where
    I: DeserializeOwned + Send + 'static,
    T: Serialize + 'static,
    F: Fn(Saga, I) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<T, HandlerError>> + Send + 'static,
{
    let saga = SagaFunction::new(saga);
    let ExportedSaga { id, journal } = match serde_json::from_str(file) {
        Ok(exported) => exported,
        Err(error) => panic!("cannot decode the file of `postrider sagas export`: {error}"),
    };
    let timers = Timers::new();
    let _context = timers.enter();
    if let Err(reason) = Execution::replay(&saga, &id, &journal) {
        panic!("the saga '{id}' would be stuck: {reason}");
    }
}
