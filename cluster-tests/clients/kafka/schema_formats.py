"""An order in each schema format, with confluent-kafka's serializers. The schema of each order refers to that of an address."""

import functools
import importlib
import json
import os
import sys
import tempfile
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from confluent_kafka.schema_registry import Schema, SchemaReference
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from google.protobuf.json_format import ParseDict
from google.type import money_pb2
from harness import run

PROTOS = Path(__file__).parent / "protobuf"


class Format:
    """Each subclass has `order`, which its serializer takes and its deserializer returns, and `order_json`, which Quorate shows."""

    def schema(self, registry, text=None):
        """Returns the schema of an order. Registers the address under the name of the reference, as Protobuf's serializer does."""
        registry.register_schema(self.reference, Schema(self.address_text, self.type))
        return Schema(text or self.order_text, self.type, [SchemaReference(self.reference, self.reference, 1)])


class Avro(Format):
    name = "avro"
    type = "AVRO"
    reference = "shop.Address"
    address_text = json.dumps({"type": "record", "name": "shop.Address", "fields": [{"name": "city", "type": "string"}]})
    fields = [
        {"name": "id", "type": "int", "doc": "The number of the order."},
        {"name": "address", "type": "shop.Address"},
        {"name": "status", "type": {"type": "enum", "name": "Status", "symbols": ["OPEN", "PAID"]}},
        {"name": "time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
        {"name": "note", "type": ["null", "string"], "default": None},
        {"name": "items", "type": {"type": "map", "values": "int"}},
    ]
    record = {"type": "record", "name": "Order", "namespace": "shop"}
    order_text = json.dumps(record | {"fields": fields})
    newer_text = json.dumps(record | {"fields": [*fields, {"name": "gift", "type": "boolean", "default": False}]})
    incompatible_text = order_text.replace('"type": "int"', '"type": "boolean"')

    order_json = {
        "id": 7,
        "address": {"city": "Zürich"},
        "status": "PAID",
        "time": "2027-01-02T03:04:05.678Z",
        "total": 419.9,
        "note": "fragile",
        "items": {"tea": 2},
    }
    order = order_json | {"time": datetime(2027, 1, 2, 3, 4, 5, 678_000, UTC), "total": Decimal("419.90")}

    def serializer(self, registry, settings=None):
        return AvroSerializer(registry, self.schema(registry), conf=settings)

    def deserializer(self, registry):
        return AvroDeserializer(registry)


class Json(Format):
    name = "json"
    type = "JSON"
    reference = "address.json"
    draft = {"$schema": "http://json-schema.org/draft-07/schema#", "type": "object", "additionalProperties": False}
    address_text = json.dumps(draft | {"properties": {"city": {"type": "string"}}})
    properties = {"id": {"type": "integer"}, "address": {"$ref": "address.json"}, "total": {"type": "number"}}
    order_text = json.dumps(draft | {"title": "Order", "properties": properties})
    newer_text = json.dumps(draft | {"title": "Order", "properties": properties | {"gift": {"type": "boolean"}}})
    incompatible_text = order_text.replace("integer", "boolean")

    order = order_json = {"id": 7, "address": {"city": "Zürich"}, "total": 419.9}

    def serializer(self, registry, settings=None):
        return JSONSerializer(self.schema(registry), registry, conf=settings)

    def deserializer(self, registry):
        return JSONDeserializer(None, schema_registry_client=registry)


class Protobuf(Format):
    name = "protobuf"
    type = "PROTOBUF"
    reference = "shop/address.proto"
    address_text = (PROTOS / "shop/address.proto").read_text()
    order_text = (PROTOS / "shop/order.proto").read_text()
    newer_text = order_text.replace("int32 id = 1;", "int32 id = 1; bool gift = 20;")
    incompatible_text = order_text.replace("int32 id", "string id")

    order_json = {
        "id": 7,
        "address": {"city": "Zürich"},
        "status": "PAID",
        "time": "2027-01-02T03:04:05.678Z",
        "total": {"currency_code": "CHF", "units": 419, "nanos": 900_000_000},
        "note": "fragile",
        "items": {"tea": 2},
        "voucher": "spring",
        "discount": 0,
    }

    @functools.cached_property
    def messages(self):
        """The module that protoc generates."""
        google_types = Path(money_pb2.__file__).parents[2]
        with tempfile.TemporaryDirectory() as directory:
            protoc = [os.environ["GRPC_PYTHON"], "-m", "grpc_tools.protoc", f"-I{PROTOS}", f"-I{google_types}"]
            run([*protoc, f"--python_out={directory}", *PROTOS.glob("shop/*.proto")])
            sys.path.append(directory)
            try:
                return importlib.import_module("shop.order_pb2")
            finally:
                sys.path.remove(directory)

    @property
    def order(self):
        return ParseDict(self.order_json, self.messages.Order())

    def serializer(self, registry, settings=None):
        return ProtobufSerializer(self.messages.Order, registry, settings)

    def deserializer(self, registry):
        return ProtobufDeserializer(self.messages.Order, schema_registry_client=registry)


AVRO = Avro()
JSON = Json()
PROTOBUF = Protobuf()
FORMATS = [AVRO, JSON, PROTOBUF]
