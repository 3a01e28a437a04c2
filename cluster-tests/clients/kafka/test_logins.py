"""Every client logs in in every way that it has (SEC-15), with the files that `user create --folder` and `cert create` wrote.
Kafka's tools manage ACLs, users and quotas. Wrong logins are refused, and are in the audit log."""

import asyncio
import contextlib
import http.server
import json
import os
import select
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request

import aiokafka
import aiokafka.abc
import confluent_kafka
import jwt
import kafka
import pykafka
import pytest
from apache_kafka import java, java_command
from cryptography.hazmat.primitives.asymmetric import rsa
from harness import child_process, run, wait_until
from kafka.net.sasl.oauth import AbstractTokenProvider
from secured import NODES, Servers, librdkafka_settings, password_of, tls_context
from tiers import record_figure

TOPIC = "logins"
MECHANISMS = ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", "OAUTHBEARER", "certificate"]
WRONG_PASSWORD = "marked-wrong-password"


class Issuer(http.server.ThreadingHTTPServer):
    """An issuer of tokens. It presents the certificate of the nodes, whose CA they trust."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), IssuerHandler)
        self.key = rsa.generate_private_key(65537, 2048)
        self.url = f"https://localhost:{self.server_port}"

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def token(self, key=None, algorithm="RS256", headers=None, **changes):
        now = int(time.time())
        claims = {"iss": self.url, "aud": "quorate", "sub": "service", "iat": now, "exp": now + 3600} | changes
        return jwt.encode(claims, None if algorithm == "none" else key or self.key, algorithm, {"kid": "first"} | (headers or {}))


class IssuerHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        issuer = self.server
        public = jwt.algorithms.RSAAlgorithm.to_jwk(issuer.key.public_key(), as_dict=True) | {"kid": "first"}
        body = json.dumps({"keys": [public]} if self.path == "/keys" else {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"})
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class LoginServers(Servers):
    """A secure cluster with an issuer of tokens, and a topic that contains the record `first`.

    The user `alice`, the certificate `program` and the tokens of `service` may read and write. The nodes log everything, so
    that `Servers` would find a secret in any message."""

    def __init__(self):
        super().__init__(True, "--log-level", "info,quorate=trace")
        self.issuer = Issuer(self.certs / "localhost")
        self.token = self.issuer.token()
        self.secrets.update([self.token, WRONG_PASSWORD])

    def prepare(self):
        self.run("security", "tokens", "--issuer", self.issuer.url, "--audience", "quorate")
        self.run("topic", "create", TOPIC, "--partitions", 1)
        self.create_user("alice")
        for name in ("alice", "program", "service"):
            self.allow_all(name)
        self.run("produce", TOPIC, stdin="first\n")

    def values(self):
        return self.run("consume", TOPIC, "--from", "beginning", "--exit-at-end").splitlines()


@contextlib.contextmanager
def started_servers():
    servers = LoginServers()
    with contextlib.closing(servers.issuer), servers:
        servers.prepare()
        yield servers


@pytest.fixture(scope="module")
def servers():
    """The cluster of the tests that change nothing on which another test depends."""
    with started_servers() as servers:
        yield servers


@pytest.fixture
def own_servers():
    with started_servers() as servers:
        yield servers


class Login:
    """One way to log in, and the settings of each client for it."""

    def __init__(self, cluster, mechanism):
        self.cluster = cluster
        self.mechanism = mechanism
        self.token = cluster.token
        self.folder = cluster.certs / "program" if mechanism == "certificate" else cluster.root / "users/alice"

    def librdkafka(self):
        settings = librdkafka_settings(self.folder) | {"bootstrap.servers": self.cluster.kafka_bootstrap}
        if self.mechanism == "OAUTHBEARER":
            del settings["sasl.username"], settings["sasl.password"]
            settings["oauth_cb"] = lambda _: (self.token, time.time() + 3600)
        return settings | ({} if self.mechanism == "certificate" else {"sasl.mechanism": self.mechanism})

    def python(self, provider):
        settings = {"bootstrap_servers": self.cluster.kafka_bootstrap, "ssl_context": tls_context(self.folder), "security_protocol": "SSL"}
        if self.mechanism != "certificate":
            settings |= {"security_protocol": "SASL_SSL", "sasl_mechanism": self.mechanism, "sasl_oauth_token_provider": provider}
            settings |= {"sasl_plain_username": "alice", "sasl_plain_password": password_of(self.folder)}
        return settings


def with_confluent(login, value):
    producer, results = confluent_kafka.Producer(login.librdkafka()), []
    producer.produce(TOPIC, value, on_delivery=lambda error, _: results.append(error))
    producer.flush(60)
    assert results == [None], results

    settings = login.librdkafka() | {"group.id": value, "auto.offset.reset": "earliest"}
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe([TOPIC])
        wait_until("the record", lambda: value.encode() in [it.value() for it in consumer.consume(100, 0.2)])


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
    run(["kcat", "-P", "-F", login.folder / "librdkafka.conf", *mechanism, "-b", login.cluster.kafka_bootstrap, "-t", TOPIC], value)


def with_pykafka(login, value):
    files = [str(login.folder / name) for name in ("ca.crt", "tls.crt", "tls.key")]
    client = pykafka.KafkaClient(login.cluster.kafka_bootstrap, ssl_config=pykafka.SslConfig(*files))
    with client.topics[TOPIC].get_sync_producer() as producer:
        producer.produce(value.encode())


def with_franz_go(login, value):
    """It reads the first record of the topic."""
    settings = {"TLS_DIR": str(login.folder), "MECHANISM": login.mechanism, "TOKEN": login.token}
    command = [os.environ["FRANZ_GO_MEMBER"], login.cluster.kafka_bootstrap, value, TOPIC]
    with child_process(command, env=settings, stdout=subprocess.PIPE) as member:
        is_readable, _, _ = select.select([member.stdout], [], [], 60)
        assert is_readable, "franz-go read nothing for 60 s"
        assert member.stdout.readline() == b"first\n"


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
    arguments = ["--bootstrap-server", login.cluster.kafka_bootstrap, "--topic", TOPIC, "--sync", "--command-config", login.folder / "client.properties"]
    if login.mechanism in changes:
        for change in [f"sasl.mechanism={login.mechanism}", *changes[login.mechanism]]:
            arguments += ["--command-property", change]
    command = java_command("org.apache.kafka.tools.ConsoleProducer", *arguments)
    run([command[0], f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{token_file}", *command[1:]], value)


# kcat can only make unsigned tokens, and PyKafka has no SASL.
CLIENTS = {with_confluent: MECHANISMS, with_kafka_python: MECHANISMS, with_aiokafka: MECHANISMS, with_franz_go: MECHANISMS, with_java: MECHANISMS}
CLIENTS |= {with_kcat: [it for it in MECHANISMS if it != "OAUTHBEARER"], with_pykafka: ["certificate"]}
LOGINS = [
    pytest.param(client, mechanism, id=f"{client.__name__.removeprefix('with_')}-{mechanism}")
    for client, mechanisms in CLIENTS.items()
    for mechanism in mechanisms
]


def first_error(settings):
    errors = []
    producer = confluent_kafka.Producer(settings | {"error_cb": errors.append, "log_level": 0})
    producer.produce(TOPIC, "never")
    wait_until("an error", lambda: producer.poll(0.1) >= 0 and errors)
    producer.purge()
    return errors[0].str()


def get(cluster, path, token, node=1):
    """The status of a page."""
    request = urllib.request.Request(f"https://127.0.0.1:{cluster.port(node)}{path}", headers={"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request, context=tls_context(cluster.root / "users/alice")) as response:
            cluster.outputs.append(response.read().decode())
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


@pytest.mark.parametrize(("client", "mechanism"), LOGINS)
def test_a_client_logs_in(servers, client, mechanism):
    before = servers.values()
    value = f"{client.__name__}-{mechanism}"
    client(Login(servers, mechanism), value)
    assert servers.values() == (before if client is with_franz_go else [*before, value])


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
def test_a_wrong_password_is_refused(servers, mechanism):
    assert "password is wrong" in first_error(Login(servers, mechanism).librdkafka() | {"sasl.password": WRONG_PASSWORD})


def test_plain_is_refused_without_tls(servers):
    assert "SCRAM-SHA-256" in first_error(Login(servers, "PLAIN").librdkafka() | {"security.protocol": "SASL_PLAINTEXT"})
    wait_until("the refusal to be listed", lambda: "PLAIN requires TLS" in str(servers.security()["refused"]))


def test_a_client_without_tls_is_refused_and_cannot_forge_a_log_line(servers):
    # The client sees only that its connection is closed.
    settings = {"bootstrap.servers": servers.kafka_bootstrap, "client.id": "forged\n2026 INFO line", "log_level": 0}
    producer = confluent_kafka.Producer(settings)
    producer.produce(TOPIC, "never")
    wait_until("the refusal to be listed", lambda: "requires TLS; set --tls-dir" in str(servers.security()["refused"]))
    producer.purge()
    assert not any("\n2026 INFO line" in servers.log(node) for node in NODES)


@pytest.mark.parametrize("defect", ["unsigned", "other-audience", "expired", "foreign-key"])
def test_a_wrong_token_is_refused_and_audited(servers, defect):
    changes = {
        "unsigned": {"algorithm": "none"},
        "other-audience": {"aud": "other"},
        "expired": {"exp": int(time.time()) - 600},
        "foreign-key": {"key": rsa.generate_private_key(65537, 2048), "headers": {"kid": "foreign", "jku": "https://127.0.0.1:1/keys"}},
    }
    token = servers.issuer.token(**changes[defect])
    servers.secrets.add(token)

    lines = servers.log(1).count("quorate::audit")
    assert get(servers, "/metrics", token) == 401
    wait_until("a line in the audit log", lambda: servers.log(1).count("quorate::audit") > lines)


def test_a_token_with_the_name_of_a_super_user_has_no_special_permissions(servers):
    assert get(servers, "/metrics", servers.issuer.token(sub="root")) == 403


@pytest.mark.parametrize(
    ("words", "command"),
    [
        pytest.param("wildcard", "acl deny alice --read --topic orders*", id="topic-wildcard"),
        pytest.param("10.0.0.*", "acl deny alice --read --topic orders --host 10.0.0.*", id="host-wildcard"),
        pytest.param("ANONYMOUS", "user create ANONYMOUS", id="anonymous-user"),
        pytest.param("quota", "quota set --user alice --producer-byte-rate 0", id="zero-quota"),
        pytest.param("https", "security tokens --issuer http://localhost --audience a", id="issuer-without-tls"),
    ],
)
def test_a_dangerous_setting_is_refused(servers, words, command):
    servers.refuses(words, *command.split(), folder=servers.admin)


def test_a_revoked_certificate_is_refused(own_servers):
    folder = own_servers.certs / "program"
    is_done, output = own_servers.attempt("topic", "list", folder=folder)
    assert is_done, output

    own_servers.run("cert", "revoke", folder)
    wait_until("the revocation", lambda: not own_servers.attempt("topic", "list", folder=folder)[0])


def test_kafka_tools_add_list_and_remove_acls_users_and_quotas(own_servers):
    common = ["--bootstrap-server", own_servers.kafka_bootstrap, "--command-config", own_servers.admin / "client.properties"]
    acls = lambda *arguments: java("org.apache.kafka.tools.AclCommand", *common, *arguments)
    configs = lambda *arguments: java("kafka.admin.ConfigCommand", *common, "--entity-type", "users", "--entity-name", "carol", *arguments)

    rule = ["--allow-principal", "User:carol", "--producer", "--topic", "log", "--resource-pattern-type", "prefixed"]
    acls("--add", *rule)
    assert "principal=User:carol, host=*, operation=WRITE, permissionType=ALLOW" in acls("--list", "--topic", TOPIC, "--resource-pattern-type", "match")

    password = "marked-password-of-carol"
    own_servers.secrets.add(password)
    configs("--alter", "--add-config", f"SCRAM-SHA-256=[iterations=4096,password={password}]")
    configs("--alter", "--add-config", "producer_byte_rate=1000000")
    described = configs("--describe")
    assert "SCRAM-SHA-256=iterations=4096" in described and "producer_byte_rate=1000000" in described, described

    folder = own_servers.root / "users/carol"
    folder.mkdir()
    (folder / "ca.crt").write_bytes((own_servers.admin / "ca.crt").read_bytes())
    (folder / "login").write_text(f"carol:{password}")
    is_done, output = own_servers.attempt("produce", TOPIC, folder=folder, stdin="by carol\n")
    assert is_done, output

    acls("--remove", "--force", *rule)
    own_servers.refuses("to allow it, run `quorate acl allow carol --describe --topic logins`", "topic", "describe", TOPIC, folder=folder)
    configs("--alter", "--delete-config", "SCRAM-SHA-256")
    configs("--alter", "--delete-config", "producer_byte_rate")
    own_servers.refuses("password is wrong", "topic", "list", folder=folder)
    assert json.loads(own_servers.run("quota", "list", "--output", "json")) == []


def test_a_quota_covers_all_clients_of_a_user(own_servers):
    """Three seconds' worth of bytes take at least about two, because the bucket holds one (SEC-30)."""
    own_servers.run("topic", "create", "limited", "--partitions", 1)
    own_servers.run("quota", "set", "--user", "alice", "--producer-byte-rate", "1MiB", "--consumer-byte-rate", "1MiB")
    throttles = []
    settings = Login(own_servers, "PLAIN").librdkafka() | {"batch.size": 100_000, "throttle_cb": throttles.append}

    began = time.monotonic()
    producers = [confluent_kafka.Producer(settings | {"client.id": str(number)}) for number in range(2)]
    for number in range(64):
        producers[number % 2].produce("limited", os.urandom(48 << 10))
    assert [producer.flush(60) for producer in producers] == [0, 0]
    write_seconds = time.monotonic() - began

    began = time.monotonic()
    command = ["consume", "limited", "--from", "beginning", "--exit-at-end", "--format", "{offset}"]
    is_done, output = own_servers.attempt(*command, folder=own_servers.root / "users/alice")
    assert is_done, output
    read_seconds = time.monotonic() - began

    record_figure("time to write 3 MiB", write_seconds, "s")
    record_figure("time to read 3 MiB", read_seconds, "s")
    assert write_seconds > 1.5
    assert read_seconds > 0.9
    assert throttles


