// Does the same as mirror_client.py with kafkajs: mirror-client.js BOOTSTRAP TOPIC GROUP.
const readline = require("readline");
const { Kafka, Partitioners, logLevel } = require("kafkajs");

const [at, topic, groupId] = process.argv.slice(2);
const kafka = new Kafka({ brokers: at.split(","), logLevel: logLevel.NOTHING });

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function main() {
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 500 });
  consumer.on(consumer.events.CRASH, event => fail(event.payload.error));
  await consumer.subscribe({ topic, fromBeginning: true });
  // Without a threshold, kafkajs does not commit its position after a final marker, from Apache Kafka either.
  await consumer.run({
    autoCommitThreshold: 1,
    eachMessage: async ({ message }) => console.log(`record ${message.offset} ${message.value}`),
  });

  const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner });
  await producer.connect();
  for await (const value of readline.createInterface({ input: process.stdin })) {
    await producer.send({ topic, messages: [{ value }] }).then(
      () => console.log("written"),
      error => console.log(`refused ${error.type} ${error.message}`),
    );
  }
}

main().catch(fail);
