use futures_util::{StreamExt, stream};
use postrider_core::clamp_setting;

use super::{CallOptions, RpcClient};
use crate::rpc::{Request, RpcError};

/// Options of [`RpcClient::call_batch`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BatchOptions {
    /// The maximum number of concurrent calls. Default: 64. Zero counts as 1.
    pub max_in_flight: usize,
    /// The options of each call. The timeout applies to the whole batch, and an idempotency key is
    /// ignored.
    pub call: CallOptions,
}

impl Default for BatchOptions {
    fn default() -> Self {
        Self { max_in_flight: 64, call: CallOptions::default() }
    }
}

impl BatchOptions {
    /// Sets [`max_in_flight`](Self::max_in_flight).
    #[must_use]
    pub const fn with_max_in_flight(mut self, calls: usize) -> Self {
        self.max_in_flight = calls;
        self
    }

    /// Sets [`call`](Self::call).
    #[must_use]
    pub fn with_call(mut self, options: CallOptions) -> Self {
        self.call = options;
        self
    }
}

impl RpcClient {
    /// Sends each request to `service`, and returns the outcomes in the order of the requests.
    ///
    /// Calls that exceed the timeout of the batch fail with [`RpcError::TimedOut`]. If `after` is
    /// zero, the request was not sent. Dropping the future cancels all calls.
    pub async fn call_batch<R: Request>(
        &self,
        service: &str,
        requests: impl IntoIterator<Item = R>,
        options: BatchOptions,
    ) -> Vec<Result<R::Reply, RpcError>> {
        let BatchOptions { max_in_flight, mut call } = options;
        let max_in_flight =
            clamp_setting("BatchOptions::max_in_flight", max_in_flight, 1..=usize::MAX);
        call.idempotency_key = None;
        let env = self.inner.env();
        let deadline = env.now() + call.effective_timeout(self.inner.timeout);
        let calls = requests.into_iter().enumerate().map(|(index, request)| {
            let options = call.clone();
            async move {
                let remaining = deadline.saturating_duration_since(env.now());
                let options = options.with_timeout(remaining);
                (index, self.call_with(service, &request, options).await)
            }
        });
        // `buffered` would delay new calls until earlier ones have ended.
        let calls = stream::iter(calls).buffer_unordered(max_in_flight);
        let mut outcomes: Vec<_> = calls.collect().await;
        outcomes.sort_unstable_by_key(|(index, _)| *index);
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }
}
