//! Programs that restart on the same store under an in-memory broker of another name.

mod client;
mod other_work;
mod sagas;

use std::sync::Arc;

use postrider_core::{Env, Transport};
use postrider_patterns::{
    Defaults, Store,
    store::{InMemoryStore, Tenant},
};
use postrider_transport_inmemory::InMemory;

use self::client::Client;

struct Database {
    env: Env,
    store: Arc<dyn Store>,
}

/// A process with a broker of a new name.
struct Program {
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    client: Arc<Client>,
}

impl Database {
    fn new() -> Self {
        let env = Env::simulated(1);
        Self { store: Arc::new(InMemoryStore::new(env.clone())), env }
    }

    fn program(&self) -> Program {
        self.program_with(&self.env)
    }

    fn program_with(&self, clock: &Env) -> Program {
        // Named brokers are shared by all tests of the process.
        let url = format!("memory://{}", Env::system().new_id());
        let transport = Arc::new(InMemory::connect_with(&url, clock.clone()).unwrap());
        let client = Client::new(&self.store, client::Cable::default());
        Program { transport, store: client.clone(), client }
    }
}

impl Program {
    fn with(self, defaults: Defaults) -> Self {
        Self { transport: defaults.on(&self.transport), ..self }
    }

    fn tenant(&self) -> Tenant {
        Tenant::of(&self.transport)
    }

    /// Ends running parts without a word to the store.
    fn crash(&self, parts: impl Sized) {
        self.client.set_cut(true);
        drop(parts);
    }
}
