"""Every client logs in in every way that it has (SEC-15), with the files that `user create --folder` and `cert create` wrote.
Kafka's tools manage ACLs, users and quotas. Wrong logins are refused, and are in the audit log."""

import asyncio
import http.server
import json
import os
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import aiokafka
import aiokafka.abc
import confluent_kafka
import jwt
import kafka
import pykafka
from cluster import java, java_command, run
from cryptography.hazmat.primitives.asymmetric import rsa
from kafka.net.sasl.oauth import AbstractTokenProvider
from secured import NODES, Servers, librdkafka_settings, password_of, port, tls_context, until

TOPIC = "logins"
MECHANISMS = ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", "OAUTHBEARER", "certificate"]


class Issuer(http.server.BaseHTTPRequestHandler):
    """An issuer of tokens. It shows the certificate of the nodes, whose CA they trust."""

    key = rsa.generate_private_key(65537, 2048)

    @classmethod
    def start(cls, folder):
        cls.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), cls)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
        cls.server.socket = context.wrap_socket(cls.server.socket, server_side=True)
        cls.url = f"https://localhost:{cls.server.server_port}"
        threading.Thread(target=cls.server.serve_forever, daemon=True).start()

    @classmethod
    def token(cls, key=None, algorithm="RS256", headers=None, **changes):
        now = int(time.time())
        claims = {"iss": cls.url, "aud": "quorate", "sub": "service", "iat": now, "exp": now + 3600} | changes
        return jwt.encode(claims, None if algorithm == "none" else key or cls.key, algorithm, {"kid": "first"} | (headers or {}))

    def do_GET(self):
        public = jwt.algorithms.RSAAlgorithm.to_jwk(self.key.public_key(), as_dict=True) | {"kid": "first"}
        body = json.dumps({"keys": [public]} if self.path == "/keys" else {"issuer": self.url, "jwks_uri": f"{self.url}/keys"})
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class Login:
    """One way to log in, and the settings of each client for it."""

    def __init__(self, cluster, mechanism, token):
        self.cluster, self.mechanism, self.token = cluster, mechanism, token
        self.folder = cluster.certs / "program" if mechanism == "certificate" else cluster.root / "users/alice"

    def librdkafka(self):
        settings = librdkafka_settings(self.folder) | {"bootstrap.servers": self.cluster.kafka}
        if self.mechanism == "OAUTHBEARER":
            del settings["sasl.username"], settings["sasl.password"]
            settings["oauth_cb"] = lambda _: (self.token, time.time() + 3600)
        return settings | ({} if self.mechanism == "certificate" else {"sasl.mechanism": self.mechanism})

    def python(self, provider):
        settings = {"bootstrap_servers": self.cluster.kafka, "ssl_context": tls_context(self.folder), "security_protocol": "SSL"}
        if self.mechanism != "certificate":
            settings |= {"security_protocol": "SASL_SSL", "sasl_mechanism": self.mechanism, "sasl_oauth_token_provider": provider}
            settings |= {"sasl_plain_username": "alice", "sasl_plain_password": password_of(self.folder)}
        return settings


def with_confluent(login, value):
    producer, results = confluent_kafka.Producer(login.librdkafka()), []
    producer.produce(TOPIC, value, on_delivery=lambda error, _: results.append(error))
    producer.flush(60)
    assert results == [None], results
    consumer = confluent_kafka.Consumer(login.librdkafka() | {"group.id": value, "auto.offset.reset": "earliest"})
    consumer.subscribe([TOPIC])
    until("the record", lambda: value.encode() in [it.value() for it in consumer.consume(100, 0.2)])
    consumer.close()


def with_kafka_python(login, value):
    provider = type("Provider", (AbstractTokenProvider,), {"token": lambda _: login.token})()
    producer = kafka.KafkaProducer(**login.python(provider))
    producer.send(TOPIC, value.encode()).get(60)
    producer.close()


