"""A webhook that verifies signatures with the library of Standard Webhooks, and what tests need to send events to
it."""

import http.server
import json
import threading
import time
import urllib.parse

from standardwebhooks import Webhook

from support.nodes.lab import until
from support.nodes.server import HOST, free_port


class Receiver:
    """Collects the records that it accepts. `status` is its response, and `delay` the seconds that it takes.

    `answer` may give another status for the keys of a request."""

    def __init__(self, tls=None):
        self.port, self.tls = free_port(), tls
        self.url = f"{'https' if tls else 'http'}://{HOST}:{self.port}/hook?token=in-the-url"
        self.status, self.delay, self.signing_key = 200, 0, None
        self.records, self.tests, self.requests, self.faults = [], [], [], []
        self.arrivals, self.answer = {}, lambda keys: None
        self.server = None
        self.start()

    def start(self):
        receiver = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self):
                length = int(self.headers["content-length"])
                body = self.rfile.read(length)
                if receiver.server is not self.server or len(body) < length:
                    self.close_connection = True
                    return
                self.send_response(receiver.receive(body, self.headers))
                self.send_header("content-length", "0")
                self.send_header("location", "/elsewhere")
                self.end_headers()

            def log_message(self, *_):
                pass

        class Server(http.server.ThreadingHTTPServer):
            request_queue_size = 128

            def handle_error(self, *_):
                """A node that is killed breaks its connections."""

        self.server = Server((HOST, self.port), Handler)
        if self.tls:
            self.server.socket = self.tls.wrap_socket(
                self.server.socket, server_side=True, do_handshake_on_connect=False
            )
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def stop(self):
        server, self.server = self.server, None
        if server:
            server.shutdown()
            server.server_close()

    def receive(self, body, headers):
        status = self.status
        self.requests.append(headers)
        time.sleep(self.delay)
        try:
            Webhook(self.signing_key).verify(body, dict(headers))
        except Exception as error:
            self.faults.append(error)
            return 401
        document = json.loads(body)
        status = self.answer(list(map(key_of, document.get("Records", [])))) or status
        if status == 200 and "Records" in document:
            self.records += document["Records"]
            for record in document["Records"]:
                self.arrivals.setdefault(key_of(record), time.monotonic())
        elif status == 200:
            self.tests.append(document)
        return status

    def add_to(self, node, name, *flags):
        """Adds this receiver as a target. Returns the target's ARN."""
        target = json.loads(node.does("target", "add", name, "--json", "--webhook", self.url, *flags))
        self.signing_key = target["signing_key"]
        return target["arn"]

    def events(self):
        return first_arrivals(self.records)

    def wait_for(self, count, seconds=60):
        until(lambda: len(self.events()) >= count, seconds, f"{count} events")
        return self.events()


def key_of(record):
    return urllib.parse.unquote_plus(record["s3"]["object"]["key"])


def sequencer(record):
    return record["s3"]["object"]["sequencer"]


def first_arrivals(records):
    """Returns the records without repetitions, in commit order. Checks that the events of each key first arrived in
    that order."""
    seen, last = {}, {}
    for record in list(records):
        bucket = record["s3"]["bucket"]["name"]
        if (bucket, sequencer(record)) in seen:
            assert seen[bucket, sequencer(record)] == record
            continue
        assert sequencer(record) > last.get((bucket, key_of(record)), ""), f"{record} has overtaken an earlier event"
        seen[bucket, sequencer(record)] = record
        last[bucket, key_of(record)] = sequencer(record)
    return [seen[name] for name in sorted(seen)]


def notify(s3, bucket, *arns, events=("s3:ObjectCreated:*", "s3:ObjectRemoved:*"), **filters):
    """Replaces a bucket's notification rules with one for each ARN. `filters` are `prefix` and `suffix`."""
    rules = [{"Id": f"rule{number}", "QueueArn": arn, "Events": list(events)} for number, arn in enumerate(arns)]
    for rule in rules if filters else []:
        rule["Filter"] = {"Key": {"FilterRules": [{"Name": name, "Value": value} for name, value in filters.items()]}}
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"QueueConfigurations": rules})
