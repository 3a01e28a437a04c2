package quorate.adapter;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import kafka.server.ControllerServer;
import kafka.server.KafkaBroker;
import kafka.server.KafkaConfig;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.consumer.ShareConsumer;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.internals.Topic;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.serialization.Deserializer;
import org.apache.kafka.common.test.ClusterInstance;
import org.apache.kafka.common.test.api.ClusterConfig;
import org.apache.kafka.common.test.api.TestKitDefaults;
import org.apache.kafka.common.test.api.Type;
import org.apache.kafka.server.fault.FaultHandlerException;
import quorate.cluster.Cluster;
import quorate.cluster.Settings;

/** The cluster that a test with the annotation `@ClusterTest` receives. */
final class QuorateInstance implements ClusterInstance {
    /** The share groups of the tests that send their own requests, which the adapter cannot see being created. */
    private static final List<String> RAW_QUEUES = List.of("group", "grp");

    private final ClusterConfig config;
    private final Type type;
    private final Map<Integer, KafkaBroker> brokers = new TreeMap<>();
    private final Map<Integer, KafkaConfig> brokerConfigs = new ConcurrentHashMap<>();
    private final Set<String> configuredQueues = ConcurrentHashMap.newKeySet();
    private Cluster cluster;
    private boolean isStarted;
    private boolean isStopped;

    QuorateInstance(ClusterConfig config, Type type) {
        this.config = config;
        this.type = type;
    }

    /** Called before the test and its own setup. */
    void attach(Cluster cluster) {
        this.cluster = cluster;
        for (int id = 0; id < config.numBrokers(); id++) {
            var node = cluster.configure(id, new Settings(brokerSettings(id)));
            var broker = new FakeBroker(cluster, node, () -> brokerConfigs.computeIfAbsent(node.id(), this::brokerConfig));
            brokers.put(id, broker.asBroker());
        }
        if (config.isAutoStart()) {
            start();
        }
    }

    private Map<String, String> brokerSettings(int id) {
        var settings = new HashMap<>(config.serverProperties());
        settings.putAll(config.perServerOverrideProperties().getOrDefault(id, Map.of()));
        return settings;
    }

    private KafkaConfig brokerConfig(int id) {
        var listener = clientListener().value();
        var settings = brokerSettings(id);
        settings.put("node.id", String.valueOf(id));
        settings.put("process.roles", "broker");
        settings.put("listeners", listener + "://localhost:0");
        settings.put("inter.broker.listener.name", listener);
        settings.put("listener.security.protocol.map", listener + ":PLAINTEXT,CONTROLLER:PLAINTEXT");
        settings.put("controller.listener.names", "CONTROLLER");
        settings.put("controller.quorum.voters", TestKitDefaults.CONTROLLER_ID_OFFSET + "@localhost:0");
        try {
            settings.put("log.dirs", Files.createTempDirectory(cluster.directory(), "empty-").toString());
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
        return new KafkaConfig(settings, false);
    }

    @Override
    public void start() {
        cluster.start(cluster.nodes());
        isStarted = true;

        var settings = new Settings(config.serverProperties()).forQueues();
        if (!settings.isEmpty()) {
            RAW_QUEUES.forEach(group -> setDefaults(group, settings));
        }
    }

    @Override
    public <K, V> ShareConsumer<K, V> shareConsumer(Map<String, Object> settings, Deserializer<K> keys, Deserializer<V> values) {
        if (settings.get("group.id") instanceof String group && configuredQueues.add(group)) {
            var defaults = new HashMap<>(new Settings(config.serverProperties()).forQueues());
            defaults.put("share.isolation.level", "read_uncommitted");
            setDefaults(group, defaults);
        }
        return ClusterInstance.super.shareConsumer(settings, keys, values);
    }

    /** Gives a group those of the settings that the test has not set for it. */
    private void setDefaults(String group, Map<String, String> defaults) {
        var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        cluster.awaitMetadata();
        var current = cluster.admin().describeConfigs(List.of(resource)).all().toCompletionStage().toCompletableFuture().join();

        var changes = new ArrayList<AlterConfigOp>();
        defaults.forEach((name, value) -> {
            if (current.get(resource).get(name).source() != ConfigEntry.ConfigSource.DYNAMIC_GROUP_CONFIG) {
                changes.add(new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET));
            }
        });
        cluster.admin().incrementalAlterConfigs(Map.of(resource, changes)).all().toCompletionStage().toCompletableFuture().join();
        cluster.awaitMetadata();
    }

    @Override
    public void createTopic(String name, int partitions, short replicas, Map<String, String> settings) throws InterruptedException {
        if (!Topic.isInternal(name)) {
            ClusterInstance.super.createTopic(name, partitions, replicas, settings);
        }
    }

    @Override
    public void ensureConsistentMetadata(Collection<KafkaBroker> brokers, Collection<ControllerServer> controllers) {
        cluster.awaitMetadata();
    }

    @Override
    public void waitForReadyBrokers() {
        cluster.awaitMetadata();
    }

    @Override
    public void stop() {
        cluster.nodes().forEach(cluster::stop);
        isStopped = true;
    }

    @Override
    public boolean started() {
        return isStarted;
    }

    @Override
    public boolean stopped() {
        return isStopped;
    }

    @Override
    public void startBroker(int id) {
        brokers.get(id).startup();
    }

    @Override
    public void shutdownBroker(int id) {
        brokers.get(id).shutdown();
    }

    @Override
    public Map<Integer, KafkaBroker> brokers() {
        return brokers;
    }

    @Override
    public Map<Integer, ControllerServer> controllers() {
        return Map.of(TestKitDefaults.CONTROLLER_ID_OFFSET, new FakeController(cluster).asServer());
    }

    @Override
    public Set<Integer> controllerIds() {
        return controllers().keySet();
    }

    @Override
    public Type type() {
        return type;
    }

    @Override
    public ClusterConfig config() {
        return config;
    }

    @Override
    public String clusterId() {
        return cluster.metadata(cluster.anyRunningNode()).clusterId();
    }

    @Override
    public ListenerName clientListener() {
        return config.brokerListenerName();
    }

    @Override
    public String bootstrapServers() {
        return cluster.bootstrapServers(clientListener().value());
    }

    @Override
    public ListenerName controllerListenerName() {
        throw Fake.needsInternals("the controller's listener");
    }

    @Override
    public String bootstrapControllers() {
        throw Fake.needsInternals("the controller's listener");
    }

    @Override
    public Optional<FaultHandlerException> firstFatalException() {
        throw Fake.needsInternals("the fault handler");
    }

    @Override
    public Optional<FaultHandlerException> firstNonFatalException() {
        throw Fake.needsInternals("the fault handler");
    }
}
