//! Finds out whether a queue is for something else than tasks.

use std::sync::Arc;

use postrider::{
    Naming, Transport,
    operations::{Fleet, shell_word},
    service::RouteKind,
};

/// Returns what the queue is for, with the command that fits. `queue` has no prefix. `None` if it may be for tasks.
pub(super) async fn other_purpose(
    transport: &Arc<dyn Transport>,
    naming: &Naming,
    queue: &str,
) -> Option<String> {
    let has_exchange = async |name: String| transport.has_exchange(&name).await.ok();
    // Workers declare it, whatever the name of their queue suggests. Without that evidence, the operator is trusted.
    if has_exchange(naming.task_exchange(queue)).await != Some(false) {
        return None;
    }
    let name = naming.task_queue(queue);
    if has_exchange(naming.operations_exchange()).await == Some(true)
        && let Ok(overview) = Fleet::new(transport).survey().await
    {
        let parts = overview.services.iter().flat_map(|service| &service.parts);
        let kinds: Vec<_> = parts
            .filter(|part| part.queues.contains(&name))
            .flat_map(|it| &it.handles)
            .map(|it| it.kind)
            .collect();
        if kinds.contains(&RouteKind::Task) || kinds.contains(&RouteKind::Message) {
            return None;
        }
        if kinds.contains(&RouteKind::Event) {
            return Some("events; use `postrider publish TYPE JSON`".to_owned());
        }
    }
    let by_name = [
        (naming.rpc_queue("\0"), "calls; use `postrider call \0 METHOD JSON`"),
        (
            naming.command_queue("", "\0"),
            "commands; use `postrider call SERVICE \0 JSON --command`",
        ),
        (naming.query_queue("\0"), "queries; use `postrider call \0 TYPE JSON --query`"),
        (
            naming.dead_letter_queue("\0"),
            "dead letters; use `postrider dead-letters redrive \0 ID`",
        ),
        (naming.stream_queue("\0"), "large payloads, which only a program can send to \0"),
    ];
    by_name.iter().find_map(|(template, purpose)| {
        let (start, end) = template.split_once('\0')?;
        Some(purpose.replace('\0', &shell_word(name.strip_prefix(start)?.strip_suffix(end)?)))
    })
}
