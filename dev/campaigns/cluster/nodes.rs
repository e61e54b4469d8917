//! The cluster of `scripts/brokers`.

use std::env;

use postrider::core::Env;
use serde_json::json;
use tokio::{process::Command, task::spawn_blocking};

/// The settings that `docs/rabbitmq_cluster.md` recommends.
pub(crate) const HEARTBEAT_SECONDS: u64 = 3;
pub(crate) const DISCONNECTED_TIMEOUT_SECONDS: u64 = 8;

/// Shortens the wait until the nodes detect a fault, which is not measured. With 8 seconds, the detection can precede
/// the elections, and ordered events then pause 7 seconds longer than with the default.
pub(crate) const SHORT_TICK_SECONDS: u64 = 20;

/// Erlang's default.
pub(crate) const DEFAULT_TICK_SECONDS: u64 = 60;

/// Returns the output.
pub(crate) async fn brokers(arguments: &[&str]) -> String {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/brokers");
    let output = Command::new(script).args(arguments).arg("--version=cluster").output().await;
    let output = output.expect("the script runs");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Sets the time after which the nodes give up a silent one.
pub(crate) async fn set_tick_seconds(seconds: u64) {
    // A node ignores the call while its previous change is not complete.
    let call = format!(
        "Set = fun Again() -> {{Answers, _}} = rpc:multicall(net_kernel, set_net_ticktime, [{seconds}, 1]), \
         lists:usort(Answers) == [unchanged] orelse begin timer:sleep(250), Again() end end, Set()."
    );
    brokers(&["ctl", "eval", &call]).await;
}

fn variable(name: &str) -> String {
    env::var(name).expect("the exports of `scripts/brokers up --version cluster`")
}

#[derive(Debug, Clone)]
pub(crate) struct VirtualHost {
    pub(crate) scheme: String,
    name: String,
}

impl VirtualHost {
    pub(crate) async fn create(scheme: &str) -> Self {
        let name = format!("cluster-{}", Env::system().new_id());
        let host = Self { scheme: scheme.to_owned(), name };
        let policy = json!({
            "pattern": ".*",
            "apply-to": "quorum_queues",
            "definition": { "consumer-disconnected-timeout": DISCONNECTED_TIMEOUT_SECONDS * 1000 },
        });
        let requests =
            [(host.api("vhosts"), json!({})), (host.api("policies") + "/failover", policy)];
        for (url, body) in requests {
            spawn_blocking(|| ureq::put(url).send_json(body)).await.unwrap().unwrap();
        }
        host
    }

    fn api(&self, kind: &str) -> String {
        format!("{}/api/{kind}/{}", variable("POSTRIDER_AMQP_MANAGEMENT_URL_CLUSTER"), self.name)
    }

    /// Returns a URL with all nodes, beginning with `first`. Numbers above 3 wrap around.
    pub(crate) fn url(&self, first: usize, options: &str) -> String {
        let url = variable("POSTRIDER_AMQP_URL_CLUSTER_NODES");
        let mut hosts: Vec<_> = url.rsplit('@').next().unwrap().split(',').collect();
        let skipped = (first - 1) % hosts.len();
        hosts.rotate_left(skipped);
        format!("{}://guest:guest@{}/{}{options}", self.scheme, hosts.join(","), self.name)
    }

    /// Returns the broker's list of consumers. All nodes must be up.
    pub(crate) async fn consumers(&self) -> String {
        let call = format!(
            "[io:format(\"~s ~s ~w ~w~n\", [element(4, proplists:get_value(queue_name, It)), node(Pid), Pid, \
             rpc:call(node(Pid), erlang, is_process_alive, [Pid])]) \
             || It <- rabbit_amqqueue:consumers_all(<<\"{}\">>), Pid <- [proplists:get_value(channel_pid, It)]], ok.",
            self.name
        );
        brokers(&["ctl", "eval", &call]).await
    }

    pub(crate) async fn delete(self) {
        spawn_blocking(move || ureq::delete(self.api("vhosts")).call()).await.unwrap().unwrap();
    }
}
