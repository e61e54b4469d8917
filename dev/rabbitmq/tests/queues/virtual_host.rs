use std::{env, sync::Arc};

use postrider::{Transport, core::Env};
use serde_json::{Value, json};

/// Runs a test on RabbitMQ 4.3 over both protocols at once.
pub(crate) async fn on_both(test: impl AsyncFn(&VirtualHost)) {
    let hosts = ["amqp", "amqp10"].map(|scheme| VirtualHost::new("", scheme));
    tokio::join!(test(&hosts[0]), test(&hosts[1]));
}

fn get(url: &str) -> Vec<Value> {
    match ureq::get(url).call() {
        // A closed connection is listed for a moment.
        Err(ureq::Error::StatusCode(404)) => Vec::new(),
        response => response.unwrap().body_mut().read_json().unwrap(),
    }
}

/// A new virtual host, which is deleted when it is dropped.
pub(crate) struct VirtualHost {
    name: String,
    scheme: &'static str,
    address: String,
    management: String,
}

impl VirtualHost {
    /// `broker` is the suffix of the variables that `scripts/brokers env` prints.
    pub(crate) fn new(broker: &str, scheme: &'static str) -> Self {
        let variable =
            |name| env::var(format!("{name}{broker}")).expect("the exports of scripts/brokers");
        let host = Self {
            name: format!("queues-{}", Env::system().new_id()),
            scheme,
            address: variable("POSTRIDER_AMQP_URL").rsplit('@').next().unwrap().to_owned(),
            management: variable("POSTRIDER_AMQP_MANAGEMENT_URL"),
        };
        ureq::put(host.api("vhosts", "")).send_json(json!({})).unwrap();
        host
    }

    fn api(&self, kind: &str, rest: &str) -> String {
        format!("{}/api/{kind}/{}{rest}", self.management, self.name)
    }

    fn url_of(&self, user: &str) -> String {
        format!("{}://{user}:{user}@{}/{}", self.scheme, self.address, self.name)
    }

    pub(crate) fn url(&self) -> String {
        self.url_of("guest")
    }

    pub(crate) async fn connect(&self) -> Arc<dyn Transport> {
        postrider::connect(&self.url()).await.unwrap()
    }

    /// Connects as a user with all permissions on the names that match `pattern`.
    pub(crate) async fn connect_with_access(&self, pattern: &str) -> Arc<dyn Transport> {
        postrider::connect(&self.add_user(pattern)).await.unwrap()
    }

    /// Returns the URL of a user with all permissions on the names that match `pattern`.
    pub(crate) fn add_user(&self, pattern: &str) -> String {
        let user = &self.name;
        ureq::put(self.api("users", ""))
            .send_json(json!({ "password": user, "tags": "" }))
            .unwrap();
        let permissions = json!({ "configure": pattern, "write": pattern, "read": pattern });
        ureq::put(self.api("permissions", &format!("/{user}"))).send_json(permissions).unwrap();
        self.url_of(user)
    }

    /// Limits the user of [`add_user`](Self::add_user).
    pub(crate) fn set_user_limit(&self, name: &str, value: i64) {
        let url = self.api("user-limits", &format!("/{name}"));
        ureq::put(url).send_json(json!({ "value": value })).unwrap();
    }

    pub(crate) fn set_policy(&self, pattern: &str, definition: &Value) {
        let policy = json!({ "pattern": pattern, "definition": definition, "apply-to": "queues" });
        ureq::put(self.api("policies", "/test")).send_json(policy).unwrap();
    }

    /// Creates exported queues, exchanges and bindings.
    pub(crate) fn import(&self, definitions: &Value) {
        ureq::post(self.api("definitions", "")).send_json(definitions).unwrap();
    }

    /// Publishes a message as the management API has returned it. It must reach a queue.
    pub(crate) fn publish(&self, message: &Value) {
        let exchange = message["exchange"].as_str().filter(|it| !it.is_empty());
        let url = self.api("exchanges", &format!("/{}/publish", exchange.unwrap_or("amq.default")));
        let answer: Value =
            ureq::post(url).send_json(message).unwrap().body_mut().read_json().unwrap();
        assert_eq!(answer["routed"], true, "{message}");
    }

    /// A negative `value` lifts the limit.
    pub(crate) fn set_limit(&self, name: &str, value: i64) {
        let url = self.api("vhost-limits", &format!("/{name}"));
        ureq::put(url).send_json(json!({ "value": value })).unwrap();
    }

    pub(crate) fn list(&self, kind: &str) -> Vec<Value> {
        get(&self.api(kind, ""))
    }

    fn connections(&self) -> impl Iterator<Item = String> {
        get(&self.api("vhosts", "/connections")).into_iter().map(|it| {
            let name = it["name"].as_str().unwrap().replace(' ', "%20").replace('>', "%3E");
            format!("{}/api/connections/{name}", self.management)
        })
    }

    /// Counts sessions over AMQP 1.0.
    pub(crate) fn channels(&self) -> usize {
        match self.scheme {
            "amqp" => get(&self.api("vhosts", "/channels")).len(),
            _ => self.connections().map(|it| get(&format!("{it}/sessions")).len()).sum(),
        }
    }

    pub(crate) fn close_connections(&self) {
        self.connections().for_each(|it| drop(ureq::delete(it).call()));
    }

    /// Returns the delay queues as the management API lists them. Their counts lag by seconds.
    pub(crate) fn delay_queues(&self) -> Vec<Value> {
        let mut queues = self.list("queues");
        queues.retain(|queue| queue["name"].as_str().unwrap().starts_with("postrider.delay."));
        queues
    }

    pub(crate) fn delayed_messages(&self) -> u64 {
        self.delay_queues().iter().filter_map(|queue| queue["messages"].as_u64()).sum()
    }
}

impl Drop for VirtualHost {
    fn drop(&mut self) {
        // Deleting a delay queue while it starts stops all dead-letter workers of the broker.
        std::thread::sleep(std::time::Duration::from_millis(500));
        for kind in ["vhosts", "users"] {
            let _missing = ureq::delete(self.api(kind, "")).call();
        }
    }
}
