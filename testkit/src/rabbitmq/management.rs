use std::{thread::sleep, time::Duration};

use postrider_core::Result;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::failed;

/// Pauses before retries. RabbitMQ occasionally answers a valid request with status 500, and all requests are idempotent.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Client of RabbitMQ's management API, with administrator rights.
///
/// The API lists a user's connections without delay, but all connections only after seconds. To close
/// connections, create a user for each test.
///
/// # Errors
///
/// All methods return [`ErrorKind::Internal`](postrider_core::ErrorKind::Internal) if a request fails.
/// A request that gets status 500 is sent up to three times.
#[derive(Debug, Clone)]
pub struct Management {
    /// Without credentials.
    url: String,
    authorization: String,
}

#[allow(clippy::missing_errors_doc, reason = "see the type")]
impl Management {
    /// Creates a client for a URL such as `http://user:password@host:15672`. Default user: `guest`.
    #[must_use]
    pub fn new(url: &str) -> Self {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (credentials, host) = rest.rsplit_once('@').unwrap_or(("guest:guest", rest));
        Self {
            url: format!("{scheme}://{}", host.trim_end_matches('/')),
            authorization: format!("Basic {}", base64(credentials.as_bytes())),
        }
    }

    pub(super) async fn is_reachable(&self) -> bool {
        self.get("/api/whoami").await.is_ok()
    }

    /// Creates a user with its name as password and all permissions on the virtual host `/`.
    pub async fn make_user(&self, user: &str) -> Result<()> {
        let path = format!("/api/users/{user}");
        self.put(&path, json!({ "password": user, "tags": "" })).await?;
        self.permit(user, "/", true).await
    }

    /// Removes a user and closes its connections.
    pub async fn remove_user(&self, user: &str) -> Result<()> {
        self.delete(&format!("/api/users/{user}")).await.map(drop)
    }

    /// Grants or revokes all permissions on a virtual host.
    pub async fn permit(&self, user: &str, virtual_host: &str, allowed: bool) -> Result<()> {
        let names = if allowed { ".*" } else { "" };
        let permissions = json!({ "configure": names, "write": names, "read": names });
        let path = format!("/api/permissions/{}/{user}", percent_encoded(virtual_host));
        self.put(&path, permissions).await
    }

    /// Creates a virtual host. Users need [`permit`](Self::permit) to access it.
    pub async fn make_virtual_host(&self, name: &str) -> Result<()> {
        self.put(&format!("/api/vhosts/{}", percent_encoded(name)), json!({})).await
    }

    /// Removes a virtual host.
    pub async fn remove_virtual_host(&self, name: &str) -> Result<()> {
        self.delete(&format!("/api/vhosts/{}", percent_encoded(name))).await.map(drop)
    }

    /// Declares a durable queue on the virtual host `/` with any arguments.
    pub async fn declare_queue(&self, name: &str, arguments: Value) -> Result<()> {
        let queue = json!({ "durable": true, "arguments": arguments });
        self.put(&format!("/api/queues/%2F/{}", percent_encoded(name)), queue).await
    }

    /// Sets a policy, given as the JSON of the management API.
    pub async fn set_policy(&self, virtual_host: &str, name: &str, policy: Value) -> Result<()> {
        let (virtual_host, name) = (percent_encoded(virtual_host), percent_encoded(name));
        self.put(&format!("/api/policies/{virtual_host}/{name}"), policy).await
    }

    /// Returns the settings of a queue, and its statistics with a delay of seconds.
    pub async fn queue(&self, virtual_host: &str, name: &str) -> Result<Value> {
        let (virtual_host, name) = (percent_encoded(virtual_host), percent_encoded(name));
        self.get(&format!("/api/queues/{virtual_host}/{name}")).await
    }

    pub(super) async fn declare_classic_queue_on(&self, node: &str, name: &str) -> Result<()> {
        let arguments = json!({ "x-queue-type": "classic" });
        let queue = json!({ "durable": true, "node": node, "arguments": arguments });
        self.put(&format!("/api/queues/%2F/{}", percent_encoded(name)), queue).await
    }

    /// Returns the names of a user's connections.
    pub async fn connections(&self, user: &str) -> Result<Vec<String>> {
        let listed = self.get(&format!("/api/connections/username/{user}")).await?;
        Ok(names(&listed))
    }

    /// Closes all connections of a user.
    pub async fn close_all(&self, user: &str) -> Result<()> {
        self.delete(&format!("/api/connections/username/{user}")).await.map(drop)
    }

