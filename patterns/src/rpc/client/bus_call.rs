use chrono::SecondsFormat;
use postrider_core::{Address, Exchange, Result, Topology};
use serde::{Serialize, de::DeserializeOwned};

use super::{CallOptions, RpcClient, request_reply::Inner};
use crate::{
    codec::{Body, Codec},
    consumer::Defaults,
    io::declare,
    message::format_time,
    rpc::{
        Request, RpcError,
        bus::{self, Bus, CommandBody},
        withdraw::{FailedStep, Withdraw, WithdrawReply},
    },
    store::Aftermath,
};

impl RpcClient {
    /// Declares the exchange of a bus. Cancellation safe.
    pub(crate) async fn declare_bus(&self, bus: Bus) -> Result<()> {
        let Inner { transport, naming, watches, .. } = &*self.inner;
        let exchange = bus.exchange(naming);
        let topology = Topology::new().exchange(Exchange::topic(exchange.clone()));
        declare(&**transport, naming, &topology).await?;
        let watch = &watches[usize::from(bus == Bus::Queries)];
        watch.get_or_init(|| Defaults::of(transport).watch(transport, &exchange)).remember().await;
        Ok(())
    }

    /// Sends a request to a bus, and waits for the reply. `body` creates the body from the ID and time of the request.
    pub(crate) async fn call_bus<B: Serialize, R: DeserializeOwned>(
        &self,
        bus: Bus,
        request_type: &str,
        options: CallOptions,
        body: impl FnOnce(String, String) -> B + Send,
    ) -> Result<R, RpcError> {
        self.call_bus_as(bus, request_type, request_type, options, body).await
    }

    /// Sends a request to the service that handles those of the type `routed_as`.
    async fn call_bus_as<B: Serialize, R: DeserializeOwned>(
        &self,
        bus: Bus,
        routed_as: &str,
        request_type: &str,
        options: CallOptions,
        body: impl FnOnce(String, String) -> B + Send,
    ) -> Result<R, RpcError> {
        let inner = &*self.inner;
        let exchange = bus.exchange(&inner.naming);
        let address = Address::exchange(exchange.clone(), bus.routing_key(routed_as));
        let mut call = inner.call_to(address, exchange, request_type, &options)?;
        call.may_stay = (bus == Bus::Commands).into();
        let is_foreign = bus == Bus::Commands && inner.results.is_some();
        let codec = if is_foreign { Codec::Json } else { inner.codec };
        let request = inner.message(bus.route_kind(), &call, &options, |id, now| {
            let id = options.idempotency_key.clone().unwrap_or_else(|| id.to_owned());
            let time = match is_foreign {
                // Python reads the suffix `Z` only since 3.11.
                true => now.to_rfc3339_opts(SecondsFormat::Millis, false),
                false => format_time(now),
            };
            Ok(Body::new(codec, codec.encode_within(&body(id, time), inner.limits)?))
        })?;
        inner.request_reply(&call, request, options.parent.as_ref(), bus::decode_reply).await
    }

    /// As [`withdraw`](Self::withdraw), for the command with this type and ID.
    pub(crate) async fn withdraw_command(
        &self,
        command_type: &str,
        command_id: &str,
        step: FailedStep,
        options: CallOptions,
    ) -> Result<Aftermath, RpcError> {
        let data = &Withdraw::new("", command_type, command_id, Some(step));
        let body = |command_id, timestamp| CommandBody {
            command_id,
            command_type: Withdraw::METHOD,
            aggregate_id: "",
            data,
            timestamp,
            metadata: &(),
        };
        self.call_bus_as(Bus::Commands, command_type, Withdraw::METHOD, options, body)
            .await
            .map(WithdrawReply::aftermath)
    }
}
