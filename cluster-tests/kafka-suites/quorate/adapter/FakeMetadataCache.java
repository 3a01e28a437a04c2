package quorate.adapter;

import java.util.List;
import java.util.Optional;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.message.MetadataResponseData.MetadataResponseTopic;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.metadata.LeaderAndIsr;
import org.apache.kafka.metadata.LeaderRecoveryState;
import quorate.cluster.Cluster;

/** A `MetadataCache` that sends a Metadata request to its node for each question. */
record FakeMetadataCache(Cluster cluster, quorate.cluster.Node node) {
    boolean contains(String topic) {
        return find(topic).isPresent();
    }

    Uuid getTopicId(String topic) {
        return find(topic).map(MetadataResponseTopic::topicId).orElse(Uuid.ZERO_UUID);
    }

    Optional<Integer> numPartitions(String topic) {
        return find(topic).map(metadata -> metadata.partitions().size());
    }

    Optional<LeaderAndIsr> getLeaderAndIsr(String topic, int index) {
        return find(topic).stream()
            .flatMap(metadata -> metadata.partitions().stream())
            .filter(partition -> partition.partitionIndex() == index)
            .findFirst()
            .map(partition ->
                new LeaderAndIsr(partition.leaderId(), partition.leaderEpoch(), partition.isrNodes(), LeaderRecoveryState.RECOVERED, 0));
    }

    Optional<Node> getPartitionLeaderEndpoint(String topic, int index, ListenerName listener) {
        return getLeaderAndIsr(topic, index).map(state -> getAliveBrokerNode(state.leader(), listener).orElse(Node.noNode()));
    }

    List<Node> getAliveBrokerNodes(ListenerName listener) {
        return List.copyOf(cluster.metadata(node).brokers());
    }

    Optional<Node> getAliveBrokerNode(int id, ListenerName listener) {
        return Optional.ofNullable(cluster.metadata(node).brokersById().get(id));
    }

    boolean hasAliveBroker(int id) {
        return cluster.metadata(node).brokersById().containsKey(id);
    }

    private Optional<MetadataResponseTopic> find(String topic) {
        return Optional.ofNullable(cluster.metadata(node).data().topics().find(topic));
    }
}
