// Does the same as rebalance_worker.py with kafkajs: rebalance-worker.js BOOTSTRAP NAME eager WORKER.
// kafkajs repeats few requests of a transaction by itself, and this program repeats none.
const { setTimeout: sleep } = require("timers/promises");
const { Kafka, PartitionAssigners, Partitioners, logLevel } = require("kafkajs");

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

// When a partition's leader changes, kafkajs rejoins the group without waiting for the records in progress. When a join
// fails, it continues with its previous partitions. The offsets of its transactions name no generation that a broker
// could check, so the application has to notice both cases and stop using the consumer.
class Member {
  expectsJoin = true;
  isStale = false;
  // The last offset copied from each partition since the last join. Two fetchers can return the same record while a
  // partition changes its leader.
  copied = new Map();

  constructor() {
    const assigner = context => {
      const roundRobin = PartitionAssigners.roundRobin(context);
      // kafkajs calls this just before it sends JoinGroup.
      const protocol = subscription => {
        this.isStale ||= !this.expectsJoin;
        return roundRobin.protocol(subscription);
      };
      return { ...roundRobin, protocol };
    };

    const consumer = kafka.consumer({ groupId: name, heartbeatInterval: 100, maxWaitTimeInMs: 100, partitionAssigners: [assigner] });
    consumer.on(consumer.events.CRASH, event => fail(event.payload.error));
    consumer.on(consumer.events.REBALANCING, () => (this.expectsJoin = true));
    consumer.on(consumer.events.GROUP_JOIN, () => {
      this.expectsJoin = false;
      this.copied.clear();
    });
    this.consumer = consumer;
  }
}

async function copy(member, { topic, partition, message }) {
  member.isStale ||= member.expectsJoin;
  if (member.isStale || Number(message.offset) <= member.copied.get(partition)) return;
  const transaction = await producer.transaction();
  await transaction.send({ topic: `${name}-out`, messages: [{ partition, value: message.value }] });
  const partitions = [{ partition, offset: String(Number(message.offset) + 1) }];
  await transaction.sendOffsets({ consumerGroupId: name, topics: [{ topic, partitions }] });
  if (member.isStale) return transaction.abort();
  await sleep(20);
  await transaction.commit();
  member.copied.set(partition, Number(message.offset));
}

async function main() {
  await producer.connect();
  for (;;) {
    const member = new Member();
    await member.consumer.subscribe({ topic: `${name}-in`, fromBeginning: true });
    await member.consumer.run({ autoCommit: false, eachMessage: record => copy(member, record).catch(fail) });
    do {
      await sleep(1000);
    } while (worker !== "visitor" && !member.isStale);
    await member.consumer.disconnect();
    await sleep(1000);
  }
}

main().catch(fail);
