// Does the same as rebalance_worker.py with kafkajs: rebalance-worker.js BOOTSTRAP NAME eager WORKER.
// kafkajs repeats few requests of a transaction by itself, and this program repeats none.
const { setTimeout: sleep } = require("timers/promises");
const { Kafka, Partitioners, logLevel } = require("kafkajs");

const [at, name, , worker] = process.argv.slice(2);
const kafka = new Kafka({ brokers: at.split(","), logLevel: logLevel.NOTHING });
const producer = kafka.producer({
  transactionalId: `${name}-${worker}`,
  idempotent: true,
  maxInFlightRequests: 1,
  createPartitioner: Partitioners.DefaultPartitioner,
});

function fail(error) {
  console.error(`${name}-${worker}:`, error);
  process.exit(1);
}

async function copy({ topic, partition, message }) {
  const transaction = await producer.transaction();
  await transaction.send({ topic: `${name}-out`, messages: [{ partition, value: message.value }] });
  const partitions = [{ partition, offset: String(Number(message.offset) + 1) }];
  await transaction.sendOffsets({ consumerGroupId: name, topics: [{ topic, partitions }] });
  await sleep(20);
  await transaction.commit();
}

async function main() {
  await producer.connect();
  for (;;) {
    const consumer = kafka.consumer({ groupId: name, heartbeatInterval: 100, maxWaitTimeInMs: 100 });
    consumer.on(consumer.events.CRASH, event => fail(event.payload.error));
    await consumer.subscribe({ topic: `${name}-in`, fromBeginning: true });
    await consumer.run({ autoCommit: false, eachMessage: record => copy(record).catch(fail) });
    if (worker !== "visitor") return;
    await sleep(1000);
    await consumer.disconnect();
    await sleep(1000);
  }
}

main().catch(fail);
