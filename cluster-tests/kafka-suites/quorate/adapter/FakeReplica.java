package quorate.adapter;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import kafka.cluster.Partition;
import org.apache.kafka.clients.admin.DescribeProducersOptions;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.metadata.LeaderAndIsr;
import org.apache.kafka.storage.internals.log.ProducerStateEntry;
import org.apache.kafka.storage.internals.log.ProducerStateManager;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import scala.Option;

/** A replica as a `Partition` or a `UnifiedLog`. Only leaders report their offsets. */
record FakeReplica(FakeBroker broker, TopicPartition partition) {
    Partition asPartition() {
        return Fake.of(Partition.class, this);
    }

    UnifiedLog asLog() {
        return Fake.of(UnifiedLog.class, this);
    }

    int getLeaderEpoch() {
        return state().leaderEpoch();
    }

    Option<Integer> leaderReplicaIdOpt() {
        return Option.apply(state().leaderOpt().orElse(null));
    }

    Option<Integer> leaderIdIfLocal() {
        return isLeader() ? leaderReplicaIdOpt() : Option.empty();
    }

    Option<UnifiedLog> leaderLogIfLocal() {
        return isLeader() ? Option.apply(asLog()) : Option.empty();
    }

    long logStartOffset() {
        return offset("quorate_partition_log_start_offset");
    }

    long logEndOffset() {
        return offset("quorate_partition_log_end_offset");
    }

    ProducerStateManager producerStateManager() {
        return Fake.of(ProducerStateManager.class, this);
    }

    Map<Long, ProducerStateEntry> activeProducers() throws Exception {
        var producers = new HashMap<Long, ProducerStateEntry>();
        var options = new DescribeProducersOptions().brokerId(broker.node().id());
        var result = broker.cluster().admin().describeProducers(List.of(partition), options).partitionResult(partition).get();
        for (var state : result.activeProducers()) {
            var producer = new Producer(state.producerId(), (short) state.producerEpoch());
            producers.put(state.producerId(), Fake.of(ProducerStateEntry.class, producer));
        }
        return producers;
    }

    private record Producer(long producerId, short producerEpoch) {}

    private long offset(String metric) {
        if (!isLeader()) {
            throw Fake.needsInternals("the offsets of a follower");
        }
        return broker.node().metric("%s{topic=\"%s\",partition=\"%d\"}".formatted(metric, partition.topic(), partition.partition()));
    }

    private boolean isLeader() {
        return state().leader() == broker.node().id();
    }

    private LeaderAndIsr state() {
        return broker.metadataCache().getLeaderAndIsr(partition.topic(), partition.partition()).orElseThrow();
    }
}
