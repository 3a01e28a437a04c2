// Does the same as rack_consumer.py with kafkajs: rack-consumer.js BOOTSTRAP TOPIC RACK METADATA_MAX_AGE_MS.
// kafkajs cannot fail instead of resetting its position. A reset shows as repeated offsets.
const { Kafka, logLevel } = require("kafkajs");

const [at, topic, rackId, maxAge] = process.argv.slice(2);
const kafka = new Kafka({ brokers: at.split(","), logLevel: logLevel.NOTHING });
// kafkajs waits for a follower that is down until metadataMaxAge has passed, by default for 5 minutes. It may also take
// maxWaitTimeInMs, by default 5 seconds, to begin fetching from another node.
const consumer = kafka.consumer({ groupId: "kafkajs", rackId, metadataMaxAge: Number(maxAge), maxWaitTimeInMs: 500 });

async function main() {
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ eachMessage: async ({ partition, message }) => console.log(`${partition} ${message.offset}`) });
}

main().catch(error => {
  console.error(error);
  process.exit(1);
});
