// Does the same as SingleRecords.java with kafkajs: single-records.js BOOTSTRAP TOPIC HEX_VALUE...
const { Kafka, logLevel } = require("kafkajs");

const [at, topic, ...values] = process.argv.slice(2);
const producer = new Kafka({ brokers: at.split(","), logLevel: logLevel.NOTHING }).producer();

async function main() {
  await producer.connect();
  for (const value of values) {
    try {
      await producer.send({ topic, messages: [{ value: Buffer.from(value, "hex") }] });
      console.log("0");
    } catch (error) {
      console.log(`${error.code ?? error}`);
    }
  }
  await producer.disconnect();
}

main().catch(error => {
  console.error(error);
  process.exit(1);
});
