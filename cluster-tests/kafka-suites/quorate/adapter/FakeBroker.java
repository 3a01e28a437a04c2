package quorate.adapter;

import java.io.File;
import java.time.Duration;
import java.util.List;
import java.util.function.Supplier;
import kafka.cluster.Partition;
import kafka.log.LogManager;
import kafka.network.SocketServer;
import kafka.server.BrokerServer;
import kafka.server.KafkaApis;
import kafka.server.KafkaBroker;
import kafka.server.KafkaConfig;
import kafka.server.ReplicaManager;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.internals.Plugin;
import org.apache.kafka.common.message.DescribeLogDirsRequestData;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.requests.DescribeLogDirsRequest;
import org.apache.kafka.common.requests.DescribeLogDirsResponse;
import org.apache.kafka.metadata.BrokerState;
import org.apache.kafka.metadata.KRaftMetadataCache;
import org.apache.kafka.metadata.MetadataCache;
import org.apache.kafka.server.authorizer.Authorizer;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import quorate.cluster.Cluster;
import quorate.cluster.Node;
import scala.Option;
import scala.collection.Seq;
import scala.jdk.javaapi.CollectionConverters;

/** A node as a `BrokerServer`. It starts and stops, and answers questions about its state by sending requests. */
record FakeBroker(Cluster cluster, Node node, Supplier<KafkaConfig> configSource) {
    private static final short DESCRIBE_LOG_DIRS_VERSION = 4;

    KafkaBroker asBroker() {
        return Fake.of(BrokerServer.class, this);
    }

    void startup() {
        cluster.start(List.of(node));
    }

    void shutdown() {
        cluster.stop(node);
    }

    void shutdown(Duration timeout) {
        shutdown();
    }

    /** {@link #shutdown()} has already waited. */
    void awaitShutdown() {}

    boolean isShutdown() {
        return !node.isRunning();
    }

    /** A Kafka broker stays in the state `SHUTTING_DOWN` after it has stopped. */
    BrokerState brokerState() {
        return node.isRunning() ? BrokerState.RUNNING : BrokerState.SHUTTING_DOWN;
    }

    /** The settings that the test asked for, not those that the node has. */
    KafkaConfig config() {
        return configSource.get();
    }

    String clusterId() {
        return cluster.metadata(node).clusterId();
    }

    int boundPort(ListenerName listener) {
        return node.port(listener.value());
    }

    SocketServer socketServer() {
        return Fake.of(SocketServer.class, this);
    }

    KafkaApis dataPlaneRequestProcessor() {
        return Fake.of(KafkaApis.class, this);
    }

    boolean isConsumerGroupProtocolEnabled() {
        return true;
    }

    MetadataCache metadataCache() {
        return Fake.of(KRaftMetadataCache.class, new FakeMetadataCache(cluster, node));
    }

    Option<Plugin<Authorizer>> authorizerPlugin() {
        return FakeAuthorizer.plugin(cluster);
    }

    ReplicaManager replicaManager() {
        return Fake.of(ReplicaManager.class, this);
    }

    Option<Partition> onlinePartition(TopicPartition partition) {
        return hasReplica(partition) ? Option.apply(new FakeReplica(this, partition).asPartition()) : Option.empty();
    }

    Option<UnifiedLog> localLog(TopicPartition partition) {
        return hasReplica(partition) ? Option.apply(new FakeReplica(this, partition).asLog()) : Option.empty();
    }

    LogManager logManager() {
        return Fake.of(LogManager.class, this);
    }

    Option<UnifiedLog> getLog(TopicPartition partition, boolean isFuture) {
        return localLog(partition);
    }

    /** Scala calls this for the default value of `isFuture`. */
    boolean getLog$default$2() {
        return false;
    }

    /** No directory has Kafka's files. */
    Seq<File> liveLogDirs() {
        return CollectionConverters.asScala(List.<File>of());
    }

    private boolean hasReplica(TopicPartition partition) {
        if (!node.isRunning()) {
            return false;
        }

        var request = new DescribeLogDirsRequest.Builder(new DescribeLogDirsRequestData().setTopics(null));
        DescribeLogDirsResponse response = node.send(request.build(DESCRIBE_LOG_DIRS_VERSION));
        return response.data().results().stream()
            .flatMap(directory -> directory.topics().stream())
            .filter(topic -> topic.name().equals(partition.topic()))
            .flatMap(topic -> topic.partitions().stream())
            .anyMatch(replica -> replica.partitionIndex() == partition.partition());
    }
}