def with_aiokafka(login, value):
    class Provider(aiokafka.abc.AbstractTokenProvider):
        async def token(self):
            return login.token

    async def write():
        async with aiokafka.AIOKafkaProducer(**login.python(Provider()), enable_idempotence=True) as producer:
            await producer.send_and_wait(TOPIC, value.encode())

    asyncio.run(write())


def with_kcat(login, value):
    mechanism = [] if login.mechanism == "certificate" else ["-X", f"sasl.mechanism={login.mechanism}"]
    run(["kcat", "-P", "-F", login.folder / "librdkafka.conf", *mechanism, "-b", login.cluster.kafka, "-t", TOPIC], value)


def with_pykafka(login, value):
    files = [str(login.folder / name) for name in ("ca.crt", "tls.crt", "tls.key")]
    client = pykafka.KafkaClient(login.cluster.kafka, ssl_config=pykafka.SslConfig(*files))
    with client.topics[TOPIC].get_sync_producer() as producer:
        producer.produce(value.encode())


def with_franz_go(login, value):
    """It reads the first record of the topic."""
    settings = {"TLS_DIR": str(login.folder), "MECHANISM": login.mechanism, "TOKEN": login.token}
    with subprocess.Popen([os.environ["FRANZ_GO_MEMBER"], login.cluster.kafka, value, TOPIC], env=settings, stdout=subprocess.PIPE) as member:
        timer = threading.Timer(60, member.kill)
        timer.start()
        assert member.stdout.readline() == b"first\n"
        member.terminate()
        timer.cancel()


