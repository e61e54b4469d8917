"""Answers each CloudEvent `*.sent` at AMQP_URL with an event `*.echoed` in each form that the SDK writes."""

import os
from typing import Any

import pika
from cloudevents.core.bindings import amqp, rabbitmq
from cloudevents.core.v1.event import CloudEvent

EXCHANGE = "event_bus"


def read(content_type: str, headers: dict[str, Any], body: bytes) -> Any:
    """The SDK has two bindings for RabbitMQ, and both must read the same event."""
    event = rabbitmq.from_rabbitmq_event(rabbitmq.RabbitMQMessage(headers, content_type, body))
    other = amqp.from_amqp_event(amqp.AMQPMessage({"content-type": content_type}, headers, body))
    assert (event.get_attributes(), event.get_data()) == (other.get_attributes(), other.get_data())
    assert event.get_source() == "shop"
    assert event.get_datacontenttype() != "application/json" or isinstance(event.get_data(), dict)
    return event


def echo(channel: Any, _delivery: Any, properties: Any, body: bytes) -> None:
    received = read(properties.content_type, properties.headers, body)
    event_type = received.get_type().replace(".sent", ".echoed")
    event = CloudEvent({**received.get_attributes(), "type": event_type}, received.get_data())

    def publish(content_type: str | None, headers: dict[str, Any], data: bytes) -> None:
        channel.basic_publish(EXCHANGE, event_type, data, pika.BasicProperties(content_type, headers=headers))

    for message in (rabbitmq.to_structured_event(event), rabbitmq.to_binary_event(event)):
        publish(message.content_type, message.headers, message.body)
    binary = amqp.to_binary_event(event)
    publish(binary.properties["content-type"], binary.application_properties, binary.application_data)


def main() -> None:
    channel = pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])).channel()
    channel.exchange_declare(EXCHANGE, "topic", durable=True)
    channel.queue_declare("echo", durable=True)
    channel.queue_bind("echo", EXCHANGE, "*.sent")
    channel.basic_consume("echo", echo, auto_ack=True)
    print("ready", flush=True)
    channel.start_consuming()


if __name__ == "__main__":
    main()
