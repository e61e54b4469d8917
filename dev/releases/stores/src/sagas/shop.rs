//! The service that the sagas call.

use std::{
    future::pending,
    sync::{Arc, Mutex},
};

use postrider::{Context, HandlerError, RpcServer, Running, Transport};

pub(super) struct Shop {
    calls: Arc<Mutex<Vec<String>>>,
    _server: Running,
}

impl Shop {
    /// Before the repair, the method `slow` never replies, and `broken` rejects all calls.
    pub(super) async fn start(transport: &Arc<dyn Transport>, is_repaired: bool) -> Self {
        let calls = Arc::<Mutex<Vec<String>>>::default();
        let mut server = RpcServer::new("shop");
        for method in ["reserve", "release", "ship", "slow", "broken"] {
            let calls = Arc::clone(&calls);
            server = server.method_named(method, move |saga: String, _: Context| {
                calls.lock().unwrap().push(format!("{saga}: {method}"));
                async move {
                    match method {
                        "slow" if !is_repaired => pending().await,
                        "broken" if !is_repaired => {
                            Err(HandlerError::rejected("BROKEN", "declined"))
                        }
                        _ => Ok(()),
                    }
                }
            });
        }
        Self { calls, _server: server.start(transport).await.unwrap() }
    }

    /// Returns the sagas and methods of all calls, sorted.
    pub(super) fn calls(&self) -> Vec<String> {
        let mut calls = self.calls.lock().unwrap().clone();
        calls.sort();
        calls
    }
}