def with_java(login, value):
    security, token_file = "org.apache.kafka.common.security", login.cluster.root / "token"
    token_file.write_text(login.token)
    changes = {
        "SCRAM-SHA-256": [],
        "PLAIN": [f'sasl.jaas.config={security}.plain.PlainLoginModule required username="alice" password="{password_of(login.cluster.root / "users/alice")}";'],
        "OAUTHBEARER": [
            f"sasl.jaas.config={security}.oauthbearer.OAuthBearerLoginModule required;",
            f"sasl.login.callback.handler.class={security}.oauthbearer.OAuthBearerLoginCallbackHandler",
            f"sasl.oauthbearer.token.endpoint.url=file://{token_file}",
        ],
    }
    arguments = ["--bootstrap-server", login.cluster.kafka, "--topic", TOPIC, "--sync", "--command-config", login.folder / "client.properties"]
    if login.mechanism in changes:
        for change in [f"sasl.mechanism={login.mechanism}", *changes[login.mechanism]]:
            arguments += ["--command-property", change]
    command = java_command("org.apache.kafka.tools.ConsoleProducer", *arguments)
    run([command[0], f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{token_file}", *command[1:]], value)


# kcat can only make unsigned tokens, and PyKafka has no SASL.
CLIENTS = {with_confluent: MECHANISMS, with_kafka_python: MECHANISMS, with_aiokafka: MECHANISMS, with_franz_go: MECHANISMS, with_java: MECHANISMS}
CLIENTS |= {with_kcat: [it for it in MECHANISMS if it != "OAUTHBEARER"], with_pykafka: ["certificate"]}


def every_login(cluster, token):
    cluster.run("produce", TOPIC, stdin="first\n")
    written = ["first"]
    for client, mechanisms in CLIENTS.items():
        values = [f"{client.__name__}-{mechanism}" for mechanism in mechanisms]
        with ThreadPoolExecutor(1 if client is with_java else 5) as pool:
            list(pool.map(client, [Login(cluster, mechanism, token) for mechanism in mechanisms], values))
        written += [] if client is with_franz_go else values
        print(f"{client.__name__}: {', '.join(mechanisms)}", flush=True)
    assert sorted(cluster.run("consume", TOPIC, "--from", "beginning", "--exit-at-end").split()) == sorted(written)


def tools(cluster):
    common = ["--bootstrap-server", cluster.kafka, "--command-config", cluster.admin / "client.properties"]
    acls = lambda *arguments: java("org.apache.kafka.tools.AclCommand", *common, *arguments)
    configs = lambda *arguments: java("kafka.admin.ConfigCommand", *common, "--entity-type", "users", "--entity-name", "carol", *arguments)
    rule = ["--allow-principal", "User:carol", "--producer", "--topic", "log", "--resource-pattern-type", "prefixed"]
    acls("--add", *rule)
    assert "principal=User:carol, host=*, operation=WRITE, permissionType=ALLOW" in acls("--list", "--topic", TOPIC, "--resource-pattern-type", "match")
    folder, password = cluster.root / "users/carol", "marked-password-of-carol"
    cluster.secrets.add(password)
    configs("--alter", "--add-config", f"SCRAM-SHA-256=[iterations=4096,password={password}]")
    configs("--alter", "--add-config", "producer_byte_rate=1000000")
    described = configs("--describe")
    assert "SCRAM-SHA-256=iterations=4096" in described and "producer_byte_rate=1000000" in described, described
    folder.mkdir()
    (folder / "ca.crt").write_bytes((cluster.admin / "ca.crt").read_bytes())
    (folder / "login").write_text(f"carol:{password}")
    assert cluster.attempt("produce", TOPIC, folder=folder, stdin="by carol\n")[0]
    acls("--remove", "--force", *rule)
    cluster.refuses("to allow it, run `quorate acl allow carol --describe --topic logins`", "topic", "describe", TOPIC, folder=folder)
    configs("--alter", "--delete-config", "SCRAM-SHA-256")
    configs("--alter", "--delete-config", "producer_byte_rate")
    cluster.refuses("password is wrong", "topic", "list", folder=folder)
    assert json.loads(cluster.run("quota", "list", "--output", "json")) == []
    print("kafka-acls and kafka-configs add, list and remove", flush=True)


def quotas(cluster, token):
    """Three seconds' worth of bytes take about two: the bucket holds one (SEC-30)."""
    settings = Login(cluster, "PLAIN", token).librdkafka() | {"batch.size": 100_000}
    cluster.run("topic", "create", "limited", "--partitions", 1)
    cluster.run("quota", "set", "--user", "alice", "--producer-byte-rate", "1MiB", "--consumer-byte-rate", "1MiB")
    begun, throttles = time.monotonic(), []
    producers = [confluent_kafka.Producer(settings | {"client.id": str(it), "throttle_cb": throttles.append}) for it in range(2)]
    for number in range(64):
        producers[number % 2].produce("limited", os.urandom(48 << 10))
    assert [producer.flush(60) for producer in producers] == [0, 0]
    written = time.monotonic()
    assert cluster.attempt("consume", "limited", "--from", "beginning", "--exit-at-end", "--format", "{offset}", folder=cluster.root / "users/alice")[0]
    print(f"3 MiB at 1 MiB/s: written in {written - begun:.1f} s by two client ids, read in {time.monotonic() - written:.1f} s", flush=True)
    assert written - begun > 1.5 and time.monotonic() - written > 0.9 and throttles


def first_error(settings):
    errors = []
    producer = confluent_kafka.Producer(settings | {"error_cb": errors.append, "log_level": 0})
    producer.produce(TOPIC, "never")
    until("an error", lambda: producer.poll(0.1) >= 0 and errors)
    producer.purge()
    return errors[0].str()


def get(cluster, path, token, node=1):
    """The status of a page."""
    request = urllib.request.Request(f"https://127.0.0.1:{port(node)}{path}", headers={"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request, context=tls_context(cluster.root / "users/alice")) as response:
            cluster.outputs.append(response.read().decode())
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def wrong_logins(cluster, token):
    good = Login(cluster, "PLAIN", token).librdkafka()
    cluster.secrets.add("marked-wrong-password")
    for mechanism in ("PLAIN", "SCRAM-SHA-256"):
        assert "password is wrong" in first_error(good | {"sasl.mechanism": mechanism, "sasl.password": "marked-wrong-password"})
    assert "SCRAM-SHA-256" in first_error(good | {"security.protocol": "SASL_PLAINTEXT"})
    # Without TLS a client sees only that its connection is closed.
    plaintext = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka, "client.id": "forged\n2026 INFO line", "log_level": 0})
    plaintext.produce(TOPIC, "never")
    until("the refusals", lambda: all(words in str(cluster.security()["refused"]) for words in ("PLAIN requires TLS", "requires TLS; set --tls-dir")))
    plaintext.purge()
    assert not any("\n2026 INFO line" in cluster.log(node) for node in NODES)
    foreign = rsa.generate_private_key(65537, 2048)
    tokens = [Issuer.token(algorithm="none"), Issuer.token(aud="other"), Issuer.token(exp=int(time.time()) - 600)]
    tokens.append(Issuer.token(foreign, headers={"kid": "foreign", "jku": "https://127.0.0.1:1/keys"}))
    cluster.secrets.update(tokens)
    for wrong in tokens:
        lines = cluster.log(1).count("quorate::audit")
        assert get(cluster, "/metrics", wrong) == 401
        until("a line in the audit log", lambda: cluster.log(1).count("quorate::audit") > lines, 5)
    # A name makes no super user.
    assert get(cluster, "/metrics", Issuer.token(sub="root")) == 403
    for words, *arguments in [
        ("wildcard", "acl", "deny", "alice", "--read", "--topic", "orders*"),
        ("10.0.0.*", "acl", "deny", "alice", "--read", "--topic", "orders", "--host", "10.0.0.*"),
        ("ANONYMOUS", "user", "create", "ANONYMOUS"),
        ("quota", "quota", "set", "--user", "alice", "--producer-byte-rate", "0"),
        ("https", "security", "tokens", "--issuer", "http://localhost", "--audience", "a"),
    ]:
        cluster.refuses(words, *arguments, folder=cluster.admin)
    cluster.run("cert", "revoke", cluster.certs / "program")
    until("the revocation", lambda: not cluster.attempt("topic", "list", folder=cluster.certs / "program")[0])
    print("wrong logins are refused", flush=True)


def without_the_issuer(cluster, token):
    """A node starts while the issuer is down, and a token ends."""
    cluster.run("acl", "allow", "service", "--describe", "--cluster")
    for page in ["/", "/metrics", "/security", "/events", "/nodes/1", "/topics"]:
        assert get(cluster, page, token) == 200
    Issuer.server.shutdown()
    Issuer.server.server_close()
    cluster.kill(1)
    cluster.start(1)
    until("node 1", lambda: cluster.is_ready(1))
    assert get(cluster, "/metrics", token) == 200
    folder = cluster.root / "users/carol"
    (folder / "login").unlink()
    (folder / "token").write_text(Issuer.token(exp=int(time.time()) + 3))
    with subprocess.Popen(cluster.command("consume", TOPIC, folder=folder), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as reader:
        until("the reader to end with its token", lambda: cluster.run("produce", TOPIC, stdin="a\n") is None or reader.poll() is not None)
        assert b"expired" in reader.stderr.read()
    # A node's folder is the way back in.
    assert cluster.attempt("user", "create", "rescue", "--super", folder=cluster.root / "1/tls")[0]
    print("tokens work without their issuer, and end", flush=True)


def main():
    with Servers(True, "--log-level", "info,quorate=trace") as cluster:
        Issuer.start(cluster.certs / "localhost")
        cluster.run("security", "tokens", "--issuer", Issuer.url, "--audience", "quorate")
        cluster.run("topic", "create", TOPIC, "--partitions", 1)
        cluster.create_user("alice")
        for name in ("alice", "program", "service"):
            cluster.allow_all(name)
        token = Issuer.token()
        cluster.secrets.add(token)
        every_login(cluster, token)
        tools(cluster)
        quotas(cluster, token)
        wrong_logins(cluster, token)
        without_the_issuer(cluster, token)


if __name__ == "__main__":
    main()
