// Checks KafkaJS's registry client with every format: registry-client.js URL OTHER_URL. It registers and encodes on one node,
// and decodes on the other. For each format, it prints the encoded order in hexadecimal.
const assert = require("node:assert/strict");
const { SchemaRegistry, SchemaType } = require("@kafkajs/confluent-schema-registry");

const [writer, reader] = process.argv.slice(2).map(host => new SchemaRegistry({ host }));
const order = { id: 7, address: { city: "Zürich" } };

const avroRecord = (name, fields) => JSON.stringify({ type: "record", namespace: "js", name, fields });
const formats = [
  {
    type: SchemaType.AVRO,
    reference: "js.Address",
    address: avroRecord("Address", [{ name: "city", type: "string" }]),
    order: avroRecord("Order", [{ name: "id", type: "int" }, { name: "address", type: "js.Address" }]),
  },
  {
    type: SchemaType.JSON,
    reference: "https://example.com/address",
    address: JSON.stringify({ $id: "https://example.com/address", type: "object", properties: { city: { type: "string" } } }),
    order: JSON.stringify({
      $id: "https://example.com/order",
      type: "object",
      properties: { id: { type: "integer" }, address: { $ref: "https://example.com/address" } },
    }),
  },
  {
    type: SchemaType.PROTOBUF,
    reference: "js/address.proto",
    address: 'syntax = "proto3"; package js; message Address { string city = 1; }',
    order: 'syntax = "proto3"; package js; import "js/address.proto"; message Order { int32 id = 1; Address address = 2; }',
  },
];

async function check(format) {
  const { type } = format;
  const address = { type, schema: format.address };
  const addressSubject = `js-address-${type}`;
  const addressId = (await writer.register(address, { subject: addressSubject })).id;
  assert.equal(await reader.getRegistryIdBySchema(addressSubject, address), addressId);

  const subject = `js-${type}-value`;
  const schema = { type, schema: format.order, references: [{ name: format.reference, subject: addressSubject, version: 1 }] };
  const { id } = await writer.register(schema, { subject });
  // The first registration has set the subject's level, and the second one compares it.
  assert.equal((await writer.register(schema, { subject })).id, id);
  assert.equal(await reader.getLatestSchemaId(subject), id);
  assert.equal(await reader.getRegistryId(subject, 1), id);

  const incompatible = { ...schema, schema: format.order.replace(/\bint(eger|32)?\b/, "string") };
  await assert.rejects(writer.register(incompatible, { subject }), { status: 409 });
  await assert.rejects(reader.getRegistryId(subject, 2), { status: 404 });

  const bytes = await writer.encode(id, order);
  assert.deepEqual(JSON.parse(JSON.stringify(await reader.decode(bytes))), order);
  console.log(type, bytes.toString("hex"));
}

async function main() {
  for (const format of formats) {
    await check(format);
  }
}

main().catch(error => {
  console.error(error);
  process.exit(1);
});
