//! Avoids a node that is cut off from the majority of its cluster.
//!
//! Such a node keeps its connections and answers heartbeats, but its quorum queues deliver and confirm nothing, and their
//! messages go to other consumers. No frame reports that. Deleting an exchange that does not exist changes nothing, but is
//! answered only after a majority has agreed.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::join;
use postrider_core::{Env, ErrorKind, Escaped, Result};
use tokio::{runtime::Handle, time::sleep};

use crate::{Call, Client, Connection, rotation::HEAD_START};

const MISSING_EXCHANGE: &str = "postrider.nowhere";

const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(30);

/// How long a new connection waits for a majority. Meanwhile, two other nodes are tried.
const MAX_WAIT: Duration = HEAD_START.saturating_mul(5).checked_div(2).unwrap();

/// How long a probe stays open beyond a heartbeat. It should outlast an election, which can take more than a minute.
const MAX_SUSPICION: Duration = Duration::from_secs(120);

/// Closes a connection that is not handed on, also if the future that owns it is dropped.
struct Candidate(Option<Arc<dyn Connection>>);

impl Drop for Candidate {
    fn drop(&mut self) {
        if let (Some(connection), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(async move { connection.close().await });
        }
    }
}

async fn probe(connection: &dyn Connection, env: &Env, limit: Duration) -> Result<()> {
    let call = Call { operation: "check the node", deadline: env.deadline(limit) };
    match connection.topology_refusal(call.operation) {
        Some(refusal) => Err(refusal),
        None => connection.delete_exchange(call, MISSING_EXCHANGE).await,
    }
}

/// Delays a new connection until its node has reached a majority, so that an attempt on another node can overtake it.
/// Without any majority, as during an election or a resource alarm, a connection is still better than none.
pub(crate) async fn await_majority(
    connection: &Arc<dyn Connection>,
    env: &Env,
    connect_timeout: Duration,
) {
    let mut candidate = Candidate(Some(connection.clone()));
    let _unknown = probe(&**connection, env, MAX_WAIT.min(connect_timeout / 2)).await;
    candidate.0 = None;
}

/// Ends the connection if another node reaches a majority and its own does not. Never returns.
pub(crate) async fn leave_minority(client: &Client, connection: &Arc<dyn Connection>) {
    let status = connection.status();
    let heartbeat = client.connector().heartbeat().filter(|heartbeat| !heartbeat.is_zero());
    let heartbeat = heartbeat.unwrap_or(DEFAULT_HEARTBEAT);
    while status.has_other_nodes() && !status.is_lost() {
        sleep(heartbeat / 2).await;
        let answer = tokio::select! {
            biased;
            answer = probe(&**connection, client.env(), heartbeat.saturating_add(MAX_SUSPICION)) => answer,
            () = fall_behind(client, &**connection, heartbeat / 2) => {
                status.set_cause("the node is cut off from the majority of its cluster");
                connection.abandon();
                status.end();
                break;
            }
        };
        match answer {
            Err(error) if error.kind() == ErrorKind::Unsupported => break,
            Err(error) if error.kind() == ErrorKind::Unauthorized => {
                tracing::warn!(
                    error = %Escaped(&error), url = client.url(),
                    "cannot detect a network partition; grant the permission `configure` on `{MISSING_EXCHANGE}`"
                );
                break;
            }
            _ => {}
        }
    }
    pending::<()>().await;
}

/// Waits for `patience`, and then until new connections prefer another node twice in a row. A late answer alone proves
/// nothing: the cluster may be electing a leader, or requests about unavailable queues may hold up this connection.
async fn fall_behind(client: &Client, connection: &dyn Connection, patience: Duration) {
    sleep(patience).await;
    let mut losses = 0;
    while losses < 2 {
        // No longer pause, because the standby of an ordered subscription takes over seconds after the election.
        let overtaken = is_overtaken(client, connection);
        let (is_overtaken, ()) = join(overtaken, sleep(HEAD_START)).await;
        losses = if is_overtaken { losses + 1 } else { 0 };
    }
}

/// Whether a new connection, which tries the node of `connection` first, reaches a majority on another one.
async fn is_overtaken(client: &Client, connection: &dyn Connection) -> bool {
    if connection.status().is_blocked() {
        return false;
    }
    let Ok(witness) = client.connector().connect(1).await else { return false };
    let _closing = Candidate(Some(witness.clone()));
    witness.status().node() != connection.status().node()
        && probe(&*witness, client.env(), HEAD_START).await.is_ok()
}
