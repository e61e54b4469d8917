use postrider_patterns::{ErrorClass, Naming, codes, headers};

#[test]
fn queues_and_exchanges() {
    let naming = Naming::default();
    for (name, expected) in [
        (naming.rpc_queue("inventory"), "rpc_inventory"),
        (naming.reply_queue("shop", "1"), "reply_shop_1"),
        (naming.event_exchange(), "event_bus"),
        (naming.event_store_exchange(), "event_store"),
        (naming.durable_subscription_queue("billing", "orders"), "billing.orders"),
        (naming.ephemeral_subscription_queue("wall", "1"), "wall.1"),
        (naming.partition_queue("orders", 3), "orders.partition.3"),
        (naming.task_queue("print"), "print"),
        (naming.task_exchange("print"), "print.control"),
        (naming.task_instance_queue("print", "1"), "print.control.1"),
        (naming.stream_queue("archive"), "stream_archive"),
        (naming.transfer_queue("archive", "1"), "stream_archive_1"),
        (naming.saga_exchange(), "saga_bus"),
        (naming.saga_queue(), "saga_transactions"),
        (naming.command_exchange(), "command_bus"),
        (naming.command_queue("users", "rename"), "command_rename"),
        (naming.query_exchange(), "query_bus"),
        (naming.query_queue("users"), "queries_users"),
        (naming.dead_letter_exchange(), "dead_letter_exchange"),
        (naming.dead_letter_queue("orders"), "dead_letter_orders"),
        (naming.clone().prefixed("a.").task_exchange("print"), "a.print.control"),
    ] {
        assert_eq!(name, expected);
    }
}

#[test]
fn error_classes() {
    let expected = [
        "TRANSIENT",
        "THROTTLED",
        "CONFLICT",
        "INVALID",
        "REJECTED",
        "NOT_FOUND",
        "UNAUTHORIZED",
        "DEADLINE_EXCEEDED",
        "CANCELLED",
        "UNSUPPORTED",
        "INTERNAL",
        "UNKNOWN",
        "UNAVAILABLE",
    ];
    assert_eq!(ErrorClass::ALL.map(ErrorClass::as_str), expected);
}

#[test]
fn error_codes() {
    for (code, expected) in [
        (codes::RESULT_UNSENDABLE, "RESULT_UNSENDABLE"),
        (codes::NO_ROUTE, "NO_ROUTE"),
        (codes::TOO_MANY_HOPS, "TOO_MANY_HOPS"),
        (codes::NO_KEY, "NO_KEY"),
        (codes::NO_ID, "NO_ID"),
        (codes::TOO_MANY_PARTS, "TOO_MANY_PARTS"),
        (codes::INCOMPLETE, "INCOMPLETE"),
        (codes::WITHDRAWN, "WITHDRAWN"),
        (codes::SAGA_EXISTS, "SAGA_EXISTS"),
    ] {
        assert_eq!(code, expected);
    }
}

#[test]
fn header_names() {
    for (header, expected) in [
        (headers::CONVERSATION_ID, "postrider-conversation-id"),
        (headers::ERROR_CLASS, "postrider-error-class"),
        (headers::ERROR_CODE, "postrider-error-code"),
        (headers::ERROR_MESSAGE, "postrider-error-message"),
        (headers::ATTEMPTS, "postrider-attempts"),
        (headers::HOST, "postrider-host"),
        (headers::ORIGIN_QUEUE, "postrider-origin-queue"),
        (headers::ORIGIN_EXCHANGE, "postrider-origin-exchange"),
        (headers::ORIGIN_KEY, "postrider-origin-key"),
        (headers::FIRST_FAILED_AT, "postrider-first-failed-at"),
        (headers::DEAD_LETTERED_AT, "postrider-dead-lettered-at"),
        (headers::RETRY_AFTER_MS, "postrider-retry-after-ms"),
        (headers::STREAM_SEQ, "postrider-stream-seq"),
        (headers::STREAM_OFFSET, "postrider-stream-offset"),
        (headers::STREAM_CRC32C, "postrider-stream-crc32c"),
        (headers::KEY_SLOT, "postrider-key-slot"),
        (headers::UNIQUE_KEY, "postrider-unique-key"),
        (headers::PASSES, "postrider-passes"),
        (headers::HOPS, "postrider-hops"),
        (headers::PART_OF, "postrider-part-of"),
        (headers::PART_FROM, "postrider-part-from"),
        (headers::PART, "postrider-part"),
        (headers::PARTS, "postrider-parts"),
        (headers::INCOMPLETE, "postrider-incomplete"),
    ] {
        assert_eq!(header, expected);
    }
}
