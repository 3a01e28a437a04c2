"""Real clients of the schema registry, topics that validate their records, and an import from Apicurio Registry."""

import asyncio
import contextlib
import json
import os
import re
from pathlib import Path

import aiokafka
import confluent_kafka
import kafka
import pytest
from apicurio import running_apicurio
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient, SchemaRegistryError, header_schema_id_serializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from harness import run
from java_programs import java_program
from schema_formats import AVRO, FORMATS, JSON, PROTOBUF
from secured import password_of

HERE = Path(__file__).parent
INVALID_RECORD = confluent_kafka.KafkaError.INVALID_RECORD
VALIDATION = "confluent.value.schema.validation=true"
PAYLOAD_VALIDATION = "schema.validation.payload=true"

each_format = pytest.mark.parametrize("format", FORMATS, ids=lambda format: format.name)


def url_of(cluster, node):
    return f"http://{cluster.addresses[node]}"


def registry_of(cluster, node):
    """A new client, whose cache is empty."""
    return SchemaRegistryClient({"url": url_of(cluster, node)})


class Topic:
    """A topic with one partition, and librdkafka's producer and consumer for it."""

    def __init__(self, cluster, name, settings=()):
        self.cluster = cluster
        self.name = name
        self.subject = f"{name}-value"
        cluster.run("topic", "create", name, "--partitions", 1, *(f"--config={setting}" for setting in settings))

    def context(self, headers=None):
        return SerializationContext(self.name, MessageField.VALUE, headers)

    def producer(self, settings=None):
        return confluent_kafka.Producer({"bootstrap.servers": self.cluster.kafka_bootstrap} | (settings or {}))

    def send(self, producer, values, headers=None):
        """Returns the error code of each value."""
        errors = []
        for value in values:
            producer.produce(self.name, value, headers=headers, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(60) == 0
        return [error.code() if error else 0 for error in errors]

    def write(self, serializer, value):
        headers = []
        data = serializer(value, self.context(headers))
        assert self.send(self.producer(), [data], headers) == [0]

    def messages(self):
        settings = {"bootstrap.servers": self.cluster.kafka_bootstrap, "group.id": "not-used"}
        with confluent_kafka.Consumer(settings | {"enable.partition.eof": True, "fetch.wait.max.ms": 10}) as consumer:
            consumer.assign([confluent_kafka.TopicPartition(self.name, 0, 0)])
            messages = []
            while (message := consumer.poll(60)) is not None and not message.error():
                messages.append(message)
            assert message is not None and message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF
            return messages

    def read(self, deserializer):
        return [deserializer(message.value(), self.context(message.headers())) for message in self.messages()]

    def shown(self):
        """The records as `quorate consume` shows them."""
        output = self.cluster.run("consume", self.name, "--from", "beginning", "--exit-at-end", "--format", "json")
        return [json.loads(line) for line in output.splitlines()]

    def shown_values(self):
        return [record.get("value_json") for record in self.shown()]


@pytest.fixture(scope="module")
def cluster(start_shared_cluster):
    return start_shared_cluster()


@pytest.fixture
def new_topic(cluster, request):
    """A function that takes topic settings, and creates a topic that is named after the test."""
    return lambda *settings: Topic(cluster, re.sub(r"\W", "_", request.node.name), settings)


@each_format
def test_a_consumer_gets_the_producers_schema_from_another_node(cluster, new_topic, format):
    topic = new_topic(VALIDATION, PAYLOAD_VALIDATION)
    topic.write(format.serializer(registry_of(cluster, 1)), format.order)
    topic.write(format.serializer(registry_of(cluster, 2), {"schema.id.serializer": header_schema_id_serializer}), format.order)

    version = registry_of(cluster, 3).get_latest_version(topic.subject)
    assert version.version == 1
    # For Protobuf, the serializer has sent a descriptor, and this is the text that the registry has printed.
    assert registry_of(cluster, 1).lookup_schema(topic.subject, version.schema).schema_id == version.schema_id
    prefixed, with_header = topic.messages()
    assert prefixed.value()[:5] == b"\0" + version.schema_id.to_bytes(4)
    assert dict(with_header.headers())["__value_schema_id"][1:17].hex() == version.guid.replace("-", "")

    assert topic.read(format.deserializer(registry_of(cluster, 3))) == [format.order] * 2
    assert topic.shown_values() == [format.order_json] * 2


def test_a_nested_protobuf_message_is_found_by_its_position(cluster, new_topic):
    topic = new_topic(VALIDATION, PAYLOAD_VALIDATION)
    parcel_type = PROTOBUF.messages.Shipment.Parcel
    parcel = parcel_type(grams=250, address={"city": "Bern"})
    topic.write(ProtobufSerializer(parcel_type, registry_of(cluster, 1)), parcel)

    assert topic.read(ProtobufDeserializer(parcel_type, schema_registry_client=registry_of(cluster, 2))) == [parcel]
    [record] = topic.shown()
    assert record["value_message"] == "shop.Shipment.Parcel"
    assert record["value_json"] == {"grams": 250, "address": {"city": "Bern"}}


@each_format
def test_a_serializer_that_may_not_register_uses_the_registered_schemas(cluster, new_topic, format):
    topic = new_topic()
    admin = registry_of(cluster, 1)

    def written_id(settings):
        serializer = format.serializer(registry_of(cluster, 2), {"auto.register.schemas": False} | settings)
        return int.from_bytes(serializer(format.order, topic.context())[1:5])

    schema = format.schema(admin)
    with pytest.raises(SchemaRegistryError) as refusal:
        written_id({})
    assert refusal.value.error_code == 40401

    # For Protobuf, this registers the text of the file, and the serializer looks for its descriptor.
    first_id = admin.register_schema(topic.subject, schema)
    newer_id = admin.register_schema(topic.subject, format.schema(admin, format.newer_text))
    assert first_id != newer_id
    assert written_id({}) == first_id
    assert written_id({"use.latest.version": True}) == newer_id


@each_format
def test_a_serializer_with_an_incompatible_schema_fails(cluster, new_topic, format):
    topic = new_topic()
    admin = registry_of(cluster, 1)
    admin.register_schema(topic.subject, format.schema(admin, format.incompatible_text))
    assert not admin.test_compatibility(topic.subject, format.schema(admin))

    with pytest.raises(SchemaRegistryError, match=r"\bid\b") as refusal:
        format.serializer(registry_of(cluster, 2))(format.order, topic.context())
    assert (refusal.value.http_status_code, refusal.value.error_code) == (409, 409)

    admin.set_compatibility(topic.subject, "NONE")
    topic.write(format.serializer(registry_of(cluster, 2)), format.order)
    assert admin.get_versions(topic.subject) == [1, 2]


@each_format
def test_a_deserializer_reads_what_quorate_produce_has_encoded(cluster, new_topic, format):
    topic = new_topic(VALIDATION, PAYLOAD_VALIDATION)
    admin = registry_of(cluster, 1)
    admin.register_schema(topic.subject, format.schema(admin))

    cluster.run("produce", topic.name, f"--value-schema={topic.subject}", stdin=json.dumps(format.order_json) + "\n")
    assert topic.read(format.deserializer(registry_of(cluster, 2))) == [format.order]


@pytest.mark.nightly
def test_a_login_needs_the_permissions_of_the_topic(start_cluster, tmp_path):
    cluster = start_cluster(1, flags=["--secure"])
    folder = tmp_path / "shop"
    cluster.run("user", "create", "shop", "--folder", folder)
    cluster.run("acl", "allow", "shop", "--write", "--topic", "orders")
    cluster.run("acl", "allow", "shop", "--write", "--topic", AVRO.reference)

    def registry(password):
        settings = {"url": f"https://{cluster.addresses[1]}", "ssl.ca.location": str(folder / "ca.crt")}
        return SchemaRegistryClient(settings | ({"basic.auth.user.info": f"shop:{password}"} if password else {}))

    orders = SerializationContext("orders", MessageField.VALUE)
    data = AVRO.serializer(registry(password_of(folder)))(AVRO.order, orders)
    assert AVRO.deserializer(registry(password_of(folder)))(data, orders) == AVRO.order

    for password, code in [(None, 401), ("wrong", 401), (password_of(folder), 40301)]:
        with pytest.raises(SchemaRegistryError) as refusal:
            registry(password).get_latest_version("payments-value")
        assert refusal.value.error_code == code


@pytest.mark.parametrize(
    "format",
    [AVRO, *(pytest.param(format, marks=pytest.mark.nightly) for format in [JSON, PROTOBUF])],
    ids=lambda format: format.name,
)
def test_franz_go_uses_every_route(cluster, format):
    texts = {"address": format.address_text, "order": format.order_text, "newer": format.newer_text}
    texts |= {"incompatible": format.incompatible_text}
    # The program expects that no other subject has its schemas.
    texts = {name: text.replace("city", "town") for name, text in texts.items()}
    description = json.dumps({"type": format.type, "reference": format.reference} | texts)
    run([os.environ["FRANZ_GO_MEMBER"], "registry", url_of(cluster, 1), url_of(cluster, 2), description])


@pytest.mark.nightly
def test_confluents_java_client(cluster):
    run([*java_program("RegistryClient", client="registry/*.jar"), url_of(cluster, 2), url_of(cluster, 3)])


def test_kafkajs_encodes_and_decodes_every_format(cluster, new_topic):
    output = run(["node", HERE / "kafkajs" / "registry-client.js", url_of(cluster, 3), url_of(cluster, 1)])
    values = {type: bytes.fromhex(value) for type, value in map(str.split, output.splitlines())}

    topic = new_topic()
    assert topic.send(topic.producer(), [values["AVRO"], values["JSON"], values["PROTOBUF"]]) == [0] * 3
    # This client omits the position of a Protobuf message, which Confluent's format requires, so that record stays raw.
    order = {"id": 7, "address": {"city": "Zürich"}}
    assert topic.shown_values() == [order, order, None]


def send_with_librdkafka(topic, values):
    producer = topic.producer({"enable.idempotence": True})
    return [code for value in values for code in topic.send(producer, [value])]


def send_with_aiokafka(topic, values):
    async def send_one(producer, value):
        try:
            await producer.send_and_wait(topic.name, value)
        except aiokafka.errors.UnknownError:
            # aiokafka 0.15 does not know this error code.
            return INVALID_RECORD
        return 0

    async def send():
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=topic.cluster.kafka_bootstrap, acks="all") as producer:
            return [await send_one(producer, value) for value in values]

    return asyncio.run(send())


