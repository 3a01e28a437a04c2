# shellcheck shell=bash
# For deploy/manual/migrating.md and going-back.md.

# write_and_consume FIRST LAST: writes these numbers to `orders` in Kafka, and has the group `billing` read them.
write_and_consume() {
    seq "$@" | sed 's/.*/&:&/' | kcat -b kafka1:9092 -P -K : -t orders
    kcat -b kafka1:9092 -G billing -X auto.offset.reset=earliest -e -q orders
}

# Starts Kafka at kafka1:9092. Its topic `orders` begins with an aborted transaction, so the offsets have a gap.
start_kafka() {
    echo "127.0.0.21 kafka1" >>/etc/hosts
    cat >kafka.properties <<END
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@kafka1:9093
listeners=PLAINTEXT://kafka1:9092,CONTROLLER://kafka1:9093
controller.listener.names=CONTROLLER
log.dirs=$PWD/kafka-data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
group.initial.rebalance.delay.ms=0
END
    kafka-storage.sh format --config kafka.properties --cluster-id MkU3OEVBNTcwNTJENDM2Qg
    kafka-server-start.sh kafka.properties &
    eventually kcat -b kafka1:9092 -L
    kafka-topics.sh --bootstrap-server kafka1:9092 --create --topic orders --partitions 3 --config retention.ms=2592000000

    python - <<END
from confluent_kafka import Producer
producer = Producer({"bootstrap.servers": "kafka1:9092", "transactional.id": "aborted"})
producer.init_transactions()
producer.begin_transaction()
producer.produce("orders", "aborted")
producer.flush()
producer.abort_transaction()
END
    write_and_consume 1 900
}

# Takes the steps of migrating.md up to the first write in Quorate.
migrate() {
    quorate link create old --source kafka1:9092 --topics 'orders.*' --groups '.*'
    eventually has_records orders 900
    quorate link promote old orders
    echo "first order in Quorate" | kcat -b 127.0.0.1:9092 -P -t orders
}