def test_tokens_work_on_a_node_that_starts_while_their_issuer_is_down(own_servers):
    own_servers.run("acl", "allow", "service", "--describe", "--cluster")
    for page in ["/", "/metrics", "/security", "/events", "/nodes/1", "/topics"]:
        assert get(own_servers, page, own_servers.token) == 200, page

    own_servers.issuer.close()
    own_servers.kill(1)
    own_servers.start(1)
    wait_until("node 1 to be ready", lambda: own_servers.is_ready(1))
    assert get(own_servers, "/metrics", own_servers.token) == 200


def test_a_consumer_ends_when_its_token_expires(servers):
    folder = servers.root / "users/service"
    folder.mkdir()
    (folder / "ca.crt").write_bytes((servers.admin / "ca.crt").read_bytes())
    (folder / "token").write_text(servers.issuer.token(exp=int(time.time()) + 3))

    def has_ended():
        servers.run("produce", TOPIC, stdin="a\n")
        return consumer.poll() is not None

    with child_process(servers.command("consume", TOPIC, folder=folder), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as consumer:
        wait_until("the consumer to end", has_ended)
        assert b"expired" in consumer.stderr.read()


def test_the_credentials_of_a_node_can_create_a_super_user(servers):
    """This is the way back in for an operator who has lost all other credentials."""
    is_done, output = servers.attempt("user", "create", "rescue", "--super", folder=servers.root / "1/tls")
    assert is_done, output