def send_with_program(command, topic, values):
    output = run([*command, topic.cluster.kafka_bootstrap, topic.name, *(value.hex() for value in values)])
    return [int(line) for line in output.splitlines()]


def send_with_java(topic, values):
    return send_with_program(java_program("SingleRecords"), topic, values)


def send_with_kafkajs(topic, values):
    return send_with_program(["node", HERE / "kafkajs" / "single-records.js"], topic, values)


@pytest.mark.parametrize("checks_payload", [False, True], ids=["ids", "payloads"])
@pytest.mark.parametrize(
    "send",
    [
        send_with_librdkafka,
        send_with_aiokafka,
        pytest.param(send_with_java, marks=pytest.mark.nightly),
        pytest.param(send_with_kafkajs, marks=pytest.mark.nightly),
    ],
)
def test_a_producer_continues_after_a_topic_has_rejected_a_record(cluster, new_topic, send, checks_payload):
    topic = new_topic(VALIDATION, PAYLOAD_VALIDATION) if checks_payload else new_topic(VALIDATION)
    registry = registry_of(cluster, 1)
    valid = AVRO.serializer(registry)(AVRO.order, topic.context())
    of_another_topic = JSON.serializer(registry)(JSON.order, SerializationContext("another", MessageField.VALUE))
    cases = [
        (b"no schema", INVALID_RECORD),
        (valid, 0),
        (b"\0\x7f\xff\xff\xff" + valid[5:], INVALID_RECORD),
        (of_another_topic, INVALID_RECORD),
        (valid, 0),
        (valid[:-3], INVALID_RECORD if checks_payload else 0),
        (valid, 0),
    ]

    assert send(topic, [value for value, _ in cases]) == [code for _, code in cases]
    assert [message.value() for message in topic.messages()] == [value for value, code in cases if code == 0]