    /// Returns a user's connections as (name set by the client, name) pairs, with a delay of seconds.
    pub(super) async fn named_connections(&self, user: &str) -> Result<Vec<(String, String)>> {
        let listed = self.get("/api/connections?columns=name,user,user_provided_name").await?;
        let connections = listed.as_array().into_iter().flatten();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(connections
            .filter(|connection| connection["user"] == user)
            .map(|connection| (text(&connection["user_provided_name"]), text(&connection["name"])))
            .collect())
    }

    /// Returns `false` if the connection does not exist.
    pub(super) async fn close(&self, connection: &str) -> Result<bool> {
        self.delete(&format!("/api/connections/{}", percent_encoded(connection))).await
    }

    pub(super) async fn queues(&self) -> Result<Vec<String>> {
        let path = "/api/queues?disable_stats=true&enable_queue_totals=true&columns=name";
        Ok(names(&self.get(path).await?))
    }

    pub(super) async fn exchanges(&self) -> Result<Vec<String>> {
        Ok(names(&self.get("/api/exchanges?disable_stats=true&columns=name").await?))
    }

    pub(super) async fn delete_queue(&self, name: &str) -> Result<()> {
        self.delete(&format!("/api/queues/%2F/{}", percent_encoded(name))).await.map(drop)
    }

    pub(super) async fn delete_exchange(&self, name: &str) -> Result<()> {
        self.delete(&format!("/api/exchanges/%2F/{}", percent_encoded(name))).await.map(drop)
    }

    async fn get(&self, path: &str) -> Result<Value> {
        self.call(path, |url, authorization| {
            ureq::get(url)
                .header("authorization", authorization)
                .call()
                .and_then(|mut response| response.body_mut().read_json())
        })
        .await
    }

    async fn put(&self, path: &str, body: Value) -> Result<()> {
        self.call(path, move |url, authorization| {
            ureq::put(url).header("authorization", authorization).send_json(&body).map(drop)
        })
        .await
    }

    /// Returns `false` if the resource does not exist.
    async fn delete(&self, path: &str) -> Result<bool> {
        self.call(path, |url, authorization| {
            match ureq::delete(url).header("authorization", authorization).call() {
                Ok(_) => Ok(true),
                Err(ureq::Error::StatusCode(404)) => Ok(false),
                Err(error) => Err(error),
            }
        })
        .await
    }

    /// Sends a request on Tokio's blocking threads.
    async fn call<T: Send + 'static>(
        &self,
        path: &str,
        call: impl Fn(&str, &str) -> Result<T, ureq::Error> + Send + 'static,
    ) -> Result<T> {
        let (url, authorization) = (format!("{}{path}", self.url), self.authorization.clone());
        let response = spawn_blocking(move || {
            for pause in RETRY_PAUSES {
                match call(&url, &authorization) {
                    Err(ureq::Error::StatusCode(500)) => sleep(pause),
                    response => return response,
                }
            }
            call(&url, &authorization)
        })
        .await;
        let response = response.map_err(|error| failed(path, error))?;
        response.map_err(|error| failed(path, error))
    }
}

fn names(listed: &Value) -> Vec<String> {
    let entries = listed.as_array().into_iter().flatten();
    entries.filter_map(|entry| entry["name"].as_str().map(ToOwned::to_owned)).collect()
}

fn percent_encoded(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                char::from(byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let group = chunk.iter().fold(0_u32, |group, byte| group << 8 | u32::from(*byte))
            << (8 * (3 - chunk.len()));
        for place in 0..4 {
            let digit = DIGITS[(group >> (18 - 6 * place)) as usize & 63];
            text.push(if place <= chunk.len() { char::from(digit) } else { '=' });
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Fails with each of `statuses`, and then succeeds.
    async fn call_with(statuses: &'static [u16]) -> Result<()> {
        let calls = AtomicUsize::new(0);
        let answer = move |_: &str, _: &str| {
            let status = statuses.get(calls.fetch_add(1, Ordering::Relaxed));
            status.map_or(Ok(()), |status| Err(ureq::Error::StatusCode(*status)))
        };
        Management::new("http://broker").call("/api/queues", answer).await
    }

    #[tokio::test]
    async fn repeats_a_request_only_after_an_internal_error() {
        call_with(&[500]).await.unwrap();
        assert!(call_with(&[401]).await.unwrap_err().to_string().contains("401"));
        assert!(call_with(&[500; 3]).await.unwrap_err().to_string().contains("500"));
    }

    #[test]
    fn encodes_credentials_and_names() {
        let management = Management::new("http://guest:guest@127.0.0.1:15672/");
        assert_eq!(management.url, "http://127.0.0.1:15672");
        assert_eq!(management.authorization, "Basic Z3Vlc3Q6Z3Vlc3Q=");
        assert_eq!(percent_encoded("1:2 -> é"), "1%3A2%20-%3E%20%C3%A9");
    }
}
