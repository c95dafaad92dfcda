"""Starts the link, Kafka, a kfs server and MinIO in the current network namespace, which must be a new one."""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
import time
from pathlib import Path

SITE, CLIENT = "192.0.2.1", "192.0.2.2"
NEAR_BROKER, FAR_BROKER, MINIO = "127.0.0.1:9092", f"{SITE}:9094", "127.0.0.1:9000"
START_BOUND_SECS = 180


class Site(contextlib.ExitStack):
    """Stops its processes when the block ends."""

    def __init__(self, directory):
        super().__init__()
        self.directory = Path(directory)

    def start_link(self, round_trip_ms):
        """Returns the words that run a command on the client's side."""
        holder = self._start("client", "unshare", "--net", "sleep", "infinity")
        self._start("link", sys.executable, Path(__file__).with_name("link.py"), str(round_trip_ms))
        far = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
        self._wait("link", lambda: "client" in dict(socket.if_nameindex()).values())
        self._wait("client", lambda: os.readlink(f"/proc/{holder.pid}/ns/net") != os.readlink("/proc/self/ns/net"))
        self.run("ip", "link", "set", "client", "netns", str(holder.pid))
        for side, device, own, peer in [([], "site", SITE, CLIENT), (far, "client", CLIENT, SITE)]:
            for command in [
                "link set lo up",
                f"address add {own} dev {device}",
                f"link set {device} mtu 1500 txqueuelen 10000 up",
                f"route add {peer} dev {device} congctl cubic",
            ]:
                self.run(*side, "ip", *command.split())
        return far

    def start_kfs(self):
        """Returns the configuration files of a user with a quota: for loopback, and for the link with TLS and SCRAM."""
        password = secrets.token_hex(8)
        self._start_kafka(password)
        server = ["--data", "server", "--brokers", NEAR_BROKER]
        self.run("kfs-server", "init", "--data", "server", "--recovery", "recovery.key")
        self._start("server", "kfs-server", "run", *server)
        self._wait("server", lambda: "ready" in self._log("server").read_text())
        self._write("password", secrets.token_hex(8))
        user = ["alice", "--quota", "20G", "--password-file", "password", "--credential", "alice.cred"]
        self.run("kfs-server", "user", "add", *user, *server)
        credential = f'credential = "{self.directory}/alice.cred"'
        return self._write("near.toml", f'brokers = "{NEAR_BROKER}"', credential), self._write(
            "far.toml",
            f'brokers = "{FAR_BROKER}"',
            credential,
            "[kafka]",
            '"security.protocol" = "SASL_SSL"',
            f'"ssl.ca.location" = "{self.directory}/certificate.pem"',
            '"sasl.mechanism" = "SCRAM-SHA-512"',
            '"sasl.username" = "kfs"',
            f'"sasl.password" = "{password}"',
        )

    def start_minio(self):
        """Returns the options for s3fs. The bucket is `bench`."""
        key, secret = "bench", secrets.token_hex(8)
        (self.directory / "minio/bench").mkdir(parents=True)
        settings = [f"MINIO_ROOT_USER={key}", f"MINIO_ROOT_PASSWORD={secret}", f"HOME={self.directory}"]
        settings += ["MINIO_UPDATE=off", "MINIO_BROWSER=off"]
        self._start("minio", "env", *settings, "minio", "server", "--address", MINIO, "minio")
        self._wait("minio", lambda: "API:" in self._log("minio").read_text())
        client = {"endpoint_url": f"http://{MINIO}", "region_name": "us-east-1"}
        return {"key": key, "secret": secret, "client_kwargs": client, "config_kwargs": {"proxies": {}}}

    def run(self, *command):
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=900)
        if done.returncode != 0:
            sys.exit(f"{' '.join(map(str, command[:4]))} failed: {done.stderr}")
        return done.stdout

    def _start_kafka(self, password):
        subject = ["-subj", "/CN=kfs", "-addext", f"subjectAltName=IP:{SITE}"]
        files = ["-keyout", "key.pem", "-out", "certificate.pem"]
        self.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, *files)
        keystore = self._write("broker.pem", *((self.directory / name).read_text() for name in files[1::2]))
        listeners = f"NEAR://{NEAR_BROKER},FAR://{FAR_BROKER}"
        settings = self._write(
            "kafka.properties",
            "node.id=1",
            "process.roles=broker,controller",
            "controller.quorum.voters=1@127.0.0.1:9093",
            "controller.listener.names=CONTROLLER",
            "inter.broker.listener.name=NEAR",
            f"listeners={listeners},CONTROLLER://127.0.0.1:9093",
            f"advertised.listeners={listeners}",
            "listener.security.protocol.map=NEAR:PLAINTEXT,FAR:SASL_SSL,CONTROLLER:PLAINTEXT",
            "sasl.enabled.mechanisms=SCRAM-SHA-512",
            "listener.name.far.scram-sha-512.sasl.jaas.config="
            "org.apache.kafka.common.security.scram.ScramLoginModule required;",
            "ssl.keystore.type=PEM",
            f"ssl.keystore.location={keystore}",
            f"log.dirs={self.directory}/kafka",
            "offsets.topic.replication.factor=1",
        )
        java = ["java", "-Xmx1g", "-cp", f"{os.environ['KAFKA_JARS']}/*"]
        scram = ["--add-scram", f"SCRAM-SHA-512=[name=kfs,password={password}]"]
        self.run(*java, "kafka.tools.StorageTool", "format", "-t", "KfsPythonBenchmark000A", "-c", settings, *scram)
        self._start("kafka", *java, "kafka.Kafka", settings)
        self._wait("kafka", lambda: f"{FAR_BROKER} " in self.run("ss", "-ltn").replace("]", ""))

    def _start(self, name, *command):
        with self._log(name).open("w") as log:
            process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def _wait(self, name, is_ready):
        deadline = time.monotonic() + START_BOUND_SECS
        while not is_ready():
            if time.monotonic() > deadline:
                sys.exit(f"{name} did not start:\n{self._log(name).read_text()[-2000:]}")
            time.sleep(0.2)

    def _log(self, name):
        return self.directory / f"{name}.log"

    def _write(self, name, *lines):
        path = self.directory / name
        path.touch(0o600)
        path.write_text("\n".join(lines) + "\n")
        return path
