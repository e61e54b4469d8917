"""Sends commands and queries with pika, as described in docs/wire.md.

The example `cqrs` must run on the broker at AMQP_URL.
"""

import json
import os
import unittest
import uuid
from datetime import datetime, timezone

import pika

TIMEOUT_SECONDS = 20


def now():
    return datetime.now(timezone.utc).isoformat()


def create_user(user_id, name):
    return {
        "command_id": str(uuid.uuid4()),
        "command_type": "create_user",
        "aggregate_id": user_id,
        "data": {"email": f"{name}@example.com", "name": name},
        "timestamp": now(),
        "metadata": None,
    }


class Cqrs(unittest.TestCase):
    def setUp(self):
        self.connection = pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"]))
        self.addCleanup(self.connection.close)
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()
        self.replies = self.channel.queue_declare("", exclusive=True).method.queue

    def receive(self, queue):
        for method, properties, body in self.channel.consume(
            queue, auto_ack=True, inactivity_timeout=TIMEOUT_SECONDS
        ):
            self.channel.cancel()
            self.assertIsNotNone(body, "no message")
            return method, properties, json.loads(body)

    def publish(self, exchange, key, request, **properties):
        properties = pika.BasicProperties(content_type="application/json", **properties)
        self.channel.basic_publish(exchange, key, json.dumps(request), properties, mandatory=True)

    def send(self, command):
        key = f"commands.{command['command_type']}"
        self.publish("command_bus", key, command, reply_to=self.replies, correlation_id="7")
        _, properties, result = self.receive(self.replies)
        self.assertEqual(properties.correlation_id, "7")
        datetime.fromisoformat(result.pop("timestamp").replace("Z", "+00:00"))
        return properties, result

    def ask(self, query_type, parameters):
        query = {
            "query_id": str(uuid.uuid4()),
            "query_type": query_type,
            "parameters": parameters,
            "timestamp": now(),
        }
        self.publish("query_bus", f"queries.{query_type}", query, reply_to=self.replies, correlation_id="7")
        return self.receive(self.replies)[2]

    def test_commands_create_users_once(self):
        command = create_user("user-1", "Ann")
        expected = {"success": True, "data": "user-1 was created", "error": None}
        for _ in range(2):
            self.assertEqual(self.send(command)[1], expected)
        properties, refused = self.send(create_user("user-1", "Bob"))
        self.assertEqual(refused, {"success": False, "data": None, "error": "this user exists already"})
        self.assertEqual(properties.headers["postrider-error-code"], "USER_EXISTS")

    def test_results_are_published_to_the_exchange(self):
        results = self.channel.queue_declare("", exclusive=True).method.queue
        self.channel.queue_bind(results, "command_bus", "results.*")
        self.publish("command_bus", "commands.create_user", create_user("user-2", "Eve"), correlation_id="8")
        method, properties, result = self.receive(results)
        self.assertEqual((method.routing_key, properties.correlation_id), ("results.true", "8"))
        self.assertEqual(result["data"], "user-2 was created")

    def test_queries_are_cached(self):
        self.send(create_user("user-3", "Zoe"))
        zoe = {"email": "Zoe@example.com", "name": "Zoe"}
        reply = self.ask("get_user", {"user_id": "user-3"})
        self.assertEqual(reply, {"success": True, "data": zoe, "error": None, "cached": False})
        for cached in (False, True):
            reply = self.ask("list_users", {"page": 1, "page_size": 100})
            self.assertEqual(reply["cached"], cached)
        page = reply["data"]
        self.assertIn(["user-3", zoe], page["items"])
        self.assertEqual((page["page"], page["page_size"], page["total"]), (1, 100, len(page["items"])))
        missing = self.ask("get_user", {"user_id": "user-0"})
        self.assertEqual((missing["success"], missing["error"]), (False, "there is no such user"))

    def test_unknown_types_are_returned(self):
        with self.assertRaises(pika.exceptions.UnroutableError):
            self.send({**create_user("user-4", "Max"), "command_type": "marry_user"})


if __name__ == "__main__":
    unittest.main()