def test_kafka_python_learns_which_record_of_a_batch_was_rejected(cluster, new_topic):
    topic = new_topic(VALIDATION)
    valid = AVRO.serializer(registry_of(cluster, 1))(AVRO.order, topic.context())
    with contextlib.closing(kafka.KafkaProducer(bootstrap_servers=cluster.kafka_bootstrap, linger_ms=60_000)) as producer:
        results = [producer.send(topic.name, value) for value in [valid, b"no schema", valid]]
        producer.flush(60)

    assert [type(result.exception).__name__ for result in results] == ["KafkaError", "InvalidRecordError", "KafkaError"]
    assert topic.messages() == []


@pytest.mark.nightly
def test_an_import_from_apicurio_keeps_every_id(start_cluster, tmp_path):
    cluster = start_cluster()
    topics = {format: Topic(cluster, format.name) for format in FORMATS}

    with running_apicurio(tmp_path) as url:
        source = SchemaRegistryClient({"url": url})
        # This leaves a gap in the IDs.
        source.register_schema("removed", Schema('"string"', "AVRO"))
        source.delete_subject("removed")
        for format, topic in topics.items():
            topic.write(format.serializer(source), format.order)
            references = source.get_latest_version(topic.subject).schema.references
            source.register_schema(topic.subject, Schema(format.newer_text, format.type, references))
        source.set_compatibility(topics[AVRO].subject, "FULL")

        expected = all_versions(SchemaRegistryClient({"url": url}))
        assert len(expected) == 3 * len(FORMATS)
        cluster.run("schema", "import", url)
        cluster.run("schema", "import", url, "--finish")

    assert all_versions(registry_of(cluster, 2)) == expected
    assert registry_of(cluster, 2).get_compatibility(topics[AVRO].subject) == "FULL"
    for format, topic in topics.items():
        topic.write(format.serializer(registry_of(cluster, 1)), format.order)
        before, after = topic.messages()
        assert before.value() == after.value()
        assert topic.read(format.deserializer(registry_of(cluster, 3))) == [format.order] * 2
        assert topic.shown_values() == [format.order_json] * 2

    new_id = registry_of(cluster, 1).register_schema("new", Schema('"long"', "AVRO"))
    assert new_id > max(schema_id for schema_id, _, _ in expected.values())


def all_versions(registry):
    """The ID, the text and the references of each version."""
    subjects = registry.get_subjects()
    versions = [registry.get_version(subject, number) for subject in subjects for number in registry.get_versions(subject)]
    return {(it.subject, it.version): (it.schema_id, it.schema.schema_str, it.schema.references) for it in versions}
