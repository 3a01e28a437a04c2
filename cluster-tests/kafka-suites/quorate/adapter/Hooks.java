package quorate.adapter;

import java.util.List;
import kafka.server.ControllerServer;
import kafka.server.KRaftQuorumImplementation;
import kafka.server.KafkaBroker;
import kafka.server.KafkaConfig;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.test.ClusterInstance;
import org.apache.kafka.common.test.api.ClusterConfig;
import org.apache.kafka.common.test.api.Type;
import org.apache.kafka.common.utils.Time;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.Extension;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;
import quorate.cluster.Cluster;
import quorate.cluster.Settings;
import scala.Option;

/** What Kafka's test harnesses call after {@link Patches} has changed them. */
public final class Hooks {
    private static final List<ApiKeys> UNSUPPORTED_APIS = List.of(
        ApiKeys.DELETE_SHARE_GROUP_STATE,
        ApiKeys.INITIALIZE_SHARE_GROUP_STATE,
        ApiKeys.READ_SHARE_GROUP_STATE,
        ApiKeys.READ_SHARE_GROUP_STATE_SUMMARY,
        ApiKeys.STREAMS_GROUP_DESCRIBE,
        ApiKeys.STREAMS_GROUP_HEARTBEAT,
        ApiKeys.WRITE_SHARE_GROUP_STATE);

    private Hooks() {}

    /** Returns the JUnit extensions that give a `@ClusterTest` its cluster. */
    public static List<Extension> extensions(ClusterConfig config, boolean isCombined) {
        return List.of(new InstanceProvider(new QuorateInstance(config, isCombined ? Type.CO_KRAFT : Type.KRAFT)));
    }

    /** Returns the factory from which the subclasses of `QuorumTestHarness` get their brokers. */
    public static KRaftQuorumImplementation quorum() {
        return Fake.of(KRaftQuorumImplementation.class, new Quorum(Cluster.current()));
    }

    public static void awaitMetadata() {
        Cluster.current().awaitMetadata();
    }

    public static void awaitFencing() {
        Cluster.current().awaitFencing();
    }

    /** Lets the tests that go through the permissions of all APIs check those that Quorate has. */
    public static void removeUnsupportedApis(scala.collection.mutable.Map<ApiKeys, ?> requests) {
        UNSUPPORTED_APIS.forEach(requests::remove);
    }

    private record InstanceProvider(QuorateInstance instance) implements BeforeEachCallback, ParameterResolver {
        @Override
        public void beforeEach(ExtensionContext context) {
            instance.attach(Cluster.current());
        }

        @Override
        public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
            return parameter.getParameter().getType() == ClusterInstance.class;
        }

        @Override
        public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
            return instance;
        }
    }

    private record Quorum(Cluster cluster) {
        KafkaBroker createBroker(KafkaConfig config, Time time, boolean shouldStart, Option<String> threadNamePrefix) {
            var node = cluster.configure(config.nodeId(), new Settings(config.originals()));
            var broker = new FakeBroker(cluster, node, () -> config);
            if (shouldStart) {
                broker.startup();
            }
            return broker.asBroker();
        }

        ControllerServer controllerServer() {
            return new FakeController(cluster).asServer();
        }

        /** The runner closes the cluster, after it has read the logs. */
        void shutdown() {}
    }
}
