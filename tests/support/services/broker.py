"""A real Kafka broker from Maven Central, with a plain listener and one that needs TLS and SASL."""

import shutil
import socket
import subprocess

import kafka
import kafka.admin
import pytest

from support.cleanup import add_cleanup
from support.clients import sdk
from support.nodes.lab import until
from support.nodes.server import HOST, ROOT, free_port, target_dir, temp_dir

USER, PASSWORD = "hamster", "a-kafka-password"


def class_path():
    if not all(map(shutil.which, ("java", "mvn", "openssl"))):
        pytest.skip("no java, mvn or openssl")
    place = target_dir().resolve() / "sdk" / "kafka"
    shutil.copytree(ROOT / "tests" / "support" / "kafka", place, dirs_exist_ok=True)
    sdk.build(["mvn", "-B", "-q", "dependency:build-classpath", "-Dmdep.outputFile=classpath"], place)
    return (place / "classpath").read_text()


class Broker:
    def __init__(self):
        self.java = ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", class_path()]
        self.folder, self.process = temp_dir("kafka"), None
        self.port, secure_port, controller_port = free_port(), free_port(), free_port()
        self.address, self.secure_address = f"{HOST}:{self.port}", f"{HOST}:{secure_port}"
        sdk.authority(self.folder)
        (self.folder / "store.pem").write_text(
            (self.folder / "key.pem").read_text() + (self.folder / "cert.pem").read_text()
        )
        listeners = f"PLAINTEXT://{self.address},SASL_SSL://{self.secure_address}"
        login = "org.apache.kafka.common.security"
        settings = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "log.dirs": self.folder / "data",
            "listeners": f"{listeners},CONTROLLER://{HOST}:{controller_port}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@{HOST}:{controller_port}",
            "auto.create.topics.enable": "false",
            "offsets.topic.replication.factor": 1,
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.folder / "store.pem",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "listener.name.sasl_ssl.plain.sasl.jaas.config": (
                f'{login}.plain.PlainLoginModule required user_{USER}="{PASSWORD}";'
            ),
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": f"{login}.scram.ScramLoginModule required;",
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": f"{login}.scram.ScramLoginModule required;",
        }
        self.settings = self.folder / "server.properties"
        self.settings.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        users = [
            word
            for bits in (256, 512)
            for word in ("--add-scram", f"SCRAM-SHA-{bits}=[name={USER},password={PASSWORD}]")
        ]
        sdk.build(
            [
                *self.java,
                "kafka.tools.StorageTool",
                "format",
                "-t",
                "aGFtc3Rlci10ZXN0cy0wMQ",
                "-c",
                self.settings,
                *users,
            ],
            self.folder,
        )
        add_cleanup(self.kill)
        self.start()

    def start(self):
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(
                [*self.java, "kafka.Kafka", self.settings], stdout=log, stderr=log, cwd=self.folder
            )

        def is_up():
            assert self.process.poll() is None, (self.folder / "log").read_text()[-3000:]
            with socket.socket() as probe:
                return probe.connect_ex((HOST, self.port)) == 0

        until(is_up, 180, "Kafka to start")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def create_topic(self, name, partitions=3):
        admin = kafka.admin.KafkaAdminClient(bootstrap_servers=self.address)
        admin.create_topics([kafka.admin.NewTopic(name, partitions, 1)])
        admin.close()

    def read(self, topic):
        """Returns all records of a topic, those of each partition in order."""
        consumer = kafka.KafkaConsumer(bootstrap_servers=self.address, enable_auto_commit=False)
        partitions = [
            kafka.TopicPartition(topic, number) for number in until(lambda: consumer.partitions_for_topic(topic))
        ]
        consumer.assign(partitions)
        consumer.seek_to_beginning()
        count, records = sum(consumer.end_offsets(partitions).values()), []

        def has_all():
            for batch in consumer.poll(200).values():
                records.extend(batch)
            return len(records) >= count

        until(has_all, 60, "the topic's records")
        consumer.close()
        return records
