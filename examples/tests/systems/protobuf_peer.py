"""Exchanges an event, a task and a call in Protobuf with a Rust service.

It answers each message by one of the same kind, with one more stop on its route.
"""

from __future__ import annotations

import os
from typing import Any

import pika
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory


def parcel_class() -> Any:
    """Builds `message Parcel { sint64 grams = 1; repeated string route = 2; }` without protoc."""
    field = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="parcel.proto", syntax="proto3")
    message = file.message_type.add(name="Parcel")
    message.field.add(name="grams", number=1, type=field.TYPE_SINT64)
    message.field.add(name="route", number=2, type=field.TYPE_STRING, label=field.LABEL_REPEATED)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Parcel"))


PARCEL = parcel_class()
channel = pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])).channel()
callers: dict[str, str] = {}


def relay(queue: str, received: Any, body: bytes) -> None:
    assert received.content_type == "application/protobuf"
    parcel = PARCEL.FromString(body)
    parcel.route.append(queue)
    sent = pika.BasicProperties(
        content_type="application/x-protobuf", type="returned", correlation_id=received.correlation_id
    )
    if queue == "events":
        address = ("event_bus", "returned")
    elif queue == "parcel":
        address = ("", "returned")
    elif queue == "rpc_python":
        callers[received.correlation_id] = received.reply_to
        address, sent.reply_to = ("", "rpc_rust"), "replies"
    else:
        address = ("", callers.pop(received.correlation_id))
    channel.basic_publish(*address, parcel.SerializeToString(), sent)


def consume(queue: str) -> None:
    channel.queue_declare(queue, durable=True)
    channel.basic_consume(queue, lambda _, __, *message: relay(queue, *message), auto_ack=True)


for name in ("events", "parcel", "rpc_python", "replies"):
    consume(name)
channel.queue_bind("events", "event_bus", "parcel")
print("ready", flush=True)
channel.start_consuming()
