use std::sync::Arc;

use postrider_core::{Result, Transport};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    error::RpcError,
    rpc::{Bus, CallOptions, QueryBody, Request, RpcClient, RpcServer},
};

/// Sends queries to the services that answer them. Clones share one reply queue.
#[derive(Debug, Clone)]
pub struct QueryBus {
    client: RpcClient,
}

impl QueryBus {
    /// Creates a query bus with the default options of an [`RpcClient`]. Cancellation safe.
    ///
    /// # Errors
    ///
    /// As [`RpcClientBuilder::connect`](crate::RpcClientBuilder::connect), and the errors of [`Transport::declare`].
    pub async fn new(transport: &Arc<dyn Transport>) -> Result<Self> {
        Self::with_client(RpcClient::new(transport).await?).await
    }

    /// Creates a query bus that uses the options and the reply queue of `client`. Cancellation safe.
    ///
    /// # Errors
    ///
    /// The errors of [`Transport::declare`].
    pub async fn with_client(client: RpcClient) -> Result<Self> {
        client.declare_bus(Bus::Queries).await?;
        Ok(Self { client })
    }

    /// Sends a query and waits for the answer. Cancellation safe.
    ///
    /// Prefer `Postrider::ask`.
    ///
    /// # Errors
    ///
    /// [`RpcError`], with [`RpcError::Unavailable`] at once if no service answers queries of this type.
    pub async fn ask<Q: Request>(&self, query: &Q) -> Result<Q::Reply, RpcError> {
        self.ask_with(query, CallOptions::default()).await
    }

    /// As [`ask`](Self::ask), with options. [`CallOptions::idempotency_key`] is the ID of the query.
    ///
    /// Prefer `Postrider::ask_with`.
    ///
    /// # Errors
    ///
    /// As [`ask`](Self::ask).
    pub async fn ask_with<Q: Request>(
        &self,
        query: &Q,
        options: CallOptions,
    ) -> Result<Q::Reply, RpcError> {
        self.ask_named(Q::METHOD, query, options.with_version(Q::PARAMS_VERSION)).await
    }

    /// As [`ask_with`](Self::ask_with), but takes the type of the query at run time.
    ///
    /// Prefer `Postrider::ask` if the query has a Rust type.
    ///
    /// # Errors
    ///
    /// As [`ask_with`](Self::ask_with).
    pub async fn ask_named<Q: Serialize + Sync, R: DeserializeOwned>(
        &self,
        query_type: &str,
        query: &Q,
        mut options: CallOptions,
    ) -> Result<R, RpcError> {
        // Queries change nothing.
        options.idempotent.get_or_insert(true);
        let body =
            |query_id, timestamp| QueryBody { query_id, query_type, parameters: query, timestamp };
        self.client.call_bus(Bus::Queries, query_type, options, body).await
    }
}

impl RpcServer {
    /// Creates a server for queries, without methods. Each [`method`](Self::method) answers a type of queries.
    ///
    /// Queries are answered each time they arrive. To store answers, use a [`QueryCache`](super::QueryCache).
    pub fn queries(service: impl Into<String>) -> Self {
        Self::with_bus(service.into(), Some(Bus::Queries))
    }
}
